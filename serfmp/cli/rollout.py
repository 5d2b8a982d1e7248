"""`serfmp rollout`: flags, signals and exit codes. `serfmp.cli.rollout_view` prints."""

from __future__ import annotations

import contextlib
import shlex
import signal
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from serfmp.cli.connection import RpcOptions, connect, connected, explained, require_format
from serfmp.cli.event import PAYLOAD_FILE, name_and_payload
from serfmp.cli.flags import Flag, UsageError, command, duration, flag, format_flag, parse_tags, repeated, switch
from serfmp.cli.output import OutputError, complain, flush
from serfmp.cli.rollout_view import ProgressView, print_list, print_outputs, print_plan, print_report
from serfmp.client import ClientError
from serfmp.client.protocol import is_serf
from serfmp.client.rollouts import Rollouts
from serfmp.errors import UserError
from serfmp.rollout.messages import FAILURES
from serfmp.rollout.planning import RolloutOptions, require_known
from serfmp.rollout.progress import RolloutOutcome, RolloutReport, RolloutStatus
from serfmp.text.escaping import visible

EXIT_NOT_OK: Final = 1
EXIT_NOT_STARTED: Final = 2
EXIT_INTERRUPTED: Final = 3

_EXIT_CODES: Final = {
    RolloutOutcome.OK: 0,
    RolloutOutcome.REFUSED: EXIT_NOT_STARTED,
    RolloutOutcome.INTERRUPTED: EXIT_INTERRUPTED,
}
_MODES: Final = {"list": (), "show": ("output",), "resume": ("skip", "force", "output"), "abort": ("kill",)}
"""The flags that act on existing rollouts, with the flags that each accepts besides `-format`."""

ALL_NODES: Final = "all"

_DEFAULTS: Final = RolloutOptions()


class _RolloutFlags(RpcOptions):
    node = repeated("node=<regexp>", "Run only on nodes whose whole name matches this RE2 expression. Can be repeated.")
    tag = repeated("tag <key>=<regexp>", "Run only on nodes whose whole tag matches. Can be repeated.")
    service = flag("service=name", "Run only on nodes with this service, and drain and check only it.")
    skip = repeated("skip=name", "Leave out this node; with -resume, also ignore its failure. Can be repeated.")
    parallel = flag("parallel=1", "Number of nodes that run at once, or a share such as 25%.", "1")
    canary = flag("canary=0", "Number or share of nodes that must all succeed before any other starts.", "0")
    soak = duration("soak=0s", "Time for which the canaries must stay healthy before any other node starts.")
    pause = switch("pause", "Stop after the canaries; -resume goes on.")
    max_failures = flag("max-failures=0", "Number or share of nodes that may fail before the rollout stops.", "0")
    timeout = duration(
        "timeout=10m", "Time to wait for a node's handler. It does not end the handler.", _DEFAULTS.timeout
    )
    drain = duration("drain=0s", "Drain each node, and wait this long before its handler runs. 0: no drain.")
    gate = duration("gate=2m", "Time in which a node's checks must pass after its handler. 0: no gate.", _DEFAULTS.gate)
    reboot = switch("reboot", "The handler reboots the host: a node succeeds only after its next boot.")
    restart = switch("restart", "The handler restarts the agent: a node succeeds only when its next agent runs.")
    force = switch("force", "Start a node even if it has the last passing instance of a service.")
    replace = switch("replace", "Abort the open rollout of this name, and take its place: a rollback.")
    payload_file = PAYLOAD_FILE
    dry_run = switch("dry-run", "Print the plan, check that the nodes have the handler, and start nothing.")
    list = switch("list", "List the rollouts that the nodes remember.")
    show = flag("show=ID", "Show the state of each node in a rollout, by ID or name.")
    output = Flag(
        "output=name",
        "Print the output of this node, with -show or after the run. Without a name, or with 'all': of each node.",
        lambda texts: texts[-1] or ALL_NODES,
        "",
        bare=ALL_NODES,
    )
    resume = flag("resume=ID", "Continue a rollout, from any host. Its name may stand for the ID.")
    abort = flag("abort=ID", "End a rollout, by ID or name. Only handlers that are running finish.")
    kill = switch("kill", "With -abort or -replace: also end the running handlers.")
    format = format_flag()


@command(
    "rollout [options] name [payload]",
    _RolloutFlags,
    examples=[
        "serfmp rollout deploy v1.2.3 -service=web -canary=1 -soak=1m -drain=5s",
        "serfmp rollout deploy v1.2.2 -service=web -drain=5s -replace",
        "serfmp rollout -list",
        "serfmp rollout -show 5f0c2a9e -output all",
        "serfmp rollout -resume 5f0c2a9e",
    ],
    error_code=EXIT_NOT_STARTED,
    uses_stderr=True,
)
def run(options: _RolloutFlags, words: list[str]) -> int:
    """Run the handler for query:NAME on the matching nodes, a few at a time: first those that are out of service, then
    by name. The nodes keep the record, so any host can show or resume a rollout. Ctrl-C lets the running nodes finish.

    Exit code 0: all nodes are ok. 1: not all are. 2: nothing was started. 3: interrupted or paused.
    """
    require_format(options.format)
    mode = _find_mode(options, words)
    missing = "The name of a query must be specified."
    name, payload = ("", b"") if mode else name_and_payload(words, missing, options.payload_file)
    view = ProgressView(options.format)
    with connected(options) as client, explained("Error querying agent"):
        rollouts = Rollouts(client, on_progress=view.update, on_warning=view.warn, reconnect=lambda: connect(options))
        if mode == "resume":
            resume = partial(rollouts.resume, options.resume, options.skip, force=options.force)
            code = _follow(options, rollouts, view, resume)
        elif mode:
            code = _inspect(options, rollouts, mode)
        else:
            plan = rollouts.plan(name, payload, _read_options(options))
            if options.output not in {"", ALL_NODES}:
                require_known("output", [options.output], plan.targets, "target")
            if options.dry_run:
                problems = rollouts.check(plan, replace=options.replace)
                print_plan(options.format, plan, problems)
                code = EXIT_NOT_STARTED if problems else 0
            else:
                begin = partial(rollouts.run, plan, replace=options.replace, kill=options.kill)
                code = _follow(options, rollouts, view, begin)
        with rollouts.client, contextlib.suppress(ClientError, OutputError, KeyboardInterrupt):
            flush()
            if code != EXIT_INTERRUPTED and is_serf(rollouts.client.stats()):
                rollouts.settle()
        return code


def _find_mode(options: _RolloutFlags, words: list[str]) -> str:
    """Return the flag of `_MODES` that was given, or nothing for a new rollout. Raise `UsageError`."""
    general = {one.name for one in RpcOptions.flags()} | {"format"}
    given = [name for name in options.texts if name not in general and (name != "list" or options.list)]
    mode = next((name for name in given if name in _MODES), "")
    if "output" in given and options.format != "text":
        raise UsageError("-output prints the output as it is, and has no -format.")
    if not mode:
        if "output" in given and not words:
            raise UsageError("-output needs -show ID, or the name of a new rollout.")
        if options.kill and not options.replace:
            raise UsageError("-kill needs -abort or -replace.")
    elif words:
        raise UsageError(f"-{mode} takes no name or payload.")
    elif wrong := [name for name in given if name not in {mode, *_MODES[mode]}]:
        reason = " The plan of a rollout cannot be changed." if mode == "resume" else ""
        raise UsageError(f"-{wrong[0]} cannot be used with -{mode}.{reason}")
    return mode


def _read_options(options: _RolloutFlags) -> RolloutOptions:
    tags = parse_tags(options.tag)
    if len(tags) < len(options.tag):
        raise UsageError("-tag has the same key twice. For one of several values, write -tag 'role=web|db'.")
    return RolloutOptions(
        nodes=options.node,
        tags=tags,
        skip=options.skip,
        parallel=options.parallel,
        canary=options.canary,
        max_failures=options.max_failures,
        timeout=options.timeout,
        drain=options.drain,
        gate=options.gate,
        reboot=options.reboot,
        service=options.service,
        restart=options.restart,
        soak=options.soak,
        pause=options.pause,
        force=options.force,
    )


def _inspect(options: _RolloutFlags, rollouts: Rollouts, mode: str) -> int:
    if mode == "list":
        print_list(options.format, rollouts.list())
        return 0
    if mode == "abort":
        report = rollouts.abort(options.abort, kill=options.kill)
        print_report(options.format, report)
        return EXIT_NOT_OK if report.problems else 0
    if "output" in options.texts:
        _print_output(rollouts, options.show, options.output)
        return 0
    report = rollouts.show(options.show)
    print_report(options.format, report, _advise(options, report))
    return _EXIT_CODES.get(report.outcome, EXIT_NOT_OK)


def _print_output(rollouts: Rollouts, rollout: str, node: str) -> None:
    if node != ALL_NODES:
        print_outputs({node: rollouts.output(rollout, node)}, is_labeled=False)
        return
    outputs = rollouts.outputs(rollout)
    # A node may be called like the word for all nodes.
    print_outputs({node: outputs[node]} if node in outputs else outputs, is_labeled=node not in outputs)


def _follow(options: _RolloutFlags, rollouts: Rollouts, view: ProgressView, drive: Callable[[], RolloutReport]) -> int:
    try:
        with _stopped_by_signals(rollouts, view):
            report = drive()
    except KeyboardInterrupt:
        view.close()
        if view.last is not None:
            complain(f"Running nodes go on. Continue with: {_command(options, view.last, 'resume', options.skip)}")
        return EXIT_INTERRUPTED
    view.finish(report, _advise(options, report))
    if options.output and report.outcome is not RolloutOutcome.REFUSED:
        try:
            _print_output(rollouts, report.plan.task.id, options.output)
        except (UserError, ClientError) as error:  # the exit code must not say that nothing was started
            complain(visible(f"Error reading the output: {error}"))
    if report.status is RolloutStatus.PAUSED and report.outcome is RolloutOutcome.UNFINISHED:
        return EXIT_INTERRUPTED
    return _EXIT_CODES.get(report.outcome, EXIT_NOT_OK)


@contextlib.contextmanager
def _stopped_by_signals(rollouts: Rollouts, view: ProgressView) -> Iterator[None]:
    """Let the first SIGINT, SIGTERM or SIGHUP stop the rollout, and the second one raise `KeyboardInterrupt`."""

    def on_signal(_number: int, _frame: object) -> None:
        if view.is_stopping:
            raise KeyboardInterrupt
        view.is_stopping = True
        rollouts.interrupt()

    numbers = [signal.SIGINT, signal.SIGTERM]
    # Windows has no SIGHUP, and nohup has asked to ignore it.
    if (hangup := getattr(signal, "SIGHUP", None)) and signal.getsignal(hangup) is not signal.SIG_IGN:
        numbers.append(hangup)
    earlier = {number: signal.signal(number, on_signal) for number in numbers}
    try:
        yield
    finally:
        for number, handler in earlier.items():
            signal.signal(number, handler)


def _advise(options: _RolloutFlags, report: RolloutReport) -> list[tuple[str, str]]:
    """Return what the operator can do next: each purpose with its command."""
    plan = report.plan
    if not plan.participants:
        return []
    failed = [name for name, status in report.nodes.items() if status.state in FAILURES]
    with_output = [name for name in failed if report.nodes[name].code is not None]
    advice = []
    if with_output:
        advice.append(("See the output", f"{_command(options, report, 'show')} -output {shlex.quote(with_output[0])}"))
    if report.is_ended or (report.outcome is RolloutOutcome.REFUSED and not options.resume):
        return advice
    skip = options.skip if options.resume else ()
    blocking = [name for name in failed if name not in skip]
    is_canary = any(name in report.canaries for name in blocking)
    abort = f"Give up, and free '{plan.task.name}' for another rollout", _command(options, report, "abort")
    if report.outcome is RolloutOutcome.REFUSED and not blocking:
        return [*advice, abort]
    if is_canary or len(blocking) > plan.max_failures or report.outcome is RolloutOutcome.REFUSED:
        return [*advice, abort, ("Continue in spite of this", _command(options, report, "resume", (*skip, *blocking)))]
    return [*advice, ("Continue", _command(options, report, "resume", skip)), abort]


def _command(options: _RolloutFlags, report: RolloutReport, mode: str, skip: tuple[str, ...] = ()) -> str:
    words = ["serfmp", "rollout", *(f"-rpc-addr={address}" for address in options.texts.get("rpc-addr", ())[-1:])]
    return shlex.join([*words, f"-{mode}", report.plan.task.id, *(f"-skip={name}" for name in skip)])
