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
