"""Everything that users see of a setting follows from its declaration."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

from serfmp.config.declarations import Setting
from serfmp.config.settings import SETTINGS, AgentConfig, Handlers, Tags, Texts
from serfmp.config.source import GivenSettings
from tests.harness.agents import ROOT


@pytest.mark.integration
@pytest.mark.smoke
def test_the_table_in_the_documentation_is_up_to_date() -> None:
    command = [sys.executable, "-m", "scripts.manual.settings_table", "--check"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_flags_are_unique_and_every_default_is_valid() -> None:
    flags = [setting.flag for setting in SETTINGS.values() if setting.flag]
    assert len(set(flags)) == len(flags)
    for setting in SETTINGS.values():
        assert not setting.choices or setting.default in setting.choices
        assert not isinstance(setting.default, int | float) or setting.minimum <= setting.default <= setting.maximum


def example(setting: Setting) -> Any:
    """Return a value that replaces the default."""
    values = {int: 7, float: 7.0, str: "x", Texts: ["x"], Handlers: ["x"], Tags: {"x": "y"}}
    return not setting.default if setting.type is bool else values[setting.type]


@pytest.mark.parametrize("setting", SETTINGS.values(), ids=lambda setting: setting.key)
def test_a_given_value_replaces_the_default_and_has_its_source(setting: Setting) -> None:
    given = GivenSettings()
    given.merge("file", {setting.key: example(setting)})
    assert given.sources == {setting.key: "file"}
    config = AgentConfig("").changed({setting.field: given.values[setting.key]})
    assert getattr(config, setting.field) != setting.default
