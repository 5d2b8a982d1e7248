"""The answer to `services` in a cluster that needs several steps."""

from __future__ import annotations

import pytest

from serfmp.services.rpc.commands import INSTANCES_PER_STEP
from tests.io.rpc.stage import RpcStage, member

pytestmark = pytest.mark.integration


def test_all_instances_are_listed_by_service_and_node():
    names = [f"n{number}" for number in range(3 * INSTANCES_PER_STEP + 1)]
    with RpcStage(*(member(name, **{"svc.web": "80", "svc.db": "5432:down"}) for name in names)) as stage:
        _, body = stage.client().ask("services", {}, values=2)
    expected = [
        (service, name, state) for service, state in (("db", "failing"), ("web", "passing")) for name in sorted(names)
    ]
    assert [(row["Service"], row["Node"], row["State"]) for row in body["Services"]] == expected
