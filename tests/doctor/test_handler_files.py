"""Under the systemd unit, `doctor` warns about exactly those files of handlers that the agent then cannot use."""

import json
import os

import pytest

from serfmp.doctor.handler_files import advise_on_closed
from tests.harness.debian import install
from tests.harness.hosts import hosts

pytestmark = [pytest.mark.integration, pytest.mark.root]

FILES = """
printf '#!/bin/sh\\necho done\\n' > script
printf 'from serfmp.handlers import query\\n@query("module")\\ndef module(query): return "done"\\n' > module.py
echo WORD=done > variables
install -m 0750 script /usr/local/bin/closed
install -m 0711 script /usr/local/bin/unreadable
install -m 0711 /bin/echo /usr/local/bin/sealed
install -m 0700 script /etc/serfmp/tasks/private
install -d -m 0750 /opt/shut
install -d /opt/shut/inner /opt/modules
install script /opt/shut/report
ln -s /opt/shut/report /opt/link
ln -s /usr/lib/serfmp/bin/python /opt/shut/python
echo '#!/opt/shut/python' | install /dev/stdin /opt/in-python
install -D -m 0640 module.py /opt/package/__init__.py
install -m 0600 /dev/null /opt/package/unused.py
install -m 0644 /dev/null /opt/shut/library.py
echo 'import library' | cat module.py - > /opt/open.py
install -m 0640 script variables module.py /opt
install -m 0640 module.py /opt/modules
"""

BROKEN = {
    "by-path": ({"run": "/usr/local/bin/closed"}, "/usr/local/bin/closed"),
    "by-name": ({"run": "unreadable"}, "/usr/local/bin/unreadable"),
    "interpreted": ({"run": ["sh", "script"], "cwd": "/opt"}, "/opt/script"),
    "in-directory": ({"run": ["/opt/shut/report"]}, "/opt/shut, /opt/shut/report"),
    "by-link": ({"run": ["/opt/link"]}, "/opt/shut, /opt/link"),
    "shebang": ({"run": "/opt/in-python"}, "/opt/shut, /opt/shut/python"),
    "variables": ({"run": "echo $WORD", "env_file": "/opt/variables"}, "/opt/variables"),
    "directory": ({"run": ["echo", "done"], "cwd": "/opt/shut"}, "/opt/shut"),
}

WORKING = {
    "binary": {"run": "/usr/local/bin/sealed done", "env_file": "-/opt/optional"},
    "task": {"task": "private"},
}


@pytest.fixture(scope="module")
def host():
    with hosts("web1") as (booted,):
        install(booted)
        booted.run(f"serfmp init{FILES}")
        yield booted


def configure(host, entries, **settings):
    handlers = [{"name": name, "on": [f"query:{name}"], **entry} for name, entry in entries.items()]
    host.write("/etc/serfmp/ops.json", json.dumps({"event_handlers": handlers, **settings}))


def examine(host):
    result = json.loads(host.run("PATH=/usr/local/bin:$PATH serfmp doctor -format=json"))
    about_files = [one for one in result["findings"] if one["check"] in {"configuration", "rights"}]
    return result["verdict"], {(one["check"], one["status"]): one["seen"] for one in about_files}


def ask(host, name):
    return host.attempt(f"serfmp query -summary {name}").stdout


@pytest.mark.parametrize("name", BROKEN)
def test_a_file_whose_handler_is_denied_is_a_warning_that_holds_back_no_upgrade(host, name):
    entry, paths = BROKEN[name]
    configure(host, {name: entry})
    host.run("systemctl reload serfmp")
    assert "permission denied" in (ask(host, name) + host.run(f"serfmp handlers {name}")).lower()
    expected = {("configuration", "ok"): "it is valid", ("rights", "warning"): f"serfmp cannot use {paths}"}
    assert examine(host)[1] == expected
    assert f"Warning: rights: serfmp cannot use {paths};" in host.run("serfmp agent -check")


def test_closed_files_that_work_are_not_blamed(host):
    configure(host, WORKING)
    host.run("systemctl reload serfmp")
    assert [name for name in WORKING if "done" not in ask(host, name)] == []
    assert examine(host)[1] == {("configuration", "ok"): "it is valid", ("rights", "ok"): "all are readable"}


@pytest.mark.parametrize(
    ("entries", "modules", "paths"),
    [
        ({}, ["/opt/module.py"], "/opt/module.py"),
        ({}, ["/opt/modules"], "/opt/modules/module.py"),
        ({}, ["/opt/package"], "/opt/package/__init__.py"),
        ({}, [{"module": "/opt/open.py", "path": ["/opt/shut"]}], "/opt/shut"),
        ({"inner": {"run": "true", "cwd": "/opt/shut/inner"}}, [], "/opt/shut"),
    ],
)
def test_a_file_that_stops_the_next_start_is_in_the_verdict_until_the_advice_is_followed(host, entries, modules, paths):
    configure(host, entries, handlers=modules)
    assert host.attempt("systemctl reload serfmp").returncode == 1
    verdict, found = examine(host)
    assert ("no errors" in verdict, paths in verdict, ("configuration", "ok") in found) == (False, True, False)
    host.run(f"chgrp serfmp {paths}; chmod g+rX {paths}; systemctl reload serfmp")
    verdict, found = examine(host)
    host.run(f"chgrp root {paths}")
    assert {status for _check, status in found} == {"ok"}


def test_a_closed_interpreter_stops_the_next_start(host):
    configure(host, {}, handlers=[{"module": "/opt/open.py", "interpreter": "/opt/shut/python"}])
    assert host.attempt("systemctl reload serfmp").returncode == 1
    assert examine(host)[1] == {("configuration", "warning"): "serfmp cannot read /opt/shut, /opt/shut/python"}


@pytest.mark.parametrize(
    ("gid", "mode", "group"), [(0, 0o750, ""), (1, 0o700, ""), (1, 0o750, "daemon"), (4321, 0o750, "4321")]
)
def test_no_advice_takes_a_path_away_from_the_group_that_uses_it(tmp_path, gid, mode, group):
    os.chown(tmp_path, 0, gid)
    tmp_path.chmod(mode)
    advice = advise_on_closed("serfmp", ["/etc/hostname", str(tmp_path)])
    assert ("chgrp" in advice, f"add serfmp to {group} " in advice) == (not group, bool(group))
