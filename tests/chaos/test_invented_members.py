"""A stranger announces more members than an agent keeps; a real member can still join."""

import contextlib
import socket

import pytest

from serfmp.wire.messages import Alive, PushPullNode
from serfmp.wire.packet import PacketFormat
from serfmp.wire.push_pull import encode_push_pull
from serfmp.wire.stream import seal_stream
from tests.harness import ConnectionLost, Launcher, RpcError, eventually

pytestmark = [pytest.mark.integration, pytest.mark.interop]

DEADLINE_S = 60.0
INVENTED = 20_000


@pytest.mark.quiet
@pytest.mark.timeout(300)
def test_a_real_member_can_join_among_invented_ones(launch: Launcher) -> None:
    one = launch.serfmp("one", profile="lan")
    nodes = [
        PushPullNode(
            Alive(1, f"invented-{number}", bytes((127, 100, *divmod(number, 256))), 7946, b"", b"\1\5\2\2\5\5"), 0
        )
        for number in range(INVENTED)
    ]
    exchange = seal_stream(encode_push_pull(False, nodes, b""), PacketFormat(compress=False), outbound=True)

    def are_members() -> bool:
        """Send the exchange, and wait for its members. On a busy machine the agent cannot answer it in time."""
        with socket.create_connection((one.bind.host, one.bind.port), DEADLINE_S) as connection:
            connection.sendall(exchange)
            with contextlib.suppress(OSError):
                connection.recv(1)
        return len(one.members()) > INVENTED / 10

    eventually(are_members, 2 * DEADLINE_S, "invented members", ignoring=(OSError, ConnectionLost), interval_s=1.0)
    assert len(one.members()) < INVENTED
    two = launch.serfmp("two", profile="wan")
    # While the agent handles thousands of members, a join can time out.
    eventually(
        lambda: two.join(one) == 1, 2 * DEADLINE_S, "the join", ignoring=(RpcError, ConnectionLost), interval_s=0.5
    )
    eventually(lambda: one.statuses().get("two") == "alive", DEADLINE_S, "it is a member")
    assert "starting generation" not in one.log()
