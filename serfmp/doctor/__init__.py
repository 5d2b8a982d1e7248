"""The read-only checks that `serfmp doctor` runs on an agent, its host and its cluster.

`serfmp.cli.commands.doctor.examine` runs them in order. They report `Finding`s.

* The cluster: `cluster` and `seeds`, which talk to members through `gossip`, and `distance`.
* Features: `handlers`, `handler_runs`, `services`, `discovery`, `orchestration` and `rollouts`.
* The agent: `processes`, `secret_files`, and `start` if it is not running.
* The host: `host`, and `systems` for macOS and Windows.
* The systemd unit: `unit`, `sandbox` and `handler_files`.
"""
