"""The detector: the core with SWIM, Serf and retained values, which does no I/O, and the process that drives it.

Of the other packages, the core imports only `model` and `wire`.
"""
