"""A setting that has landed in a table gets a warning; an entry that belongs there gets none."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

from serfmp.config.files import FileError, read_file
from serfmp.config.settings import SETTINGS
from serfmp.errors import UserError

SERVICE = '[[services]]\nname = "web"\nport = 80\n'


def list_warnings(directory: Path, text: str) -> list[str]:
    file = directory / "agent.toml"
    file.write_text(text)
    warnings: list[str] = []
    with suppress(FileError):  # a table may refuse the entry, too
        read_file(str(file), warnings.append)
    return warnings


@pytest.mark.parametrize("table", ["[tags]\n", "[mdns]\n", SERVICE, SERVICE + "[services.meta]\n"])
@pytest.mark.parametrize(
    "line",
    ['keyring_file = "k"', 'bind = "127.0.0.1"', 'Profile = "wan"', "orchestration = true", 'retry_join = ["a"]'],
)
def test_a_setting_below_a_header_is_named_with_its_line(tmp_path: Path, table: str, line: str) -> None:
    (warning,) = list_warnings(tmp_path, f"{table}{line}\n")
    assert f"'{line.split(maxsplit=1)[0]}'" in warning
    assert f"(line {len(table.splitlines()) + 1}); move it above" in warning


@pytest.mark.parametrize("table", ["[tags]\n", SERVICE + "[services.meta]\n"])
@pytest.mark.parametrize("key", [key for key, setting in SETTINGS.items() if setting.secret])
def test_a_secret_that_would_be_gossiped_is_an_error(tmp_path: Path, table: str, key: str) -> None:
    with pytest.raises(UserError, match=rf"'{key}' is in .* \(line {len(table.splitlines()) + 1}\).*move it") as raised:
        list_warnings(tmp_path, f'{table}{key} = "twelve-chars"\n')
    assert "twelve-chars" not in str(raised.value)


@pytest.mark.parametrize(
    "text",
    [
        '[tags]\nrpc_auth = "eleven-char"',
        '[tags]\nRPC_AUTH = "twelve-chars"',
        '[tags]\n"rpc_auth" = "twelve-chars"',
        '[tags]\nrpc_auth_file = "/etc/serfmp/control.token"',
        SERVICE + '[services.check]\nhttp = "/"\n[services.check.headers]\nread_token = "twelve-chars"',
    ],
)
def test_an_entry_that_may_be_meant_is_only_a_warning(tmp_path: Path, text: str) -> None:
    assert len(list_warnings(tmp_path, text)) == 1


def test_json_gets_a_warning_for_a_name_that_is_no_usual_word(tmp_path: Path) -> None:
    (warning,) = list_warnings(tmp_path, '{"tags": {"keyring_file": "k", "datacenter": "east"}}')
    assert "'keyring_file' is a tag" in warning


@pytest.mark.parametrize(
    "text",
    [
        '[tags]\nrole = "web"\nprotocol = "http"\nprofile = "prod"\nservices = "web,db"\n',
        '[tags]\n"datacenter" = "east"\n',
        'datacenter = "east"\n[tags]\ndatacenter = "east"\n',
        'tags = { datacenter = "east" }\n',
        '[mdns]\ninterface = "eth0"\n',
        SERVICE + 'tags = ["blue"]\n',
    ],
)
def test_intended_entries_get_no_warning(tmp_path: Path, text: str) -> None:
    assert list_warnings(tmp_path, text) == []
