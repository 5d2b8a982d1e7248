"""A plain command and a plain agent load no feature and no heavy library. Imports are most of their start and memory.

`python -X importtime` shows the importer of a module.
"""

import json
import re
import subprocess
import sys

import pytest

from tests.harness import Launcher, LoopbackAllocator, eventually
from tests.harness.commands import run_command

pytestmark = pytest.mark.integration

PROGRAM = """
import os, sys

def note_and_exit(code, exit=os._exit, directory=sys.argv[1]):
    with open(os.path.join(directory, str(os.getpid())), "w") as file:
        file.write(" ".join(sys.modules))
    exit(code)

os._exit = note_and_exit
del sys.argv[1 : sys.argv.index("serfmp") + 1]
from serfmp.__main__ import program
program()
"""
"""Runs the words after `serfmp`. Each process writes the names of its modules into a directory when it exits."""

COMMANDS = ("members -status=alive -tag role=web -detailed", "event deploy v1", "query load", "tags -set version=2")

NOT_IN_COMMANDS = ("agent", "config", "detector", "events", "io", "process", "rollout", "services", "values")

FILE_READER = {"config", "config.text_errors", "config.text_files"}
"""The exception, for `-payload-file`."""

OTHERS = ("__future__", "_socket", "click", "errno", "gc", "importlib", "math", "msgpack", "pwd", "select", "shlex")
"""What a plain command may import besides our modules, with all that these import themselves."""

LIBRARIES = ("click", "msgpack", "msgspec", "zmq")
"""The packages that an agent without optional features may import, besides what they import themselves."""

UNUSED = {"asyncio", "encodings.idna", "hashlib", "http", "logging", "ssl", "subprocess", "tomllib"}
"""Parts of the standard library that take milliseconds, and that such an agent does not need."""

FEATURES = (
    *("client", "doctor", "handlers", "render", "rollout", "system.windows"),
    *("discovery", "values", "services.worker", "io.mdns", "io.monitor.prometheus"),
)
"""The same for our own modules."""


def loaded_by(*names):
    """Return the modules of an interpreter that has imported these."""
    program = f"import sys, {', '.join(names)}; print(*sys.modules)"
    return set(subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60).split())


def split(modules):
    """Return the modules of serfmp without their prefix, and the others."""
    ours = {name for name in modules if name.partition(".")[0] == "serfmp"}
    return {name.partition(".")[2] for name in ours}, set(modules) - ours


def leave_and_read_modules(agent, noted):
    """Return the modules of each process of an agent that runs in `PROGRAM`."""
    pids = {role: found[0] for role, found in agent.pids_by_role().items()}
    assert run_command(agent, "leave").returncode == 0
    agent.wait_exit(60)
    return {role: set((noted / str(pid)).read_text().split()) for role, pid in pids.items()}


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    directory = tmp_path_factory.mktemp("agent")
    with LoopbackAllocator() as loopback, Launcher(directory, loopback) as launch:
        yield launch.serfmp("one", tags={"role": "web"}, handlers=["query:load=echo 1"])


@pytest.mark.parametrize("line", COMMANDS)
def test_a_plain_command_imports_only_what_it_needs(agent, tmp_path, line):
    done = run_command(agent, *line.split(), program=[sys.executable, "-c", PROGRAM, str(tmp_path), "serfmp"])
    assert (done.returncode, done.stderr) == (0, "")
    (noted,) = tmp_path.iterdir()
    ours, others = split(noted.read_text().split())
    assert {name for name in ours if name.partition(".")[0] in NOT_IN_COMMANDS} <= FILE_READER
    assert "model.services" not in ours
    for_queries = ("copy", "dataclasses", "msgspec") if line.startswith("query") else ()
    assert others - loaded_by(*OTHERS, *for_queries) == set()


@pytest.mark.linux
def test_the_processes_of_an_agent_without_optional_features_import_none_of_them(launch, tmp_path):
    noted = tmp_path / "modules"
    noted.mkdir()
    agent = launch.serfmp(
        "one", handlers=[f"user=touch {tmp_path}/ran"], prefix=[sys.executable, "-c", PROGRAM, str(noted)]
    )
    for line in ("event -coalesce=false deploy", "members", "info"):
        assert run_command(agent, *line.split()).returncode == 0
    eventually((tmp_path / "ran").exists, 60, "the handler has run")
    libraries = loaded_by(*LIBRARIES)
    known = {name.partition(".")[0] for name in libraries} | sys.stdlib_module_names | {"setproctitle"}
    by_role = leave_and_read_modules(agent, noted)
    assert by_role.keys() == {"supervisor", "gossip", "detector", "rpc", "worker"}
    for role, modules in by_role.items():
        ours, others = split(modules)
        assert {name for name in ours if name.startswith(FEATURES)} == set(), role
        assert {name.partition(".")[0] for name in others if name[0] != "_"} - known == set(), role
        assert (others - libraries) & UNUSED == set(), role
        assert "typing_extensions" not in others, role


@pytest.mark.linux
@pytest.mark.parametrize("features", [["orchestration"], ["orchestration", "registration"]])
def test_the_processes_of_an_agent_with_features_share_all_their_modules(launch, loopback, tmp_path, features):
    """If it fails, add the module to `serfmp.features.FEATURES`."""
    noted = tmp_path / "modules"
    noted.mkdir()
    bind = loopback.endpoint()
    settings = {
        **dict.fromkeys(features, True),
        "encrypt_key": "AAAAAAAAAAAAAAAAAAAAAA==",
        "dns_addr": str(loopback.endpoint()),
        "http_addr": str(loopback.endpoint()),
        "state_dir": str(tmp_path / "state"),
        "services": [{"name": "web", "port": bind.port, "check": {"tcp": True}}],
    }
    (tmp_path / "agent.json").write_text(json.dumps(settings))
    prefix = [sys.executable, "-c", PROGRAM, str(noted)]
    agent = launch.serfmp("one", bind=bind, extra=[f"-config-file={tmp_path}/agent.json"], prefix=prefix)
    eventually(lambda: "passing" in run_command(agent, "services").stdout, 60, "the check has run")
    modules = leave_and_read_modules(agent, noted)
    shared = modules["supervisor"]
    assert {name for own in modules.values() for name in own - shared if not name.startswith("encodings.")} == set()
    assert "_hashlib" not in shared, "it loads a second OpenSSL"


@pytest.mark.linux
def test_an_agent_without_handlers_imports_nothing_to_run_them_or_hand_them_over(launch, tmp_path):
    noted = tmp_path / "modules"
    noted.mkdir()
    agent = launch.serfmp(
        "one", extra=[f"-snapshot={tmp_path}/snapshot"], prefix=[sys.executable, "-c", PROGRAM, str(noted)]
    )
    assert run_command(agent, "reload").returncode == 0
    for role, modules in leave_and_read_modules(agent, noted).items():
        unused = r"handover|serf\.catch_up|succession|backlog|^serfmp\.(events|system\.scripts)"
        assert not [name for name in modules if re.search(unused, name)], role
