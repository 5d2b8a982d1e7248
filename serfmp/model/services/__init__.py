"""Data types and parsers for services and their instances.

The configuration loader, client and rpc process share this package. See `serfmp.services` for health checking,
announcements and an overview.
"""

from typing import TYPE_CHECKING

if not TYPE_CHECKING:  # type checkers would accept every misspelled name

    def __getattr__(name: str) -> object:
        """Return the classes that the pickles of version 0.2.0 expect here."""
        if name in {"Instance", "ServiceState"}:
            from serfmp.model.services import instances  # most users of this package do not need it

            return getattr(instances, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
