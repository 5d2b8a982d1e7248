"""The defaults of `serfmp agent -dev`."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Any

from serfmp.cli.mistakes import warn
from serfmp.client.dial import DEFAULT_ADDRESS
from serfmp.config.features import DNS_PORT, HTTP_PORT
from serfmp.config.settings import SETTINGS
from serfmp.errors import UserError, system_error_text
from serfmp.system.paths import temporary_base
from serfmp.text.addresses import CONTROL_SOCKET


@contextmanager
def development_defaults(flags: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the default settings for `-dev`, given the parsed `flags`. Remove the temporary state directory on exit."""
    if os.access(CONTROL_SOCKET, os.W_OK):
        address = flags["rpc_addr"] or DEFAULT_ADDRESS
        warn(f"commands and clients use the installed agent by default. To use this one, set SERF_RPC_ADDR={address}")
    try:
        state = TemporaryDirectory(prefix="serfmp-dev-", dir=temporary_base(), ignore_cleanup_errors=True)
    except OSError as error:
        raise UserError(f"-dev needs a temporary directory: {system_error_text(error)}; set TMPDIR") from None
    with state:
        defaults = {
            "bind": "127.0.0.1",
            "standalone": True,
            "registration": True,
            "orchestration": True,
            "dns_addr": f"127.0.0.1:{DNS_PORT}",
            "http_addr": f"127.0.0.1:{HTTP_PORT}",
            "state_dir": state.name,
        }
        if flags["iface"]:
            del defaults["bind"]
        # Flags such as -registration=false and -dns-addr= give no value, but must win, too.
        yield {key: value for key, value in defaults.items() if flags[SETTINGS[key].flag.replace("-", "_")] is None}
