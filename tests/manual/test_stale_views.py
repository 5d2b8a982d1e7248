"""What each reader gets from a real agent in each state of its view. docs/concepts/partitions.md has the same table.

The agent offers `own`, which passes, and `sick`, which fails. `web1` offers `web`. No member offers `none`.
"""

import json
import shlex
from contextlib import suppress

import dns.rcode
import pytest

from serfmp.client import Client, Freshness, RolloutError, UnsureError
from serfmp.client.rollouts import Rollouts
from serfmp.rollout.desired_release import DesiredRelease, encode_release, key_of
from serfmp.services.detector.saved import LAST_KNOWN_FILE
from tests.harness import NeverHeld, eventually
from tests.harness.commands import run_command
from tests.harness.discovery import DEADLINE_S, Directory, ask_dns, http_get
from tests.harness.tiers import long

pytestmark = [pytest.mark.integration, pytest.mark.smoke, pytest.mark.linux]

SERVICES = ("web", "sick", "none")

FAST_PROBES = {"SERFMP_PROBE_INTERVAL": "250ms", "SERFMP_PROBE_TIMEOUT": "125ms"}

TABLE = """
                  current   new    joining  restarted  half      minority  forgetful
dns               web1,-,-  ?,-,?  ?,?,?    web1,?,?   web1,?,?  web1,?,?  ?,?,?
http              web1,-,-  ?,-,?  ?,?,?    web1,?,?   web1,?,-  web1,?,-  ?,?,?
consul            web1,-,-  ?,-,?  ?,?,?    web1,?,?   web1,?,-  web1,?,-  ?,?,?
watch             web1,-,-  ?,-,?  ?,?,?    web1,?,?   web1,?,-  web1,?,-  ?,?,?
service_report    web1,-,-  ?,-,?  ?,?,?    web1,?,?   web1,?,-  web1,?,-  ?,?,?
services_command  web1,-,-  ?,-,?  ?,?,?    web1,?,?   web1,?,?  web1,?,?  ?,?,?
existing_file     web1,-,-  -,-,-  ?,?,?    ?,?,?      web1,?,-  web1,?,-  ?,?,?
first_file        web1,-,-  -,-,-  ?,?,?    web1,-,?   web1,-,-  web1,-,-  ?,-,?
handler           web1      ?      ?        -          -         web1      -
member_list       200       200    503      503        200       200       200
ready             200       503    503      503        200       200       200
catch_up          runs      waits  waits    waits      waits     waits     waits
"""
"""For each of `SERVICES`: the node with a usable instance, `-` for none, or `?` for an error or no answer."""

STATES, *ROWS = (line.split() for line in TABLE.strip().splitlines())
SLOW_STATES = {"joining", "restarted", "forgetful"}


class Site:
    """Each method in `STATES` brings an agent into that state."""

    def __init__(self, launch, loopback, directory):
        self.launch, self.loopback, self.directory = launch, loopback, directory

    def start(self, *flags, **options):
        self.metrics = self.loopback.endpoint()
        (self.directory / "pool").unlink(missing_ok=True)
        here = f"cd {shlex.quote(str(self.directory))}"
        handlers = [f"service-change:web={here} && cat >new && mv new pool", f"query:deploy={here} && touch deployed"]
        extra = ["-orchestration", f"-state-dir={self.directory}/state", f"-metrics-addr={self.metrics}", *flags]
        options |= {"tags": {"svc.own": "80", "svc.sick": "80:down"}, "handlers": handlers, "env": FAST_PROBES}
        self.server = Directory(self.launch.serfmp, self.loopback, "lb", extra=extra, **options)
        self.agent = self.server.agent

    def start_cluster(self, size, *flags):
        web = self.launch.serfmp("web1", tags={"svc.web": "80"})
        others = [web, *(self.launch.serfmp(f"other{number}", join=[web]) for number in range(size - 2))]
        self.start(f"-retry-join={web.bind}", *flags)
        self.agent.wait_statuses({one.node: "alive" for one in (self.agent, *others)}, DEADLINE_S)
        self.wait_doubt("none")
        return others

    def wait_doubt(self, kind):
        stats = self.agent.client().stats
        eventually(lambda: stats()["serf"]["doubt_kind"] == kind, DEADLINE_S, f"the view is {kind}")

    def current(self):
        self.start_cluster(2)

    def new(self):
        self.start()

    def joining(self):
        own = self.loopback.endpoint(self.loopback.address())  # as one of its seeds, it accepts the desired release
        self.start(f"-retry-join={own}", f"-retry-join={self.loopback.endpoint()}", bind=own)

    def restarted(self):
        """Restart with the last known instances in `state_dir`, and reach no member."""
        (web,) = self.start_cluster(2)
        stored = self.directory / "state" / LAST_KNOWN_FILE  # not its temporary file, which a kill would leave unused
        eventually(lambda: stored.exists() and b"web1" in stored.read_bytes(), DEADLINE_S, "the member is stored")
        self.agent.kill()
        web.kill()
        self.start(f"-retry-join={web.bind}")

    def half(self):
        self.lose(self.start_cluster(2))

    def minority(self):
        self.lose(self.start_cluster(3))

    def lose(self, others):
        for other in others:
            other.pause_tree()  # so that none reports the end of another
        for other in others:
            other.kill()
        self.agent.wait_statuses({"lb": "alive"} | {one.node: "failed" for one in others}, DEADLINE_S)

    def forgetful(self):
        """Reach half of the members, and know only the names of the others, from a snapshot."""
        snapshot = self.directory / "snapshot"
        seed = self.launch.serfmp("seed")
        known = {"seed": seed.bind, "web1": self.loopback.endpoint(), "web2": self.loopback.endpoint()}
        snapshot.write_text("".join(f"alive: {name} {address}\n" for name, address in known.items()))
        self.start(f"-retry-join={seed.bind}", f"-snapshot={snapshot}")
        self.wait_doubt("cut-off")


def show(nodes):
    return "+".join(nodes) or "-"


class Readers:
    """Each method in `ROWS` returns a cell of the table."""

    def __init__(self, site, client):
        self.site, self.client = site, client

    def dns(self):
        def ask(service):
            reply = ask_dns(self.site.server.dns, f"{service}.service.serf", "SRV")
            nodes = [record.target.to_text().split(".")[0] for records in reply.answer for record in records]
            return "?" if reply.rcode() == dns.rcode.SERVFAIL else show(nodes)

        return map(ask, SERVICES)

    def http(self):
        replies = [self.site.server.get(f"/services/{service}?passing") for service in SERVICES]
        return ["?" if one.status == 503 else show(row["node"] for row in one.json()["services"]) for one in replies]

    def consul(self):
        replies = [self.site.server.get(f"/v1/health/service/{service}?passing") for service in SERVICES]
        return ["?" if one.status == 503 else show(row["Node"]["Node"] for row in one.json()) for one in replies]

    def watch(self):
        for service in SERVICES:
            with self.client.watch_service(service) as watch:
                try:
                    yield show(one.node for one in watch)
                except UnsureError:
                    yield "?"

    def service_report(self):
        for report in map(self.client.service_report, SERVICES):
            nodes = [one.node for one in report.instances if one.state.is_usable]
            yield "?" if report.freshness is Freshness.UNKNOWN else show(nodes)

    def services_command(self):
        for service in SERVICES:
            done = run_command(self.site.agent, "services", "-passing", "-format=json", service)
            yield (
                "?"
                if "Cannot tell whether" in done.stderr
                else show(r["node"] for r in json.loads(done.stdout)["services"])
            )

    def existing_file(self):
        return self.render("?")

    def first_file(self):
        return self.render(None)

    def render(self, old):
        files = {service: self.site.directory / f"{service}-{bool(old)}" for service in SERVICES}
        for service, file in files.items():
            file.with_suffix(".j2").write_text(f"{{{{ services.{service} | passing | map(attribute='node') | join }}}}")
            if old:
                file.write_text(old)
        flags = [f"-template={file}.j2:{file}" for file in files.values()]
        done = run_command(self.site.agent, "render", "-once", *flags)
        cells = [(file.read_text() or "-") if file.exists() else "?" for file in files.values()]
        assert done.returncode == (3 if "?" in cells else 0), done.stderr
        return cells

    def handler(self):
        pool = self.site.directory / "pool"
        if not pool.exists():
            return ["?"]
        rows = [line.split("\t") for line in pool.read_text().splitlines()]
        return [show(row[1] for row in rows if (row[0], row[4]) == ("after", "passing"))]

    def member_list(self):
        return [str(self.site.server.get("/members").status)]

    def ready(self):
        return [str(http_get(self.site.metrics, "/ready").status)]

    def catch_up(self):
        release = DesiredRelease(name="deploy", payload=b"v2", id="0123abcd", serial=1, nodes=("lb",))
        self.client.set_value(key_of("deploy"), encode_release(release))
        try:
            standing = Rollouts(self.client).kept()["deploy"].hosts["lb"]
        except RolloutError:  # the agent has not synchronized its values
            return ["runs" if (self.site.directory / "deployed").exists() else "waits"]
        return ["runs" if standing.state == "current" else "waits" if "because" in standing.detail else str(standing)]


@pytest.mark.parametrize("state", [long(one) if one in SLOW_STATES else one for one in STATES])
def test_each_reader_gets_what_the_table_says(launch, loopback, tmp_path, state):
    site = Site(launch, loopback, tmp_path)
    getattr(site, state)()
    expected, found = {name: cells[STATES.index(state)] for name, *cells in ROWS}, {}
    with Client(str(site.agent.options.rpc)) as client:
        readers = Readers(site, client)

        def agrees():
            for name in [name for name in expected if found.get(name) != expected[name]]:
                found[name] = ",".join(getattr(readers, name)())
            return found == expected

        with suppress(NeverHeld):
            eventually(agrees, DEADLINE_S, "all readers agree with the table", interval_s=0.2)
    assert found == expected
