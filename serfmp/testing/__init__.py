"""Runs real agents for your tests. Use `Cluster`, or the `serfmp_cluster` pytest fixture.

See `help(Cluster)` and docs/guides/testing.md.

Exports are imported lazily, because every pytest run loads this package's plugin.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from serfmp.testing.cluster import Cluster, Node

__all__ = ["Cluster", "Node"]


def _import_name(name: str) -> object:
    """Import a name when it is first used."""
    if name in __all__:
        from serfmp.testing import cluster

        return getattr(cluster, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:  # type checkers would accept every misspelled name
    __getattr__ = _import_name
