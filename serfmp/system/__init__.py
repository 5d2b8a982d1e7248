"""Calls that differ between systems, kernels and builds of Python: one module for each interface.

Only this package uses `ctypes`, `fcntl`, `resource`, procfs, `fork` and `epoll`. It imports nothing of serfmp except
`errors`, and callers never ask which system they run on. A missing optimization is never an error: the function then
does nothing, or returns a neutral value that its docstring names.
"""
