"""What `doctor` says if a firewall rejects it."""

import subprocess
from contextlib import ExitStack

import pytest

from serfmp.doctor import gossip
from serfmp.wire.packet import PacketFormat
from tests.harness.programs import require
from tests.harness.routed_hosts import RoutedHost, router, run_ip


@pytest.mark.integration
@pytest.mark.linux
@pytest.mark.root
@pytest.mark.parametrize(
    ("program", "reply", "text"),
    [("iptables", "icmp-admin-prohibited", "no route to host"), ("ip6tables", "adm-prohibited", "permission denied")],
)
def test_a_seed_that_rejects_as_firewalld_does_gets_the_advice_for_a_firewall(program, reply, text):
    require("iptables")
    with router(), ExitStack() as stack:
        address = RoutedHost(stack).address if program == "iptables" else "fd00::1"
        run_ip("address add fd00::1/128 dev lo nodad")
        subprocess.run([program, "-A", "OUTPUT", "-p", "tcp", "-j", "REJECT", "--reject-with", reply], check=True)
        (failure,) = gossip.try_joins([(address, 7946)], PacketFormat()).values()
    assert (failure.kind, failure.text) == (gossip.FailureKind.NO_ANSWER, text)
