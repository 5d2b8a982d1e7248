"""The records of services in the core: `registry` and `own_record` write that of the local node, `exchange` the rest.

Pure, like `serf`. The core imports a module of this package only when it needs it.
"""
