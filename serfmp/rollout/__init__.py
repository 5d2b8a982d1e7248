"""Rollouts as pure state machines: no sockets, files, clock or random numbers. See docs/protocol/rollouts.md.

The nodes remember, and the command keeps nothing. `node` is the side of an agent, which `serfmp.events.rollouts`
connects to a worker. `planning`, `procedures`, `inquiries`, `window`, `lookout` and `steps` are the side of the
command, the *driver*, which `serfmp.client.rollouts` connects to an agent.
`serfmp.sim.rollouts` runs both sides under faults.
"""
