"""An alert lasts from an incident until its repair, and harmless situations raise none.

`promtool` evaluates the shipped rules on scrapes of real agents. Each scrape is stretched over minutes, so this shows
lasting states only. `test_pager.py` follows two incidents in real time.
"""

import json
import os
import re
import signal
import subprocess

import pytest

from serfmp.client import Client
from serfmp.values.limits import KEYS_LIMIT, STORE_LIMIT, VALUE_LIMIT
from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.links import Link, linked_sites
from tests.harness.programs import require
from tests.harness.tiers import release
from tests.io.monitor.test_alerts import RULES, Fleet

pytestmark = pytest.mark.integration

PROBES = "memberlist_probeNode_seconds"
LOAD_DEPENDENT = {f"{PROBES}_bucket", "serfmp_loop_late_ms", "serfmp_health_score"}
"""Metrics that are left out, because a moment of load on the test machine must not be stretched."""


class Shop(Fleet):
    """Hosts with the services web and db. The release `bad` fails to install, and `sick` breaks web."""

    def start_host(self, node, *seeds, has_handler=True):
        down = self.directory / f"{node}-down"
        check = {"every": "500ms", "timeout": "30s", "fall": 1, "rise": 1, "hold": 0}
        services = [
            {"name": name, "port": 80, "check": {"run": f"test ! -e '{down}-{name}'", **check}}
            for name in ("web", "db")
        ]
        deploy = f"rollout:deploy=rm -f '{down}-web'; case $(cat) in bad) exit 1;; sick) touch '{down}-web';; esac"
        settings = {**self.with_values(node), "services": services, "event_handlers": [deploy] * has_handler}
        return self.start(node, settings | {"standalone": not seeds}, join=seeds)

    def start_pair(self):
        """Start the hosts a and b, with the desired release v1."""
        first = self.start_host("a")
        second = self.start_host("b", first)
        self.await_serving(2)
        assert deploy(first, "v1") == 0
        return first, second

    def restart(self, agent, seed):
        os.kill(agent.pid, signal.SIGTERM)
        agent.wait_exit(60)
        options = agent.options
        return self._launch.serfmp(agent.node, bind=options.bind, extra=options.extra, join=[seed])

    def await_value(self, node, name, value, labels=""):
        series = f'serfmp_{name}{{instance="{node}",job="serfmp",{labels}}}'
        eventually(lambda: self.scrape().get(series) == value, 60, f"{series} is {value}", interval_s=0.2)

    def await_serving(self, count, service="web"):
        for node in self.addresses:
            self.await_value(node, "service_instances", count, f'service="{service}",state="passing"')


def deploy(agent, version, *flags):
    return run_command(agent, "rollout", "deploy", version, "-service=web", "-keep", *flags).returncode


class Timeline:
    """Real scrapes, one for each minute."""

    def __init__(self, fleet):
        self._fleet = fleet
        self.scrapes = []

    def expect(self, *alerts, minutes=30, after=0):
        """Let the fleet's state last for `minutes`. From minute `after` on, exactly these alerts must fire."""
        used = set(re.findall(r"\w+", RULES.read_text())) - LOAD_DEPENDENT
        past = self.scrapes

        def check():  # repeated, because each process reports its metrics only once a second
            scrape = {name: value for name, value in self._fleet.scrape().items() if name.partition("{")[0] in used}
            self.scrapes = past + [scrape] * minutes
            self.check(alerts, len(past) + after)
            return True

        eventually(check, 60, f"exactly {alerts} fire", ignoring=(AssertionError,), interval_s=0.5)

    def miss_scrape(self):
        self.scrapes.append({})

    def check(self, alerts, first_minute):
        """Check that exactly `alerts`, each given as `NAME on NODE`, fire from this minute on."""
        inputs = [
            {"series": name, "values": " ".join(str(scrape.get(name, "stale")) for scrape in self.scrapes)}
            for name in set().union(*self.scrapes)
        ]
        labels = ['{{alertname="Serfmp{}",instance="{}"}}'.format(*alert.split(" on ")) for alert in alerts]
        check = {
            "expr": 'count by (alertname, instance) (ALERTS{alertstate="firing"})',
            "exp_samples": [{"labels": text, "value": 1} for text in labels],
        }
        checks = [{**check, "eval_time": f"{minute}m"} for minute in range(first_minute, len(self.scrapes))]
        assert checks
        test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
        file = self._fleet.directory / "timeline.json"
        file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
        done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
        assert done.returncode == 0, (done.stdout + done.stderr)[:1000]


@pytest.fixture
def shop(launch, loopback, tmp_path):
    require("promtool")
    return Shop(launch, loopback, tmp_path)


@pytest.mark.parametrize(
    ("words", "aborts"),
    [
        ("sick -drain=10ms -gate=2s", False),
        release("sick -drain=10ms -gate=2s", True),
        release("bad -drain=10ms", False),
        release("bad", False),
    ],
)
def test_a_failed_deploy_alerts_until_the_rollback_and_across_a_restart(shop, words, aborts):
    (a, b), timeline = shop.start_pair(), Timeline(shop)
    timeline.expect(minutes=10)
    assert deploy(a, *words.split()) == 1
    if aborts:
        run_command(a, "rollout", "-abort", "deploy")
    shop.await_value("a", "rollouts_unrepaired", 1)
    timeline.expect("RolloutFailed on a", minutes=8)
    timeline.expect("RolloutFailed on a", "RolloutUnrepaired on a", minutes=1)
    timeline.expect("RolloutUnrepaired on a", minutes=20, after=1)
    a = shop.restart(a, b)
    timeline.miss_scrape()
    timeline.expect("RolloutUnrepaired on a", minutes=20)
    assert ("repair this host or roll back" in run_command(a, "doctor").stdout) == ("-drain" in words)
    assert run_command(a, "rollout", "deploy", "v1", "-rollback").returncode == 0
    timeline.expect()


@pytest.mark.release
def test_a_repair_by_hand_ends_the_alert(shop):
    (a, _), timeline = shop.start_pair(), Timeline(shop)
    assert deploy(a, "bad", "-drain=10ms") == 1
    timeline.expect("RolloutUnrepaired on a", minutes=15, after=10)
    assert run_command(a, "undrain").returncode == 0
    timeline.expect()


def test_a_host_without_the_desired_release_alerts_until_it_catches_up(shop):
    a, timeline = shop.start_host("a"), Timeline(shop)
    shop.await_serving(1)
    assert deploy(a, "v1", "-force") == 0
    b = shop.start_host("b", a, has_handler=False)
    shop.await_value("b", "rollouts_behind", 1)
    timeline.expect(minutes=60)
    timeline.miss_scrape()
    timeline.expect("ReleaseBehind on b")
    file = shop.directory / "b.json"
    file.write_text(file.read_text().replace("[]", '["rollout:deploy=true"]'))
    assert run_command(b, "reload").returncode == 0
    timeline.expect(after=6)


def test_a_drain_excuses_only_its_own_service_on_its_own_host(shop):
    a, timeline = shop.start_host("a"), Timeline(shop)
    b = shop.start_host("b", a)
    shop.start_host("c", a)
    assert run_command(a, "drain", "-service=web").returncode == run_command(b, "drain").returncode == 0
    for node, service in ("a", "web"), ("b", "db"):
        (shop.directory / f"{node}-down-{service}").touch()
        shop.await_value(node, "check_passing", 0, f'service="{service}"')
    timeline.expect()
    (shop.directory / "a-down-db").touch()
    timeline.expect("CheckFailing on a", after=5)


def test_a_full_store_alerts_until_there_is_room(shop):
    assert f"serfmp_values_keys[5m]) / {KEYS_LIMIT} " in RULES.read_text()
    keys = STORE_LIMIT // VALUE_LIMIT
    agent, timeline = shop.start("a", shop.with_values("a")), Timeline(shop)
    with Client(str(agent.options.rpc)) as client:
        for number in range(keys):
            client.set_value(f"key{number}", bytes(VALUE_LIMIT))
        timeline.expect("ValuesFull on a", after=10)
        for number in range(keys // 8):
            client.delete_value(f"key{number}")
        timeline.expect(after=6)


def test_a_rejected_reload_alerts_until_a_reload_succeeds(shop):
    agent, timeline, file = shop.start("a", {}), Timeline(shop), shop.directory / "a.json"
    shop.await_value("a", "config_last_reload_successful", 1)
    timeline.expect()
    valid = file.read_text()
    file.write_text("{")
    os.kill(agent.pid, signal.SIGHUP)
    timeline.expect("ReloadFailed on a", after=10)
    timeline.miss_scrape()
    timeline.expect("ReloadFailed on a")
    file.write_text(valid)
    assert run_command(agent, "reload").returncode == 0
    timeline.expect()


@pytest.mark.release
@pytest.mark.root
@pytest.mark.linux
@pytest.mark.parametrize(("profile", "round_trip_ms", "is_slow"), [("wan", 600, False), ("lan", 350, True)])
def test_the_limit_for_slow_probes_follows_the_profile(shop, profile, round_trip_ms, is_slow):
    with linked_sites() as network:
        agents = []
        hosts = {node: network.add_host(node) for node in "ab"}
        network.set_link("a", "b", Link(round_trip_ms=round_trip_ms))
        for node, host in hosts.items():
            options = host.options()
            settings = {"metrics_addr": f"{options['bind'].host}:9464"}
            agents.append(shop.start(node, settings, join=agents, profile=profile, **options))
        count = f'{PROBES}_count{{instance="a",job="serfmp",}}'
        eventually(lambda: shop.scrape().get(count, 0) >= 2, 60, "a has probed b", interval_s=0.5)
        scrape = {name: value for name, value in shop.scrape().items() if "_probe" in name and '"a"' in name}
    timeline = Timeline(shop)
    timeline.scrapes = [
        {name: value * minute if name.startswith(PROBES) else value for name, value in scrape.items()}
        for minute in range(20)
    ]
    timeline.check(["ProbesSlow on a"] * is_slow, 10)
