"""The programs of the examples accept their files, whatever names, tags and addresses the members have."""

import json
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from serfmp.render.escapes import haproxy_name, zone_label
from serfmp.render.filters import Node, StatusText, TextMap
from serfmp.render.templates import Source
from tests.manual.pages import ROOT, TUTORIAL

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
ODD = ["ns", "web1", "Web1", "WEB1", "a b", "x\nevil A 6.6.6.6", "@", "*", "$INCLUDE", "#", "", "k\udcf6ln", "n" * 200]
NAMES = sorted({*ODD, haproxy_name("a b"), zone_label("a b")})
BAD_PORTS = ["80\nevil A 6.6.6.6", "0", "²", '80"\nevil: [', "", "65536"]


def render(template, service, tmp_path):
    """Render an example. The members of `NAMES` have a valid instance, and the others must not appear with one."""
    ports = dict.fromkeys(NAMES, "080") | {f"bad{number}": port for number, port in enumerate(BAD_PORTS)}
    members = [
        Node(name, f"127.0.1.{number}", 7946, StatusText("alive"), TextMap({f"svc.{service}": port}))
        for number, (name, port) in enumerate(ports.items(), 1)
    ]
    members.append(Node("nowhere", "", 7946, StatusText("alive"), TextMap({f"svc.{service}": "80"})))
    path = tmp_path / "out"
    path.write_bytes(Source(str(EXAMPLES / template), lambda _name: None, print).render(members, "web1", 1))
    return path


def check(program, *arguments):
    found = shutil.which(program)
    if found is None:
        pytest.skip(f"{program} is not installed")
    ran = subprocess.run([found, *arguments], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.integration
def test_haproxy_has_a_server_for_each_member_with_a_port(tmp_path, monkeypatch):
    monkeypatch.setenv("DIR", "/run")
    path = render("load-balancer/haproxy.cfg.j2", "web", tmp_path)
    check("haproxy", "-c", "-f", path)
    assert path.read_text().count("\n    server ") == len(NAMES)


@pytest.mark.integration
def test_each_name_of_the_zone_has_the_address_of_one_member(tmp_path):
    path = render("dns/cluster.zone.j2", "web", tmp_path)
    check("nsd-checkzone", "cluster.internal", path)
    records = [words for words in map(str.split, path.read_text().splitlines()) if words[1:2] == ["A"]]
    nodes = [(name, address) for name, _, address in records if name.endswith(".node")]
    assert len(dict(nodes)) == len(nodes) == len(NAMES) + len(BAD_PORTS)
    assert dict(nodes)["web1.node"] == f"127.0.1.{NAMES.index('web1') + 1}"
    assert [name for name, _, _ in records if not name.endswith(".node")] == ["ns", *["web"] * len(NAMES)]


@pytest.mark.integration
def test_twemproxy_has_a_server_for_each_instance_though_the_other_pool_is_empty(tmp_path):
    path = render("redis-memcached/nutcracker.yml.j2", "redis", tmp_path)
    check("nutcracker", "-t", "-c", path)
    assert path.read_text().count(":80:1 ") == len(NAMES)


def test_the_list_of_nodes_is_json(tmp_path):
    nodes = json.loads(render("redis-memcached/nodes.json.j2", "redis", tmp_path).read_text())
    assert len(nodes["redis"]) == len(NAMES)


def render_with_ipv6(text, tmp_path, serial=1):
    """Render a template for one member of each address family."""
    tags = TextMap({f"svc.{name}": "80" for name in ("web", "redis", "memcached")})
    members = [Node(name, ip, 7946, StatusText("alive"), tags) for name, ip in (("a", "127.0.0.1"), ("b", "fd00::2"))]
    path = tmp_path / "out"
    path.write_bytes(Source("t.j2", lambda _name: None, print, {"t.j2": text}).render(members, "b", serial))
    return path


HAPROXY = (" [fd00::2]:80", "haproxy", "-c", "-f")
WITH_IPV6 = {
    "haproxy.cfg.j2": HAPROXY,
    "tutorial.md": HAPROXY,
    "cluster.zone.j2": ("web AAAA fd00::2", "nsd-checkzone", "cluster.internal"),
    "nutcracker.yml.j2": (" fd00::2:80:1 ", "nutcracker", "-t", "-c"),
    "nodes.json.j2": ('"[fd00::2]:80"', sys.executable, "-m", "json.tool"),
}
"""The expected text and the check of each template. tests/manual/test_guides.py covers the one for nginx."""


@pytest.mark.integration
@pytest.mark.parametrize("file", [*sorted(EXAMPLES.glob("*/*.j2")), ROOT / TUTORIAL], ids=lambda file: file.name)
def test_each_template_accepts_an_ipv6_member(tmp_path, monkeypatch, file):
    monkeypatch.setenv("DIR", "/run")
    text = file.read_text()
    if file.suffix == ".md":
        (text,) = re.findall(r"(?ms)\.j2 <<'END'\n(.*?)^END", text)
    expected, *command = WITH_IPV6[file.name]
    path = render_with_ipv6(text, tmp_path)
    check(*command, path)
    assert expected in path.read_text()


def test_the_serial_for_an_existing_zone_is_later_than_its_date(tmp_path):
    (expression,) = re.findall(r"`(\{\{ serial.*?)`", (EXAMPLES / "dns/README.md").read_text())
    serial = int(render_with_ipv6(expression, tmp_path, int(time.time())).read_text())
    assert 0 < serial - int(time.strftime("%Y%m%d99")) < 2**31  # secondaries compare serials as in RFC 1982
