"""An agent whose handlers a test writes to its configuration file."""

import json

from serfmp.client import Client
from tests.harness import eventually
from tests.harness.files import lines

HANGS = 'read word; echo "$word" >>{log}; [ "$word" = good ] || {{ trap "exit 0" TERM; sleep 600 & wait; }}'
"""A script that notes its input. Unless that is `good`, it hangs, and exits with 0 when it is stopped."""


class Node:
    """An agent whose handlers can use `HANGS`."""

    def __init__(self, launch, directory):
        self._launch, self.directory = launch, directory
        self.hangs = HANGS.format(log=f"'{directory}/log'")

    def start(self, *handlers, **settings):
        self._settings = settings
        self._write(handlers)
        self.agent = self._launch.serfmp("a", extra=[f"-config-file={self.directory}/agent.json"])
        self.client = Client(str(self.agent.options.rpc), auth=settings.get("rpc_auth", ""))
        return self.client

    def reload(self, *handlers):
        self._write(handlers)
        assert self.client.reload().ok

    def _write(self, handlers):
        self.handlers = handlers
        (self.directory / "agent.json").write_text(json.dumps({"event_handlers": handlers, **self._settings}))

    def await_backlog(self, name, deadline_s=60, **expected):
        def find():
            found = [one for one in self.client.handlers() if one.name == name and not one.error]
            return [one for one in found if all(getattr(one, key) == value for key, value in expected.items())]

        return eventually(find, deadline_s, f"{name} has {expected}")[0]

    def await_log(self, *words):
        eventually(lambda: len(lines(self.directory / "log")) >= len(words), 60, f"the runs for {words} have begun")
        found = lines(self.directory / "log")
        assert found == list(words), found
