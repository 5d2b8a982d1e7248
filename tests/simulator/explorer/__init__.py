"""Tries every fault at every step of a small deploy and its recovery: `python -m tests.simulator.explorer`.

Each scenario deploys a new release to a fleet that serves a good one. The `history` module replays the scenario on
simulated `hosts`, using the real rollout code. Faults are injected at the moments when a host's deploy state changes.
`suites` lists and searches the `setups`, and `accepted` lists the violations that the manual documents.

The code calls a scenario a *setup*, a moment at which a fault can be injected a *step*, and one run a *history*.

These rules are checked against what the hosts really do, not what the rollout command believes:

- serving: no drain or handler begins on the last serving host, once the others' outage has had time to become known
- listed: no instance restarts while listed, unless the plan said so. If its substitute fails later, the command says so
- question: no rollback, and no deploy after a crash, is refused for lack of -drain. Otherwise the operator adds it
- desired: after a deploy that is `ok`, new hosts do not install another release
- verdict: a command is `ok` only if every live host of the service has started its release, and is not drained
- advice: a deploy that has changed a host and does not finish suggests the rollback to the good release first
- leave: no remedy after a rollback installs the release that the operator is undoing
- good: a rollback does not reduce the number of hosts that serve the good release
- outage: a remedy does not give up while no host serves and its handler would work
- restore: in the end, a healthy host is not drained if its handler never began, or failed under a default drain
- stopped: with -service, an application that the operator has drained and stopped stays stopped
- catch-up: after a successful remedy with -keep, a host that was down installs the release automatically
- repair: every command ends, and once the faults are over, one more command repairs the fleet
- declared: an application in `expected_services` produces the same log as a configured one

Three more rules apply if the operator runs the first fix suggested by the rollout, `-show` or `doctor`. The `readers`
module computes those suggestions.

- named: a deploy or rollback that leaves the fleet unhealthy gets advice from all three commands
- safe: the remedy causes no outage, and does not repeat a version that has just failed and succeeded nowhere
- follow: following the advice ends in a healthy fleet, or in a request for manual repair if no command could help

The last rule applies if the operator follows a command's other suggestions, such as adding -force (see `options`):

- circle: suggestions never loop without changing the fleet, and run out only if manual repair is needed
"""
