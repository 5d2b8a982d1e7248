"""A real Podman in the network of a host, and `serfmp containers` between it and the host's agent."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.day.hosts import Host
from tests.harness.podman import Podman, running_podman


class Engine:
    """Starts and stops the containers of the service `web` on a host."""

    def __init__(self, host: Host, podman: Podman) -> None:
        self._host = host
        self._podman = podman

    def start_command(self) -> None:
        """Start `serfmp containers`."""
        command = [sys.executable, "-P", "-m", "serfmp", "containers", f"-engine={self._podman.socket}"]
        self._host.spawn("containers", command, {"PYTHONPATH": str(self._host.checkout)})

    def kill_command(self) -> None:
        """Kill `serfmp containers`."""
        self._host.kill("containers")

    def start_container(self, port: int, page: str) -> str:
        """Start a web server that is published at a port. Return the ID that its instance must get."""
        flags = ["--label=serfmp.service=web", "--label=serfmp.check=/", f"--publish={port}:80"]
        with self._host.network.entered():
            return "web-" + self._podman.start_web_server(f"web{port}", *flags, page=page)

    def stop_container(self, id: str) -> None:
        """Stop the container of an instance."""
        with self._host.network.entered():
            self._podman.run("stop", id.removeprefix("web-"))


@contextmanager
def running_engine(host: Host) -> Iterator[Engine]:
    """Run Podman and `serfmp containers` on a host inside the block. An exception gets the log of the command."""
    with running_podman() as podman:
        with host.network.entered():
            podman.start_api()
        engine = Engine(host, podman)
        engine.start_command()
        try:
            yield engine
        except Exception as error:
            error.add_note(f"The log of serfmp containers:\n{(host.directory / 'containers.log').read_text()}")
            raise
        engine.kill_command()
