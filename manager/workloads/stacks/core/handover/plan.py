"""Determines the handovers of a deploy or rollback. Call it before any new spec is written."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence, Set
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.checks.service import ports_overlap
from skep.domain.claims import ALL_HOSTS, host_of
from skep.domain.exposure import combine, find_served, get_declared, list_takers, subtract
from skep.domain.groups import find_groups
from skep.domain.rows.handovers import Exposure, PlannedHandover, ServiceHandover, Successor
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.order import find_reachable
from skep.domain.spec.routing import routing_of
from skep.domain.spec.rules import Claim
from skep.domain.spec.service import ServiceSpec, StackSpec, UpdateOrder
from skep.domain.updates import can_overlap, compete_for_node, may_compete
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.handover import checks, storage
from skep.manager.workloads.stacks.core.handover.steps import is_handover_of
from skep.manager.workloads.stacks.core.releases.records import list_services

# The topic of all candidates that have routes.
_ROUTED = ()


def plan_deploy(
    tx: Transaction, stack: Stack | None, spec: StackSpec, pruned: Collection[str]
) -> tuple[PlannedHandover, ...]:
    """Record the handovers of a deploy that prunes the named services, and return them.

    Raises:
        CallError: A successor would share storage with its predecessor, or is ambiguous, or the
            handovers need more than one deploy.
    """
    if stack is None:
        return ()
    storage.remove_abandoned_heirs(tx, spec, list_services(tx, stack.id), pruned)
    services, declared = list_services(tx, stack.id), {item.name for item in spec.services}
    dropped = [service for service in services if service.name not in declared]
    heirs = storage.apply_renames(tx, spec, storage.find_renames(tx, spec, dropped), pruned)
    handovers = _with_delays(spec, _Planner(tx, services, spec, pruned, heirs).plan())
    checks.reject_chains(tx, stack, spec, handovers)
    checks.reject_storage_exchanges(spec, handovers)
    _write(tx, services, handovers)
    return tuple(
        PlannedHandover(
            predecessor=name,
            successor=new.name,
            gains=new.gains,
            has_storage=handover.gives_storage_to(new),
            is_stop_first=new.is_stop_first,
        )
        for name, handover in handovers.items()
        for new in handover.successors
    )


def plan_rollback(
    tx: Transaction, stack: Stack, spec: StackSpec, pruned: Collection[str], others: Set[str]
) -> set[str]:
    """Record the handovers of an automatic rollback to `spec`.

    A rollback applies all specs at once, and never waits to stop a service. The handovers of the
    `others`, which belong to deploys that are not rolled back, are left as they are.

    Returns:
        The `pruned` services that must keep serving until their successors are ready.
    """
    services = list_services(tx, stack.id)
    storage.return_locations(tx, spec, [service for service in services if service.name in pruned])
    planned = _Planner(tx, services, spec, pruned, {}).plan()
    services = [service for service in services if not is_handover_of(service, others)]
    handovers = {}
    for service in services:
        handover = planned.get(service.name, ServiceHandover())
        if service.name in pruned:
            successors = handover.successors
            if not successors or any(new.is_stop_first for new in successors):
                continue
            if storage.must_return_storage(tx, spec, service):
                continue
        else:
            kept = (new for new in handover.successors if new.is_heir or not new.gains.is_empty)
            handover = replace(handover, successors=tuple(kept))
        handovers[service.name] = handover
    _write(tx, services, handovers)
    return handovers.keys() & set(pruned)


def _write(
    tx: Transaction, services: Sequence[Service], handovers: Mapping[str, ServiceHandover]
) -> None:
    for service in services:
        handover = handovers.get(service.name)
        handover = None if handover == ServiceHandover() else handover
        if handover != service.handover:
            tx.update(replace(service, handover=handover))


@dataclass(frozen=True)
class _Candidate:
    """A service of the new spec that may be a successor."""

    spec: ServiceSpec
    declared: Exposure
    missing: Exposure
    """What it declares, but does not serve yet."""
    is_new: bool


class _Planner:
    """Compares what a stack's services serve with what their new specs declare."""

    def __init__(
        self,
        tx: Transaction,
        services: Sequence[Service],
        spec: StackSpec,
        pruned: Collection[str],
        heirs: Mapping[str, tuple[str, ...]],
    ) -> None:
        self._services = services
        self._tx, self._pruned, self._heirs = tx, pruned, heirs
        self._specs = {item.name: item for item in spec.services}
        predecessors = [service for service in services if service.handover]
        self._served = {service.name: find_served(service, predecessors) for service in services}
        current = {service.name: service.spec for service in services}
        unfinished = {new.name for old in predecessors for new in old.list_successors()}
        self._candidates: dict[str, _Candidate] = {}
        # A stack may have hundreds of services, so they are not compared in pairs.
        self._by_topic: dict[Hashable, list[str]] = {}
        for item in spec.services:
            declared = get_declared(item)
            missing = subtract(declared, self._served.get(item.name, Exposure()))
            is_new = item.name not in current or item.name in unfinished
            if is_new or not missing.is_empty or item != current[item.name]:
                self._candidates[item.name] = _Candidate(item, declared, missing, is_new)
                for topic in (*_list_topics(declared), *((_ROUTED,) if declared.requests else ())):
                    self._by_topic.setdefault(topic, []).append(item.name)

    def plan(self) -> dict[str, ServiceHandover]:
        """Return the handover of each service that has one, by name."""
        handovers = ((service.name, self._plan_service(service)) for service in self._services)
        return {name: handover for name, handover in handovers if handover is not None}

    def _plan_service(self, old: Service) -> ServiceHandover | None:
        is_pruned, served = old.name in self._pruned, self._served[old.name]
        target = Exposure() if is_pruned else get_declared(self._specs.get(old.name, old.spec))
        lost = subtract(served, target)
        withheld = subtract(subtract(get_declared(old.spec), served), target)
        successors, released = [], []
        heirs = self._heirs.get(old.name, old.heirs)
        gives_storage = storage.may_give_up_storage(old, self._specs.get(old.name))
        # A new route may take some of the requests from a route that remains.
        affected = replace(lost, requests=served.requests)
        related = self._find_related(affected).union(heirs)
        if gives_storage or (is_pruned and may_compete(old.spec)):
            related.update(self._candidates)
        for name in sorted(related.intersection(self._candidates) - {old.name}):
            new = self._candidates[name]
            gains = _select(new.missing, affected)
            taken = _select(lost, new.declared)
            if gains.is_empty:
                taken = Exposure(requests=taken.requests)
            successor = Successor(name=name, gains=gains, is_heir=name in heirs)
            takes_storage = successor.is_heir or (
                gives_storage and storage.takes_storage(self._tx, new.spec, old, self._specs)
            )
            is_taker = takes_storage or not gains.is_empty or self._replaces(old, new)
            if is_taker or not taken.is_empty:
                is_stop_first = is_taker and self._is_stop_first(
                    old, new.spec, takes_storage=takes_storage
                )
                successors.append(replace(successor, is_stop_first=is_stop_first))
                released.append(taken)
        if not successors and withheld.is_empty:
            return None
        handover = ServiceHandover(
            successors=tuple(successors),
            released=combine(released),
            withheld=withheld,
            is_pruned=is_pruned,
            delays_update=self._may_delay(old, successors, combine(released)),
        )
        return _with_routes(handover, old)

    def _replaces(self, old: Service, new: _Candidate) -> bool:
        """Return whether a new service needs the host network or devices of a pruned one."""
        return (
            old.name in self._pruned
            and new.is_new
            and storage.is_same_application(new.spec, old.spec)
            and compete_for_node(old.spec, new.spec, self._tx.all(Node))
        )

    def _is_stop_first(self, old: Service, new: ServiceSpec, *, takes_storage: bool) -> bool:
        if takes_storage:
            return new.update.order is not UpdateOrder.START_FIRST
        tasks = self._tx.tasks_of_service(old.id)
        return old.name in self._pruned and not can_overlap(
            old.spec, new, tasks, self._tx.all(Node)
        )

    def _may_delay(self, old: Service, successors: Sequence[Successor], released: Exposure) -> bool:
        """Return whether a service should keep its previous spec until its successors are ready."""
        if old.name not in self._specs:
            return False
        if any(new.is_stop_first for new in successors):
            return True
        specs = (self._specs[new.name] for new in successors)
        return not released.is_empty and not any(
            compete_for_node(old.spec, spec, self._tx.all(Node)) for spec in specs
        )

    def _find_related(self, exposure: Exposure) -> set[str]:
        """Return the candidates that declare one of these port numbers, hosts or aliases."""
        topics = _list_topics(exposure)
        if exposure.requests:
            topics.add(_ROUTED if ALL_HOSTS in topics else ALL_HOSTS)
        return {name for topic in topics for name in self._by_topic.get(topic, ())}


def _list_topics(exposure: Exposure) -> set[Hashable]:
    numbers = (port.published for port in exposure.ports)
    return {*numbers, *map(host_of, exposure.requests), *exposure.aliases}


def _select(part: Exposure, other: Exposure) -> Exposure:
    """Return the items of `part` that may receive the same traffic as an item of `other`."""
    if part.is_empty or other.is_empty:
        return Exposure()
    hosts, aliases = set(map(host_of, other.requests)), set(other.aliases)
    by_number = {(port.published, port.protocol): port for port in other.ports}
    return Exposure(
        ports=tuple(
            port
            for port in part.ports
            if (same := by_number.get((port.published, port.protocol)))
            if ports_overlap(port, same) or port.host_ip in (item.host_ip for item in other.ports)
        ),
        requests=tuple(
            key
            for key in (part.requests if hosts else ())
            if ALL_HOSTS in hosts or host_of(key) in hosts or host_of(key) == ALL_HOSTS
        ),
        aliases=tuple(alias for alias in part.aliases if alias in aliases),
    )


def _with_routes(handover: ServiceHandover, old: Service) -> ServiceHandover:
    """Add the definitions of the released routes, which the service's next spec does not have."""
    requests, earlier = handover.released.requests, old.handover or ServiceHandover()
    if not requests:
        return handover
    routing = routing_of(old.spec)
    labels, routed = routing.labels, routing.ports
    if not subtract(Exposure(requests=requests), get_declared(old.spec)).is_empty:
        labels, routed = earlier.router_labels, earlier.routed
    since_ns = {claim.requests: claim.since_ns for claim in (*earlier.claims, *old.claims)}
    claims = (
        Claim(requests=key, since_ns=since_ns.get(key, old.created_at_ns)) for key in requests
    )
    return replace(handover, claims=tuple(claims), router_labels=labels, routed=routed)


# The two steps of a service's change.
_APPLIED, _READY = "applied", "ready"


def _with_delays(
    spec: StackSpec, handovers: Mapping[str, ServiceHandover]
) -> dict[str, ServiceHandover]:
    """Clear `delays_update` wherever the successors would in turn wait for the update."""
    waits = {(item.name, _READY): [(item.name, _APPLIED)] for item in spec.services}
    for dependency in spec.dependencies:
        waits.setdefault((dependency.service, _APPLIED), []).append((dependency.on, _READY))
    for name, handover in handovers.items():
        for new in handover.successors:
            if new.is_stop_first:
                waits.setdefault((new.name, _READY), []).append((name, _APPLIED))
    # The members of a group get their specs together.
    for group in find_groups(spec.services):
        for name in group.members:
            waits.setdefault((name, _APPLIED), []).extend((n, _APPLIED) for n in group.members)
    result = dict(handovers)
    for name, handover in handovers.items():
        if not handover.delays_update:
            continue
        if any(new.is_stop_first for new in handover.successors):
            needed = [(new.name, _APPLIED) for new in list_takers(handover)]
        else:
            needed = [(new.name, _READY) for new in handover.successors]
        if (name, _APPLIED) in find_reachable(waits, needed):
            result[name] = replace(handover, delays_update=False)
        else:
            waits.setdefault((name, _APPLIED), []).extend(needed)
    return result
