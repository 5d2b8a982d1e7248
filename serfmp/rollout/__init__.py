"""Runs rolling deploys, a few nodes at a time, and makes new hosts catch up with the desired release.

The nodes remember, and the command, the *driver*, keeps nothing (docs/internals/protocol/rollouts.md). `driver` and
`node` are pure state machines that exchange `messages` in `steps`. `serfmp.client.rollouts` runs the driver, and
`worker` the node. Both read the `cluster`, and use `texts`. Programs get the types of `planning`, `progress`, `kept`
(the desired release) and `releases`. `serfmp.sim.explorer` and `serfmp.sim.rollouts` run both sides under faults.

A host is chosen in two steps:

1. `planning` selects and orders the targets, in make_plan.
2. `driver.window` starts the next one, in RolloutWindow._may_open. `driver.target` has each target's phase.

Without a command, a host chooses itself in `node.catch_up`. A host is refused in three places:

1. By its node, at the claim: RolloutNode._claim in `node.requests`. `driver.refusals` explains it or goes on.
2. By its node, at the start, while another run conflicts: OwnRuns.start in `node.runs`. `driver.deferrals` then waits.
3. If it has the last passing instance: find_outage in `capacity`, for deploys, rollbacks and catching up.

A node's run goes from waiting through draining, running and checking to ok. Only running, waiting (withdrawn) and
failed can follow draining. NEXT_STATES in `node.runs` lists all changes.

Begin with `driver.procedures` for a whole rollout, and with `node.requests` for one node.
"""
