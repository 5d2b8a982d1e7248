"""The start of an agent, the faults of its processes, and its end."""

import re
import signal
import subprocess
from dataclasses import replace

import pytest

from tests.harness import processes
from tests.harness.certificates import Authority
from tests.harness.discovery import ask_dns
from tests.harness.systems import LIMIT_S, find_processes, list_processes
from tests.platforms.sites import ask, configure, script, until, wait_status

pytestmark = [pytest.mark.integration, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]

ROLES = {"gossip", "detector", "rpc", "worker", "discovery", "logger"}

CHILD = ("serfmp: ", "serfmp.process.child")
"""Parts of the title or the command line of a child of the supervisor."""


def start_pair(site, system, **settings):
    handlers = [
        {"on": ["query:echo"], "run": script(system, "echo")},
        {"on": ["user:daemon"], "run": script(system, "daemon", "survives")},
        {"on": ["user:hang"], "run": script(system, "hang", "hangs"), "grace": "1s"},
    ]
    peer = site.serf("peer")
    node = site.serfmp(system, "node", {"event_handlers": handlers, "workers": 1, **settings}, join=[peer])
    wait_status(peer, node, "alive")
    return node, peer


def start_hanging_script(node):
    node.event("hang")
    until((node.options.directory / "hangs").exists, "the script has started its child")
    assert len(find_processes(node, "hangs")) >= 2


def list_replaced(node):
    return set(re.findall(r"([a-z]+)\S* \(pid \d+\) (?:exited|is stuck)", node.log()))


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stuck"])
def test_each_child_is_replaced_and_scripts_end_with_their_worker(site, system, fault):
    dns = site.endpoint()
    node, peer = start_pair(site, system, dns_addr=str(dns), log_file="agent.log")
    node.set_tags({"color": "green"})
    start_hanging_script(node)
    until(lambda: len(find_processes(node, *CHILD)) == len(ROLES), "all children run")
    for child in find_processes(node, *CHILD):
        processes.send([child], fault)
        until(lambda: not processes.is_running(child), "the child has ended")  # noqa: B023
        until(lambda: len(find_processes(node, *CHILD)) == len(ROLES), "the child is replaced")
        assert ask(peer, node, "echo", b"again\n") == b"again\n"
    until(lambda: list_replaced(node) == ROLES, "the log names each child")
    until(lambda: not find_processes(node, "hangs"), "the script has ended with its child")
    assert until(node.members, "rpc answers")["node"].tags == {"color": "green"}
    until(lambda: ask_dns(dns, "node.node.serf").answer, "DNS answers")
    assert "without its saved state" not in node.log()


def test_no_process_outlives_a_killed_supervisor_and_the_next_agent_has_its_state(site, system):
    settings = {"snapshot_path": "snapshot", "orchestration": True, "state_dir": "state"}
    node, peer = start_pair(site, system, **settings)
    system.ask(node, "value", "set", "color", "green")
    until(lambda: "alive: peer" in (node.options.directory / "snapshot").read_text(), "the snapshot has the peer")
    start_hanging_script(node)
    everything = list_processes(node)
    processes.send(find_processes(node, *CHILD)[:2], signal.SIGSTOP)
    node.signal(signal.SIGKILL)
    until(lambda: not any(map(processes.is_running, everything)), "all processes have ended")
    wait_status(peer, node, "failed")
    # On another port, so that only the snapshot can bring the two together.
    peer.client().force_leave("node", prune=True)
    node = site.serfmp(system, "node", settings)
    wait_status(node, peer, "alive")
    assert system.ask(node, "value", "get", "color").strip() == "green"


def test_ctrl_c_leaves_the_cluster_and_ends_all_processes(site, system):
    node, peer = start_pair(site, system)
    start_hanging_script(node)
    everything = list_processes(node)
    node.signal(signal.SIGINT)
    assert node.wait_exit(LIMIT_S) == 0
    wait_status(peer, node, "left")
    until(lambda: not any(map(processes.is_running, everything)), "all processes have ended")


def test_a_daemon_of_a_handler_outlives_the_agent(site, system):
    node, _peer = start_pair(site, system)
    node.event("daemon")
    until((node.options.directory / "survives").exists, "the daemon runs")
    until(lambda: not find_processes(node, "script.py daemon"), "the handler has ended")
    (daemon,) = find_processes(node, "survives")
    try:
        start_hanging_script(node)
        others = find_processes(node, "hangs", *CHILD)
        node.signal(signal.SIGINT)
        node.wait_exit(LIMIT_S)
        until(lambda: not any(map(processes.is_running, others)), "all other processes have ended")
        assert processes.is_running(daemon)
    finally:
        processes.send([daemon], signal.SIGKILL)


def test_a_second_agent_cannot_take_the_port_or_the_state_of_the_first(site, system):
    node = site.serfmp(system, "node", {"orchestration": True, "state_dir": "state"})
    for flags, expected in [
        ([f"-bind={node.bind}"], "address already in use"),
        ([f"-bind={site.endpoint()}", "-orchestration", "-state-dir=state"], "state"),
    ]:
        code, output = system.run("agent", "-node=second", f"-rpc-addr={site.endpoint()}", *flags, agent=node)
        assert (code, expected in output) == (1, True), output


def test_rpc_has_tls(site, system):
    home = site.home("node")
    authority = Authority(home)
    cert, key = authority.issue("agent", "127.0.0.1")
    settings = {"rpc_tls_cert": system.path(cert), "rpc_tls_key": system.path(key)}
    node = site.serfmp(system, "node", settings, wait=False)
    until(lambda: system.run("members", f"-rpc-tls-ca={system.path(authority.ca)}", agent=node)[0] == 0, "an answer")


def test_all_processes_use_the_virtual_environment_of_the_agent(site, system):
    if system.name != "windows":
        pytest.skip("all tests run in a virtual environment here")
    home = site.home("node")
    # Wine 8 lacks CopyFile2, which shutil would prefer.
    code = "import _winapi, venv; del _winapi.CopyFile2; venv.create('venv', system_site_packages=True)"
    subprocess.run([*system.python, "-c", code], cwd=home, check=True, stdin=subprocess.DEVNULL, timeout=LIMIT_S)
    (home / "ops.py").write_text("import sys\ndef prefix(query): return sys.prefix\n")
    python = ("env", f"SERFMP_WINDOWS_PYTHON={home}/venv/Scripts/python.exe", "winpython")
    settings = {"event_handlers": [{"on": ["query:prefix"], "python": "ops:prefix"}], "import_timeout": "120s"}
    node = site.serfmp(replace(system, python=python), "node", settings)
    assert ask(node, node, "prefix").decode() == system.path(home / "venv")


REFUSED = [
    ({"posix", "windows"}, "start_method", {"start_method": "fork"}),
    ({"windows"}, "rpc_addr", {"rpc_addr": "unix:///rpc.sock"}),
    ({"windows"}, "http_addr", {"http_addr": "unix:/http.sock"}),
    ({"windows"}, "syslog", {"enable_syslog": True}),
    ({"windows"}, "monitor_group", {"monitor_group": "users"}),
    ({"windows"}, "open_files", {"event_handlers": [{"run": "echo", "limits": {"open_files": 64}}]}),
    ({"posix", "windows"}, "address_space", {"event_handlers": [{"run": "echo", "limits": {"address_space": "1GiB"}}]}),
]


def test_the_check_refuses_what_the_system_cannot_do(site, system):
    home = site.home("node")
    for key, settings in [(key, settings) for systems, key, settings in REFUSED if system.name in systems]:
        configure(home, settings)
        code, output = system.run("agent", "-check", "-bind=127.0.0.1", "-config-file=agent.json", cwd=home)
        assert (code, key in output, len(output.splitlines())) == (1, True, 1), output


def test_the_check_warns_of_text_of_peers_in_a_line_for_cmd(site, system):
    handler = "-event-handler=user=echo %SERF_USER_EVENT%"
    code, output = system.run("agent", "-check", "-bind=127.0.0.1", handler, cwd=site.home("node"))
    assert (code, bool(re.search(r"\bcmd\b", output))) == (0, system.name == "windows"), output
