"""Starts agents of serfmp and of the real serf for tests and scripts, and watches them from outside.

Of `serfmp`, this module and its imports use only the processes and ports of `serfmp.testing`. They have an RPC client
of their own, so that a fault in the product cannot hide itself.
"""

from tests.harness.addresses import Endpoint, LoopbackAllocator
from tests.harness.agents import Agent, AgentOptions, start_serf, start_serfmp
from tests.harness.launcher import Launcher
from tests.harness.records import AnswerRecord, LogRecord, Member, MemberRecord, QueryRecord, Record, UserRecord
from tests.harness.rpc import ConnectionLost, RpcClient, RpcError, Stream
from tests.harness.sniffer import Captured, Sniffer, can_sniff
from tests.harness.waiting import NeverHeld, StoppedHolding, eventually, holds_throughout

__all__ = [
    "Agent",
    "AgentOptions",
    "AnswerRecord",
    "Captured",
    "ConnectionLost",
    "Endpoint",
    "Launcher",
    "LogRecord",
    "LoopbackAllocator",
    "Member",
    "MemberRecord",
    "NeverHeld",
    "QueryRecord",
    "Record",
    "RpcClient",
    "RpcError",
    "Sniffer",
    "StoppedHolding",
    "Stream",
    "UserRecord",
    "can_sniff",
    "eventually",
    "holds_throughout",
    "start_serf",
    "start_serfmp",
]
