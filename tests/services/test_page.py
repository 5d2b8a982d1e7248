"""docs/reference/services.md: its configuration is accepted, and its keys, defaults and commands for Serf are right."""

import re
import shlex
import tomllib

import pytest
from msgspec.structs import replace

from serfmp.errors import UserError
from serfmp.model.services.configured import parse_services
from tests.harness.commands import ROOT, run_command
from tests.harness.waiting import eventually

TEXT = (ROOT / "docs/reference/services.md").read_text(encoding="utf-8")
TABLE = TEXT.partition("| Key | Meaning | Default |")[2].partition("\n\n")[0]
DEFAULTS = dict(re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", TABLE, re.MULTILINE))


def parse_check(**check):
    return parse_services([{"name": "web", "port": 80, "check": check}])[0]


def test_the_examples_are_accepted():
    (block,) = re.findall(r"```toml\n(.*?)```", TEXT, re.DOTALL)
    assert [spec.name for spec in parse_services(tomllib.loads(block)["services"])[0]] == [
        "web",
        "shop",
        "db",
        "ssh",
        "web",
    ]
    flags = re.findall(r"`-service=(\S+)`", TEXT)
    texts = [parse_services([flag])[0][0].checks[0].text for flag in flags]
    assert texts == ["tcp", "http /health", "http https://localhost:8443/health"]


def test_the_table_has_every_key():
    with pytest.raises(UserError, match="known are ") as caught:
        parse_check(tcp=True, nonsense=1)
    assert str(caught.value).partition("known are ")[2].split(", ") == list(DEFAULTS)


@pytest.mark.parametrize(("action", "which"), [({"tcp": True}, 0), ({"run": "x"}, -1)])
def test_the_defaults_are_the_documented_ones(action, which):
    texts = {key: found[which] for key, cell in DEFAULTS.items() if (found := re.findall(r"`(\d\w*)`", cell))}
    assert list(texts) == ["every", "timeout", "rise", "fall", "hold"]
    values = {key: int(text) if text.isdigit() else text for key, text in texts.items()}
    given, default = (parse_check(**action, **options)[0].checks[0].timing for options in (values, {}))
    assert replace(given, falls_quickly=True, rises_quickly=True) == default


@pytest.mark.integration
@pytest.mark.interop
def test_serf_offers_and_finds_services(launch):
    offer, find = (shlex.split(command) for command in re.findall(r"`serf ((?:tags|members) .*)`", TEXT))
    serf = launch.serf("offering")
    launch.serfmp("failing", join=[serf], extra=["-service=web:1"])
    eventually(lambda: "failing" in serf.members(), 60, "both are members")
    assert run_command(serf, *offer).returncode == 0
    assert [line.split()[0] for line in run_command(serf, *find).stdout.splitlines()] == ["offering"]
