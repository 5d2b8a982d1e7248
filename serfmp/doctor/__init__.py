"""The read-only checks that `serfmp doctor` runs on an agent, its host and its cluster.

`serfmp.cli.commands.doctor.examine` runs them in order. They report `Finding`s.

* The cluster: `cluster` and `seeds`, which talk to members through `gossip`.
* Features: `handlers`, `handler_runs`, `services`, `discovery`, `orchestration` and `rollouts`.
* The host: `host`, `systems` for macOS and Windows, and `start` for an agent that is not running.
* The systemd unit: `unit` and `sandbox`.
"""
