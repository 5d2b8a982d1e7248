"""The programs without which some tests are skipped. `python -m tests.harness.programs` names the missing ones."""

import os
import shutil

import pytest

OPTIONAL = {
    "serf": ("serf", "tests beside the real Serf"),
    "chromium": ("chromium", "tests of the page"),
    "npx": ("npm", "the linter of the page, and clients for Node"),
    "ip": ("iproute2", "tests in networks of their own"),
    "iptables": ("iptables", "tests with firewalls"),
    "mkfs.ext4": ("e2fsprogs", "tests with full and frozen disks"),
    "dig": ("bind9-dnsutils", "examples and clients of DNS"),
    "dnsmasq": ("dnsmasq-base", "clients of DNS"),
    "curl": ("curl", "examples of HTTP"),
    "haproxy": ("haproxy", "tests with a load balancer"),
    "nginx": ("nginx-light", "tests with a web server or a proxy"),
    "nsd-checkzone": ("nsd", "the example of a zone file"),
    "nutcracker": ("nutcracker", "the example of Redis and memcached"),
    "redis-server": ("redis-server", "the example of Redis and memcached"),
    "memcached": ("memcached", "the example of Redis and memcached"),
    "pg_ctlcluster": ("postgresql", "the test of Python handlers with Django"),
    "promtool": ("prometheus", "tests of metrics with Prometheus"),
    "openssl": ("openssl", "tests of certificates from OpenSSL"),
    "systemd-analyze": ("systemd", "tests of the service"),
    "dpkg-deb": ("dpkg", "tests of the Debian package"),
    "lintian": ("lintian", "the check of the Debian package"),
    "man": ("man-db", "the check of the man pages"),
    "pkaction": ("polkitd", "tests of tasks that run as root"),
    "git": ("git", "tests of the distribution"),
    "zsh": ("zsh", "completion in zsh"),
    "fish": ("fish", "completion in fish"),
    "busybox": ("busybox-static", "tests with containers"),
    "micromamba": ("", "tests with Traefik, CoreDNS and Podman"),
}
"""Each program with its package in Debian, and what is skipped without it."""


def describe_missing(program: str) -> str:
    """Return what is skipped without a program, and how to get it."""
    package, purpose = OPTIONAL[program]
    source = f"Debian: apt-get install {package}" if package else "see https://mamba.readthedocs.io"
    return f"{program} is not on PATH ({source}); skipped: {purpose}"


def require(*programs: str) -> None:
    """Skip the running test unless all these programs of `OPTIONAL` are on PATH."""
    for program in programs:
        if shutil.which(program) is None:
            pytest.skip(describe_missing(program))


def list_missing() -> list[str]:
    """Return a line for each reason why this machine skips tests."""
    lines = [describe_missing(program) for program in OPTIONAL if shutil.which(program) is None]
    if os.geteuid() != 0:
        lines.append("the user is not root; skipped: tests with namespaces, firewalls, mounts and other users")
    return lines


if __name__ == "__main__":
    for line in list_missing():
        print(f"NOTE: {line}")  # noqa: T201
