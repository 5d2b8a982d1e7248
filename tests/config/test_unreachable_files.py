"""A file that cannot be reached is an error, not a missing file, although `Path.exists` says so since Python 3.14."""

import pytest

from serfmp.agent.logs.logger import validate_log_file
from serfmp.agent.python_modules import _expand
from serfmp.config.files import find_files
from serfmp.doctor.orchestration import _examine
from serfmp.errors import UserError
from serfmp.system.paths import file_type


def hide(path):
    """Make a link that not even root can follow."""
    path.symlink_to("x" * 300)
    return path


def test_only_a_missing_file_has_no_type(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    assert [file_type(tmp_path / name) for name in ("missing", "file/below", "loop", "\0")] == [0, 0, 0, 0]
    with pytest.raises(OSError, match="too long"):
        file_type(hide(tmp_path / "link"))


def test_a_configuration_file_is_not_skipped(tmp_path):
    hide(tmp_path / "tokens.toml")
    with pytest.raises(UserError, match="too long"):
        find_files(str(tmp_path))


def test_a_package_of_handlers_is_not_taken_for_a_directory_of_modules(tmp_path):
    hide(tmp_path / "__init__.py")
    with pytest.raises(UserError, match="too long"):
        _expand(str(tmp_path), "/")


def test_checks_do_not_take_it_for_a_file_that_the_agent_will_create(tmp_path):
    link = hide(tmp_path / "link")
    with pytest.raises(UserError, match="too long"):
        validate_log_file(str(link))
    with pytest.raises(OSError, match="too long"):
        _examine(link)
