"""The doctor warns about secrets that every user can read."""

import tempfile
from pathlib import Path

import pytest

from serfmp.doctor.finding import Status
from serfmp.doctor.secret_files import diagnose_secret_files


@pytest.mark.parametrize("key", ["keyring_file", "rpc_auth_file", "read_token_file", "register_token_file"])
@pytest.mark.parametrize(
    ("directory_mode", "mode", "pod", "is_exposed"),
    [(0o711, 0o644, "", True), (0o755, 0o640, "", False), (0o750, 0o644, "", False), (0o755, 0o644, "10.0.0.1", False)],
)
def test_a_file_that_every_user_can_read_gets_a_warning(monkeypatch, key, directory_mode, mode, pod, is_exposed):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", pod)
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # other users cannot reach `tmp_path`
        directory = Path(name)
        directory.chmod(directory_mode)
        (directory / "link").symlink_to("secret")
        settings = {key: str(directory / "link")}
        assert list(diagnose_secret_files(settings, {})) == []
        (directory / "secret").touch()
        (directory / "secret").chmod(mode)
        found = [(one.status, settings[key] in one.seen) for one in diagnose_secret_files(settings, {})]
    assert found == [(Status.WARNING, True)] * is_exposed


@pytest.mark.parametrize("key", ["encrypt_key", "rpc_auth", "read_token", "register_token"])
def test_a_readable_configuration_gets_a_warning_only_if_it_holds_the_secret(key):
    with tempfile.NamedTemporaryFile("w", dir="/tmp", suffix=".toml") as file:
        path = Path(file.name)
        path.chmod(0o644)
        found = []
        for text in (f'{key} = "secret"', 'node_name = "another-host"'):
            path.write_text(text)
            found.append([one.seen for one in diagnose_secret_files({key: "<hidden>"}, {key: f"{path}:1"})])
    assert found == [[f"every local user can read '{path}'"], []]
