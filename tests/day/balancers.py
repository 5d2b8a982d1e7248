"""haproxy, which follows DNS, and Traefik, which follows Consul's API. Both have the recipes of the manual."""

import re

from tests.day.hosts import Host
from tests.harness.agents import ROOT

PORTS = {"haproxy": 80, "Traefik": 81}

HAPROXY = f"""
global
    nbthread 1
    maxconn 500
defaults
    mode http
    timeout connect 1s
    timeout client 30s
    timeout server 30s
frontend all
    bind :{PORTS["haproxy"]}
    default_backend web
"""

TRAEFIK = f"""
global: {{checkNewVersion: false, sendAnonymousUsage: false}}
entryPoints: {{web: {{address: ':{PORTS["Traefik"]}'}}}}
"""


def start_balancers(host: Host, traefik: str) -> None:
    """Start both balancers on a host. `traefik` is the path of that program."""
    manual = (ROOT / "docs/reference/discovery.md").read_text()
    recipes = dict(re.findall(r"^```(\w+)\n(.*?)^```", manual, re.MULTILINE | re.DOTALL))
    (host.directory / "haproxy.cfg").write_text(HAPROXY + recipes["haproxy"])
    (host.directory / "traefik.yml").write_text(TRAEFIK + recipes["traefik"])
    host.spawn("haproxy", ["haproxy", "-db", "-f", "haproxy.cfg"])
    host.spawn("traefik", [traefik, "--configFile=traefik.yml"])
    for port in PORTS.values():
        host.await_port(port)
