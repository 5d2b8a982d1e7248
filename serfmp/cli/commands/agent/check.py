"""`serfmp agent -check`."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from serfmp.cli.agent_config import configure, import_handlers
from serfmp.cli.commands.config import print_settings
from serfmp.cli.output import complain, tell
from serfmp.config.environment import remove_secrets
from serfmp.config.settings import AgentConfig
from serfmp.config.source import ConfigSource
from serfmp.config.timing import TUNED
from serfmp.doctor.finding import Finding, Status
from serfmp.doctor.handlers import diagnose_programs
from serfmp.doctor.host import diagnose_runtime_dir
from serfmp.doctor.orchestration import diagnose_state_dir
from serfmp.doctor.sandbox import diagnose_sandbox
from serfmp.doctor.start import diagnose_start, diagnose_timing
from serfmp.doctor.unit import diagnose_rights, enter_unit, find_user_for_imports, has_configuration, means_unit
from serfmp.errors import UserError
from serfmp.model.handler_specs import PythonCall
from serfmp.system import unit
from serfmp.system.unit import CONFIGURATION_DIRECTORY, NAME
from serfmp.text.escaping import visible


def check_configuration(
    paths: tuple[str, ...],
    values: dict[str, Any],
    errors: list[UserError],
    form: str,
    dev_defaults: dict[str, Any] | None = None,
) -> None:
    """Check the systemd unit's configuration, or the one defined by the given flags and paths.

    `values` and `errors` are the result of `read_settings`.
    """
    note = complain if form == "json" else tell
    warnings: list[str] = []

    def warn(text: str) -> None:
        warnings.append(f"==> Warning: {visible(text)}")

    is_unit = dev_defaults is None and means_unit(paths, has_flags=bool(values or errors))
    variables: dict[str, str] = {}
    if is_unit:
        note(f"==> Checking {CONFIGURATION_DIRECTORY}, as read by {NAME}")
        variables = enter_unit(warn)
        source = ConfigSource([CONFIGURATION_DIRECTORY], values, errors, variables)
    else:
        may_mean_unit = not paths and dev_defaults is None and "CONFIGURATION_DIRECTORY" not in os.environ
        if may_mean_unit and has_configuration():
            remedy = f"to check it for {NAME}, add -config-dir={CONFIGURATION_DIRECTORY}"
            warn(f"an agent with these flags and variables would not read {CONFIGURATION_DIRECTORY}; {remedy}")
        source = ConfigSource(paths, values, errors, dev_defaults=dev_defaults)
    remove_secrets(os.environ)
    places = [CONFIGURATION_DIRECTORY] if is_unit else paths
    try:
        _print_configuration(source, places, form, variables, warnings.append, is_unit=is_unit)
    finally:  # last, or the settings would push them off the screen
        for warning in warnings:
            note(warning)


def _print_configuration(
    source: ConfigSource,
    paths: Sequence[str],
    form: str,
    variables: Mapping[str, str],
    warn: Callable[[str], None],
    *,
    is_unit: bool,
) -> None:
    """Print the configuration that an agent would start with. Raise `UserError` if it is invalid.

    A busy port or missing handler executable causes only a warning, since it may be fixed before the agent starts.
    `variables` are those of the systemd unit, which Python handlers may need for their import.
    """
    note = complain if form == "json" else tell
    findings: list[Finding] = []

    def import_as_agent(config: AgentConfig, warnings: list[str]) -> AgentConfig:
        findings.extend(_diagnose(config, is_unit=is_unit))  # first, because it needs root
        user = find_user_for_imports(paths, config)
        unit.become(user)
        os.environ.update(variables)  # only now, so that no program gets them as root
        remove_secrets(os.environ)
        try:
            return import_handlers(config, warnings)
        except UserError as error:
            raise UserError(f"{error}\n(imported as {user}, the user of {NAME})" if user else str(error)) from None

    config = configure(source, warn, starts=False, imports=import_as_agent)
    for finding in findings or _diagnose(config, is_unit=is_unit):
        if finding.status in {Status.WARNING, Status.ERROR}:
            warn(f"==> Warning: {finding.check}: {visible(finding.seen)}; {visible(finding.advice)}")
    if any(getattr(config, name) for name in TUNED):
        timing = diagnose_timing(config)
        note(f"==> {timing.check}: {timing.seen}")
    for spec in config.handlers:
        if isinstance(spec.action, PythonCall):
            note(visible(f"==> Python handler {spec.title}: {','.join(map(str, spec.patterns))}={spec.action.text}"))
    print_settings(source.rows(config), form)


def _diagnose(config: AgentConfig, *, is_unit: bool) -> list[Finding]:
    """Check whether this host can run an agent with `config`.

    Raise `UserError` if the systemd unit's user cannot read the configuration, key or token files.
    """
    rights = list(diagnose_rights(config)) if is_unit else []
    for finding in rights:
        if finding.status is Status.ERROR:
            raise UserError(f"Error: {finding.tried}: {finding.seen}; {finding.advice}")
    start = diagnose_start(config, is_running=is_unit and unit.is_running())
    directories = [diagnose_runtime_dir(config.runtime_dir), *diagnose_state_dir(config.state_dir)]
    return [
        *start,
        *directories,
        *rights,
        *diagnose_programs(config.handlers, "."),
        *(diagnose_sandbox(config) if is_unit else ()),
    ]
