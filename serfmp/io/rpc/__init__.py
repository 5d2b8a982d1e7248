"""The rpc process: server of the RPC protocol. `io.monitor` runs in it too."""
