"""A node's side of a rollout. It imports nothing from the driver.

`requests` answers the driver, with `last_runs` for its lists. `runs` drains, runs the handler and waits at the gate,
on a `run_host`, and `run_store` stores each state first. `registered` judges registered instances. `declared` knows
which must exist, and `expected` guesses that for the others. `catch_up` runs the desired release without a driver.
"""
