"""Runs one simulated deploy with injected faults, and checks the rules listed in `tests.simulator.explorer`."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

from serfmp.errors import UserError
from serfmp.rollout.driver import procedures, rollback
from serfmp.rollout.driver.remedies import Advice, Remedy, find_advice
from serfmp.rollout.driver.tracker import RolloutProgress
from serfmp.rollout.messages import RolloutPlan, RolloutTask, RunState
from serfmp.rollout.planning import RolloutOptions, make_plan
from serfmp.rollout.progress import RolloutOutcome, RolloutReport
from serfmp.rollout.steps import Procedure
from tests.simulator.explorer import readers
from tests.simulator.explorer.hosts import HANDLER_TIME, NAME, OPERATOR, SERVICE, AppCommand, AppHost, AppWorld
from tests.simulator.explorer.options import Abort, Line, Option, Resume, Undrain, list_options
from tests.simulator.explorer.setups import (
    BALANCER,
    CHOICES,
    FOLLOW_ADVICE,
    Complication,
    Fault,
    Incident,
    Layout,
    Recovery,
    Release,
    Setup,
)
from tests.simulator.network import Conditions, Network, Scheduler
from tests.simulator.rollout_hosts import SimulatedCommand

GOOD: Final = b"good"
NEW: Final = b"new"
FIX: Final = b"fix"
TYPO: Final = b"typo"

DRAIN: Final = 10.0
GATE: Final = 2.0

NOTICE_TIME: Final = 8.0
"""Maximum delay, in seconds, before the rollout command learns through gossip that a host has died."""

ANNOUNCE_TIME: Final = 4.0
"""Seconds within which the rollout command sees a live host's new tags."""

COMMAND_TIME: Final = 400.0
"""Seconds within which every command must end."""

CATCH_UP_TIME: Final = 150.0

REMEDIES_LIMIT: Final = 5
"""Maximum number of suggested recovery commands to try before the scenario fails."""

OPTIONS_LIMIT: Final = 12
"""How many suggested commands the simulated operator tries before the advice is considered circular."""

QUICK_HANDLER: Final = 0.5
"""Seconds that a handler takes during a simulation's fault-free setup and cleanup."""


class History:
    """Runs one deploy scenario with faults. Afterward, `violations` has the broken rules, and `story` the log."""

    def __init__(self, setup: Setup, incidents: Sequence[Incident] = ()) -> None:
        self.setup, self.incidents = setup, tuple(incidents)
        self.violations: set[str] = set()
        self.story: list[str] = []
        self.steps: list[int] = []
        """Times at which a replay could inject one more fault. Scenarios that test recovery omit the deploy itself."""
        rng, self._clock = Random(1), Scheduler()
        self._world = world = AppWorld(rng, self._clock, Network(rng, Conditions(), self._clock), lambda *_: None, 0.0)
        world.layout = setup.layout
        self._nodes = {
            name: AppHost(world, name, self, is_web=name != BALANCER, registers=setup.registers) for name in setup.fleet
        }
        world.nodes.update(self._nodes)
        self._hosts = [host for host in self._nodes.values() if host.is_web]
        for host in self._hosts:
            host.declares = setup.declares
        self._home = self._nodes[setup.home]
        self._ids = count(1)
        self._commands: list[AppCommand] = []
        self._main: AppCommand | None = None
        """The last command of the operator."""
        self._typed = Line(GOOD, {})
        """The last deploy or rollback that the operator has typed."""
        self._advice = Advice()
        self._is_following = False
        """Whether the simulated operator is currently running a suggested fix without checking that it is safe."""
        self._struck: set[str] = set()
        """The hosts into which a fault other than an application crash was injected."""
        self._began = self._clock.now
        self._spread_releases()
        self._play()
        steps = sorted({at for at in self.steps if not incidents or at > incidents[-1].at})
        if {*FOLLOW_ADVICE, *CHOICES}.isdisjoint(setup.recoveries):  # otherwise the operator has gone on to the end
            self._repair()
        self.steps = steps

    @property
    def details(self) -> str:
        """The details of all run states that the hosts have stored."""
        return "\n".join(detail for host in self._hosts for detail in host.details)

    def _play(self) -> None:
        setup, world = self.setup, self._world
        self._prepare()
        for incident in self.incidents:
            self._clock.after(incident.at, partial(self._inject, incident.fault, incident.host))
        if setup.complication is Complication.LATE:
            self._hosts[-1].crash()
            self._wait(NOTICE_TIME)
        self._wait(3)
        if setup.release is Release.DOES_NOT_START:
            world.broken_releases.add(NEW)
        elif setup.release is Release.MISTYPED:
            world.unknown_releases.add(NEW)
        elif setup.release is Release.HANGS:
            world.hanging_releases.add(NEW)
        world.is_server_down = setup.release is Release.SERVER_DOWN
        pause: dict[str, Any] = (
            {"canary": 1, "pause": True} if setup.complication in {Complication.PAUSE, Complication.ABORT} else {}
        )
        self._main = self._deploy(GOOD if setup.complication is Complication.AGAIN else NEW, **pause)
        self._settle()
        if setup.complication is Complication.ABORT:
            self._inject(Fault.ABORT)
            self._settle()
        elif setup.complication is Complication.LATE:
            self._hosts[-1].restart()
        if setup.release is Release.CRASHES_ON_A:
            self._inject(Fault.CRASH, "a")
        elif setup.release is Release.CRASHES_EVERYWHERE:
            self._inject(Fault.CRASH_EVERYWHERE)
        if setup.recoveries:
            self._apply_recoveries()
        for _ in self.incidents:  # each late fault may start another command
            if any(command.is_up for command in self._commands):
                self._settle()
        self._await_catch_ups()
        if any(host.is_healthy and host.drains and not host.may_stay_drained for host in self._find_fleet()):
            self._add_violation("restore: a host stays drained")

    def _prepare(self) -> None:
        """Set up the fleet's starting state, usually by deploying the good release."""
        self._world.handler_time = QUICK_HANDLER
        if self.setup.complication is not Complication.FIRST:
            self._deploy(GOOD, NAME, **({"keep": True} if "-renew" in self.setup.flags else {}))
            self._settle()
        if self.setup.complication is Complication.UNDRAINED:
            self._hosts[0].fails_handlers = True
            self._deploy(GOOD)
            self._settle()
            self._hosts[0].fails_handlers = False
            self._hosts[0].drains.clear()
            self._hosts[0].out_since = math.inf
        elif self.setup.complication is Complication.STOPPED:
            self._hosts[-1].retire(drain=self.setup.registers and not self.setup.declares)
        elif self.setup.complication is Complication.MAINTAINED:
            self._hosts[-1].set_running(is_running=False)
            for is_drained in (True, False):
                self._hosts[-1].set_drained(is_drained=is_drained)
                self._wait(NOTICE_TIME)
        for host in self._hosts:
            host.may_stay_drained = False
        if self.setup.complication is Complication.PATCH:
            self._hosts[0].fails_handlers = True
            self._main = self._deploy(b"", name="config", keep=False)
            self._settle()
            self._hosts[0].fails_handlers = False
            self._inject(Fault.ABORT)
            self._settle()
        self._world.handler_time = HANDLER_TIME
        self._began, self.steps, self.story = self._clock.now, [0], []

    def _repair(self) -> None:
        """End all faults. Then hosts catch up, and one more deploy or rollback must repair the fleet."""
        report = self._main.progress.report() if self._main else None
        self._say("the faults end")
        self._world.is_server_down, self._world.handler_time = False, QUICK_HANDLER
        for host in self._hosts:
            host.is_sick = host.is_firewalled = host.fails_handlers = host.hangs_handlers = False
            if not host.is_up:
                host.restart(reboots=True)
                if not host.is_stopped:
                    host.start_application()
            if OPERATOR in host.drains and not host.is_stopped:  # a deploy by -tag has started it again
                host.set_drained(is_drained=False)
        self._wait(2)
        if self.setup.recoveries and report and report.outcome is RolloutOutcome.OK and report.plan.task.keep:
            payload = report.plan.task.payload
            self._wait(CATCH_UP_TIME, lambda: self._serves_everywhere(payload))
            if not self._serves_everywhere(payload):
                self._add_violation("catch-up: a host stays behind")
        if any(command.progress.plan.task.name != NAME for command in self._commands):
            self._deploy(b"", name="config", keep=False, service=SERVICE)  # only that ends the drains of its name
            self._settle()
        is_fix = not self.setup.recoveries or self.setup.recoveries[-1] is Recovery.FIX
        payload = self._recover(Recovery.FIX if is_fix else Recovery.ROLLBACK)
        if not self._serves_everywhere(payload):
            self._add_violation("repair: one more command is not enough")

    # --- the operator -------------------------------------------------------------------------------------------------

    def _apply_recoveries(self) -> None:
        self.steps = [self._find_next_step()]
        self._wait(NOTICE_TIME + 1)
        for recovery in self.setup.recoveries:
            if recovery in FOLLOW_ADVICE:
                self._follow(recovery)
            elif recovery in CHOICES:
                self._take_options(recovery)
            else:
                self._recover(recovery)

    def _recover(self, recovery: Recovery) -> bytes:
        """Run a recovery command to completion. Return the release that it deploys."""
        world = self._world
        typos = {
            Recovery.TYPO: world.unknown_releases,
            Recovery.TYPO_BREAKS: world.broken_releases,
            Recovery.TYPO_HANGS: world.hanging_releases,
        }
        if recovery in typos:
            typos[recovery].add(TYPO)
            self._main = self._roll_back(TYPO)
            self._settle()
            return TYPO
        if recovery is Recovery.NEXT:
            self._main = self._begin(Line(FIX, self._find_options(), replace=False))
            self._settle()
            return FIX
        payload, good = FIX if recovery is Recovery.FIX else GOOD, self._find_serving(GOOD)
        if recovery is Recovery.FIX:
            self._main = self._deploy(FIX)
        elif recovery is Recovery.ADVICE and self._advice.remedies:
            self._run_remedy(self._advice.remedies[0])
        else:
            self._main = self._roll_back()
        self._settle()
        self._await_catch_ups()
        if recovery is not Recovery.FIX and len(self._find_serving(GOOD) - self._struck) < len(good - self._struck):
            self._add_violation("good: a rollback takes out a good host")
        is_stopped = self._main is not None and (self._main.is_interrupted or self._main.progress.is_aborted)
        is_hindered = self._world.is_server_down or self._struck or is_stopped
        if not is_hindered and not any(host.serves for host in self._hosts):
            self._add_violation("outage: the remedy gives up")
        return payload

    def _run_remedy(self, remedy: Remedy) -> None:
        self._main = self._begin(Line.of(remedy))

    def _follow(self, place: Recovery) -> None:
        """Follow the advice from one source, such as `doctor`, until the fleet is healthy or needs manual repair."""
        for _ in range(REMEDIES_LIMIT):
            report = self._main.progress.report() if self._main else None
            advice = self._read_advice()
            is_done = self._is_healthy(apart_from=self._find_sick_afterward())
            if report is None or (report.outcome is RolloutOutcome.REFUSED and not advice[Recovery.COMMAND]):
                break  # its error names the obstacle
            if report.outcome is not RolloutOutcome.OK and not is_done:
                for name in (name for name, found in advice.items() if not found):
                    self._add_violation(f"named: no remedy from {name.removeprefix('follow ')}")
            if report.outcome is RolloutOutcome.OK or (is_done and not advice[place].remedies):
                # A rollout's advice need not cover failures that occur after it was `ok`.
                if not (is_done or self._has_late_crash() or self._needs_person()):
                    self._add_violation("follow: the advice ends, but the fleet is not healthy")
                return
            if not advice[place]:
                self._add_violation("follow: the advice ends, but the fleet is not healthy")
                return
            if advice[place].repair.startswith(TYPO.decode()):
                # The operator reads the typo in the statement, and corrects it in the printed command.
                self._run_first_remedy(replace(advice[place].remedies[0], payload=GOOD), report)
                continue
            said = advice[Recovery.COMMAND].repair
            if "the next retry installs it" in advice[place].repair and not self._needs_person():
                self._wait(CATCH_UP_TIME, self._is_healthy)
            if advice[place].repair or (said and not said.startswith(TYPO.decode())):
                break
            self._run_first_remedy(advice[place].remedies[0], report)
        else:
            self._add_violation("follow: the advice does not end")
            return
        if not (self._is_healthy() or self._needs_person()):
            self._add_violation("follow: a person is called, although a command would do")

    def _run_first_remedy(self, remedy: Remedy, last: RolloutReport) -> None:
        payload, states = last.plan.task.payload, {status.state for status in last.nodes.values()}
        hangs = any(last.plan.task.id in host.handlers for host in self._hosts)
        has_failed = hangs or bool(states & {RunState.FAILED, RunState.UNHEALTHY})
        if remedy.payload == payload and has_failed and RunState.OK not in states:
            self._add_violation("safe: the version that has just failed is repeated")
        self._is_following = True
        self._run_remedy(remedy)
        self._settle()
        self._is_following = False

    def _take_options(self, choice: Recovery) -> None:
        """After each failed command, run the suggestion selected by `choice`, until one succeeds or none is offered."""
        taken: list[object] = []
        while self._main and (report := self._main.progress.report()).outcome is not RolloutOutcome.OK:
            options = list_options(self._typed, report, self._advice)
            if not options:
                if not (self._needs_person() or self._advice.repair):
                    self._add_violation("circle: no option is offered, although a command would do")
                return
            option = options[CHOICES[choice]][-1]
            situation = option, [(host.installed, host.serves, bool(host.handlers)) for host in self._hosts]
            if situation in taken or len(taken) == OPTIONS_LIMIT:
                self._add_violation("circle: an option leads back to itself")
                return
            taken.append(situation)
            self._take(option)

    def _take(self, option: Option) -> None:
        """Run a suggested command. If it only removed an obstacle, repeat the original command."""
        self._say(f"option: {option}")
        plans = {command.progress.plan.task.id: command.progress.plan for command in self._commands}
        match option:
            case Line():
                self._typed = option
            case Undrain(hosts):
                for name in hosts:
                    self._nodes[name].drains.clear()
            case Abort(rollout, kill):
                self._launch(plans[rollout], lambda command: procedures.abort(command.progress, kill=kill))
                self._settle()
            case Resume(rollout):
                self._main = self._launch(plans[rollout], lambda one: procedures.resume(one.progress, one), option)
                self._settle()
                is_ok = self._main.progress.report().outcome is RolloutOutcome.OK
                if not is_ok or plans[rollout].task.payload == self._typed.payload:
                    return
        self._main = self._begin(self._typed)
        self._settle()

    def _read_advice(self) -> dict[Recovery, Advice]:
        """Return what the last command has printed, and what `-show` and `doctor` print now."""
        found = {Recovery.COMMAND: self._advice}

        def procedure() -> Procedure[None]:
            found[Recovery.SHOW] = yield from readers.read_show(NAME, self._world.members(), self._home.releases)
            found[Recovery.DOCTOR] = yield from readers.read_doctor(self._world.members(), self._home.releases)

        SimulatedCommand(self._world, self._home.name).drive(procedure(), lambda: None)
        self._wait(COMMAND_TIME, lambda: Recovery.DOCTOR in found)
        for place in FOLLOW_ADVICE:
            advice = found.setdefault(place, Advice())
            self._check_direction(advice)
            self._say(f"advice, to {place}: {advice.repair or ''.join(one.command for one in advice.remedies[:1])}")
        return found

    def _is_healthy(self, apart_from: Collection[str] = ()) -> bool:
        """Return whether the live hosts serve one release."""
        fleet = {host.name for host in self._find_fleet()}.difference(apart_from)
        return any(fleet <= self._find_serving(host.installed) for host in self._hosts)

    def _find_sick_afterward(self) -> set[str]:
        """Return the hosts that passed the gate with an ended rollout's release, and now fail with any release."""
        report = self._main.progress.report() if self._main else None
        passed = (RunState.OK, report.plan.task.payload) if report and report.is_ended else None
        return {host.name for host in self._hosts if host.is_sick and (host.last_state, host.installed) == passed}

    def _has_late_crash(self) -> bool:
        """Return whether the new release started successfully on some host and later crashed there."""
        return any(host.installed == NEW and host.has_started and not host.is_running for host in self._hosts)

    def _needs_person(self) -> bool:
        """Return whether the fleet needs manual repair, because no known command can fix it."""
        is_broken = any(
            host.fails_handlers or host.hangs_handlers or host.is_sick or host.is_firewalled or not host.is_up
            for host in self._hosts
        )
        return is_broken or self._world.is_server_down or self.setup.complication is Complication.FIRST

    def _find_options(self) -> dict[str, Any]:
        flags = self.setup.flags.split()
        given: dict[str, Any] = {"tags": {"role": SERVICE}} if "-tag" in flags else {}
        given |= {"service": SERVICE} if "-service" in flags else {}
        given |= ({"drain": DRAIN} if "-drain" in flags else {}) | ({"keep": True} if "-keep" in flags else {})
        return given | {"timeout": 60.0, "gate": GATE, "parallel": 2 if "-parallel" in flags else 1}

    def _deploy(self, payload: bytes, name: str = NAME, **options: Any) -> AppCommand | None:
        return self._begin(Line(payload, self._find_options() | options), name)

    def _roll_back(self, payload: bytes = GOOD) -> AppCommand | None:
        options = {} if NAME in self._home.releases else {"nodes": [".*"]} | self._find_options()
        if options.keys() & {"tags", "service"}:
            del options["nodes"]
        return self._begin(Line(payload, options, is_rollback=True))

    def _begin(self, line: Line, name: str = NAME) -> AppCommand | None:
        """Plan and start a rollout as `serfmp.client.rollouts` does. Return None if planning fails."""
        payload, given, is_rollback, kill, replaces = line
        if name == NAME:
            self._typed = line
        desired, members, home = self._home.releases.get(name), self._world.members(), self._home.name
        self._say(f"$ rollout {name} {payload.decode()}{' -rollback' if is_rollback else ''}")
        if doubt := self._world.find_doubt(home):
            self._say(f"refused: {doubt}")
            return None
        try:
            options = rollback.make_options(given, desired, members) if is_rollback else RolloutOptions(**given)
            rollout, follows = f"{next(self._ids):08x}", desired.serial if desired else 0
            plan = make_plan(
                rollout,
                name,
                payload,
                options,
                members,
                home,
                self._clock.now,
                follows=follows,
                is_rollback=is_rollback,
            )
        except UserError as refusal:
            self._say(f"refused: {refusal}")
            if "add -drain=" not in str(refusal):
                return None
            if is_rollback or any(host.is_up and not host.is_stopped and not host.is_running for host in self._hosts):
                self._add_violation("question: a repair is held up")
            return self._begin(line._replace(options={**given, "drain": DRAIN}), name)
        if is_rollback:
            plan = rollback.convert(plan, given, desired)
        elif desired and options.keep is None:
            plan = desired.renew(plan, members)
        return self._launch(plan, lambda one: procedures.begin(one.progress, one, replace=replaces, kill=kill))

    def _launch(
        self, plan: RolloutPlan, act: Callable[[AppCommand], Procedure[object]], resume: Resume | None = None
    ) -> AppCommand:
        progress = RolloutProgress(plan, resume.skip, force=resume.force) if resume else RolloutProgress(plan)
        command = AppCommand(self._world, self._home.name, progress)

        def procedure() -> Procedure[None]:
            yield from act(command)
            report = command.progress.report()
            self._say(f"{plan.task.name} ends as {report.outcome}" + "".join(f"; {text}" for text in report.problems))
            if plan.task.name == NAME:
                self._check_verdict(command)
                self._advice = yield from find_advice(report, self._home.releases.get(NAME), self._world.members())
                self._check_advice(command)

        self._commands.append(command)
        command.drive(procedure(), lambda: None)
        return command

    # --- faults -------------------------------------------------------------------------------------------------------

    def _inject(self, fault: Fault, name: str = "") -> None:
        self._note_step(f"FAULT: {fault} {name}".rstrip())
        main = self._main
        if name:
            self._apply_fault(fault, self._nodes[name])
        elif fault is Fault.CRASH_EVERYWHERE:
            self._world.broken_releases.add(NEW)
            for host in self._hosts:
                self._apply_fault(Fault.CRASH, host)
        elif fault is Fault.ROLLBACK:
            self._main = self._roll_back() or main
        elif main and fault is Fault.CTRL_C:
            main.is_interrupted = True
        elif main and fault is Fault.ABORT:
            self._launch(main.progress.plan, lambda command: procedures.abort(command.progress))
        elif main and main.is_up and fault is Fault.KILL_AND_RESUME:
            main.crash()
            self._main = self._launch(main.progress.plan, lambda command: procedures.resume(command.progress, command))
        elif main and main.is_up and fault is Fault.KILL_AND_REPLACE:
            main.crash()
            self._main = self._begin(self._typed) or main

    def _apply_fault(self, fault: Fault, host: AppHost) -> None:
        if fault is not Fault.CRASH:
            self._struck.add(host.name)
        match fault:
            case Fault.POWER_LOSS | Fault.LEAVE if host.is_up:
                host.crash()
                host.has_left, host.is_running = fault is Fault.LEAVE, False
            case Fault.AGENT_RESTART if host.is_up:
                host.crash()
                self._clock.after(0.5, host.restart)
            case Fault.FAILING_CHECK:
                host.is_sick = True
            case Fault.FIREWALL:
                host.is_firewalled = True
            case Fault.FAILING_HANDLER:
                host.fails_handlers = True
            case Fault.HANGING_HANDLER:
                host.hangs_handlers = True
            case Fault.CRASH if host.installed == NEW:
                host.set_running(is_running=False)
            case Fault.RETIRE:
                host.retire(drain=host.registers)
            case Fault.OTHER_ROLLOUT | Fault.OTHER_DRAIN:
                drain = DRAIN if fault is Fault.OTHER_DRAIN else 0.0
                self._deploy(b"", name="config", nodes=[host.name], keep=False, drain=drain, service=SERVICE)

    # --- the rules ----------------------------------------------------------------------------------------------------

    def on_state(self, host: AppHost, task: RolloutTask, state: RunState) -> None:
        """Record a host's new run state as a point for fault injection."""
        what = "catching up with" if task.catches_up else task.name
        self._note_step(f"{host.name} is {state}: {what} {task.payload.decode()}".rstrip())

    def on_outage(self, host: AppHost, task: RolloutTask, cause: str) -> None:
        """Record a violation if a rollout knowingly takes down the last serving host, unless forced."""
        others = [other for other in self._hosts if other is not host and not other.is_stopped]
        now = self._clock.now
        is_known = all(now >= one.out_since + (ANNOUNCE_TIME if one.is_up else NOTICE_TIME) for one in others)
        # Without a command, the hosts that have started finish.
        is_driven = any(command.is_up and command.progress.plan.task.id == task.id for command in self._commands)
        is_forced = self._main is not None and self._main.progress.force
        if others and is_known and (is_driven or task.catches_up) and not is_forced:
            self._add_violation(f"serving: the {cause} begins")
            if self._is_following:
                self._add_violation("safe: the remedy causes an outage")

    def on_handler(self, host: AppHost, task: RolloutTask) -> None:
        """Record a violation if a rollout restarts a deliberately stopped application, or silently a listed one."""
        if host.serves and not self._may_stay_listed(host, task):
            self._add_violation("listed: the handler restarts a listed instance")
        if host.is_stopped and task.service:
            self._add_violation("stopped: the application is installed again")

    def _may_stay_listed(self, host: AppHost, task: RolloutTask) -> bool:
        others = [other for other in self._hosts if other is not host]
        if task.catches_up:  # it has no plan, and cannot ask
            is_labeled = self.setup.layout in {Layout.RELEASE_TAGS, Layout.LONE_SERVICE, Layout.JOB}
            return is_labeled or not any(self._has_served(other) for other in others if other.role == host.role)
        commands = [command.progress for command in self._commands if command.progress.plan.task.id == task.id]
        if commands[0].plan.listed_reasons.get(host.name) or commands[-1].force:
            return True
        # The substitute has failed since the plan was made. The command must say so before the handler runs.
        is_lost = not any(self._has_served(other) for other in others if other.role == host.role)
        is_announced = any(
            re.search(f"listed.*: {host.name}$", text) for one in commands for text in one.findings.warnings
        )
        return is_lost and is_announced

    def _has_served(self, host: AppHost) -> bool:
        """Return whether a host has been serving for long enough that every agent knows it."""
        return host.serves and self._clock.now >= host.last_out + ANNOUNCE_TIME

    def _check_verdict(self, command: AppCommand) -> None:
        report, task = command.progress.report(), command.progress.plan.task
        is_alone = not any(other.is_up for other in self._commands if other is not command)
        if report.outcome is RolloutOutcome.OK and is_alone:
            if (
                (desired := self._home.releases.get(NAME))
                and desired.payload != task.payload
                and not report.plan.left_out
            ):
                self._add_violation("desired: new hosts install another release")
            # The other rollout may end while this one still spreads its verdict. It then reports the failure itself.
            taken = re.findall(r"another rollout has taken (\w) out of service", " ".join(report.warnings))
            for host in (one for one in self._find_fleet() if one.name not in taken):
                has_release = host.installed == task.payload and host.has_started and NAME not in host.drains
                if not has_release and host.name not in {*report.absent, *report.plan.left_out, *command.progress.skip}:
                    self._add_violation("verdict: ok, but a host does not serve the release")

    def _check_direction(self, advice: Advice) -> None:
        is_leaving = self._typed.is_rollback and self._typed.payload != NEW
        if is_leaving and any(remedy.payload == NEW for remedy in advice.remedies):
            self._add_violation("leave: a remedy installs the release that is being left")

    def _check_advice(self, command: AppCommand) -> None:
        self._check_direction(self._advice)
        for remedy in self._advice.remedies:
            self._say(f"advice: {remedy.command}")
        report, task = command.progress.report(), command.progress.plan.task
        is_last = not any(other.is_up for other in self._commands if other is not command)
        # Only the hosts have records. A command knows of a change if it has seen it, and needs one host for the past.
        has_started = any(status.started for status in report.nodes.values())
        has_witness = any(host.is_up and not (host.is_firewalled or host.is_stopped) for host in self._hosts)
        has_changed_host = has_started and has_witness and any(host.installed == NEW for host in self._hosts)
        desired = self._home.releases.get(NAME)
        is_unfinished = report.outcome is not RolloutOutcome.OK and not (desired and desired.id == task.id)
        is_due = task.payload == NEW and is_last and has_changed_host and is_unfinished and not report.is_ended
        is_due |= task.payload == NEW and has_changed_host and command.progress.is_aborted and not report.problems
        is_due &= not task.rollback
        has_way_back = self.setup.complication is not Complication.FIRST
        if is_due and is_unfinished and has_way_back and [one.payload for one in self._advice.remedies[:1]] != [GOOD]:
            self._add_violation("advice: the rollback is not suggested")

    def _find_fleet(self) -> list[AppHost]:
        """Return the live hosts that belong to the service."""
        return [host for host in self._hosts if host.is_up and not host.is_stopped and OPERATOR not in host.drains]

    def _find_serving(self, payload: bytes) -> set[str]:
        return {host.name for host in self._hosts if host.serves and host.installed == payload}

    def _serves_everywhere(self, payload: bytes) -> bool:
        return self._find_serving(payload).issuperset(host.name for host in self._find_fleet())

    def _add_violation(self, rule: str) -> None:
        self.violations.add(rule)
        self._say(f"BROKEN {rule}")

    # --- time and story -----------------------------------------------------------------------------------------------

    def _spread_releases(self) -> None:
        for host in self._hosts:
            for release in self._home.releases.values():
                if host.is_up and not host.is_firewalled and host.releases.get(release.name) != release:
                    host.receive_release(release)
        self._clock.after(1.0, self._spread_releases)

    def _wait(self, seconds: float, is_done: Callable[[], bool] = lambda: False) -> None:
        end = self._clock.now + seconds
        while not is_done() and self._clock.step(end):
            for host in self._hosts:
                host.last_out = host.last_out if host.serves else self._clock.now
                host.out_since = math.inf if host.serves else min(host.out_since, self._clock.now)

    def _settle(self) -> None:
        """Wait until the commands have ended, and the hosts have finished their runs."""
        self._wait(COMMAND_TIME, lambda: not any(command.is_up for command in self._commands))
        if any(command.is_up for command in self._commands):
            self._add_violation("repair: a command does not end")
        self._wait(DRAIN + HANDLER_TIME + GATE, lambda: not any(host.handlers or host.drains for host in self._hosts))
        self._wait(2)

    def _await_catch_ups(self) -> None:
        """Let running attempts to catch up finish. Their default drain lasts only as long."""
        if "-drain" not in self.setup.flags:
            self._wait(DRAIN + HANDLER_TIME + GATE, lambda: not any(host.is_catching_up for host in self._hosts))

    def _find_next_step(self) -> int:
        return math.ceil(self._clock.now - self._began + 0.1)

    def _note_step(self, text: str) -> None:
        self.steps.append(self._find_next_step())
        self._say(text)

    def _say(self, text: str) -> None:
        self.story.append(f"{self._clock.now - self._began:5.1f} {text}")
