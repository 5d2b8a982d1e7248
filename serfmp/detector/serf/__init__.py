"""The Serf half of the core: Lamport clocks, intents, user events, queries and coordinates.

The rules are in docs/internals/protocol/serf.md. Like `swim`, this package does no I/O: time and randomness are passed
in.
"""
