"""A host whose agent is run as systemd runs the shipped unit, and a web host, which also has nginx.

The attributes of a host are the truth by which a day is judged. They follow from what was done to the host, never from
what an agent says.
"""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from string import Template
from typing import Any

import psutil

from tests.harness import eventually, processes
from tests.harness.routed_hosts import RoutedHost

DEADLINE_S = 120.0
"""Maximum seconds for a start or a command."""

WEB_PORT = 8080
BAD_RELEASE = "broken"
"""The release that answers every request with 404."""

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr crit;
events {}
http {
    access_log off;
    server {
        listen %(port)d;
        root current;
        if (!-f %(database)s) { return 503; }
    }
}
"""

DEPLOY = f"""
read -r release
rm -rf current
sleep 0.5  # requests fail meanwhile, unless the host is drained
mkdir current
[ "$release" = {BAD_RELEASE} ] || echo "$SERF_SELF_NAME $release" | tee current/health > current/index.html
"""

UPGRADE = "touch restart-requested; exec sleep 600"
"""Stands for `systemctl restart`, which waits until the shutdown kills it."""

APPLY = """
sleep 1  # longer than a write needs to spread
mkdir -p app
if [ "$SERF_VALUE_DELETED" = 1 ]; then rm -f "$SERF_VALUE_KEY"; else cat > "$SERF_VALUE_KEY"; fi
"""


TELL = 'awk \'$1 == "after" && $5 == "passing" { print $2 }\' > told.new && mv told.new told'


def read_unit(checkout: Path) -> dict[str, str]:
    """Return the settings of the systemd unit of a checkout. Several lines of `Environment=` are joined."""
    lines = re.findall(r"^(\w+)=(.*)$", (checkout / "packaging/systemd/serfmp.service").read_text(), re.MULTILINE)
    return {**dict(lines), "Environment": " ".join(value for key, value in lines if key == "Environment")}


class Host:
    """A host with an agent. Its programs end when `stack` is closed."""

    handlers: Mapping[str, str] = {"query:upgrade": UPGRADE, "value:app/": APPLY}

    def __init__(self, stack: ExitStack, name: str, directory: Path, checkout: Path) -> None:
        self.name = name
        self.directory = directory
        self.checkout = checkout
        """The installed serfmp. A running agent keeps the code with which it has started."""
        self.network = RoutedHost(stack)
        self.address = self.network.address
        self.status = "left"
        """The status that the other members must show."""
        self.settings: dict[str, Any] = {}
        self._stack = stack
        self._programs: dict[str, subprocess.Popen[bytes]] = {}
        directory.mkdir()
        stack.callback(self._kill_all)

    def spawn(self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        """Start a program on the host. Its output goes to `NAME.log`."""
        with (self.directory / f"{name}.log").open("ab") as log, self.network.entered():
            self._programs[name] = subprocess.Popen(
                command,
                cwd=self.directory,
                env={"PATH": os.environ["PATH"], **(environment or {})},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def kill(self, name: str) -> None:
        """Kill a program with all its processes."""
        program = self._programs.pop(name)
        if program.poll() is None:
            processes.kill_tree(psutil.Process(program.pid))
        program.wait()

    def _kill_all(self) -> None:
        for name in list(self._programs):
            self.kill(name)

    def await_port(self, port: int) -> None:
        """Wait until a port of the host accepts connections."""

        def accepts() -> bool:
            with socket.create_connection(("127.0.0.1", port), DEADLINE_S):
                return True

        with self.network.entered():
            eventually(accepts, DEADLINE_S, f"{self.name} listens on port {port}", ignoring=(OSError,))

    def command(self, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a command of serfmp on the host."""
        with self.network.entered():
            return subprocess.run(
                [sys.executable, "-P", "-m", "serfmp", *words],
                env={"PATH": os.environ["PATH"], "PYTHONPATH": str(self.checkout), **variables},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=DEADLINE_S,
                check=False,
            )

    def install(self, seeds: Sequence[str], key: str, **settings: Any) -> None:
        """Write the configuration and the keyring of a new agent."""
        keyring = self.directory / "keyring.json"
        keyring.touch(0o600)
        keyring.write_text(json.dumps([key]))
        own = {"node_name": self.name, "bind": self.address, "keyring_file": str(keyring)}
        handlers = [{"on": [on], "run": run, "cwd": str(self.directory)} for on, run in self.handlers.items()]
        self.configure(
            **own, retry_join=list(seeds), orchestration=True, log_json=True, event_handlers=handlers, **settings
        )

    def configure(self, **settings: Any) -> None:
        """Change settings in the configuration file."""
        self.settings |= settings
        (self.directory / "Configuration").mkdir(exist_ok=True)
        (self.directory / "Configuration/agent.json").write_text(json.dumps(self.settings))

    def read_applied(self) -> dict[str, str]:
        """Return the values that the handler has written to files."""
        return {f"app/{file.name}": file.read_text() for file in self.directory.glob("app/*")}

    def watch_web(self) -> None:
        """Configure a handler for changes of the service `web`, as a standby has one."""
        handler = {"on": ["service-change:web"], "run": TELL, "cwd": str(self.directory)}
        self.configure(event_handlers=[*self.settings["event_handlers"], handler])

    def read_told(self) -> list[str]:
        """Return the nodes whose instances were passing in the last run of that handler."""
        return (self.directory / "told").read_text().split()

    def rebuild(self) -> None:
        """Replace the disk of a stopped agent, and restore what the backup has: the configuration and the keyring."""
        for name in ("State", "Runtime", "app"):
            shutil.rmtree(self.directory / name, ignore_errors=True)

    def start_agent(self) -> None:
        """Do what `systemctl start` does."""
        unit, notify = read_unit(self.checkout), self.directory / "notify"
        environment = {"PYTHONPATH": str(self.checkout), "NOTIFY_SOCKET": str(notify)}
        environment.update(pair.split("=", 1) for pair in shlex.split(unit["Environment"]))
        environment.pop("FDSTORE", None)  # these hosts have no systemd to hold the sockets
        for kind in ("Configuration", "Runtime", "State", "Cache", "Logs"):
            if f"{kind}Directory" in unit:
                (self.directory / kind).mkdir(int(unit.get(f"{kind}DirectoryMode", "0755"), 8), exist_ok=True)
                environment[f"{kind.upper()}_DIRECTORY"] = str(self.directory / kind)
        notify.unlink(missing_ok=True)
        manager = self._stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        manager.bind(str(notify))
        manager.settimeout(0.2)
        self.spawn("agent", [sys.executable, "-P", "-m", "serfmp", *unit["ExecStart"].split()[1:]], environment)

        def is_ready() -> bool:
            assert self._programs["agent"].poll() is None, f"the agent of {self.name} has ended during its start"
            return b"READY=1" in manager.recv(4096)

        eventually(is_ready, DEADLINE_S, f"the agent of {self.name} is ready", ignoring=(TimeoutError,))
        self.status = "alive"

    def stop_agent(self) -> None:
        """Do what `systemctl stop` does."""
        self.end_agent(read_unit(self.checkout)["KillSignal"])
        self.status = "left"

    def restart_agent(self) -> None:
        """Do what `systemctl restart` does."""
        unit = read_unit(self.checkout)
        self.end_agent(unit.get("RestartKillSignal", unit["KillSignal"]), is_restart=True)
        self.start_agent()

    def reload_agent(self, *, is_refused: bool = False) -> None:
        """Do what `systemctl reload` does."""
        line = Template(read_unit(self.checkout)["ExecReload"]).safe_substitute(MAINPID=self._programs["agent"].pid)
        done = self.command(*line.partition("/serfmp ")[2].split(), RUNTIME_DIRECTORY=str(self.directory / "Runtime"))
        assert (done.returncode != 0) == is_refused, done.stdout + done.stderr

    def end_agent(self, signal_name: str, *, is_restart: bool = False) -> None:
        """Send a signal to the main process and wait for its end. Then kill the others, as `KillMode=mixed` does."""
        unit, agent = read_unit(self.checkout), self._programs["agent"]
        assert agent.poll() is None, f"the agent of {self.name} has ended by itself, with code {agent.returncode}"
        others = processes.tree(psutil.Process(agent.pid))[1:]
        agent.send_signal(signal.Signals[signal_name])
        agent.wait(float(unit["TimeoutStopSec"]))
        processes.send(others, signal.SIGKILL)
        eventually(lambda: not any(map(processes.is_running, others)), DEADLINE_S, "the agent's processes have ended")
        del self._programs["agent"]
        if unit.get("RuntimeDirectoryPreserve") not in (("yes", "restart") if is_restart else ("yes",)):
            shutil.rmtree(self.directory / "Runtime", ignore_errors=True)

    def lose(self) -> None:
        """Cut the power: no packet is answered, and all programs end."""
        self.network.lose()
        self._kill_all()
        shutil.rmtree(self.directory / "Runtime", ignore_errors=True)
        self.status = "failed"


class WebHost(Host):
    """A host that offers the service `web`. A page has the names of the host and of its release."""

    handlers: Mapping[str, str] = {**Host.handlers, "query:deploy": DEPLOY}
    is_drained = False
    release = ""
    port = WEB_PORT
    """The port of the instance that should get requests."""

    @property
    def is_serving(self) -> bool:
        """Whether the web server runs a release that works."""
        return "nginx" in self._programs and self.release != BAD_RELEASE

    def install(self, seeds: Sequence[str], key: str, **settings: Any) -> None:
        """Also configure the service, with the default check."""
        super().install(seeds, key, services=[f"web:{WEB_PORT}/health"], tags={"role": "web"}, **settings)

    def install_site(self, release: str, database: Path) -> None:
        """Write the files of the web server. It answers with 503 while the file `database` is missing."""
        self.release = release
        (self.directory / "nginx.conf").write_text(NGINX % {"port": WEB_PORT, "database": database})
        (self.directory / "current").mkdir()
        for page in ("index.html", "health"):
            (self.directory / "current" / page).write_text(f"{self.name} {release}\n")

    def has_installed(self, release: str) -> bool:
        """Return whether the files of a release are on the disk."""
        try:
            return (self.directory / "current/index.html").read_text() == f"{self.name} {release}\n"
        except FileNotFoundError:  # the handler is running
            return False

    def start_server(self) -> None:
        """Start the web server, and wait until it listens."""
        self.spawn("nginx", ["nginx", "-e", "stderr", "-p", str(self.directory), "-c", "nginx.conf"])
        self.await_port(WEB_PORT)

    def kill_server(self) -> None:
        """Kill the web server."""
        self.kill("nginx")
