"""Runs rolling deploys, a few nodes at a time, and makes new hosts catch up with the desired release.

The modules here are pure state machines; `worker` is the part in that process.

See docs/internals/protocol/rollouts.md. The nodes remember, and the command, the *driver*, keeps nothing. A rollout
travels in this order:

1. `planning` makes the plan from the options of `serfmp.cli.commands.rollout` and the members.
2. `procedures` claims the nodes, runs the targets and ends the rollout, as a sequence of `steps`.
   `serfmp.client.rollouts` sends their queries, the `messages`, through an agent. `refusals` deals with nodes that
   are not ready.
3. `window` gives each target its `slot`. `target_health` judges the health of the targets from the agent's view of the
   `cluster`, and `untagged` runs targets without orchestration. `deferrals` puts busy targets last, `waits` explains
   slow ones, and `rollback` has the rules of `-rollback`.
4. `node` answers the requests on each target and on the keeper. `runs` drains, runs the handler and waits at the gate,
   where `registered` judges registered instances, and `expected` remembers those that have vanished. `run_store` stores
   each state first. `worker.part` and `worker.registered_health` are the `run_host` in the first worker.
5. `progress` collects the responses, and makes the report that `serfmp.cli.commands.rollout.view` prints. `texts`
   names nodes.
6. `status_queries` reads the stored runs later, for the commands, `serfmp.doctor.rollouts` and
   `serfmp.discovery.page.rollout_routes`. `releases` says what runs where, and `remedies` which rollback to suggest.
7. With `-keep`, `newcomers` adds the hosts that come meanwhile, and `kept` is the record that a success leaves.
   `catch_up` brings each later host to it, connected to the worker by `worker.kept_releases`.

`serfmp.sim.rollouts` runs both sides under faults.
"""
