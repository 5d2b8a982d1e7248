"""The beginnings of the errors of handlers, checks and seeds that programs read, with `{}` for a value.

These errors reach other members and clients only as text, so rewording one changes the protocol. No text has a
character that is special in a regular expression: to read one, format it with the pattern of its value.
"""

from typing import Final

EXIT_STATUS: Final = "exit status {}"
SIGNAL: Final = "signal: {}"
BY_OPERATOR: Final = "cancelled"
"""The failure of a run that `serfmp handlers cancel` has stopped or dropped."""

TIMED_OUT: Final = "timed out after {} s"
NO_LOOKUP_ANSWER: Final = "no answer from a name server for"
"""Follows `TIMED_OUT` and a colon, if a check times out before its host is resolved."""
NO_SUCH_HOST: Final = "lookup {}: no such host"
HTTP_STATUS: Final = "HTTP status {}"
AFTER_REDIRECT: Final = " after a redirect"
"""Follows `HTTP_STATUS`, and precedes the target of the redirect."""

NOT_RESOLVED: Final = "Failed to resolve {}: "
