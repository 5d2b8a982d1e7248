"""The guide to WireGuard makes one cluster of a hub and two hosts that are behind NAT.

The hosts are namespaces without systemd. So shell functions do what the units would do. The units, the kernel's
WireGuard and real internet links are not tested.
"""

import re
import shlex
import subprocess
from contextlib import ExitStack, closing

import pytest

from tests.harness.commands import SERFMP
from tests.harness.programs import require
from tests.harness.routed_hosts import RoutedHost, router
from tests.harness.terminal import Terminal
from tests.manual.pages import ROOT, WIREGUARD

pytestmark = [pytest.mark.integration, pytest.mark.root, pytest.mark.linux]

MAKE_KEY, CONFIGURE_HUB, CONFIGURE_HOST, START_TUNNEL, START_CLUSTER, JOIN = re.findall(
    r"^```sh\n(.*?)^```", (ROOT / WIREGUARD).read_text(), re.MULTILINE | re.DOTALL
)

AS_HOST = f"""
    mount -t tmpfs tmpfs /run
    mkdir /run/changes /run/work
    mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/changes,workdir=/run/work /etc
    rm -rf /etc/serfmp /etc/wireguard; mkdir /etc/serfmp /etc/wireguard
    export PYTHONPATH={shlex.quote(str(ROOT))} SERF_RPC_ADDR=unix:///etc/serfmp/control
    serfmp() {{ {shlex.join(SERFMP)} "$@"; }}
    systemctl() {{ test "$*" = 'enable --now wg-quick@wg0' && wg-quick up wg0; }}"""
"""Commands that give a shell its own /etc and /run."""


def open_terminal(stack: ExitStack, host: RoutedHost, name: str, directory) -> Terminal:
    """Return a shell on the host. Its programs end when `stack` is closed."""
    command = [*host.namespace.prefix, "unshare", "--uts", "--pid", "--kill-child", "--mount-proc", "bash"]
    terminal = stack.enter_context(closing(Terminal(command, cwd=directory)))
    terminal.succeed(f"hostname {name}\n{AS_HOST}")
    return terminal


def hide_behind_nat(public: RoutedHost) -> None:
    """Let the router pass only the connections to `public`, with its own address as their source."""
    for rule in (
        "-t nat -A POSTROUTING -j MASQUERADE --random",
        f"-A FORWARD ! -d {public.address} -m conntrack --ctstate NEW -j DROP",
    ):
        subprocess.run(["iptables", *rule.split()], check=True)


def start_agent(terminal: Terminal, init: str) -> None:
    terminal.succeed(f"{init.strip()} -dir=/etc/serfmp -control-socket")
    terminal.succeed("serfmp agent -config-dir=/etc/serfmp > /run/agent.log &")


@pytest.mark.long
def test_hosts_behind_nat_reach_each_other_through_the_hub(tmp_path):
    require("wg-quick", "wireguard-go", "iptables")
    with router(), ExitStack() as stack:
        hosts = {name: RoutedHost(stack) for name in ("hub", "web1", "web2")}
        hide_behind_nat(hosts["hub"])
        terminals = {name: open_terminal(stack, host, name, tmp_path) for name, host in hosts.items()}
        hub, web1, web2 = terminals.values()

        keys = " ".join(f"{name.upper()}_KEY={shell.run(MAKE_KEY)[1].strip()}" for name, shell in terminals.items())
        hub.succeed(f"{keys}\n{CONFIGURE_HUB}{START_TUNNEL}")
        start_agent(hub, START_CLUSTER)
        hub.succeed("cp /etc/serfmp/state/keyring.json .")
        hub.expect("serfmp members", "hub  10.99.0.1:7946  alive…")
        configure = CONFIGURE_HOST.replace("hub.example.com", hosts["hub"].address)
        for terminal, address in ((web1, "10.99.0.2"), (web2, "10.99.0.3")):
            terminal.succeed(f"{keys} ADDRESS={address}\n{configure}{START_TUNNEL}")
            start_agent(terminal, JOIN)

        web1.expect("serfmp members -status=alive", "hub …\nweb1  10.99.0.2:7946 …\nweb2  10.99.0.3:7946 …")
        web1.expect("serfmp query -node=web2 -timeout=2s hello", "…Ack from 'web2'…")
        web1.expect("serfmp doctor", "…Verdict: no errors…")
