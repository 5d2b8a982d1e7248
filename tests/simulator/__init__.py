"""Runs the detector's state machine, the *core*, on a virtual clock and network, with faults and invariant checks.

A run is determined by its seed, so every failure is reproducible.
"""
