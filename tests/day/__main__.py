"""Run a day in production: the operations of a seed, or those that you name. Needs root."""

import argparse
import signal
import sys
from functools import partial

from tests.day.operations import OPERATIONS
from tests.day.run import UnavailableError, plan, run_day

parser = argparse.ArgumentParser(prog="python -m tests.day", description=__doc__)
parser.add_argument("operations", nargs="*", metavar="OPERATION", help=f"some of {', '.join(OPERATIONS)}")
parser.add_argument("--seed", type=int, default=0, help="chooses the hosts, and the operations if none are named")
given = parser.parse_args()
if unknown := [name for name in given.operations if name not in OPERATIONS]:
    parser.error(f"no operation is named {', '.join(unknown)}; choose from {', '.join(OPERATIONS)}")
# SIGTERM must end the programs of the hosts, as Ctrl-C does.
signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit(143))
try:
    run_day(given.seed, given.operations or plan(given.seed), partial(print, flush=True))
except UnavailableError as error:
    sys.exit(str(error))
