"""The detector process's key-value logic, which does no I/O. The entry point is the `key_value_store` module."""
