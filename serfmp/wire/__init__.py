"""Encode and decode gossip: messages, compound packets, LZW, checksums, encryption, labels and streams.

The format is described in docs/internals/protocol/wire.md. This package imports `errors` only: no sockets, clock,
operating system or global random numbers.
"""
