"""Passes requests to the core, and keeps an exception in a request from crashing the detector.

The requester would repeat the request to the next detector, and crash that one too. The guard is outside of the core,
so that the simulator still fails at such an exception.
"""

from __future__ import annotations

import traceback
from typing import TYPE_CHECKING

from serfmp.detector import plain

if TYPE_CHECKING:
    from serfmp.detector.core import Core
    from serfmp.model.questions import Body
    from serfmp.model.requests import RequestId
    from serfmp.process.child import Child


def pass_request(child: Child, core: Core, id: RequestId, body: Body) -> str:
    """Decode a request and pass it to `Core.request`.

    Return "" normally. If an exception occurs, return an error message, which the caller must send to the requester.
    """
    try:
        core.request(id, plain.from_plain(body), child.loop.clock())
    except Exception as fault:  # noqa: BLE001  see the module docstring
        for line in traceback.format_exc().rstrip().splitlines():
            child.log("ERR", "agent", f"detector: {line}")
        return f"internal error in the detector: {type(fault).__name__}; see the agent's log"
    return ""
