"""A Serf agent in Python that consists of several processes. docs/architecture.md describes them and the packages.

This module imports nothing, because `serfmp members` must start fast.
"""

__version__ = "0.3.0"
