"""Plants faults in the protocol, one at a time, and shows which of them the tests and the simulator notice.

Each fault replaces a piece of source text in a copy of the project. Without arguments, the simulator must notice it: in
calm runs and random histories. With `-tests`, the unit tests of the detector must. Exit code 1 if more faults survive
than `-survivors` allows, or if the text of a fault no longer occurs in the source.

    .venv/bin/python -m scripts.planted_faults [-tests] [-survivors N] [NUMBER...]
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[1]
SWIM: Final = "serfmp/detector/swim"

SIMULATE: Final = """
from serfmp.sim.calm import CalmRun
from serfmp.sim.histories import History
for seed in range(12):
    CalmRun(seed).run()
for seed in range(16):
    History(seed).run()
"""


class Fault(NamedTuple):
    """A piece of source text that is replaced."""

    name: str
    module: str
    old: str
    new: str


FAULTS: Final = (
    Fault("no helper is asked", "probe", "context.profile.indirect_checks,", "0,"),
    Fault("acks by TCP do not count", "probe", "probe.stream_answered = True", "probe.stream_answered = False"),
    Fault(
        "failed probes cause no suspicion",
        "probe",
        "self._membership.handle_suspect(Suspect(probe.incarnation, name, self._own))",
        "pass",
    ),
    Fault("all suspects have one second", "probe", "            if self._has_crashed(probe):", "            if True:"),
    Fault("all connections count as refused", "probe", "refused: bool = False", "refused: bool = True"),
    Fault("probes do not change the score", "probe", "apply(probe.score_change)", "apply(0)"),
    Fault(
        "rounds have no end",
        "probe",
        "lambda: self._expire(probe), blames=True))\n        helpers",
        "int))\n        helpers",
    ),
    Fault("the probe order ignores the clock", "node_table", "period % (len(ring) - 1)", "0"),
    Fault("new nodes are not probed", "node_table", "self._list.append(record)\n", "pass\n"),
    Fault("no node is ever isolated", "local_node", "ISOLATED_AFTER: Final = 2", "ISOLATED_AFTER: Final = 1 << 30"),
    Fault("each failed probe isolates", "local_node", "ISOLATED_AFTER: Final = 2", "ISOLATED_AFTER: Final = 1"),
    Fault("confirmations do not count", "suspicion", "+= bool(self.accusers)", "+= 0"),
    Fault("no confirmation is needed", "suspicion", "return self.longest\n", "return self.shortest\n"),
    Fault(
        "suspicions are not broadcast",
        "membership",
        "self._gossip.broadcast(encode(message), record.name)  # S5",
        "pass",
    ),
    Fault(
        "deaths are not broadcast",
        "membership",
        "self._gossip.broadcast(encode(message), record.name, finished, urgent=own)",
        "pass",
    ),
    Fault(
        "alive messages are not passed on",
        "membership",
        "self._gossip.broadcast(encode(message), record.name, finished)\n            if was_gone",
        "if was_gone",
    ),
    Fault(
        "accusations are not refuted", "membership", "self._local.refute(message.incarnation, message.sender)", "pass"
    ),
    Fault(
        "suspects get no reminder",
        "suspicions",
        "context.send(record.endpoint, encode(Suspect(record.incarnation, record.name, self._own)))",
        "pass",
    ),
    Fault("there is no final check", "suspicions", "elif context.departures.final_check:", "elif False:"),
    Fault(
        "a leave counts as a failure",
        "membership",
        "NodeState.LEFT if message.node == message.sender else NodeState.DEAD",
        "NodeState.DEAD",
    ),
    Fault("outdated accusations count", "membership", "if is_current and self._is_credible", "if self._is_credible"),
    Fault("a push/pull confirms suspicions", "membership", "if not from_push_pull:", "if True:"),
    Fault("a refutation leaves the suspicion", "membership", "record.forget_suspicion()  # A9", "pass"),
    Fault(
        "outdated nodes are not corrected", "membership", "            self._correct_sender(record)", "            pass"
    ),
    Fault(
        "suspicions are lost at recovery",
        "swim",
        "self.membership.suspicions.start(record, context.config.node)",
        "pass",
    ),
    Fault("refutations keep the incarnation", "local_node", "highest + 1 if", "highest if"),
    Fault(
        "refutations are not broadcast",
        "local_node",
        "self._gossip.broadcast(self.urgent_alive, self._name, urgent=True)",
        "pass",
    ),
    Fault("messages are sent only once", "gossip", "self._retransmit(is_tick=True)", "pass"),
    Fault("gossip stays paused", "gossip", "self._paused = False\n        self._sender", "self._sender"),
    Fault("packets are too large", "gossip", "COMPOUND_HEADER: Final = 2", "COMPOUND_HEADER: Final = -90"),
    Fault("broadcasts never finish", "broadcast_queue", "            item.finished()", "            pass"),
    Fault(
        "received state is not merged",
        "push_pull",
        "self._merge_entry(entry, source[0], reader.count, is_news=is_news)",
        "pass",
    ),
    Fault("state is exchanged only at joins", "push_pull", "self._context.after(interval, self._tick)", "pass"),
    Fault("helpers do not relay acks", "probe_responses", "send(Ack(request.sequence))", "send(Ack(0))"),
    Fault(
        "pings by TCP get no answer",
        "probe_responses",
        "AnswerStream(stream, encode(ack))",
        "CloseStream(stream)",
    ),
    Fault(
        "pings for others are answered",
        "probe_responses",
        "!= self._own:\n            self._refuse(ping.node, source)\n            return",
        "is None:\n            return",
    ),
    Fault(
        "accusations do not wait for the fence", "timers", "blame_until = min(blame_until, now)", "blame_until = now"
    ),
    Fault("a stop of the process is ignored", "swim", "context.timers.postpone_blame(postponed)", "pass"),
    Fault("the loss of the gossip process is ignored", "swim", "self.gossip.pause()", "pass"),
    Fault("tags are not updated", "membership", "record.describe(message.meta, message.versions)", "pass"),
)


def is_noticed(fault: Fault, with_tests: bool) -> bool:
    """Return whether a copy of the project with this fault fails."""
    with tempfile.TemporaryDirectory(prefix="planted-") as folder:
        copy = Path(folder)
        for name in ("serfmp", "tests", "scripts") if with_tests else ("serfmp",):
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", copy)
        module = copy / SWIM / f"{fault.module}.py"
        module.write_text(module.read_text().replace(fault.old, fault.new))
        tests = ["-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", "tests/detector/swim", "tests/detector/serf"]
        command = [sys.executable, *(tests if with_tests else ["-c", SIMULATE])]
        return subprocess.run(command, cwd=copy, capture_output=True, check=False).returncode != 0


def find_outdated() -> list[str]:
    """Return the names of the faults whose text does not occur exactly once."""
    return [fault.name for fault in FAULTS if (ROOT / SWIM / f"{fault.module}.py").read_text().count(fault.old) != 1]


def main() -> int:
    """Plant the faults. Return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m scripts.planted_faults", description=__doc__.partition("\n")[0])
    parser.add_argument("-tests", action="store_true", help="run the unit tests instead of the simulator")
    parser.add_argument("-survivors", type=int, default=10, help="faults that may survive (default: 10)")
    parser.add_argument("numbers", type=int, nargs="*", help="numbers of the faults (default: all)")
    options = parser.parse_args()
    if outdated := find_outdated():
        print("not in the source, or more than once:", ", ".join(outdated))
        return 1
    survivors = 0
    for number in options.numbers or range(len(FAULTS)):
        begun = time.monotonic()
        noticed = is_noticed(FAULTS[number], options.tests)
        survivors += not noticed
        verdict = "noticed" if noticed else "SURVIVES"
        print(f"{number:3} {verdict:8} {time.monotonic() - begun:4.0f} s  {FAULTS[number].name}", flush=True)
    print(f"{survivors} of {len(options.numbers or FAULTS)} faults survive")
    return 1 if survivors > options.survivors else 0


if __name__ == "__main__":
    sys.exit(main())
