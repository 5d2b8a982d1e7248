"""The web UI says what the commands say about a troubled cluster, and each command that it advises works as typed.

The pictures of each state on a phone are in the test's temporary directory.
"""

import itertools
import json
import re
import shlex
from collections import Counter
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.harness import eventually
from tests.harness.commands import LIMIT_S, run_command
from tests.harness.consul import send
from tests.harness.rollouts import Fleet

pytestmark = pytest.mark.integration

LEGIBILITY = Path(__file__).with_name("legibility.js").read_text()
NODES = OWN, CANARY, SECOND, LAST = [f"web{n}.frankfurt-production-cluster.internal.example.com" for n in range(4)]
GOOD, BAD, *HUNG = (digit * 40 for digit in "abcde")
DEPLOY = ("-node=web[123].*", "-keep", "-drain=0", "-gate=0")

PATIENT = {"suspicion_mult": 100}
"""A paused member stays alive however slow the test is. A killed one still fails soon, because its ports are closed."""


class Operator:
    """Looks at the web UI on a phone, and types commands."""

    def __init__(self, fleet, tab, http):
        self.fleet, self.tab, self.page, self.http = fleet, tab, tab.page, http
        self._pictures = itertools.count()

    def run(self, *words, on=OWN):
        return run_command(self.fleet.agents[on], *words)

    def read(self, *words):
        done = self.run(*words, "-format=json")
        assert done.stdout.startswith("{"), done.stderr
        return json.loads(done.stdout)

    def type(self, purpose, on=OWN, before=lambda: None):
        """Type the command that the web UI advises for a purpose. `before` is called after reading it."""
        program, *words = shlex.split(self.page.locator(".advice li", has_text=purpose).locator("code").inner_text())
        assert program == "serfmp"
        before()
        return self.run(*words, on=on)

    def purposes(self):
        return [re.match(r"\w+", text)[0] for text in self.page.locator(".advice li:has(code)").all_inner_texts()]

    def row(self, *texts):
        rows = self.page.locator("tbody tr")
        for text in texts:
            rows = rows.filter(has_text=text)
        return rows.first

    def look(self):
        self.page.screenshot(path=self.fleet.directory / f"phone-{next(self._pictures):02}.png", full_page=True)
        assert self.page.evaluate(LEGIBILITY) == []

    def compare_rollout(self, status):
        """Open the newest rollout, and expect the states, counts and advice of `-show`. Return its JSON."""

        def show():
            done = self.run("rollout", "-show=deploy", "-format=json")
            return json.loads(done.stdout)["status_text"] == status and done

        done = eventually(show, LIMIT_S, f"the rollout is {status}")
        shown = json.loads(done.stdout)
        page = self.tab.show(f"rollout?id={shown['id']}")
        expect(page.locator("dd code").first).to_have_text(shown["id"])
        expect(page.locator("h1 .state")).to_have_text(status)
        expect(page.locator("td[data-title=State]")).to_have_text([node["state"] for node in shown["nodes"]])
        expect(page.locator("td[data-title='Last output']")).to_have_text([node["detail"] for node in shown["nodes"]])
        advice = re.findall(r"(?m)^.*: serfmp .*$", re.sub(r" -rpc-addr=\S+", "", done.stderr))
        expect(page.locator(".advice li:has(code)")).to_have_text(advice)
        self._compare_counts(page.locator("dd"), shown)
        return shown

    def compare_list(self, shown):
        self.tab.show(f"rollouts?q={shown['id']}")
        row = self.page.locator("tr:has(.progress)")
        expect(row.locator("[data-title=State]")).to_have_text(shown["status_text"])
        self._compare_counts(row, shown)

    def _compare_counts(self, within, shown):
        counts = Counter(node["state"] for node in shown["nodes"])
        for state, number in counts.items():
            expect(within.locator(".chips")).to_contain_text(f"{number} {state}")
        expect(within.locator(".chips .state")).to_have_count(len(counts))


def walk_through_handlers(operator):
    page, agents = operator.page, operator.fleet.agents
    agents[LAST].event("crash")
    expect(page.locator("h1")).to_have_text("1 handler needs attention")
    operator.row("failing").get_by_role("link").click()
    assert "exit status 3" in operator.type("To see the remedy", on=LAST).stdout
    operator.look()

    operator.tab.show()
    for node in NODES[1:]:
        agents[node].pause_tree()
    expect(page.locator(".verdict")).to_contain_text("3 members do not answer")
    silent = [one["node"] + one["error"] for one in operator.read("handlers", "-cluster")["nodes"] if one["error"]]
    expect(page.locator("[data-key='Members that do not answer'] tbody tr")).to_have_text(silent)
    operator.look()
    for node in NODES[1:]:
        agents[node].resume_tree()
    assert operator.run("handlers", "clear", "#2 on user:crash", on=LAST).returncode == 0
    expect(page.locator("h1")).to_have_text("All is well")


def walk_through_services(operator):
    for name in ("api", "jobs", "web"):
        check = {"TTL": "1h", "Status": "passing"}
        assert send(operator.http, "service/register", {"Name": name, "Port": 80, "Check": check}).status == 200
    for path in ("check/fail/service:api?note=no+database", "check/fail/service:jobs?note=no+queue"):
        assert send(operator.http, path).status == 200
    assert send(operator.http, "service/maintenance/jobs?enable=true&reason=new+disk").status == 200
    assert operator.run("drain", "-service=web").returncode == 0

    page = operator.tab.show()
    expect(operator.row("web", "drained")).to_be_visible()
    expect(operator.row("jobs", "in maintenance: new disk", "no queue")).to_be_visible()
    instances = operator.read("services")["services"]
    assert [one["state"] for one in instances] == ["failing", "draining", "draining"]
    for one in instances:
        causes = [one["drain"] or "", *(f"{c['check']} {c['error']}{c['output']}" for c in one["checks"] if c["error"])]
        row = page.locator(f"tr[data-key^='{one['service']} ']")
        expect(row.locator("[data-title=Cause]")).to_have_text("".join(causes))
    operator.look()

    operator.tab.show("services")
    expect(page.locator("[data-title=Instances]")).to_have_text([f"1 {one['state']}" for one in instances])
    expect(operator.row("api", "ttl", "failing")).to_contain_text(re.compile(r"\d s ago"))
    expect(operator.row("web", "ttl").locator(".state")).to_have_text("passing")
    operator.look()
    for name in ("api", "jobs", "web"):
        assert send(operator.http, f"service/deregister/{name}").status == 200


def walk_through_timeouts(operator):
    """Start two rollouts, because the advised commands exclude each other."""
    page, fleet = operator.page, operator.fleet

    def hang(payload):
        release = fleet.block(payload, CANARY)
        assert operator.run("rollout", "deploy", payload, *DEPLOY, "-canary=1", "-timeout=3s").returncode == 1
        shown = operator.compare_rollout("timed out")
        assert "timed out after 3s" in shown["nodes"][0]["detail"]
        assert operator.purposes() == ["Roll", "See", "Continue", "Abort"]
        return release, shown

    _, shown = hang(HUNG[0])
    operator.look()
    operator.compare_list(shown)
    assert "has timed out" in operator.run("rollout", "-show=deploy").stdout
    expect(operator.tab.show().locator("h1")).to_contain_text("1 rollout has timed out")
    page.get_by_role("link", name="deploy").click()
    assert operator.type("See the output").returncode == 0
    assert operator.type("Abort").returncode == 0
    expect(page.locator(".advice")).not_to_contain_text("Abort")
    assert operator.type("Roll back").returncode == 0

    release, _ = hang(HUNG[1])
    assert operator.type("Continue", before=release.touch).returncode == 0


def walk_through_a_failed_canary(operator):
    operator.fleet.hook(BAD, f"[ $SERF_SELF_NAME != {CANARY} ] || {{ echo no space; exit 7; }}")
    for purposes in (("See the output", "Abort", "Roll back"), ("Continue",)):
        assert operator.run("rollout", "deploy", BAD, *DEPLOY, "-canary=1").returncode == 1
        operator.compare_rollout("stopped")
        assert operator.purposes() == ["Roll", "See", "Abort", "Continue"]
        operator.look()
        for purpose in purposes:
            assert operator.type(purpose).returncode == 0
    operator.compare_list(operator.compare_rollout("ok"))
    operator.tab.show("rollouts")
    expect(operator.page.locator("td[data-title=Previous]")).to_have_text(HUNG[1])
    operator.look()


def walk_through_a_failure(operator):
    page, fleet = operator.page, operator.fleet
    fleet.agents[LAST].kill()
    expect(operator.tab.show().locator("h1")).to_contain_text("1 member has failed")
    expect(operator.row(LAST).locator("[data-title=Cause]")).to_have_text(operator.read("why", LAST)["cause"])
    operator.look()
    shown = operator.compare_rollout("ok")
    assert shown["nodes"][-1]["state"] == "unknown"
    operator.compare_list(shown)

    fleet.restart(LAST, tags={"svc.cache": "80:down"})
    operator.tab.show(f"timeline?q={LAST}")
    expect(page.locator("[data-title=Change]")).to_contain_text(["failing", "joined", "failed"])
    operator.look()

    fleet.agents[LAST].leave()
    expect(operator.tab.show().locator("h1")).to_have_text("cache has no passing instance")
    expect(page.locator(".advice")).to_be_visible()
    operator.look()
    assert [one["name"] for one in operator.read("top")["services"]] == ["cache"]
    assert operator.type("If the service is retired").returncode == 0
    expect(page.locator("h1")).not_to_contain_text("cache")


@pytest.mark.timeout(900)
def test_the_page_agrees_with_the_commands_and_its_advice_works(launch, loopback, open_tab, tmp_path):
    (tmp_path / "patient.json").write_text(json.dumps(PATIENT))
    fleet, http = Fleet(launch, tmp_path / "fleet"), loopback.endpoint()
    flags = [f"-config-file={tmp_path}/patient.json"]
    fleet.add(OWN, extra=[*flags, f"-http-addr={http}", "-registration"])
    for node in (CANARY, SECOND):
        fleet.add(node, extra=flags)
    fleet.add(LAST, extra=flags, handlers=[f"query:deploy=sh {fleet.directory}/deploy", "user:crash=exit 3"])
    fleet.wait_alive()
    operator = Operator(fleet, open_tab(http, viewport={"width": 390, "height": 720}), http)
    assert operator.run("rollout", "deploy", GOOD, *DEPLOY).returncode == 0
    expect(operator.tab.show().locator("h1")).to_have_text("All is well")
    walk_through_handlers(operator)
    walk_through_services(operator)
    walk_through_timeouts(operator)
    walk_through_a_failed_canary(operator)
    walk_through_a_failure(operator)
