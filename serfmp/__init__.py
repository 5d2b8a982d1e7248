"""A Serf agent in Python that consists of several processes, which docs/internals/architecture.md describes.

This module imports nothing, because `serfmp members` must start fast.

PYTEST_DONT_REWRITE: otherwise pytest warns if a program imports serfmp before pytest loads `serfmp.testing.plugin`.
"""

__version__ = "3.0.0"
