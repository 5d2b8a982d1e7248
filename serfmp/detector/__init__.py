"""Detects failures, keeps the member list, and spreads events and queries.

The protocol logic (the *core*) is in the `swim` and `serf` packages. It does no I/O, and the only other packages that
it imports are `model`, `wire` and `text`. The `process` module runs it, and features extend it by subclassing
`DetectorPart`.
"""
