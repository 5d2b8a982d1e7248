"""Serves the web UI's static files, which contain no cluster data and therefore need no token.

All files are loaded at startup. Requests never touch the file system, so they cannot block on the disk or attempt path
traversal.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from serfmp.discovery.http.answers import JSON, NO_SNIFFING, to_json
from serfmp.io.http_messages import HttpResponse

POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
"""The Content-Security-Policy. It forbids inline code, other origins, framing, and inserting strings as HTML."""

_HEADERS: Final = (("Content-Security-Policy", POLICY), NO_SNIFFING, ("Referrer-Policy", "no-referrer"))
_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
}


class WebUiFiles:
    """Serves `/`, `/static/NAME` and `/page`. The web UI reads `/page` to learn whether it needs a token."""

    listed: Final = ("/", "/page")
    """The paths to list in a 404 response."""

    def __init__(self, *, needs_token: bool) -> None:
        self._responses: dict[str, HttpResponse] = {}
        self.set_needs_token(needs_token)
        with suppress(FileNotFoundError):  # the package may have been removed since the agent started
            for file in Path(__file__).with_name("static").iterdir():
                if file.suffix in _TYPES:
                    path = "/" if file.name == "index.html" else f"/static/{file.name}"
                    self._responses[path] = _public(file.read_bytes(), _TYPES[file.suffix])

    def set_needs_token(self, needs_token: bool) -> None:
        """Set whether `/page` tells the web UI to ask for a token."""
        self._responses["/page"] = _public(to_json({"needs_token": needs_token}), JSON)

    def get(self, path: str) -> HttpResponse | None:
        """Return the response for a web UI path, or None for any other path."""
        return self._responses.get(path)


def _public(body: bytes, kind: str) -> HttpResponse:
    return HttpResponse(200, body, kind, _HEADERS, is_public=True)
