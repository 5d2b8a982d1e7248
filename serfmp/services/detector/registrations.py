"""The instances that applications have registered with the local agent, and the states of their checks.

A check passes only until its deadline, which is extended by a heartbeat from the application or a result from the
worker. Only a change of state causes gossip or a disk write.

Applications do not register again when their agent restarts. So registrations are saved, and a restarted agent
advertises them immediately. After a reboot, an instance on this host is served again only once its checks pass.

The state file holds `(host boot ID, registrations)` as MessagePack.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from enum import StrEnum
from typing import Final

import msgspec
from msgspec.structs import replace

from serfmp.detector.effects import Answer, RowChanged
from serfmp.detector.stored_state import StoredState
from serfmp.detector.swim.context import Context
from serfmp.detector.swim.timers import NO_TIMER
from serfmp.errors import UserError
from serfmp.model import registration_requests as requests
from serfmp.model.definitions import REGISTERED_PREFIX, REGISTRATIONS_TABLE, RegisteredCheck, Registration, Verdict
from serfmp.model.requests import HealthRequest, RequestId
from serfmp.model.rpc_commands import UNKNOWN_CHECK
from serfmp.model.services.records import RecordedInstance, describe_registered
from serfmp.model.services.registration_rules import validate_registration
from serfmp.model.services.texts import describe_silence
from serfmp.services.detector.saved import REGISTRATIONS_FILE, SavedServices
from serfmp.wire.address import to_text

RESTORED_TIME: Final = 10.0
"""Seconds that a registered TCP or HTTP check has to produce its first result before turning critical."""

OUTPUT_LIMIT: Final = 1024
"""Maximum number of characters of a heartbeat's output or a maintenance reason. Beyond it, the beginning is kept."""


class _Deadline(StrEnum):
    RESULT = "result"
    """The deadline of a check, at which it becomes critical."""
    REMOVAL = "removal"
    """When a service instance is deregistered because its check keeps failing."""


class Registrations:
    """The registrations of the local node."""

    def __init__(
        self,
        context: Context,
        saved: SavedServices,
        file: bytes | None,
        validate_room: Callable[[RecordedInstance], None],
    ) -> None:
        """Restore the registrations from the journal, or from the state `file` after an agent restart."""
        self._context = context
        self.rows = saved.registration
        """The registrations, by the ID of the instance."""
        self.instances = {id: describe_registered(row) for id, row in self.rows.items()}
        """The registered instances as other members see them, by ID."""
        self.on_change: list[Callable[[], None]] = []
        """Called once after each batch of changes to `instances`."""
        self._has_changed = False
        self._validate_room = validate_room
        """Raises `UserError` if the node cannot announce this new or changed instance."""
        self._owners = {check.id: id for id, row in self.rows.items() for check in row.checks}
        """Maps each check ID to its instance's ID."""
        self._deadlines = saved.registry_deadline
        self._heartbeats: dict[str, float] = {}
        """When this detector process last received a heartbeat, by check ID. Checks without one yet are absent."""
        self._timer = NO_TIMER
        self.is_stopping = False
        """Whether the agent is shutting down. Results then stop arriving, so no deadline expires."""
        self.file = StoredState(context, REGISTRATIONS_FILE, self._encode)
        if file:
            self._restore(file)
        elif saved.services is not None:  # the killed detector may have changed only the journal
            self.file.mark_changed()
        if saved.services is None:  # a later detector has them in the journal, with the changes by reloads
            self.configure(context.config.heartbeat_services)
        self._finish()

    def configure(self, services: Sequence[Registration]) -> None:
        """Replace the configured services that have TTL checks.

        The caller must have validated them. The restrictions on runtime registrations do not apply, so their checks may
        connect to any host.
        """
        ids = {service.definition.id for service in services}
        for id in [id for id, row in self.rows.items() if row.is_configured and id not in ids]:
            self._remove(id, "INFO", "it is no longer in the configuration")
        for service in services:
            for check in service.checks:
                if self._owners.get(check.id, service.definition.id) != service.definition.id:
                    self._remove_check(check.id)
            self._register(service, keeps_checks=False)
        self._finish()

    def request(self, id: RequestId, request: requests.RegistrationRequest) -> None:
        """Apply a change of a registration, and reply once it is saved (immediately for heartbeats).

        An invalid request raises `UserError` and changes nothing.
        """
        before = dict(self.rows)
        match request:
            case requests.RegisterRequest():
                self._require_unconfigured(request.registration.definition.id)
                self._register(request.registration, keeps_checks=request.keeps_checks)
            case requests.DeregisterRequest():
                self._require_unconfigured(request.id)
                self._deregister(request)
            case requests.AddCheckRequest():
                self._require_unconfigured(request.id)
                self._register(replace(self._require(request.id), checks=(request.check,)), keeps_checks=True)
            case requests.RemoveCheckRequest():
                self._require_unconfigured(self._owners.get(request.check_id, ""))
                self._remove_check(request.check_id)
            case requests.MaintenanceRequest():
                self._set_maintenance(request.id, request.reason)
            case requests.HeartbeatRequest():
                self._take_heartbeat(request)
        self._finish()
        is_frequent = isinstance(request, requests.HeartbeatRequest)
        # A program that reconnects changes nothing. An error would end its session, and with it a maintenance.
        is_session = isinstance(request, requests.RegisterRequest) and request.registration.lease > 0
        if is_frequent or (before == self.rows and (is_session or not self.file.error)):
            self._context.effects.append(Answer(id, None))
            return

        def answer(error: str) -> None:
            failure = f"{requests.NOT_STORED}: cannot write to state_dir: {error}"
            self._context.effects.append(Answer(id, None, failure if error else ""))

        self.file.store(answer)

    def heartbeat_ages(self) -> dict[str, float]:
        """Return the seconds since the last heartbeat, for each check that has had one."""
        return {check_id: self._context.now - at for check_id, at in self._heartbeats.items()}

    def report_health(self, request: HealthRequest) -> None:
        """Apply the worker's TCP and HTTP check results, ignoring checks that have since been removed."""
        warning = set(request.warning)
        for verdict, names in (Verdict.PASSING, request.passing), (Verdict.CRITICAL, request.failing):
            for name in names:
                check = self._find_check(name[1:]) if name.startswith(REGISTERED_PREFIX) else None
                if check is not None and check.probe:
                    self._set_result(check, Verdict.WARNING if name in warning else verdict, "", request.lease)
        self._finish()

    # --- requests -----------------------------------------------------------------------------------------------------

    def _register(self, wanted: Registration, *, keeps_checks: bool) -> None:
        id = wanted.definition.id
        former = self.rows.get(id)
        known = {} if former is None else {check.id: check for check in former.checks}
        checks = dict(known) if keeps_checks else {}
        fresh = []
        for check in wanted.checks:
            if self._owners.get(check.id, id) != id:
                raise UserError(f"check {check.id!r} belongs to instance {self._owners[check.id]!r}")
            old = known.get(check.id)
            if old is not None and old.kind == check.kind:
                # Applications register again as a precaution, which must not set them down.
                checks[check.id] = replace(check, verdict=old.verdict, output=old.output)
            else:
                checks[check.id] = replace(check, verdict=check.verdict or Verdict.CRITICAL)
            is_same = old is not None and (old.kind, old.ttl, old.remove_after) == (
                check.kind,
                check.ttl,
                check.remove_after,
            )
            # An application that has restarted after a crash must not be removed for the failure of its predecessor.
            # For a client of Consul, registering is also a heartbeat. A reload is not.
            is_heartbeat = check.ttl > 0 and not wanted.is_configured
            if is_heartbeat or not is_same or checks[check.id].verdict is Verdict.CRITICAL:
                fresh.append(checks[check.id])
        maintenance = None if former is None else former.maintenance
        row = replace(wanted, checks=tuple(checks.values()), maintenance=maintenance)
        if not row.is_configured:
            own_address = to_text(self._context.config.address)
            validate_registration(row, own_address)
            row = replace(row, has_node_address=row.definition.address == own_address)
            self._validate_room(describe_registered(row))
        self._put(id, row)
        self._start_deadlines(fresh)
        if former is None:
            self._context.count("serfmp.registrations.added")
            self._context.log("INFO", "agent", f"Registered {id} as an instance of {row.definition.name}")

    def _deregister(self, request: requests.DeregisterRequest) -> None:
        has_session = request.id in self.rows and self.rows[request.id].lease > 0
        if has_session and request.is_release:
            self._remove(request.id, "INFO", "its owning program released it or exited")
        elif has_session:  # it would return with the next connection of its program
            raise UserError(
                f"instance {request.id!r} is owned by a running program; stop that program, or use maintenance mode"
            )
        elif not request.is_release:
            self._remove(request.id, "INFO", "it was deregistered")

    def _remove(self, id: str, level: str, reason: str) -> None:
        if id in self.rows:
            self._context.count("serfmp.registrations.removed")
            self._context.log(level, "agent", f"Removed instance {id}: {reason}")
            self._put(id, None)

    def _remove_check(self, check_id: str) -> None:
        if check_id in self._owners:
            row = self.rows[self._owners[check_id]]
            self._put(
                row.definition.id, replace(row, checks=tuple(check for check in row.checks if check.id != check_id))
            )

    def _set_maintenance(self, id: str, reason: str | None) -> None:
        row = replace(self._require(id), maintenance=reason and _make_storable(reason))
        if row != self.rows[id]:
            self._validate_room(describe_registered(row))
            self._put(id, row)
            self._context.log(
                "INFO", "agent", f"Maintenance mode {'disabled' if reason is None else 'enabled'} for {id}"
            )

    def _take_heartbeat(self, request: requests.HeartbeatRequest) -> None:
        check = self._find_check(request.check_id)
        if check is None:
            raise UserError(f"{UNKNOWN_CHECK} {request.check_id!r}; register its instance again")
        if check.probe:
            raise UserError(f"check {check.id!r} does not accept heartbeats, because the agent runs it")
        self._heartbeats[check.id] = self._context.now
        self._set_result(check, request.verdict, _make_storable(request.output), check.ttl)

    def _require(self, id: str) -> Registration:
        if id not in self.rows:
            raise UserError(f"{requests.UNKNOWN_INSTANCE} {id!r}; only a registered instance can be changed this way")
        return self.rows[id]

    def _require_unconfigured(self, id: str) -> None:
        if id in self.rows and self.rows[id].is_configured:
            raise UserError(
                f"service {id!r} is defined in the agent's configuration; change it there, and reload the agent"
            )

    def _find_check(self, check_id: str) -> RegisteredCheck | None:
        checks = self.rows[self._owners[check_id]].checks if check_id in self._owners else ()
        return next((check for check in checks if check.id == check_id), None)

    # --- changes ------------------------------------------------------------------------------------------------------

    def _set_result(self, check: RegisteredCheck, verdict: Verdict, output: str, seconds: float) -> None:
        """Set a check's state and output. A non-critical state expires after `seconds`."""
        row = self.rows[self._owners[check.id]]
        changed = replace(check, verdict=verdict, output=output)
        if changed != check:
            checks = tuple(changed if one.id == check.id else one for one in row.checks)
            self._put(row.definition.id, replace(row, checks=checks))
        if verdict is not check.verdict and not check.probe:  # the worker logs its own results
            level = "INFO" if verdict is Verdict.PASSING else "WARN"
            self._context.log(level, "agent", f"Check {check.id} is {verdict}{output and f': {output}'}")
        # The time until the removal counts from the first critical result.
        if verdict is not Verdict.CRITICAL or check.verdict is not Verdict.CRITICAL:
            self._watch(changed, seconds)

    def _put(self, id: str, row: Registration | None) -> None:
        """Replace a registration, or remove it if `row` is None.

        Journal and publish the change, and schedule a save.
        """
        context = self._context
        former = self.rows.get(id)
        if row == former:
            return
        kept = set() if row is None else {check.id for check in row.checks}
        for check in () if former is None else former.checks:
            if check.id not in kept:
                del self._owners[check.id]
                self._heartbeats.pop(check.id, None)
                self._set_deadline(_Deadline.RESULT, check.id, None)
                self._set_deadline(_Deadline.REMOVAL, check.id, None)
        self._owners.update(dict.fromkeys(kept, id))
        shown = self.instances.get(id)
        if row is None:
            del self.rows[id], self.instances[id]
        else:
            self.rows[id], self.instances[id] = row, describe_registered(row)
        context.changes["registration", id] = msgspec.to_builtins(row)
        context.effects.append(RowChanged(REGISTRATIONS_TABLE, id, row))
        context.gauge("serfmp.registrations", len(self.rows))
        if self.instances.get(id) != shown:  # otherwise only a heartbeat's text, or a change that a request stores
            self.file.mark_changed()
            self._has_changed = True

    # --- deadlines ----------------------------------------------------------------------------------------------------

    def postpone_deadlines(self, seconds: float, latest: float) -> None:
        """Postpone all deadlines by `seconds`, but not beyond the time `latest`."""
        for (kind, id), end in list(self._deadlines.items()):
            if end < latest:
                self._set_deadline(_Deadline(kind), id, min(end + seconds, latest) - self._context.now)

    def _start_deadlines(self, checks: Sequence[RegisteredCheck]) -> None:
        for check in checks:
            self._watch(check, check.ttl or RESTORED_TIME)

    def _watch(self, check: RegisteredCheck, seconds: float) -> None:
        """Schedule a check to turn critical in `seconds`.

        If the check is already critical and has `remove_after` set, schedule the removal of its instance instead.
        """
        is_critical = check.verdict is Verdict.CRITICAL
        self._set_deadline(_Deadline.RESULT, check.id, None if is_critical else seconds)
        is_removed = is_critical and check.remove_after
        self._set_deadline(_Deadline.REMOVAL, check.id, check.remove_after if is_removed else None)

    def _set_deadline(self, kind: _Deadline, id: str, seconds: float | None) -> None:
        key = kind.value, id
        if seconds is not None:
            self._deadlines[key] = self._context.changes["registry_deadline", *key] = self._context.now + seconds
        elif self._deadlines.pop(key, None) is not None:
            self._context.changes["registry_deadline", *key] = None

    def _finish(self) -> None:
        """Call `on_change` if any instance changed, and set the timer for the next deadline."""
        # Not for each change: `on_change` hashes the whole record, and one report can change thousands of checks.
        if self._has_changed:
            self._has_changed = False
            for listener in self.on_change:
                listener()
        self._timer.cancel()
        if self._deadlines:
            self._timer = self._context.timers.at(min(self._deadlines.values()), self._expire)

    def _expire(self) -> None:
        if self.is_stopping:
            return
        for kind, id in self._find_due():
            check = self._find_check(id)
            if check is not None and kind == _Deadline.REMOVAL:
                self._remove(self._owners[id], "WARN", f"its check {id} was critical for {check.remove_after:g}s")
            elif check is not None and check.probe:
                self._context.log("WARN", "agent", f"Check {id} is critical: the worker has not reported a result")
                self._set_result(check, Verdict.CRITICAL, "", 0.0)
            elif check is not None:
                self._set_result(check, Verdict.CRITICAL, describe_silence(check.ttl), 0.0)
        self._finish()

    def _find_due(self) -> Iterator[tuple[str, str]]:
        """Yield the expired deadlines, skipping any that the caller removes during the iteration."""
        for key, at in list(self._deadlines.items()):
            if at <= self._context.now and key in self._deadlines:
                yield key

    # --- the file -----------------------------------------------------------------------------------------------------

    def _encode(self) -> bytes:
        return msgspec.msgpack.encode((self._context.config.boot, list(self.rows.values())))

    def _is_on_this_host(self, row: Registration) -> bool:
        """Return whether a registered instance runs on this host.

        Registrations saved by version 0.4.0 lack the `has_host_address` flag, so the instance's address is used as a
        fallback.
        """
        config, address = self._context.config, row.definition.address
        is_loopback = address in {"localhost", "::1"} or address.startswith("127.")
        return row.has_host_address or is_loopback or address in {"", config.node, to_text(config.address)}

    def _is_left_behind(self, row: Registration) -> bool:
        """Return whether an instance has the node's previous address, which the host has lost, as a replaced pod has.

        A check proves nothing there, because another host may have the address now.
        """
        config, address = self._context.config, row.definition.address
        has_moved = row.has_node_address and address != to_text(config.address)
        return has_moved and config.lacks_address is not None and config.lacks_address(address)

    def _restore(self, file: bytes) -> None:
        """Load the saved registrations.

        Each check gets a new deadline, since a stopped agent receives no heartbeats.
        """
        boot, rows = msgspec.msgpack.decode(file, type=tuple[str, list[Registration]])
        has_rebooted = boot != self._context.config.boot
        for stored in rows:
            row, id = stored, stored.definition.id
            if len({check.id for check in row.checks} - self._owners.keys()) < len(row.checks):
                self._context.log("WARN", "agent", f"Removed instance {id}: the IDs of its checks are not unique")
                continue
            if self._is_left_behind(row):
                reason = f"this host no longer has the address {row.definition.address}"
                self._context.log("WARN", "agent", f"Removed instance {id}: {reason}")
                continue
            if has_rebooted and (row.lease or (not row.checks and self._is_on_this_host(row))):
                reason = "the host rebooted, and the instance has no check to confirm that it is running"
                self._context.log("WARN", "agent", f"Removed instance {id}: {reason}")
                continue
            if has_rebooted:
                down = [replace(check, verdict=Verdict.CRITICAL, output="") for check in row.checks]
                row = replace(row, checks=tuple(down))
            self._put(id, row)
            self._start_deadlines(row.checks)
        self.file.mark_changed()


def _make_storable(text: str) -> str:
    """Truncate a client's text, and replace invalid UTF-8 with U+FFFD so that the text can be saved and replicated.

    Invalid UTF-8 is normal here: `tail -c` splits characters, and jobs may log in Latin-1.
    """
    return re.sub(r"[\ud800-\udfff]", "\ufffd", text[:OUTPUT_LIMIT])
