"""The copy of the member table."""

from __future__ import annotations

from msgspec.structs import replace

from serfmp.io.rpc.subscriptions import is_sent_uncoalesced
from serfmp.model.members import Member, MemberStatus
from serfmp.process.frames import MemberRow, MemberRows
from serfmp.process.replica import Replica

ROW = Member("a\udcff", b"\x7f\0\0\1", 7946, {"role": "web", "Tags": "\udcfe"}, MemberStatus.ALIVE, (1, 5, 2, 3, 4, 6))


def test_a_member_is_returned_as_it_was_received():
    replica = Replica()
    for row in (*(replace(ROW, status=status) for status in MemberStatus), replace(ROW, tags={})):
        replica.update(MemberRow(row))
        assert list(replica.members()) == [replica.member(ROW.name)] == [row]


def test_only_the_differences_of_a_new_table_are_reported():
    replica, changes = Replica(), []
    same, moved, gone = (replace(ROW, name=name) for name in ("same", "moved", "gone"))
    replica.update(MemberRows(True, True, [same, moved, gone]))
    replica.on_change.append(lambda *change: changes.append(change))
    replica.update(MemberRows(True, False, [same]))
    replica.update(MemberRows(False, True, [replace(moved, port=1)]))
    assert changes == [("moved", replace(moved, port=1)), ("gone", None)]


def test_renderers_are_woken_by_each_change_except_a_failure_and_the_start_of_a_leave():
    replica, woken, row = Replica(), [], ROW
    replica.on_replace.append(lambda former, member: is_sent_uncoalesced(former, member) and woken.append(member))
    for change, wakes in [
        ({}, True),
        ({}, False),
        ({"tags": {"svc.web": "80"}}, True),
        ({"record": b"record"}, True),
        ({"status": MemberStatus.FAILED}, False),
        ({"status": MemberStatus.ALIVE}, True),
        ({"status": MemberStatus.LEAVING}, False),
        ({"status": MemberStatus.LEFT}, True),
    ]:
        woken.clear()
        replica.update(MemberRow(row := replace(row, **change)))
        assert woken == [row] * wakes, change
