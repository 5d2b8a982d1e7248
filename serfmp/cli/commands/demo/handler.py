"""The demo's event handler. Each agent runs it as a script, in the directory of its web server."""

import os
import sys
import time
from pathlib import Path


def main() -> None:
    """Handle one query or user event on a demo host, such as a request to deploy a release."""
    payload = sys.stdin.buffer.read().strip()
    if os.environ.get("SERF_QUERY_NAME") == "release":
        sys.stdout.buffer.write(Path("release").read_bytes())
    elif os.environ["SERF_EVENT"] == "query":
        time.sleep(1)  # long enough to watch in the web UI
        Path("release").write_bytes(payload)
        sys.stdout.buffer.write(b"installed %s\n" % payload)
    elif payload == os.environ["SERF_SELF_NAME"].encode():
        if os.environ["SERF_USER_EVENT"] == "fail":
            sys.exit("This host was told to fail.")
        Path(os.environ["SERF_USER_EVENT"]).touch()


if __name__ == "__main__":
    main()
