"""Decides which environment variables a handler script receives.

A handler with an `env` allowlist inherits exactly those variables from the agent, even secret ones. Without an
allowlist, a handler configured as a string (`user:deploy=run.sh`) inherits all variables, as in Serf. Variables whose
names look like secrets are removed if the handler is configured as a JSON or TOML object, or if `withhold_secrets` is
set. Matching by name can miss secrets, so only an allowlist is safe.

The handler's `env_file` overrides inherited variables, and the event's variables override both. The agent never adds
its encryption key, and gives the RPC token only to template handlers.

`PWD` is always set correctly, because not every program is started by a shell. For the same reason,
`serfmp.system.posix.scripts` removes a few variables that shells change.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from serfmp.model.run_policy import RunPolicy
from serfmp.system.commands import IS_SH, NEEDED_VARIABLES, variable_name

SECRET_PARTS: Final = b"CREDENTIAL DATABASE_URL KEY MYSQL_PWD PASSWD PASSWORD SECRET SERF_RPC_AUTH TOKEN".split()
"""Substrings that mark a variable name as secret. Do not add `PWD`: scripts need that variable."""


class AgentEnvironment:
    """Creates the environments of scripts from the agent's environment.

    With `withholds`, scripts do not inherit the variables that look like secrets, unless their handler lists them.
    """

    def __init__(self, environment: Mapping[bytes, bytes], withholds: bool = True) -> None:
        self._all = dict(environment)
        self._directory = _directory(self._all.get(b"PWD", b"")) if IS_SH else b""
        if self._directory:
            self._all[b"PWD"] = self._directory
        self._inherited = {name: value for name, value in self._all.items() if not (withholds and _is_secret(name))}

    def script(
        self, policy: RunPolicy, additions: Mapping[str, str], from_file: Mapping[bytes, bytes] | None = None
    ) -> dict[bytes, bytes]:
        """Return the environment of a script. `additions` are the variables of the event."""
        if policy.environment is None:
            passed = self._inherited.copy()
        else:
            names = map(variable_name, (*policy.environment, *NEEDED_VARIABLES))
            passed = {name: self._all[name] for name in names if name in self._all}
            if self._directory:
                passed[b"PWD"] = self._directory
        passed.update(from_file or {})
        for name, text in additions.items():
            passed[encode_text(name)] = encode_text(text)
        return passed


def withheld_names(environment: Mapping[bytes, bytes]) -> list[str]:
    """Return the sorted names of the variables that look like secrets."""
    return sorted(os.fsdecode(name) for name in environment if _is_secret(name))


def _is_secret(name: bytes) -> bool:
    return any(part in name.upper() for part in SECRET_PARTS)


def _directory(named: bytes) -> bytes:
    """Return the path of the working directory, or b"" if it was deleted.

    `named` is the value of `$PWD`. It is used if correct, which preserves symlinks.
    """
    with suppress(OSError):
        if named.startswith(b"/") and os.path.samefile(named, b"."):  # noqa: PTH121  bytes
            return named
    with suppress(OSError):
        return os.getcwdb()  # noqa: PTH109  bytes
    return b""


def encode_text(text: str) -> bytes:
    """Encode a string for use in a command line or an environment."""
    return text.encode(errors="surrogateescape")
