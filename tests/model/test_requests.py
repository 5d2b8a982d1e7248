"""Requests to the core."""

from typing import get_args

import msgspec

from serfmp.model import requests
from serfmp.model.questions import Question


def test_each_request_is_in_the_union_by_which_the_detector_decodes_them():
    declared = {kind for kind in Question.__subclasses__() if kind.__module__.endswith("requests")}
    assert declared
    assert declared <= set(get_args(requests.Request))


def test_requests_with_the_same_fields_arrive_as_their_own_classes():
    sent = [
        requests.LeaveRequest(),
        requests.ShutdownRequest(),
        requests.FlushRequest(),
        requests.RestartRequest(),
        requests.WhyRequest("a"),
        requests.CoordinateRequest("a"),
    ]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=list[requests.Request]) == sent
