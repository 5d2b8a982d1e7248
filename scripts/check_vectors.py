"""Check another implementation of the gossip protocol with the test vectors of this project.

Usage: `python3 scripts/check_vectors.py PROGRAM [ARGUMENT…]`

The program decodes: it reads one JSON object from each line of its standard input, and prints one JSON object for each.
`docs/internals/protocol/README.md`, Test vectors, describes both. Needs only the standard library.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

VECTORS = Path(__file__).resolve().parent.parent / "tests/data/vectors"


def load(name: str) -> list[dict[str, Any]]:
    """Read the vectors of one file."""
    vectors: list[dict[str, Any]] = json.loads((VECTORS / f"{name}.json").read_text(encoding="utf-8"))["vectors"]
    return vectors


def requests() -> list[tuple[dict[str, Any], dict[str, Any] | None]]:
    """Return each request with the expected answer, or with None if any answer will do."""
    pairs: list[tuple[dict[str, Any], dict[str, Any] | None]] = []
    for vector in load("messages"):
        label = vector.get("label") or vector["decoded"].get("label", "")
        request = {key: vector[key] for key in ("name", "transport", "hex")}
        request |= {"keys_hex": vector.get("keys_hex", []), "label": label}
        pairs.append((request, {"messages": vector["decoded"]["messages"]}))
    for vector in load("hostile"):
        request = {key: vector[key] for key in ("name", "transport", "hex")}
        pairs.append((request | {"keys_hex": vector.get("keys_hex", []), "label": vector.get("label", "")}, None))
    return pairs


def main(command: list[str]) -> int:
    """Send all vectors to the program and print the differences. Return the exit code."""
    if not command:
        print(__doc__, file=sys.stderr)
        return 2
    failures = 0
    pairs = requests()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        requests_to, answers = program.stdin, program.stdout
        if requests_to is None or answers is None:
            raise AssertionError
        for request, expected in pairs:
            try:
                requests_to.write(json.dumps(request) + "\n")
                requests_to.flush()
            except BrokenPipeError:
                line = ""
            else:
                line = answers.readline()
            if not line:
                print(f"{request['name']}: the program exited")
                return 1
            answer = json.loads(line)
            if expected is not None and {"messages": answer.get("messages")} != expected:
                failures += 1
                print(f"{request['name']}:\n  expected {json.dumps(expected)}\n  got      {line.rstrip()}")
    print(f"{len(pairs) - failures} of {len(pairs)} vectors passed")
    return failures > 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
