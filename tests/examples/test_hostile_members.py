"""The programs of the examples accept their files, whatever names and tags the members have."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from serfmp.render.escapes import haproxy_name, zone_label
from serfmp.render.filters import Node, StatusText, TextMap
from serfmp.render.templates import Source

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
ODD = ["ns", "web1", "Web1", "WEB1", "a b", "x\nevil A 6.6.6.6", "@", "*", "$INCLUDE", "#", "", "k\udcf6ln", "n" * 200]
NAMES = sorted({*ODD, haproxy_name("a b"), zone_label("a b")})
BAD_TAGS = [
    {"port": "80\nevil A 6.6.6.6"},
    {"port": "0"},
    {"port": "²"},
    {"ipv6": "::1%x\nevil A 6.6.6.6\n;"},
    {"ipv6": "fe80::1%eth0"},
    {"role": 'x"\nevil: [', "port": "80"},
]


def render(template, role, tmp_path):
    """Render an example. The members of `NAMES` have a valid port, and the others must not appear with one."""
    tags = [{"role": role, "port": "080"}] * len(NAMES) + [{"role": role, **bad} for bad in BAD_TAGS]
    names = [*NAMES, *(f"bad{number}" for number in range(len(BAD_TAGS)))]
    members = [
        Node(name, f"127.0.1.{number}", 7946, StatusText("alive"), TextMap(own))
        for number, (name, own) in enumerate(zip(names, tags, strict=True), 1)
    ]
    members.append(Node("cache", "127.0.2.1", 7946, StatusText("alive"), TextMap(role="memcached", port="1")))
    path = tmp_path / "out"
    path.write_bytes(Source(str(EXAMPLES / template), lambda _name: None, print).render(members, "web1", 1))
    return path


def check(program, *arguments):
    found = shutil.which(program) or shutil.which(program, path="/usr/sbin")
    if found is None:
        pytest.skip(f"{program} is not installed")
    ran = subprocess.run([found, *arguments], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_haproxy_has_a_server_for_each_member_with_a_port(tmp_path, monkeypatch):
    monkeypatch.setenv("DIR", "/run")
    path = render("load-balancer/haproxy.cfg.j2", "web", tmp_path)
    check("haproxy", "-c", "-f", path)
    assert path.read_text().count("\n    server ") == len(NAMES)


def test_each_name_of_the_zone_has_the_address_of_one_member(tmp_path):
    path = render("dns/example.zone.j2", "web", tmp_path)
    check("nsd-checkzone", "example.test", path)
    records = [words for words in map(str.split, path.read_text().splitlines()) if words[1] in {"A", "AAAA"}]
    addresses = {name: address for name, _, address in records}
    assert len(addresses) == len(records) == len(NAMES) + len(BAD_TAGS) + 2
    assert (addresses["ns"], addresses["web1"]) == ("127.0.0.1", f"127.0.1.{NAMES.index('web1') + 1}")


def test_twemproxy_has_a_server_for_each_member_with_a_port(tmp_path):
    path = render("redis-memcached/nutcracker.yml.j2", "redis", tmp_path)
    check("nutcracker", "-t", "-c", path)
    assert path.read_text().count(":80:1 ") == len(NAMES)


def test_the_list_of_nodes_is_json(tmp_path):
    nodes = json.loads(render("redis-memcached/nodes.json.j2", "redis", tmp_path).read_text())
    assert len(nodes["redis"]) == len(NAMES)
