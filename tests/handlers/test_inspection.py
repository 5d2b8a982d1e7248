"""How modules with handlers are found, and how their mistakes are reported."""

import re
from pathlib import Path

import pytest

from serfmp.agent.python_modules import Inspection
from serfmp.config.build import build_config
from serfmp.errors import UserError

pytestmark = pytest.mark.integration

HEAD = "from serfmp.handlers import *\n"
HANDLER = HEAD + "@user_event\ndef {}(event): pass\n"
HIDE = "def hide(f): return lambda e: f(e)\n"
WRAP = "import functools\ndef wrap(f): return functools.wraps(f)(lambda e: f(e))\n"
FACTORY = HEAD + "def make():\n @query\n def made(e): pass\n return made\n"


@pytest.fixture
def inspect(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(files, **settings):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_bytes(text if isinstance(text, bytes) else text.encode())
        return Inspection(build_config({"node_name": "n", **settings}, print)).wait()

    return run


def test_files_directories_packages_and_modules_are_searched(inspect):
    files = {
        "my file.v2.py": b"\xef\xbb\xbf" + HANDLER.format("one").replace("\n", "\r\n").encode(),
        "folder/a.py": HANDLER.format("two") + "print('{noise}')",
        "folder/b.py": "from a import two\nimport _helper\n" + HANDLER.format("three"),
        "folder/_helper.py": "",
        "folder/.a.py": "an editor's copy",
        "package/__init__.py": "from .inner import four",
        "package/inner.py": HANDLER.format("four"),
        "company/ops.py": HANDLER.format("five"),
    }
    config = inspect(files, handlers=["my file.v2.py", "folder", "./package/", "company.ops"])
    assert [spec.name for spec in config.handlers] == ["one", "two", "three", "four", "five"]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("\ndef broken(:\n", r"ops.py:2: SyntaxError"),
        ("\nimport not_installed", r"ops.py:2: ModuleNotFoundError: .*'interpreter' or 'path'"),
        ("import json\njson.loads('')", r"ops.py:2: JSONDecodeError: .*raised at .*decoder.py"),
        ("from . import other", r"ops.py:1: ImportError: .*'package.module'"),
        (HEAD + "class A:\n def a(self, e): pass\nquery(A().a)", r"ops.py:4: TypeError: a method cannot be used"),
        ("import sys\nsys.exit(0)", r"ops.py:2: SystemExit"),
        ("import os\nos._exit(0)", r"ops.py: the import exited or was killed"),
        ("import os\nos.kill(os.getpid(), 11)", r"ops.py:2: the import crashed: segmentation fault"),
        ("x = 1".encode("utf-16"), r"ops.py:1: SyntaxError: .*save it as UTF-8"),
        ("def plain(event): pass", r"ops.py: no handlers found"),
        (HEAD + "@query(timeout='soon')\ndef a(e): pass", r"ops.py:2: timeout: "),
        (HEAD + "@query(retires=1)\ndef a(e): pass", r"ops.py:2: retires: unknown key \(did you mean retries"),
        (HEAD + "@query\ndef a(): pass", r"ops.py:2: TypeError: a handler must take one argument"),
        (HEAD + "@query\ndef a(e): pass\n@user_event\ndef a(e): pass", r"ops.py:2: 'a' is also defined in .*:4"),
        (HEAD + "@query\ndef a(e): pass\ndef a(e): pass", r"ops.py:2: 'a' is not accessible: .* not a handler"),
        (HEAD + HIDE + "@hide\n@query\ndef a(e): pass", r"ops.py:4: 'a' is not accessible: @hide hides it"),
        (HEAD + HIDE + "@query\n@hide\n@user_event\ndef a(e): pass", r"ops.py:5: 'a' is not accessible: @hide"),
        (HEAD + HIDE + "def f():\n @hide\n @query\n def a(e): pass\nf()", r"ops.py:5: 'a' is not accessible"),
        (HEAD + "for x in 'ab':\n @query(x)\n def a(e): pass", r"ops.py:3: the name 'a' .* set name="),
        (HEAD + "@query\ndef a(e): pass\n@query(name='a')\ndef b(e): pass", r"ops.py:4: the name 'a' .*ops.py:2"),
        (HEAD + "@value\ndef a(e): pass", r"'a' requires orchestration"),
    ],
)
def test_a_mistake_is_reported_with_its_place(inspect, text, error):
    with pytest.raises(UserError, match=error):
        inspect({"ops.py": text}, handlers=["ops.py"])


def test_an_import_that_hangs_is_ended(inspect):
    with pytest.raises(UserError, match=r"ops.py:2: the import timed out after 2 s"):
        inspect({"ops.py": "import signal\nsignal.pause()"}, handlers=["ops.py"], import_timeout=2.0)


def test_an_interpreter_that_does_not_start_in_time_is_reported_as_a_timeout(inspect, tmp_path, monkeypatch):
    monkeypatch.setattr("serfmp.agent.python_modules.START_TIME", 0.0)
    (tmp_path / "python").write_text("#!/bin/sh\nexec sleep 600\n")
    (tmp_path / "python").chmod(0o755)
    with pytest.raises(UserError, match=r"timed out after 1 s, before Python had started; raise import_timeout"):
        inspect({"ops.py": ""}, handlers=[{"module": "ops.py", "interpreter": f"{tmp_path}/python"}], import_timeout=1)


def test_only_what_looks_like_a_script_gets_the_advice_to_use_event_handler(inspect):
    scripts, modules = ["deploy.sh", "./deploy", "user:deploy=./ops.py"], ["ops.py", "company.ops"]
    with pytest.raises(UserError) as caught:
        inspect(dict.fromkeys(("deploy.sh", "deploy", "ops.py"), "echo deploying now"), handlers=scripts + modules)
    assert re.findall(r"To run (.*) as a script, use -event-handler", str(caught.value)) == scripts


def test_the_mistakes_of_all_modules_are_reported_at_once(inspect):
    with pytest.raises(UserError) as caught:
        inspect(
            {"ops.py": "def deploy(event): pass\ndef ping(): pass", "queue.py": ""},
            handlers=["missing.py", "queue.py"],
            event_handlers=[{"python": "ops:deplo"}],
            services=[{"name": "db", "port": 1, "check": {"python": "ops:ping"}}],
        )
    for text in ("missing.py: no such file", "rename the file", "(did you mean deploy?)", "ops.py:2: ping: a handler"):
        assert text in str(caught.value)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"a": HANDLER.format("run") + "again = run"}, ["run user a.py:run"]),
        ({"a": "from b import run as other", "b": HANDLER.format("run")}, ["run user b.py:run"]),
        ({"a": "from _b import run as other", "_b": HANDLER.format("run")}, ["other user a.py:other"]),
        ({"a": "import _c", "b": "import _c", "_c": HANDLER.format("run")}, ["run user a.py:@run"]),
        (
            {"a": HEAD + "for x in 'pq':\n @query(x, name=x)\n def f(e): pass"},
            ["p query:p a.py:@p", "q query:q a.py:f"],
        ),
        (
            {"a": "import _c\nx = _c.make()", "b": "import _c\ny = _c.make()", "_c": FACTORY},
            ["x query a.py:x", "y query b.py:y"],
        ),
        ({"a": HEAD + WRAP + "@wrap\n@query\n@wrap\n@user_event\ndef f(e): pass"}, ["f query,user a.py:f"]),
        ({"a": WRAP + HANDLER.format("f") + "g = query(wrap(f))"}, ["f user a.py:f", "g query a.py:g"]),
        ({"a": "import _c\n" + HANDLER.format("run"), "_c": HANDLER.format("run")}, ["run user a.py:run"]),
        ({"a": "from _c import p", "_c": HANDLER.format("p") + HANDLER.format("q")}, ["p user a.py:p"]),
    ],
)
def test_each_mark_is_one_handler(inspect, files, expected):
    config = inspect({f"h/{name}.py": text for name, text in files.items()}, handlers=["h"])
    assert [
        f"{spec.name} {','.join(map(str, spec.patterns))} {Path(spec.action.module).name}:{spec.action.function}"
        for spec in config.handlers
    ] == expected


def test_handlers_of_submodules_count_and_those_of_other_imports_are_named(tmp_path):
    (tmp_path / "db").mkdir()
    (tmp_path / "db/__init__.py").write_text("import web\nfrom . import backups\n")
    (tmp_path / "db/backups.py").write_text(HANDLER.format("backup"))
    (tmp_path / "web.py").write_text(HANDLER.format("deploy"))
    inspection = Inspection(build_config({"node_name": "n", "handlers": [str(tmp_path / "db")]}, print))
    assert [spec.name for spec in inspection.wait().handlers] == ["backup"]
    (warning,) = inspection.warnings
    assert "web.py:2: skipping handler 'deploy'" in warning


def test_a_function_that_two_modules_decorate_is_refused(inspect):
    files = {"h/a.py": HANDLER.format("run"), "h/b.py": HEAD + "import a\nquery(a.run)"}
    with pytest.raises(UserError, match=r"b.py:3: this function has different decorators in .*a.py:2"):
        inspect(files, handlers=["h"])


SEES = "import os\nwith open({log!r}, 'a') as file: print(os.environ.get('MY_TOKEN'), os.getcwd(), file=file)\n"


@pytest.mark.parametrize(
    ("settings", "options", "imports"),
    [
        ({}, "", ["None ."]),
        ({"env_file": "env", "cwd": "sub"}, "", ["file ./sub"]),
        ({}, "env_file='env', cwd='sub'", ["file ./sub"]),
        ({"env_file": "env"}, "cwd=str('sub')", ["file .", "file ./sub"]),
        ({}, "env=['MY_TOKEN']", ["agent ."]),
    ],
)
def test_the_trial_import_has_the_surroundings_of_the_hosts(inspect, tmp_path, monkeypatch, settings, options, imports):
    monkeypatch.setenv("MY_TOKEN", "agent")
    text = HEAD + SEES.format(log=f"{tmp_path}/seen") + f"@query({options})\ndef a(event): pass"
    inspect({"ops.py": text, "env": "MY_TOKEN=file", "sub/file": ""}, handlers=[{"module": "ops.py", **settings}])
    assert (tmp_path / "seen").read_text().replace(str(tmp_path), ".").splitlines() == imports


def test_a_module_that_needs_a_secret_is_accepted_only_if_all_its_hosts_get_it(inspect, monkeypatch):
    monkeypatch.setenv("MY_TOKEN", "agent")
    text = HEAD + "import os\nos.environ['MY_TOKEN']\n@query(env=list(['MY_TOKEN']))\ndef a(event): pass\n"
    assert inspect({"ops.py": text}, handlers=["ops.py"]).handlers
    with pytest.raises(UserError, match=r"ops.py:3: KeyError: 'MY_TOKEN' .* of 'b'; it runs without .*MY_TOKEN"):
        inspect({"ops.py": text + "@query\ndef b(event): pass"}, handlers=["ops.py"])


def test_options_of_a_module_apply_where_a_handler_has_none(inspect):
    text = HEAD + "@query(timeout=1, queue={'limit': 5})\ndef a(event): pass\ndef plain(event): pass"
    module = {"module": "folder/ops.py", "timeout": 7, "retries": 2, "max_runs": 9, "queue": {"policy": "drop-newest"}}
    named = {"python": "./folder/ops.py:plain"}
    plain, decorated = inspect({"folder/ops.py": text}, handlers=["folder", module], event_handlers=[named]).handlers
    queue = decorated.queue
    assert (decorated.run.timeout, queue.retries, queue.limit, queue.overflow) == (1, 2, 5, "drop-newest")
    assert (plain.run.timeout, plain.queue.retries, plain.run.max_runs) == (300, 0, 9)


@pytest.mark.parametrize(
    ("entries", "error"),
    [
        ([{"interpreter": "python"}], r"handlers\[0\]: missing key 'module'"),
        ([{"module": "ops.py", "paths": []}], r"handlers\[0\].paths: unknown key \(did you mean path"),
        ([{"module": "ops.py", "interpreter": "/none/python"}], r"/none/python"),
        ([{"module": "ops.py", "interpreter": "false"}], r"check that false is Python 3.11 or later"),
        (
            [{"module": "ops.py", "shared_host": True}],
            r"'a' and 'b' share a handler process, but have different 'nice'",
        ),
        ([{"module": "ops.py", "nice": 1}, {"module": "./ops.py", "nice": 2}], r"is configured twice"),
    ],
)
def test_wrong_settings_of_a_module_are_refused(inspect, entries, error):
    with pytest.raises(UserError, match=error):
        inspect({"ops.py": HANDLER.format("a") + "@query(nice=3)\ndef b(event): pass"}, handlers=entries)
