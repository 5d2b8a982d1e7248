"""SWIM with Lifeguard: probes, suspicion, gossip, exchanges of state.

Lifeguard (arXiv:1707.00788) extends SWIM with *local health*: a slow node may be the one at fault, so it accuses later.

A part of the core, so it does no I/O: time and randomness are passed in. It knows nothing of `serfmp.detector.serf`.
"""
