"""Gives `LastLists` the facts about the contact with other members, and publishes how sure the agent is.

An agent that answers DNS or HTTP also stores the members with services in `state_dir`, for its answers after a restart.
The file is MessagePack: the wall time of the write, and a list with name, address, port, encoded tags and versions of
each member, the seconds since it was last seen, whether it was alive, and its record.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from msgspec import structs

from serfmp.detector import plain
from serfmp.detector.effects import RowChanged
from serfmp.detector.records import Recovered, SerfMember
from serfmp.detector.serf.layer import Serf
from serfmp.detector.serf.search import EAGER_PERIODS, Search
from serfmp.detector.stored_state import LISTS_FILE, StoredState
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.swim import Swim
from serfmp.detector.swim.timers import NO_TIMER
from serfmp.errors import UserError
from serfmp.model.members import Lifecycle, MemberStatus
from serfmp.model.outlook import OUTLOOK_TABLE, REMEMBERED_TABLE, Doubt, Outlook, Remembered
from serfmp.services.instances import may_offer
from serfmp.services.last_lists import LastLists
from serfmp.text.plurals import counted
from serfmp.wire.msgpack_raw import flag, integer, items, pack, raw, read_value, real, text
from serfmp.wire.tags import encode_tags

REVIEW_PERIOD: Final = 0.5
"""Seconds between two looks at missing and remembered members, while there are any."""

ONSET_TIME: Final = 30.0
"""Seconds before a cut in which a failure counts as a part of it. A new firewall rule reaches hosts one by one."""

REWRITE_PERIOD: Final = 60.0
"""Maximum seconds between two writes of the file. Its time tells the next agent how old the lists are."""

MEMBERS_PER_SECOND: Final = 1000
"""Members that are encoded for the file in a second, at most. In a large cluster, a change waits for the next write."""

RECORD_RATE: Final = 256 * 1024
"""The same for the bytes of their records."""

_read_port: Final = integer(0, 65535)


class Contact:
    """Follows the member table. The core calls `end_batch`."""

    def __init__(
        self,
        context: Context,
        swim: Swim,
        serf: Serf,
        search: Search,
        saved: Recovered,
        known: Iterable[str],
        file: bytes | None,
    ) -> None:
        """Continue from the journal, or from an earlier agent: its `file`, and the members `known` in its snapshot."""
        config = context.config
        self._context = context
        self._serf = serf
        self._isolation = swim.awareness.isolation
        self._created_at, self._lost_at = context.now, -math.inf
        self._search = search
        self._has_seen_services = not config.answers_services or any(map(self._is_other_service, serf.members))
        """Whether any other member has had a service, or there is no need to know."""
        self._unmet_seeds: list[str] = []
        self._awaited_records: dict[str, float] = {}
        """Time until which the lack of a member's record is a doubt."""
        self._review_timer = self._store_timer = NO_TIMER
        self._next_store = self._store_at = -math.inf
        self._has_warned = False
        is_stored = config.answers_services and config.has_state_dir and config.last_list_timeout
        self._file = StoredState(context, LISTS_FILE, self._encode) if is_stored else None
        swim.membership.suspicions.on_verdict = self._note_verdict
        rows = list(saved.remembered.values())
        if saved.contact is None:
            stored_until, rows = self._decode(file) if file else (-math.inf, [])
            names = {*known, *(row.member.name for row in rows)} - {config.node}
            start = context.now, stored_until, tuple(sorted(names))
            context.changes["contact"] = start
        else:
            start = saved.contact
        started, stored_until, missing = start
        self.lists = LastLists(started, config.last_list_timeout, self._publish_row)
        self.lists.restore(rows, missing, stored_until)
        self.outlook = Outlook(Doubt.JOINING)
        self._review()

    # --- facts --------------------------------------------------------------------------------------------------------

    def _note_verdict(self, name: str, suspected_at: float) -> None:
        """Remember a member that is about to fail, if no member has answered since it was suspected.

        Only answers count: packets also arrive while none of ours does.
        """
        context, members = self._context, self._serf.members
        answered_at = max(self._isolation.answered_at, self._created_at)
        if answered_at >= suspected_at or context.now >= answered_at + context.config.last_list_timeout:
            return
        lost = [members.get(name)]
        if self._lost_at < answered_at:  # the first verdict of this cut
            since = answered_at - ONSET_TIME
            lost += [row for row in members if row.status is MemberStatus.FAILED and row.left_at > since]
        self._lost_at = context.now
        for row in lost:
            if row is not None and may_offer(row.meta) and row.status is not MemberStatus.LEAVING:
                self.lists.note_loss(structs.replace(members.view(row), status=MemberStatus.ALIVE), answered_at)

    def end_batch(self) -> None:
        """Follow the members that have changed in this batch."""
        changed = self._serf.members.changed
        if not changed and self.outlook.doubt is Doubt.NONE:
            return
        for name in changed:
            self._follow(name)
        if changed:
            self._plan_store(0.0)
        if self._has_seen_services or (self.outlook.doubt is Doubt.JOINING and self._serf.has_joined):
            self._find_unmet_seeds()
        self._judge()

    def _follow(self, name: str) -> None:
        """Forget a missing or remembered member if there is evidence of its state."""
        members = self._serf.members
        row, intent = members.get(name), members.intents.get(name)
        if row is not None and self._is_other_service(row):
            self._has_seen_services = True
        if name not in self.lists.missing:
            is_known = row is None or row.status is not MemberStatus.FAILED
        elif row is None:
            is_known = intent is not None and intent.leaving
        else:
            is_known = row.status is not MemberStatus.FAILED or members.others_alive()
        if is_known:
            self.lists.forget(name)

    def await_record(self, name: str, seconds: float) -> None:
        """Be in doubt until `end_awaiting`, if the agent is still learning its cluster.

        Later, a member whose record is on its way is like one whose join is on its way: no reason to refuse answers.
        """
        if self.outlook.doubt is not Doubt.NONE or not self._serf.has_joined:
            self._awaited_records.setdefault(name, self._context.now + seconds)

    def end_awaiting(self, name: str) -> None:
        """Record that the agent has the record of a member, or needs none."""
        self._awaited_records.pop(name, None)

    def find_awaited_seeds(self) -> list[str]:
        """Return the seeds that have never answered, during the eager search after the agent's start."""
        is_eager = self._context.now < self.lists.started + EAGER_PERIODS * self._context.profile.probe_interval
        return self._search.find_unmet_seeds() if is_eager else []

    def _find_unmet_seeds(self) -> None:
        """Find the seeds that may lead to all services: two balancers that start together may reach only each other."""
        self._unmet_seeds = [] if self._has_seen_services else self._search.find_unmet_seeds()

    def _is_other_service(self, row: SerfMember) -> bool:
        return may_offer(row.meta) and row.name != self._context.config.node

    def _review(self) -> None:
        context, lists = self._context, self.lists
        for name in list(lists.missing):  # an intent about a missing member changes no row
            self._follow(name)
        if self._isolation.answered_at > self._lost_at:
            lists.note_contact(context.now)
        self._find_unmet_seeds()
        self._awaited_records = {name: end for name, end in self._awaited_records.items() if end > context.now}
        lists.expire(context.now, is_alone=not self._serf.members.others_alive())
        self._judge()
        self._log()

    # --- results ------------------------------------------------------------------------------------------------------

    def _judge(self) -> None:
        context, serf = self._context, self._serf
        has_cluster = bool(context.config.seeds or context.config.discovers)
        outlook = self.lists.judge(
            context.now,
            is_joining=has_cluster and not serf.has_joined,
            has_joined=serf.has_joined,
            is_alone=not serf.members.others_alive(),
            unmet_seeds=self._unmet_seeds,
            lacking=len(self._awaited_records),
        )
        if outlook != self.outlook:
            self.outlook = outlook
            context.effects.append(RowChanged(OUTLOOK_TABLE, "", outlook))
            context.gauge("serfmp.services.doubt", int(bool(outlook.reason)))
            self._plan_store(0.0)
            self._log()
        if outlook.doubt is not Doubt.NONE and self._review_timer.callback is None:
            self._review_timer = context.after(REVIEW_PERIOD, self._review)

    def _log(self) -> None:
        """Log when last lists begin and end to be used. Those of the first seconds after a restart are no news."""
        context, rows = self._context, self.lists.rows
        context.gauge("serfmp.services.remembered", len(rows))
        is_keeping = any(not row.is_fresh for row in rows.values())
        if is_keeping and not self._has_warned:
            limit = f"for up to {context.config.last_list_timeout:g}s (last_list_timeout)"
            lost = f"{counted(len(rows), 'member')} with services may still run"
            text = f"Services that would be empty keep their last lists {limit}: {self.outlook.reason}; {lost}"
            context.log("WARN", "agent", text)
        elif self._has_warned and not is_keeping:
            context.log("INFO", "agent", "The last lists of services are not used any more")
        self._has_warned = is_keeping

    def _publish_row(self, name: str, row: Remembered | None) -> None:
        saved = None if row is None else (plain.to_plain(row.member), row.at, row.is_fresh)
        self._context.changes["remembered", name] = saved
        self._context.effects.append(RowChanged(REMEMBERED_TABLE, name, row))

    # --- the file -----------------------------------------------------------------------------------------------------

    def _plan_store(self, delay: float) -> None:
        due = max(self._context.now + delay, self._next_store)
        if self._file is not None and (self._store_timer.callback is None or due < self._store_at):
            self._store_timer.cancel()
            self._store_at, self._store_timer = due, self._context.timers.at(due, self._store)

    def _store(self) -> None:
        # Lists that the agent does not have must not look like "there are no services" to the next one.
        outlook = self.outlook
        if self._file is not None and outlook.knows_members and outlook.knows_names and outlook.doubt is not Doubt.NEW:
            self._file.mark_changed()
        members = self._serf.members
        record_bytes = sum(map(len, members.records.values()))
        self._next_store = self._context.now + members.size() / MEMBERS_PER_SECOND + record_bytes / RECORD_RATE
        self._plan_store(min(REWRITE_PERIOD, self._context.config.last_list_timeout / 4))

    def _encode(self) -> bytes:
        context = self._context
        # A node that has left, and has nothing to join, starts as a cluster of its own.
        stays_out = self._serf.lifecycle is not Lifecycle.ALIVE and not context.config.seeds
        return b"" if stays_out else pack([context.wall_time(), list(self._stored_rows())])

    def _stored_rows(self) -> Iterator[tuple[str, bytes, int, bytes, bytes, float, bool, bytes]]:
        now, own = self._context.now, self._context.config.node
        for row in self._serf.members:
            if _has_services(row) and row.name != own:
                record = self._serf.members.records.get(row.name, b"")
                yield row.name, row.address, row.port, row.meta, row.versions, 0.0, True, record
        for name, kept in self.lists.rows.items():
            member = kept.member
            with suppress(UserError):  # another encoder may have needed fewer bytes for the tags
                meta, versions = encode_tags(member.tags), bytes(member.versions)
                yield name, member.address, member.port, meta, versions, now - kept.at, kept.is_fresh, member.record

    def _decode(self, file: bytes) -> tuple[float, list[Remembered]]:
        """Return the time until which the lists in a file can be used, and their members."""
        context, rows = self._context, []
        written, stored = items(read_value(file))
        age = max(0.0, context.wall_time() - real(written))
        for name, address, port, meta, versions, unseen, was_alive, *record in map(items, items(stored)):
            row = SerfMember(text(name), raw(address), _read_port(port), raw(meta), raw(versions))
            member = row.view(raw(record[0]) if record else b"")
            is_fresh = flag(was_alive) and age < 2 * REWRITE_PERIOD
            if age + real(unseen) < context.config.last_list_timeout and member.name != context.config.node:
                rows.append(Remembered(member, context.now - age - real(unseen), is_fresh))
        return context.now - age + context.config.last_list_timeout, rows


def _has_services(row: SerfMember) -> bool:
    return row.status is MemberStatus.ALIVE and may_offer(row.meta)
