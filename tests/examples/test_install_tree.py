"""`examples/configuration/install_tree.py` leaves one whole, checked version, whatever the archive holds."""

import gzip
import http.client
import io
import os
import signal
import socket
import stat
import subprocess
import sys
import tarfile
import threading
from contextlib import ExitStack, closing
from functools import partial

import psutil
import pytest

from serfmp.testing import Cluster
from tests.harness.programs import require
from tests.harness.waiting import eventually
from tests.manual.pages import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.linux]

PROGRAM = ROOT / "examples/configuration/install_tree.py"
CHECK = "! grep -rq bad ."


def member(name, content=b"", **fields):
    info = tarfile.TarInfo(name)
    info.size = len(content)
    for field, value in fields.items():
        setattr(info, field, value)
    return info, content


def link(name, target, kind=tarfile.SYMTYPE):
    return member(name, type=kind, linkname=target)


def archive(*members):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as file:
        for info, content in members:
            file.addfile(info, io.BytesIO(content))
    return buffer.getvalue()


GOOD = archive(member("a", b"1"), member("d/b", b"2"))
FILES = {"a": b"1", "d/b": b"2"}


def install(home, data, check=CHECK, reload="true", **variables):
    command = [sys.executable, "-I", PROGRAM, home / "etc/app", check, reload]
    return subprocess.run(
        command, input=data, capture_output=True, check=False, env=os.environ | variables, umask=0o077
    )


def read(home):
    root = home / "etc/app"
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def test_each_version_replaces_all_files_with_one_reload_and_old_versions_go(tmp_path):
    for number in range(4):
        done = install(tmp_path, archive(member(f"./file{number}", b"1")), reload="echo reloaded")
        assert done.stdout == b"reloaded\n", done.stderr
        assert read(tmp_path) == {f"file{number}": b"1"}
    assert len(list((tmp_path / "etc/.app.versions").iterdir())) == 2


def test_a_bad_first_version_leaves_no_file(tmp_path):
    assert b"check failed" in install(tmp_path, archive(member("a", b"bad"))).stderr
    assert read(tmp_path) == {}
    assert install(tmp_path, GOOD).returncode == 0
    assert read(tmp_path) == FILES


REFUSED = {
    "bad": (archive(member("a", b"bad")), "check failed"),
    "empty value": (b"", "not a tar.gz"),
    "plain tar": (gzip.decompress(GOOD), "not a tar.gz"),
    "cut off": (GOOD[:-5], "not a tar.gz"),
    "no files": (archive(member("d", type=tarfile.DIRTYPE)), "must hold"),
    "bomb": (gzip.compress(b"\0" * 2**20) * 65, "more than"),
    "deep": (archive(member("d/" * 1200 + "a")), "nests"),
    "dots": (archive(member("../../../outside", b"x")), "outside the directory"),
    "absolute": (archive(member("/nonexistent/outside", b"x")), "outside the directory"),
    "link out": (archive(member("a"), link("up", "../../..")), "must point"),
    "links out": (archive(member("d/a"), link("d/up", ".."), link("far", "d/up/..")), "must point"),
    "loop": (archive(member("a"), link("x", "y"), link("y", "x")), "must point"),
    "through a link": (archive(link("up", "../../.."), member("up/outside", b"x")), "exists"),
    "link in a link": (archive(member("a"), link("up", "../../.."), link("up/outside", "a")), "exists"),
    "hard link": (archive(member("a"), link("b", "../../../outside", tarfile.LNKTYPE)), "not a plain file"),
    "device": (archive(member("a"), member("disk", type=tarfile.BLKTYPE)), "not a plain file"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_refused_archive_changes_nothing(tmp_path, name):
    data, reason = REFUSED[name]
    install(tmp_path, GOOD)
    done = install(tmp_path, data, reload="echo reloaded")
    assert reason in done.stderr.decode()
    assert done.returncode == 1
    assert done.stdout == b""
    assert read(tmp_path) == FILES
    assert list(tmp_path.iterdir()) == [tmp_path / "etc"]
    assert len(list((tmp_path / "etc/.app.versions").iterdir())) == 1


def test_modes_and_owners_are_not_taken_over_and_inner_links_work(tmp_path):
    program, text = member("bin/run", mode=0o6777, uid=123), member("available/a", b"1", mode=0o4666)
    assert install(tmp_path, archive(program, text, link("enabled/a", "../available/a"))).returncode == 0
    found = {name: (tmp_path / "etc/app" / name).stat() for name in (".", "bin", "bin/run", "enabled/a")}
    assert [stat.S_IMODE(one.st_mode) for one in found.values()] == [0o755, 0o755, 0o755, 0o644]
    assert {one.st_uid for one in found.values()} == {os.getuid()}


def test_a_failed_reload_restores_the_previous_version(tmp_path):
    install(tmp_path, GOOD)
    done = install(tmp_path, archive(member("a", b"3")), reload=f"cat {tmp_path}/etc/app/a; test -e d")
    assert done.returncode == 1
    assert done.stdout == b"31"
    assert read(tmp_path) == FILES


def test_a_delete_keeps_the_files(tmp_path):
    install(tmp_path, GOOD)
    assert install(tmp_path, b"", SERF_VALUE_DELETED="1").returncode == 0
    assert read(tmp_path) == FILES


def test_an_existing_directory_is_left_alone(tmp_path):
    (tmp_path / "etc/app").mkdir(parents=True)
    assert b"not a symbolic link" in install(tmp_path, GOOD).stderr


@pytest.mark.parametrize(("step", "left"), [("check", FILES), ("reload", {"a": b"3"})])
def test_a_killed_run_leaves_a_checked_version_and_its_repetition_finishes(tmp_path, step, left):
    install(tmp_path, GOOD)
    new = archive(member("a", b"3"))
    assert install(tmp_path, new, **{step: "kill -9 $PPID"}).returncode == -signal.SIGKILL
    assert read(tmp_path) == left
    assert install(tmp_path, new, reload="echo reloaded").stdout == b"reloaded\n"
    assert read(tmp_path) == {"a": b"3"}
    assert len(list((tmp_path / "etc/.app.versions").iterdir())) == 2


@pytest.mark.parametrize("name", ["KILL", "TERM"])
def test_interrupted_reloads_neither_pile_up_nor_cost_the_last_working_version(tmp_path, name):
    install(tmp_path, GOOD)
    rejected = archive(member("a", b"3"))
    for _ in range(4):
        assert install(tmp_path, rejected, reload=f"test -e d || kill -{name} $PPID").returncode
        assert len(list((tmp_path / "etc/.app.versions").glob("v*"))) <= 3
    assert read(tmp_path) == (FILES if name == "TERM" else {"a": b"3"})
    assert install(tmp_path, rejected, reload="cat a; test -e d").stdout == b"31"
    assert read(tmp_path) == FILES


def test_a_link_that_was_set_by_hand_after_an_interrupted_reload_stays(tmp_path):
    install(tmp_path, GOOD)
    install(tmp_path, archive(member("a", b"3")), reload="kill -9 $PPID")
    (tmp_path / "hotfix").mkdir()
    (tmp_path / "etc/app").unlink()
    (tmp_path / "etc/app").symlink_to(tmp_path / "hotfix")
    assert install(tmp_path, archive(member("a", b"bad"))).returncode == 1
    assert (tmp_path / "etc/app").resolve() == tmp_path / "hotfix"


@pytest.mark.root
def test_the_check_of_root_sees_the_new_files_at_the_link_and_nobody_else_does(tmp_path):
    install(tmp_path, GOOD)
    path = tmp_path / "etc/app/a"
    assert install(tmp_path, archive(member("a", b"3")), f"cat {path} /proc/$PPID/root{path}").stdout == b"31"


NGINX = """
daemon off; pid {home}/pid; error_log {home}/log; events {{}}
http {{
    access_log off;
    server {{ listen 127.0.0.1:{port} default_server; return 404; }}
    include {home}/web/*.conf;
}}
"""


@pytest.mark.root
def test_nginx_fails_no_request_and_a_host_that_was_down_catches_up(tmp_path):
    require("nginx", "git")
    with closing(socket.create_server(("127.0.0.1", 0))) as unused:
        port = unused.getsockname()[1]
    (tmp_path / "nginx.conf").write_text(NGINX.format(home=tmp_path, port=port))
    nginx, source = f"nginx -c {tmp_path}/nginx.conf -e {tmp_path}/log", tmp_path / "repo/web"
    source.mkdir(parents=True)
    git = partial(subprocess.check_output, shell=True, cwd=source.parent)
    git("git init -q")

    def add_site(name, text):
        block = f"server {{ listen 127.0.0.1:{port}; server_name {name}; return 200 {text}; }}"
        (source / f"{name}.conf").write_text(block)

    def get(name):
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("GET", "/", headers={"Host": name})
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else response.status

    def publish(client):
        data = git("git add -A && git archive --format=tgz $(git write-tree):web")
        client.set_value("tree/web", data)

    def is_in_state(client, state):
        return state in {one.state.value for one in client.value_status("tree/web").members}

    answers, done = [], threading.Event()

    def visit():
        while not done.wait(0.002):
            try:
                answers.append(get("shop"))
            except OSError as error:
                answers.append(error)

    handler = {"name": "web", "on": ["key:tree/web"]}
    handler["run"] = [sys.executable, "-I", str(PROGRAM), f"{tmp_path}/web", f"{nginx} -t", f"{nginx} -s reload"]
    with ExitStack() as stack:
        server = stack.enter_context(subprocess.Popen(nginx.split()))
        stack.callback(server.terminate)
        eventually(lambda: get("shop") == 404, 30, "nginx answers", ignoring=(OSError,))
        cluster = stack.enter_context(Cluster(orchestration=True))
        client = cluster.client()
        web = cluster.add("web", event_handlers=[handler])
        for name in "shop", "old", *(f"site{number}" for number in range(196)):
            add_site(name, name)
        publish(client)
        eventually(lambda: get("shop") == "shop", 30, "the first commit is served")
        eventually(lambda: len(psutil.Process(server.pid).children()) == 1, 30, "the worker without sites has ended")
        visitor = threading.Thread(target=visit)
        visitor.start()
        stack.callback(visitor.join)
        stack.callback(done.set)

        (source / "shop.conf").rename(source / "store.conf")
        (source / "old.conf").unlink()
        publish(client)
        eventually(lambda: get("old") == 404, 30, "the deleted site is gone")

        (source / "store.conf").write_text("server {")
        publish(client)
        eventually(lambda: is_in_state(client, "failed"), 30, "the bad commit is refused")

        web.kill()
        (source / "store.conf").unlink()
        add_site("shop", "shop")
        add_site("new", "new")
        publish(client)
        web.restart()
        eventually(lambda: get("new") == "new", 30, "the host has caught up")
    assert set(answers) == {"shop"}
