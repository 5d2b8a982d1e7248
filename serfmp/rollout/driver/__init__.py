"""The command's side of a rollout, in the order in which a rollout passes through it.

1. `procedures` claims the nodes, runs the targets and ends the rollout. `refusals` deals with nodes that are not ready.
2. `window` gives each target a `slot`. `target_health` judges their health, `deferrals` puts busy ones last, and
   `untagged` runs those without orchestration. `rollback` and `keep` have the rules of those flags.
3. `tracker` collects the responses, in one `target` each, and makes the report.
4. `status_queries` reads the stored runs later, and `remedies` suggests the rollback. `trouble` finds
   the rollouts that need one.
"""
