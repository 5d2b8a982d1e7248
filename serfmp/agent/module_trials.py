"""Validates one Python handler module by importing it in throwaway processes (trial imports).

A trial import is meaningful only with the environment variables, working directory and limits that the handlers will
run with. Decorators can change these settings, but only an import reveals the decorators. So there are up to four
rounds, though most modules need only the first:

1. Import the module with its configured settings to find the handlers. Skip the import if the source has a decorator
   with a literal `env`, `env_file` or `cwd`.
2. If the import was skipped, run it with that decorator's options.
3. If the import fails, retry without withholding environment variables that look like secrets: a decorator may compute
   its `env`.
4. Import the module again for each untested combination of settings that a handler uses.
"""

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec import structs

from serfmp.agent.trial_import import Report, Request, Surroundings, TrialImport
from serfmp.config.handlers import parse_object
from serfmp.config.module_settings import ModuleSettings
from serfmp.config.settings import AgentConfig
from serfmp.errors import UserError, system_error_text
from serfmp.events.executors.environment import AgentEnvironment, withheld_names
from serfmp.events.executors.environment_file import read_variables
from serfmp.model.handler_specs import HandlerSpec, PythonCall
from serfmp.model.run_policy import RunPolicy
from serfmp.system.children import interpreter_variables
from serfmp.system.commands import own_environment

# ruff: noqa: PTH118  `Path` drops "./", which tells a file from a module


class ModuleTrials:
    """Imports one handler module in separate processes, to discover and validate its handlers.

    `base`, if not empty, is the directory for relative paths. It is set only if the agent's start directory is a
    symlink that has been repointed. `named` lists the configuration's references to this module: handlers and health
    checks. If `is_searched` is true, the module's decorated functions also become handlers.
    """

    def __init__(
        self, config: AgentConfig, settings: ModuleSettings, base: str, named: Sequence[HandlerSpec], is_searched: bool
    ) -> None:
        self._config = config
        self._base = base
        self.settings = settings
        self.named = named
        self.is_searched = is_searched
        self.interpreter = _resolve_program(settings.interpreter, base)
        self.search: Report | None = None
        """The discovered handlers and the module's source snapshot; None until discovery finishes."""
        self._reports: dict[Surroundings, Report] = {}
        self._policy = (
            self.complete(named[0]).run if named and not is_searched else self._resolve_paths(settings.policy)
        )
        """The environment, working directory and limits to use when next importing the module to find its handlers."""
        self._reads_options = is_searched
        self._first_failure: Report | None = None

    def complete(self, spec: HandlerSpec) -> HandlerSpec:
        """Return a copy of a configured handler or check with the module's settings filled in."""
        policy = self._resolve_paths(self.settings.complete(spec.run))
        policy = structs.replace(policy, shares_process=self._shares_process(spec))
        return structs.replace(spec, run=policy)

    def parse(self, entry: dict[str, object], function: str) -> HandlerSpec:
        """Parse a decorator's options (`entry`), with the module's settings as defaults. May raise `UserError`."""
        merged = self.settings.merge(entry)
        if isinstance(directory := merged.get("cwd"), str):  # before the parser looks for it
            merged["cwd"] = os.path.join(self._base, directory)
        spec = parse_object(merged)
        policy = structs.replace(self._resolve_paths(spec.run), shares_process=self._shares_process(spec))
        return structs.replace(spec, action=PythonCall(self.settings.module, function), run=policy)

    def start_search(self) -> TrialImport:
        """Start a trial import of the module to discover its handlers."""
        return self._start(self._surroundings(self._policy))

    def start_others(self, specs: Sequence[HandlerSpec]) -> Iterator[TrialImport]:
        """Start a trial import for each untested combination of environment, directory and limits in `specs`."""
        for surroundings in {self._surroundings(spec.run) for spec in specs} - self._reports.keys():
            yield self._start(surroundings)

    def take(self, trial: TrialImport) -> None:
        """Record the result of a finished import."""
        report = trial.report()
        self._reads_options = False
        if report.options:
            with suppress(UserError):  # reported later, with the decorator's line
                self._policy = self.parse({**json.loads(report.options), "python": "module:function"}, "").run
            return
        self._reports[trial.surroundings] = report
        if self.search is not None:
            return
        everything = structs.replace(self._policy, environment=tuple(map(os.fsdecode, own_environment())))
        if not (report.has_raised and self.is_searched):
            self.search = report
        elif self._first_failure is None and self._surroundings(everything) != trial.surroundings:
            self._policy, self._first_failure = everything, report
        else:
            self.search = self._first_failure or report

    def touch_files(self) -> None:
        """Access the interpreter and env files, so that a hung mount blocks now rather than during the import."""
        os.path.exists(self.interpreter)  # noqa: PTH110  Path.exists may raise
        for policy in (self._policy, *(self.complete(spec).run for spec in self.named)):
            self._surroundings(policy)

    def find_faults(self, specs: Sequence[HandlerSpec]) -> Iterator[str]:
        """Yield the import errors that occur only with an individual handler's environment, directory or limits."""
        for spec in specs if self.search and not self.search.errors else ():
            surroundings = self._surroundings(spec.run)
            report = self._reports.get(surroundings)
            if report is None:
                continue
            withheld = set(withheld_names(own_environment())) - {
                os.fsdecode(name) for name, _ in surroundings.variables
            }
            advice = (
                f"; it runs without {', '.join(sorted(withheld))}: list the variables it needs in 'env'"
                if withheld
                else ""
            )
            for error in report.errors:
                yield f"{error} (using the environment and working directory of '{spec.title}'{advice})"

    def _shares_process(self, spec: HandlerSpec) -> bool:
        # Checks (no patterns) never share a process: waiting behind a long call would mark the service down.
        return self.settings.shared_host and bool(spec.patterns)

    def _resolve_paths(self, policy: RunPolicy) -> RunPolicy:
        """Return a copy of `policy` with its relative paths resolved against `base`."""
        if not self._base:
            return policy
        file = policy.environment_file
        if file:
            file = ("-" if file.startswith("-") else "") + os.path.join(self._base, file.removeprefix("-"))
        directory = os.path.join(self._base, policy.directory) if policy.directory else self._base
        return structs.replace(policy, environment_file=file, directory=directory)

    def _surroundings(self, policy: RunPolicy) -> Surroundings:
        from_file = {}
        if policy.environment_file:
            # The file may appear later. `-check` warns of it, and the runs of its handlers fail until then.
            with suppress(OSError, UserError):
                from_file = read_variables(policy.environment_file)
        additions = {"SERF_SELF_NAME": self._config.node, **interpreter_variables(self.interpreter)}
        variables = AgentEnvironment(own_environment()).script(policy, additions, from_file)
        # The CPU time limit applies per call, not to the import.
        return Surroundings(
            frozenset(variables.items()), policy.directory, structs.replace(policy.limits, cpu_seconds=0)
        )

    def _start(self, surroundings: Surroundings) -> TrialImport:
        settings = self.settings
        functions = [spec.action.function for spec in self.named if isinstance(spec.action, PythonCall)]
        try:
            base = self._base or _working_directory()
            seconds, is_search = self._config.import_timeout, self.search is None
            request = Request(settings.module, seconds, base, settings.path, functions, is_search, self._reads_options)
            return TrialImport(request, self.interpreter, surroundings)
        except (OSError, ValueError) as error:
            reason = system_error_text(error) if isinstance(error, OSError) else error
            cause = f"{name}: " if (name := getattr(error, "filename", None)) else ""
            raise UserError(f"Cannot start Python to import {settings.module}: {cause}{reason}") from None


def _working_directory() -> str:
    try:
        return os.getcwd()  # noqa: PTH109
    except FileNotFoundError:  # absolute paths still work
        return os.curdir


def _resolve_program(path: str, base: str) -> str:
    """Resolve symlinks in a program's directory, but not the program's own symlink, which selects a virtualenv."""
    directory, name = os.path.split(path)
    return os.path.join(os.path.realpath(os.path.join(base, directory)), name) if directory else path
