"""Builds and validates the agent's configuration. Used by the `agent`, `doctor` and `init` commands."""

from __future__ import annotations

from collections.abc import Callable

from serfmp.agent.handler_warnings import describe_environment_files, describe_withheld
from serfmp.agent.logs.logger import validate_log_file
from serfmp.agent.logs.syslog import find_daemon
from serfmp.agent.sockets import rpc_path
from serfmp.config.build import read_secondary_files, validate_config
from serfmp.config.declarations import SettingError, setting_errors
from serfmp.config.features import python_calls
from serfmp.config.settings import AgentConfig
from serfmp.config.source import ConfigSource
from serfmp.errors import UserError
from serfmp.text.escaping import visible


def import_handlers(config: AgentConfig, warnings: list[str]) -> AgentConfig:
    """Import the Python handlers, and return `config` with them added. Raise `UserError` if an import fails."""
    from serfmp.agent.python_modules import Inspection

    inspection = Inspection(config)
    config = inspection.wait()
    warnings += inspection.warnings
    return config


def skip_imports(config: AgentConfig, _warnings: list[str]) -> AgentConfig:
    """Return the configuration as it is, for callers of `configure` that must not run user code."""
    return config


def configure(
    source: ConfigSource,
    warn: Callable[[str], None],
    *,
    starts: bool,
    imports: Callable[[AgentConfig, list[str]], AgentConfig] = import_handlers,
    accepts_expired: bool = False,
) -> AgentConfig:
    """Build the agent's configuration, or raise `UserError` listing every problem.

    Pass `starts=True` only if the agent is about to start, and call `source.read()` first. In that mode, the log file
    is created, the first error uses Serf's wording, and the agent later logs `source.latest.warnings`. `imports` is
    called to load any Python handlers.

    If `starts` or `accepts_expired` is true, an expired RPC certificate is only a warning: gossip and DNS still work.
    """

    def check(config: AgentConfig, is_valid: bool) -> AgentConfig:
        is_start = starts and is_valid
        failed = ""
        try:
            if not is_start:
                with setting_errors("rpc_addr"):
                    rpc_path(config.rpc_addr)
            _check_log_outputs(config, create_file=is_start)
            failed = "Starting Serf agent...\n==> Failed to setup the Serf agent: "
            config = read_secondary_files(config, source.latest.warn)
            failed = "Starting Serf agent...\n==> Failed to start the Serf agent: Error creating Serf: "
            validate_config(config)
        except SettingError as error:
            raise SettingError(error.key, f"{failed if is_start else ''}{error}") from None
        return config

    def warn_of(texts: list[str]) -> None:
        for text in texts:
            warn(f"==> Warning: {visible(text)}")

    if not starts:
        source.read()
    try:
        config = source.build(warn, check, accepts_expired=starts or accepts_expired)
        if config.python_handlers or python_calls(config):
            config = imports(config, source.latest.warnings)
    except UserError:
        # A value that was dropped may be the cause.
        warn_of(source.latest.warnings)
        raise
    if not starts:
        warn_of(source.latest.warnings + describe_environment_files(config) + describe_withheld(config))
    return config


def _check_log_outputs(config: AgentConfig, *, create_file: bool) -> None:
    """Raise `UserError` for a log file that cannot be written or a missing syslog daemon."""
    if config.enable_syslog:
        with setting_errors("syslog_socket" if config.syslog_socket else "enable_syslog"):
            find_daemon(config.syslog_socket)
    if config.log_file:
        with setting_errors("log_file"):
            validate_log_file(config.log_file, create=create_file)
