"""The rules of retained values (docs/values.md). Pure."""
