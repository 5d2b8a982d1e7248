"""Values for tests."""

from serfmp.model.members import Member, MemberStatus


def member(name, tags=None, status=MemberStatus.ALIVE):
    return Member(name, bytes((127, 0, 0, 1)), 7946, tags or {}, status, (1, 5, 2, 3, 6, 4))
