"""Keeps files in step with the members of a cluster: `serfmp render` (docs/guides/render.md)."""
