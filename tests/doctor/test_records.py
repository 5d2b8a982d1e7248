"""The doctor's finding about records, from the statistics of a real core."""

from serfmp.doctor.finding import Status
from serfmp.doctor.services import diagnose_records
from serfmp.model.definitions import RECORD_TAG, ServiceDefinition
from serfmp.model.services.instances import lacks_record
from serfmp.model.services.record_versions import make_version
from serfmp.model.services.records import RecordedInstance, encode_entry
from serfmp.model.stats import AgentStats
from serfmp.services.detector import exchange
from serfmp.services.record_messages import RecordSent, encode_records
from serfmp.wire.messages import User
from serfmp.wire.tags import encode_tags
from tests.detector.rig import Rig


def test_a_refused_record_is_blamed_on_the_limit_and_one_that_never_came_on_the_network(monkeypatch):
    monkeypatch.setattr(exchange, "RECORDS_LIMIT", 700_000)
    large = make_version(
        {"web": encode_entry(RecordedInstance(ServiceDefinition("web", "web", 80, tags=("x" * 250_000,))))}
    )
    rig, names = Rig(), ["a", "b", "c"]

    def diagnose():
        rig.take()
        outdated = [member.name for member in rig.core.members() if lacks_record(member.tags, member.record)]
        (finding,) = diagnose_records(outdated, AgentStats({"serf": rig.core.stats()}))
        assert finding.status is Status.ERROR
        return finding

    for name in names:
        rig.alive(name, meta=encode_tags({RECORD_TAG: large.digest}))
    assert "over TCP" in diagnose().advice
    for name in names:
        rig.receive(User(encode_records(RecordSent(name, name, large.digest, "", large.record))))
    finding = diagnose()
    assert (
        f"instances of c; it rejects larger service records, because it is using {2 * large.size} of 700000"
        in finding.seen
    )
    assert finding.advice.startswith("remove instances")
