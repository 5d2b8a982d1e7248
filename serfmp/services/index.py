"""An index of the cluster's service instances, kept up to date as members change."""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from serfmp.model.events import ServiceInstances
from serfmp.model.members import Member
from serfmp.model.services.answers import InstanceMap, assemble
from serfmp.model.services.instances import Instance, ServiceState, instance_map, instances_of
from serfmp.model.stale_view import Completeness, LostMember, Statement
from serfmp.wire.errors import WireError


class _Instances:
    """Service instances, indexed by node and by service."""

    def __init__(self) -> None:
        self.by_node: dict[str, list[Instance]] = {}
        self.by_service: dict[str, InstanceMap] = {}

    def replace(self, node: str, member: Member | None) -> set[str]:
        """Replace the instances of a node. Return the names of the services that changed."""
        try:
            new = instances_of(member) if member else []
        except WireError:  # no client could reach that address
            new = []
        old = self.by_node.pop(node, [])
        for instance in old:
            del self.by_service[instance.service][node, instance.id]
            if not self.by_service[instance.service]:
                del self.by_service[instance.service]
        for instance in new:
            self.by_service.setdefault(instance.service, {})[node, instance.id] = instance
        if new:
            self.by_node[node] = new
        return {instance.service for instance in set(old).symmetric_difference(new)}


class ServiceIndex:
    """The instances by service. Each update method returns the services whose instance lists may have changed."""

    def __init__(self) -> None:
        self._known = _Instances()
        self._last_known = _Instances()
        self._lost: dict[str, LostMember] = {}

    @property
    def nodes(self) -> Collection[str]:
        """The members that have instances."""
        return self._known.by_node.keys()

    @property
    def services(self) -> set[str]:
        """The names of all services, including those on unreachable members."""
        return {*self._known.by_service, *self._last_known.by_service}

    def set_member(self, name: str, member: Member | None) -> set[str]:
        """Index a member's instances (None removes them). Return the affected services."""
        return self._known.replace(name, member)

    def set_lost(self, name: str, row: LostMember | None) -> set[str]:
        """Index an unreachable member's instances (None removes them). Return the affected services."""
        if row is None:
            self._lost.pop(name, None)
        else:
            self._lost[name] = row
        changed = self._last_known.replace(name, row.member if row else None)
        # Equal instances count too: the row may have ceased to be fresh.
        return changed | {instance.service for instance in self._last_known.by_node.get(name, ())}

    def answer(
        self, service: str, completeness: Completeness, *, is_for_template: bool = True
    ) -> ServiceInstances | None:
        """Return a service's instances, or None if the agent finds no usable instance but cannot trust that result.

        During a partition, instances on failed members keep their last known state. To allow failover, pass
        `is_for_template=False`: they are then marked unreachable, unless this agent is on the smaller side.
        """
        with_last_known = is_for_template or not completeness.allows(Statement.HANDLER_LOST_IS_DOWN)
        lost = [(self._lost[one.node], one) for one in self._last_known.by_service.get(service, {}).values()]
        known = self._known.by_service.get(service, {}).values()
        found = assemble(known, [(row, one) for row, one in lost if with_last_known or row.is_fresh])
        gone = [one for row, one in lost if not (with_last_known or row.is_fresh)]
        for one in gone:
            found.setdefault((one.node, one.id), msgspec.structs.replace(one, state=ServiceState.UNREACHABLE))
        if is_for_template:
            statement = Statement.NONE_USABLE if found else Statement.TEMPLATE_NO_INSTANCE
        else:
            statement = Statement.HANDLER_NONE_USABLE if found else Statement.HANDLER_NO_INSTANCE
        if not (gone or any(one.state.is_usable for one in found.values()) or completeness.allows(statement)):
            return None
        instances = [found[key] for key in sorted(found)]
        return tuple((one.node, one.address, one.port, one.state.value, one.id, _details(one)) for one in instances)


def _details(instance: Instance) -> str:
    fields = instance_map(instance)
    return msgspec.json.encode({key: fields[key] for key in ("tags", "meta", "weights")}).decode()
