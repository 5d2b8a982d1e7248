"""The `Setting` declaration used by `serfmp.config.settings`, and errors that identify the setting at fault."""

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import TYPE_CHECKING

from msgspec import Struct

from serfmp.errors import UserError

if TYPE_CHECKING:
    import builtins

    from serfmp.model.questions import Body


class Setting(Struct, frozen=True):
    """The declaration of one setting: its key, flag, help text and valid values."""

    help: str
    """The text for the flag's help and for docs/reference/configuration.md."""
    flag: str = ""
    """The name of the command-line flag, without its dash.

    If the setting defaults to true, the flag turns the setting off, like `disable-compression`.
    """
    value: str = ""
    """Placeholder for the flag's value in the help. If empty, the default value is shown."""
    unit: str = ""
    """Unit of a numeric setting. Durations include their own unit, as in `1m30s`."""
    choices: tuple[str, ...] = ()
    minimum: float = -inf
    maximum: float = inf
    error: str = ""
    """Serf's error for a value that is not among `choices`, with `{}` for the value. Empty: the generic error."""
    replaces_by_zero: bool = False
    """Whether 0 or false overrides a value from an earlier source. Otherwise they count as unset, as in Serf."""
    reload: bool = False
    """Whether a reload applies a new value. Other settings need a restart."""
    secret: bool = False
    """Whether the value is never shown."""
    in_serf: bool = True
    """Whether Serf has the key, too."""
    key: str = ""
    """The key in configuration files, by default the field's name."""
    field: str = ""
    """Name of the `AgentConfig` field. Like the type and the default, it is filled in when `SETTINGS` is built."""
    type: "builtins.type" = str
    default: "Body" = None


class SettingError(UserError):
    """A configuration setting has an invalid or unusable value."""

    def __init__(self, key: str, text: str, advice: str = "") -> None:
        super().__init__(text)
        self.advice = advice
        self.key = key


@contextmanager
def setting_errors(key: str, prefix: str = "", advice: str = "") -> Iterator[None]:
    """Re-raise a `UserError` from the block as a `SettingError` for `key`, so that its file and line can be shown."""
    try:
        yield
    except SettingError:
        raise
    except UserError as error:
        raise SettingError(key, f"{prefix}{error}", advice or error.advice) from error
