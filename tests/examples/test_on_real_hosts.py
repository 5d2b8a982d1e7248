"""The recipes for Serf's five uses work together on the tutorial's hosts, through a month's worth of incidents.

Each example has a section "On real hosts", which runs as written, or links to the page that does.
"""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import pytest

from serfmp.handlers import testing
from tests.harness.debian import debian_package
from tests.harness.hosts import Host, hosts
from tests.harness.programs import require
from tests.harness.terminal import Terminal
from tests.harness.tutorial import Reader, await_pages, printing_logs_of_a_failure, read_sections
from tests.harness.visitors import sending
from tests.harness.waiting import eventually
from tests.manual.pages import ROOT
from tests.packaging.pages import find_block

TITLE = "On real hosts"
PAGES = {
    name: (ROOT / "examples" / name / "README.md").read_text()
    for name in ("load-balancer", "redis-memcached", "deploy", "configuration", "dns")
}
VALUES = (ROOT / "docs/guides/values.md").read_text().partition("## Write and read")[2].partition("## Caveats")[0]

DEADLINE_S = 90
CACHE, STORE = 22121, 22123
KEYS = range(100)
STORED = [f"value{key}" if key % 2 else "" for key in KEYS]
"""What the pool for stored data must answer. The even keys were deleted."""


@pytest.mark.parametrize(
    ("name", "link"),
    [
        ("load-balancer", "tutorial.md#put-haproxy-in-front"),
        ("deploy", "tutorial.md#deploy"),
        ("configuration", "values.md#deploy-a-directory"),
    ],
)
def test_a_section_without_commands_links_to_those_that_run_here(name, link):
    section = PAGES[name].partition(f"\n## {TITLE}\n")[2]
    assert (link in section, "```" in section) == (True, False)


@pytest.mark.parametrize("name", ["redis-memcached", "dns"])
def test_every_block_of_a_section_names_its_hosts(name):
    section = PAGES[name].partition(f"\n## {TITLE}\n")[2]
    blocks = [block for blocks in read_sections(PAGES[name]).values() for block in blocks]
    assert sum(4 if block.expected else 2 for block in blocks) == section.count("```")


def test_the_guides_python_handler_ignores_deletes(capsys):
    module = {}
    exec(re.search(r"(?ms)^```python\n(.*?)^```", VALUES)[1], module)
    for key, value in (("app/config", "1"), ("app/config", None)):
        testing.call(module["apply"], testing.value(key, value))
    assert capsys.readouterr().out == "applying 1\n"


class Site:
    """The hosts, and what their clients must get."""

    def __init__(self, booted):
        self.reader = Reader(booted)
        self.lb, self.web1, self.web2, self.web3 = booted
        self.servers = [self.web1, self.web2]
        self.config = self.applied = '{"workers": 8}'

    def follow(self, blocks):
        self.reader.unread = {TITLE: blocks}
        self.reader.follow(TITLE)

    def ask_proxy(self, port, commands):
        """Return one line for each command."""
        lines = self.lb.run(f"timeout 60 redis-cli --csv -p {port}", stdin="\n".join(commands) + "\n").splitlines()
        return ["" if line == "NULL" else line.strip('"') for line in lines]

    def expect(self, step, *checks):
        for check in checks or (self.check_web, self.check_dns, self.check_cache, self.check_store, self.check_files):
            eventually(
                partial(holds, check), DEADLINE_S, f"{step}: {check}", ignoring=(AssertionError,), interval_s=0.5
            )

    def check_web(self):
        pages = self.lb.run("for n in $(seq 9); do curl -fsS http://lb/; done").splitlines()
        assert set(pages) == {f"v2 on {host.name}" for host in self.servers}

    def check_dns(self):
        dig = "dig +short +tries=1 @10.0.0.1"
        assert sorted(self.web1.run(f"{dig} web.cluster.internal").split()) == [host.address for host in self.servers]
        for host in self.servers:
            assert self.web1.run(f"{dig} {host.name}.node.cluster.internal").split() == [host.address]

    def check_cache(self, servers=None):
        servers = servers or self.servers
        for host in servers:
            host.run("redis-cli FLUSHALL")
        assert set(self.ask_proxy(CACHE, [f"SET key{key} {key} EX 600" for key in KEYS])) == {"OK"}
        assert self.ask_proxy(CACHE, [f"GET key{key}" for key in KEYS]) == [str(key) for key in KEYS]
        sizes = [int(host.run("redis-cli DBSIZE")) for host in servers]
        assert (all(sizes), sum(sizes)) == (True, len(KEYS))

    def check_store(self):
        assert self.ask_proxy(STORE, [f"GET key{key}" for key in KEYS]) == STORED

    def check_remaining_shard(self):
        sample = KEYS[::7]  # each key of the lost server takes a second
        answers = dict(zip(sample, self.ask_proxy(STORE, [f"GET key{key}" for key in sample]), strict=True))
        served = {key: answer for key, answer in answers.items() if not answer.startswith("ERROR")}
        assert 0 < len(served) < len(sample)
        assert served == {key: STORED[key] for key in served}

    def check_files(self):
        for host in self.servers:
            assert host.run("cat /etc/app/config.json") == self.config
            assert host.run("cat /var/lib/serfmp/app.json") == self.applied


def holds(check):
    check()
    return True


def add_configuration(host):
    """Run the guide's set-up, without the commands that write values."""
    for block in re.findall(r"(?ms)^```sh\n(.*?)^```", VALUES):
        host.run(block)


def set_up(site):
    reader = site.reader
    reader.start_servers()
    reader.copy_package(debian_package())
    for title in ("Create a cluster", "Run a service", "Put haproxy in front", "Deploy"):
        reader.follow(title)
    terminal = Terminal([*site.web1.prefix, "bash"])
    try:
        terminal.follow(VALUES)
    finally:
        terminal.close()
    add_configuration(site.web2)
    site.web1.run("systemctl start redis-server; redis-cli SET old 1; redis-cli SAVE")
    for name in ("redis-memcached", "dns", "dns"):  # a section that is pasted twice does no harm
        site.follow(read_sections(PAGES[name])[TITLE])

    assert site.web1.run("redis-cli EXISTS old") == "0\n"

    def fill_store():
        assert set(site.ask_proxy(STORE, [f"SET key{key} value{key}" for key in KEYS])) == {"OK"}

    site.expect("set-up", fill_store)
    site.expect("set-up", site.check_cache)


def write_a_neighboring_value(site):
    for command in ("set app/config-staging '{}'", "set app/config.old '{}'", "delete app/config.old"):
        site.lb.run(f"serfmp value {command} -wait-applied -timeout=60s")
        site.check_files()


def add_a_host(site):
    site.follow(read_sections()["Add a server"])
    cache, *_ = read_sections(PAGES["redis-memcached"])[TITLE]
    site.follow([replace(cache, hosts=["web3"])])
    add_configuration(site.web3)
    site.servers.append(site.web3)
    # The guide's handler has no business with a neighboring key.
    site.expect("the delete", partial(site.lb.run, "serfmp value status app/config.old | grep 'web3 *stored'"))


def write_a_bad_value(site):
    """Write invalid JSON, which the renderer rejects and reports. The guide's script validates nothing."""
    site.applied = '{"workers": '
    site.lb.run(f"serfmp value set app/config '{site.applied}' -wait-applied -timeout=60s")
    for host in site.servers:
        site.expect("doctor", partial(host.run, "! serfmp doctor > report; grep /etc/app/config.json report"))


def repair_the_value(site):
    site.config = site.applied = json.dumps({"workers": 16})
    site.lb.run(f"serfmp value set app/config '{site.config}'")


def freeze_a_redis(site):
    site.web2.run("systemctl kill --signal=STOP redis-server")
    site.expect("frozen", partial(site.check_cache, [site.web1, site.web3]))
    site.web2.run("systemctl kill --signal=CONT redis-server")


def reinstall_the_package(site):
    reinstall = partial(Host.run, script=find_block("guides/upgrade.md", "apt-get install"))
    with ThreadPoolExecutor() as pool:
        list(pool.map(reinstall, (site.lb, *site.servers)))


def reboot_one(site):
    site.web1.reboot()


def reboot_all(site):
    with ThreadPoolExecutor() as pool:
        list(pool.map(Host.reboot, (site.lb, *site.servers)))


def lose_a_host(site):
    site.web2.cut_power()
    site.servers.remove(site.web2)


@pytest.mark.integration
@pytest.mark.release
@pytest.mark.root
@pytest.mark.linux
@pytest.mark.timeout(600)
def test_clients_get_the_right_answers_after_each_incident():
    require("haproxy", "nginx", "curl", "pkaction", "nutcracker", "redis-server", "memcached", "nsd-checkzone", "dig")
    with hosts("lb", "web1", "web2", "web3") as booted, printing_logs_of_a_failure(booted):
        site = Site(booted)
        set_up(site)
        assert set(site.ask_proxy(STORE, [f"DEL key{key}" for key in KEYS[::2]])) == {"1"}
        site.expect("set-up")

        with site.lb.switch.entered(), sending(site.lb.address, {"haproxy": 80}) as requests:
            for step in (
                *(write_a_neighboring_value, add_a_host, write_a_bad_value, repair_the_value),
                *(freeze_a_redis, reinstall_the_package),
            ):
                step(site)
                site.expect(step.__name__)
            await_pages(requests, "v2 on web1", "v2 on web2", "v2 on web3")
        assert [request for request in requests if request.error] == []

        for step in (reboot_one, reboot_all):
            step(site)
            site.expect(step.__name__)

        lose_a_host(site)
        site.expect("lose_a_host", site.check_web, site.check_dns, site.check_cache, site.check_files)
        site.check_remaining_shard()


def add_a_password(site):
    """Add it to the cache, and check that a check without it shows the reason."""
    password = site.lb.run("serfmp keygen").strip()
    for host in (site.lb, *site.servers):
        host.write("/root/redis.password", f"{password}\n", 0o600)
    site.follow(read_sections(PAGES["redis-memcached"])["Give the cache a password"])
    write = f"REDISCLI_AUTH={password} redis-cli -p {CACHE} SET a b | grep -x OK"
    site.expect("password", partial(site.lb.run, write))
    for host in (site.lb, site.web1):
        assert host.attempt(f"cd /; runuser -u nobody -- grep -rlsF {password} /etc /var/log").stdout == ""

    site.web1.run("mv /etc/serfmp/redis.password hidden")
    site.expect("no password", partial(site.web1.run, "serfmp services redis | grep NOAUTH"))
    site.web1.run("mv hidden /etc/serfmp/redis.password")
    site.expect("password again", partial(site.web1.run, "serfmp services redis | grep 'web1.*passing'"))


def lose_all_power(site):
    """Check docs/guides/troubleshooting.md, The whole site lost power."""
    lb, web1, web2 = site.lb, site.web1, site.web2
    lb.run("serfmp value set app/color green -wait")
    web1.run("serfmp drain -service=redis")
    rendered = lb.run("cat /etc/haproxy/haproxy.cfg")
    with ThreadPoolExecutor() as pool:
        list(pool.map(Host.cut_power, (lb, web1, web2)))

    lb.boot_again()
    site.expect("alone", partial(lb.run, "serfmp info | grep 'doubt_kind = joining'"))
    assert lb.attempt("serfmp rollout deploy-web v1 -service=web").returncode == 2
    assert lb.run("cat /etc/haproxy/haproxy.cfg") == rendered

    web1.boot_again()
    site.servers = [web1]
    site.expect("a majority", site.check_web, partial(lb.run, "serfmp value get app/color | grep -x green"))
    site.expect("the drain", partial(lb.run, "serfmp services redis | grep 'web1.*draining'"))
    assert lb.run("serfmp members | cut -d ' ' -f 1").split() == ["lb", "web1"]

    web2.boot_again()
    site.servers.append(web2)
    site.expect("all", site.check_web, partial(lb.run, "serfmp rollout -show deploy-web | grep 'installed on 2 of 2'"))


@pytest.mark.integration
@pytest.mark.release
@pytest.mark.root
@pytest.mark.linux
@pytest.mark.timeout(600)
def test_a_site_with_memcached_and_a_redis_password_recovers_from_a_power_loss():
    require("haproxy", "nginx", "curl", "pkaction", "nutcracker", "redis-server", "memcached", "nsd-checkzone", "dig")
    with hosts("lb", "web1", "web2", "web3") as booted, printing_logs_of_a_failure(booted):
        site = Site(booted)
        set_up(site)
        store = r"exec 3<> /dev/tcp/127.0.0.1/22122; printf 'set a 0 0 1\r\nb\r\n' >&3; head -n 1 <&3 | grep STORED"
        site.expect("memcached", partial(site.lb.run, "timeout 10 bash", stdin=store))
        assert "0.0.0.0/0" in site.web1.run("systemctl show --property=IPAddressDeny memcached")
        add_a_password(site)
        lose_all_power(site)
