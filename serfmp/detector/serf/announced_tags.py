"""Derives the tags of the local node from the operator's tags, its services, their health and its drains.

The owned tags (`serfmp.services.announcing`) are part of the first announcement. Later changes of them are announced at
most once in `UPDATE_INTERVAL`, together. A change by the operator is announced at once, and carries them along.

A checked service is up only while it has a lease, which the worker renews with its results. So it goes down if that
worker is dead or stuck. Leases are in the journal: a restart of the detector changes no tag.

Neither a restart nor a reload sets a healthy service down while its check has no result yet:

* An agent that stops for a restart stores which services pass, and the next one gives them a lease.
* If a state is unknown at the start, the first announcement is *held* until the results arrive.
* If a reload adds a check or changes its port, the service keeps its former tag until the result arrives.

A drain takes effect even if the disk fails, because the operator needs the traffic gone. The answer then says that it
would not survive a restart.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec.structs import astuple, replace

from serfmp.bound import Bound
from serfmp.detector.effects import Answer, RowChanged, TagsChanged
from serfmp.detector.records import Recovered
from serfmp.detector.serf.stored_checks import decode_passing, encode_passing
from serfmp.detector.stored_state import CHECKS_FILE, DRAINS_FILE, StoredState
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.swim import Swim
from serfmp.detector.swim.timers import NO_TIMER
from serfmp.errors import UserError, suggestion
from serfmp.model.offers import RECORD_TAG
from serfmp.model.owned_tags import DRAINS_TABLE, KEY_SEPARATOR, Drain, OfferedService
from serfmp.model.requests import DrainRequest, HealthRequest, RequestId
from serfmp.services.announcing import (
    choose_tagged,
    derive_tags,
    drain_services,
    owned_keys,
    validate_kept_tags,
    validate_room,
)
from serfmp.services.instances import DRAIN_TAG, TAG_PREFIX, ordinary_tags, read_instances
from serfmp.text.plurals import first_few
from serfmp.wire.msgpack_raw import items, pack, read_value, real, text
from serfmp.wire.tags import add_version, encode_tags

if TYPE_CHECKING:
    from serfmp.detector.services.own_record import OwnRecord
    from serfmp.detector.services.registry import Registry
    from serfmp.services.record_versions import RecordVersion
    from serfmp.services.records import RecordedInstance

UPDATE_INTERVAL: Final = 1.0
"""Minimum seconds between two announcements of owned tags. Each costs every member kilobytes of gossip."""

FIRST_RESULT_TIME: Final = 5.0
"""Maximum seconds for which a service is not announced as down only because its check has no result yet."""

HOLD_SHARE: Final = 0.8
"""Maximum share of the stream timeout for the hold of the first announcement, because peers that join wait for it."""

RESTORED_LEASE: Final = 10.0
"""Seconds for which a service that passed before a restart stays up without a result."""

REASON_LIMIT: Final[Annotated[int, Bound("the drain is refused")]] = 1024
"""Maximum number of characters of the reason for a drain."""


class AnnouncedTags:
    """The sources of the local node's tags."""

    def __init__(
        self, context: Context, swim: Swim, saved: Recovered, files: Mapping[str, bytes], registry: Registry | None
    ) -> None:
        """Continue from the journal, or from the `files` that an earlier agent left in `state_dir`."""
        config = context.config
        self._context = context
        self._swim = swim
        self.tags = dict(config.tags) if saved.tags is None else saved.tags
        """The operator's tags: those of the configuration or the tags file, and of `serfmp tags`."""
        self.services = config.services if saved.services is None else saved.services
        self._record: OwnRecord | None = None
        """Only for a node that has needed a record."""
        self._saved_record = saved.record.get(config.node, b"")
        self._registry = registry
        self._tagged = self.services
        """The services that have a tag."""
        self._choose_tagged()
        self.announced_record: RecordVersion | None = None
        """The record whose hash is in the announced tags."""
        if registry is not None:
            registry.on_change = self._plan_update
        self.drains = saved.drain
        """By `Drain.key`."""
        self._leases = saved.lease
        """Time until which each passing service stays up, by ID."""
        self._lease_timer = self._update_timer = NO_TIMER
        self._next_update = -math.inf
        self._after_update: list[Callable[[], None]] = []
        self._file = StoredState(context, DRAINS_FILE, self._encode_drains)
        self._awaited: dict[str, str | None] = {}
        """The services that wait for their first result, by ID, each with its former tag, if it had one."""
        self._awaited_timer = NO_TIMER
        self._passing_at_stop = b""
        self._checks_file = StoredState(context, CHECKS_FILE, lambda: self._passing_at_stop)
        self._save_sources()
        file = files.get(DRAINS_FILE)
        for key, reason, since in map(items, items(read_value(file)) if file else ()):
            owner, _, service = text(key).partition(KEY_SEPARATOR)
            drain = Drain(owner, text(reason), real(since), service)
            self._set_drain(drain.key, drain)
            line = f"{_subject(service).capitalize()} is drained{_describe(drain.reason)}; serfmp undrain ends that"
            context.log("WARN", "agent", line)
        if saved.wrote_drains:  # the killed detector may not have finished
            self._file.mark_changed()
        if self.tags != config.tags:
            context.effects.append(TagsChanged(self.tags))
        # Only the first detector of an agent. A later one has the leases from the journal.
        if saved.services is None:
            self._start_checks(files.get(CHECKS_FILE))
        self._expire_leases()

    def next_announcement(self) -> bytes:
        """Return the metadata that the caller is about to announce. Members can fetch its record from now on."""
        self.announced_record = self._build_record()
        return self._encode(self.announced_record)

    def _encode(self, record: RecordVersion | None) -> bytes:
        return add_version(self._encode_tags(record), self._context.config.version)

    def _encode_tags(self, record: RecordVersion | None) -> bytes:
        config = self._context.config
        is_drained = self._is_node_drained()
        tags = derive_tags(self.tags, self._tagged, config.orchestration, passing=self._leases, is_drained=is_drained)
        # A service that waits for its first result keeps its former tag. A drain overrides that.
        if not is_drained and not self._swim.local.is_held:
            for service in self._tagged:
                if service.id in self._awaited:
                    del tags[TAG_PREFIX + service.name]
                    if (former := self._awaited[service.id]) is not None:
                        tags[TAG_PREFIX + service.name] = former
        if record is not None and record.digest:
            tags[RECORD_TAG] = record.digest
        if not is_drained:
            tags = drain_services(tags, [drain.service for drain in self.drains.values()])
        try:
            return encode_tags(tags, config.serf_protocol)
        except UserError:
            if not self.drains:
                raise
        # Without services no room is reserved, and the configured tags may have grown since the drain was stored.
        return encode_tags(ordinary_tags(tags), config.serf_protocol)

    # --- the record ---------------------------------------------------------------------------------------------------

    def _choose_tagged(self) -> None:
        config = self._context.config
        tagged = choose_tagged(self.tags, self.services, config.orchestration, registration=config.registration)
        self._tagged = self.services if tagged is None else tagged
        names = {service.name for service in self._tagged}
        if left_out := [one.name for one in self.services if one.offer is None and one.name not in names]:
            text = f"The tags have no room for {first_few(left_out, 5)}; Serf and agents before 0.3.0 do not see these"
            self._context.log("WARN", "agent", text)
        if tagged is not None and self._record is None:
            from serfmp.detector.services import own_record  # most agents need no record

            self._record = own_record.OwnRecord(self._saved_record)

    def _build_record(self) -> RecordVersion | None:
        if self._record is None:
            return None
        # While the first announcement is held, or the node is drained, there is no former state worth keeping.
        keeps_former = not self._is_node_drained() and not self._swim.local.is_held
        return self._record.build(
            self.services,
            self._tagged,
            {} if self._registry is None else self._registry.instances,
            passing=self._leases,
            awaited=self._awaited if keeps_former else (),
            drained={drain.service for drain in self.drains.values()},
        )

    def validate_instance(self, instance: RecordedInstance, spare_bytes: int) -> None:
        """Raise `UserError` unless a registered instance fits beside the others, and into the spare bytes."""
        id = instance.offer.id
        if id in {service.id for service in self.services} or TAG_PREFIX + id in self.tags:
            raise UserError(f"{id!r} is a service in the agent's configuration; register the instance with another ID")
        if self._record is not None:
            self._build_record()
            self._record.validate_room(instance, self._tagged, spare_bytes)

    # --- changes by the operator --------------------------------------------------------------------------------------

    def validate(self, tags: Mapping[str, str], services: tuple[OfferedService, ...], touched: set[str]) -> None:
        """Raise `UserError` if a change does not fit, or if a key that it sets or deletes is that of an owned tag."""
        config = self._context.config
        owned = owned_keys(services, config.orchestration, config.registration)
        if self.drains:
            owned[DRAIN_TAG] = "serfmp undrain"
        for key in sorted(touched & owned.keys()):
            # The operator may still delete a tag of their own whose key the agent claims.
            if key in tags or key not in self.tags:
                raise UserError(f"the agent sets the tag {key} itself; change it with {owned[key]}")
        self._validate_room(tags, services, is_drained=bool(self.drains))
        former = self.tags, self.services
        validate_kept_tags(former, (tags, services), config.orchestration, registration=config.registration)

    def _validate_room(
        self, tags: Mapping[str, str], services: tuple[OfferedService, ...], *, is_drained: bool
    ) -> None:
        config = self._context.config
        protocol, registration = config.serf_protocol, config.registration
        validate_room(tags, services, config.orchestration, protocol, is_drained=is_drained, registration=registration)

    def change(
        self, tags: dict[str, str], services: tuple[OfferedService, ...], finished: Callable[[], None] | None
    ) -> None:
        """Announce a validated change. `finished` is called when it was sent often enough."""
        if tags != self.tags:
            self._context.effects.append(TagsChanged(tags))
        former = derive_tags(self.tags, self._tagged, orchestration=False, passing=self._leases, is_drained=False)
        awaited: dict[str, str | None] = {}
        for service in services:
            if not service.is_checked:
                continue
            if service.id in self._awaited:
                # A second reload before the result. `former` has the service as down, which was never announced.
                awaited[service.id] = self._awaited[service.id]
            elif _target(service) not in map(_target, self.services):
                awaited[service.id] = former.get(TAG_PREFIX + service.name)
        for service in self.services:
            if _target(service) not in map(_target, services):  # a result for another port says nothing
                self._set_lease(service.id, None)
        if services != self.services:
            self._await_results(awaited, FIRST_RESULT_TIME)
        self.tags, self.services = tags, services
        self._save_sources()
        self._choose_tagged()
        self._swim.membership.change_meta(self.next_announcement(), finished)
        self._plan_update()

    def _save_sources(self) -> None:
        self._context.changes["tags"] = dict(self.tags)
        self._context.changes["services"] = msgspec.to_builtins(self.services)

    # --- health -------------------------------------------------------------------------------------------------------

    def report_health(self, request: HealthRequest) -> None:
        """Renew and end leases. Unknown services are ignored: the worker may learn of a reload before the core."""
        for service in self.services:
            if service.id in request.passing:
                self._set_lease(service.id, self._context.now + request.lease)
            elif service.id in request.failing:
                self._set_lease(service.id, None)
        for name in (*request.passing, *request.failing):
            self._awaited.pop(name, None)
        self._expire_leases()

    def _start_checks(self, file: bytes | None) -> None:
        """Restore the services that passed before a restart. Hold the first announcement for the other checks."""
        context = self._context
        passing: set[tuple[str, int]] = set()
        if file:
            passing = decode_passing(context, file)
            self._checks_file.mark_changed()  # emptied, because the agent after this one must not use it again
        checked = [service for service in self.services if service.is_checked]
        for service in checked:
            if (service.id, service.port) in passing:
                self._set_lease(service.id, context.now + RESTORED_LEASE)
        if unknown := [service.id for service in checked if service.id not in self._leases]:
            # Announcing them as down would take a healthy service out of every balancer until its first result.
            self._swim.local.is_held = True
            limit = min(FIRST_RESULT_TIME, HOLD_SHARE * context.profile.stream_timeout)
            self._await_results(dict.fromkeys(unknown), limit)

    def _await_results(self, awaited: dict[str, str | None], seconds: float) -> None:
        def give_up() -> None:
            # Without a lease, these services are announced as down.
            self._awaited.clear()
            self._plan_update()

        self._awaited = awaited
        self._awaited_timer.cancel()
        self._awaited_timer = self._context.after(seconds, give_up)

    def store_passing(self, done: Callable[[], None]) -> None:
        """Store the passing services for the next agent. `done` is also called after an error."""
        passing = [service for service in self.services if service.id in self._leases]
        if passing and self._context.config.has_state_dir:
            self._passing_at_stop = encode_passing(self._context, passing)
            self._checks_file.store(lambda _error: done())
        else:
            done()

    def _set_lease(self, name: str, end: float | None) -> None:
        # In the journal, so that the next detector announces the same tags.
        self._context.changes["lease", name] = end
        if end is None:
            self._leases.pop(name, None)
        else:
            self._leases[name] = end

    def _expire_leases(self) -> None:
        context = self._context
        for name in [name for name, end in self._leases.items() if end <= context.now]:
            self._set_lease(name, None)
            context.count("serfmp.services.expired")
            context.log("WARN", "agent", f"Service {name} is down: its worker has stopped reporting results of checks")
        self._lease_timer.cancel()
        if self._leases:
            self._lease_timer = context.timers.at(min(self._leases.values()), self._expire_leases)
        self._plan_update()

    # --- drains -------------------------------------------------------------------------------------------------------

    def request_drain(self, id: RequestId, request: DrainRequest) -> None:
        """Begin or end a drain. Raise `UserError` before any change."""
        context, config = self._context, self._context.config
        drained = [drain.service for drain in self.drains.values()]
        # A mistyped name must not succeed. But a drain can be ended after a reload has removed its service, and the
        # undrain of a rollout is never refused, because the worker repeats it until it works.
        is_rollout_ending = bool(request.owner) and not request.drain
        if request.service and request.service not in drained and not is_rollout_ending:
            self._require_offered(request.service)
        if request.drain:
            if len(request.reason) > REASON_LIMIT:
                raise UserError(f"the reason has {len(request.reason)} characters; the maximum is {REASON_LIMIT}")
            self._validate_room(self.tags, self.services, is_drained=True)
            new = Drain(request.owner, request.reason, context.wall_time(), request.service)
            # A repeated drain keeps its time, and also its reason unless it gives another.
            present = self.drains.get(new.key, new)
            self._set_drain(new.key, replace(present, reason=request.reason or present.reason))
            context.log("INFO", "agent", f"Draining {_subject(request.service)}{_describe(request.reason)}")
        else:
            for drain in [drain for drain in self.drains.values() if _is_ended_by(drain, request)]:
                scope = f" of {_subject(drain.service)}" if drain.service else ""
                context.log("INFO", "agent", f"Ending the drain{scope}{_describe(drain.reason)}")
                self._set_drain(drain.key, None)
        # Without any drain there is nothing to store, unless the end of the last one could not be written.
        may_differ = bool(drained or self.drains or self._file.error)
        self._finish_drain_request(id, must_store=config.has_state_dir and (may_differ or not request.owner))

    def _finish_drain_request(self, id: RequestId, *, must_store: bool) -> None:
        """Announce and store the drains at the same time. Answer when both have ended, in either order."""
        is_announced = False
        write_error: str | None = None  # None while the write is in progress

        def on_announced() -> None:
            nonlocal is_announced
            is_announced = True
            answer_if_done()

        def on_stored(error: str) -> None:
            nonlocal write_error
            write_error = error
            answer_if_done()

        def answer_if_done() -> None:
            if not is_announced or write_error is None:
                return
            error = ""
            if write_error:
                state = "drained" if self.drains else "not drained"
                error = f"the node is {state}, but a restart may undo that: state_dir cannot be written: {write_error}"
            self._context.effects.append(Answer(id, None, error))

        self._after_update.append(on_announced)
        self._plan_update()
        if must_store:
            self._context.changes["wrote_drains"] = True
            self._file.store(on_stored)
        else:
            on_stored("")

    def _require_offered(self, service: str) -> None:
        offered = {one.name for one in self.services}
        # Services that the operator has written as tags can be drained, too.
        offered |= {instance.service for instance in read_instances("", "", "alive", self.tags)}
        if self._registry is not None:
            offered |= {instance.offer.name.lower() for instance in self._registry.instances.values()}
        if service not in offered:
            raise UserError(f"this node offers no service {service!r}{suggestion(service, offered)}")

    def _is_node_drained(self) -> bool:
        return any(not drain.service for drain in self.drains.values())

    def _encode_drains(self) -> bytes:
        return pack([(key, drain.reason, drain.since) for key, drain in self.drains.items()])

    def _set_drain(self, key: str, drain: Drain | None) -> None:
        if drain is None:
            del self.drains[key]
        else:
            self.drains[key] = drain
        self._context.changes["drain", key] = None if drain is None else astuple(drain)
        self._context.effects.append(RowChanged(DRAINS_TABLE, key, drain))

    # --- announcing ---------------------------------------------------------------------------------------------------

    def after_update(self, action: Callable[[], None]) -> None:
        """Call `action` when the present state is announced."""
        self._after_update.append(action)
        self._plan_update()

    def _plan_update(self) -> None:
        self._update_timer.cancel()
        due = self._context.now
        # Only a change waits for the interval. A drain that changes no tag is answered at once.
        if self._encode(self._build_record()) != self._swim.local.meta:
            due = max(due, self._next_update)
        self._update_timer = self._context.timers.at(due, self._update)

    def _update(self) -> None:
        # Encoded only now: a service that has gone down and up again within the interval costs no gossip.
        if self._swim.local.is_held:
            # On a drained node no result can change a tag, so there is nothing to wait for.
            if self._is_node_drained() or not self._awaited:
                self._next_update = self._context.now + UPDATE_INTERVAL
                self._swim.membership.end_hold(self.next_announcement())
        elif self._encode(self._build_record()) != self._swim.local.meta:
            self._next_update = self._context.now + UPDATE_INTERVAL
            self._swim.membership.change_meta(self.next_announcement())
        waiting, self._after_update = self._after_update, []
        for action in waiting:
            action()


def _target(service: OfferedService) -> tuple[str, str, int, bool]:
    """Return what the result of a check is about. Other tags or weights leave it valid."""
    return service.id, "" if service.offer is None else service.offer.address, service.port, service.is_checked


def _is_ended_by(drain: Drain, request: DrainRequest) -> bool:
    """Return whether a request ends a drain. A rollout of one service also ends its name's drain of the whole node."""
    if not request.owner:  # the operator ends the drains of all owners
        return not request.service or drain.service == request.service
    if drain.owner != request.owner:
        return False
    return not request.service or not drain.service or drain.service == request.service


def _subject(service: str) -> str:
    return f"the service {service}" if service else "this node"


def _describe(reason: str) -> str:
    return f" ({reason})" if reason else ""
