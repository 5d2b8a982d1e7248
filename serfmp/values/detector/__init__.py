"""The detector process's key-value logic, which does no I/O. The entry point is the `retained` module."""
