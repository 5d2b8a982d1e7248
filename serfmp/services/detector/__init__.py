"""The detector process's service logic, which does no I/O. The entry point is the `part` module."""
