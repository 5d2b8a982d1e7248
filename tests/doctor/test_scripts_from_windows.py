"""The check of handlers finds scripts that cannot run because of their line ends or their encoding."""

from __future__ import annotations

from pathlib import Path

import pytest

from serfmp.doctor.finding import Status
from serfmp.doctor.handlers import diagnose_handlers


@pytest.mark.parametrize(
    ("command", "content", "fault"),
    [
        ("./x", b"#!/usr/bin/env python3\r\n", "the first line of ./x ends with CR LF"),
        ("./x", b"#!/bin/sh\t-e\r\n", "line 1 of ./x ends with CR LF"),
        ("./x", b"#!/usr/bin/env sh\ntrue\r\n", "line 2 of ./x ends with CR LF"),
        ("./x", b"true\r\n", "line 1 of ./x ends with CR LF"),
        ("sh x", b"true\r\n", "line 1 of x ends with CR LF"),
        ("./x", b"\xef\xbb\xbf#!/bin/sh\n", "byte order mark"),
        ("sh x", b"\xef\xbb\xbftrue\n", "byte order mark"),
        ("./x", "#!/bin/sh\n".encode("utf-16"), "UTF-16"),
        ("./x", b"#!/usr/bin/env python3\npass\r\n", ""),
        ("./x", b"\x7fELF\0\r\n", ""),
        ("python3 x", b"\xef\xbb\xbf#!/usr/bin/env python3\r\n", ""),
    ],
)
def test_a_script_is_reported_only_if_its_interpreter_cannot_read_it(
    tmp_path: Path, command: str, content: bytes, fault: str
) -> None:
    (tmp_path / "x").write_bytes(content)
    (tmp_path / "x").chmod(0o755)
    (finding,) = diagnose_handlers({"event_handlers": [command]}, str(tmp_path))
    assert finding.status is (Status.ERROR if fault else Status.OK)
    assert fault in finding.seen
