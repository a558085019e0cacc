"""Determines the handovers of a deploy or rollback. Call it before any new spec is written.

Handovers that need more than one deploy are rejected. Jobs do not count as successors for that,
because a renamed service takes its `pre_start` jobs along, and all of them mount its storage.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence, Set

from skep.domain.base import replace
from skep.domain.checks.service import ports_overlap
from skep.domain.claims import ALL_HOSTS, host_of, list_requests, read_routers
from skep.domain.exposure import combine, find_served, get_declared, list_takers, subtract
from skep.domain.groups import find_groups
from skep.domain.protection import refuse_protected
from skep.domain.rows.handovers import Exposure, PlannedHandover, ServiceHandover, Successor
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import SpecChange, list_on_trial
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate
from skep.domain.spec.order import DependencyGraph, find_reachable
from skep.domain.spec.routing import routing_of
from skep.domain.spec.rules import Claim, key_of
from skep.domain.spec.service import ServiceSpec, StackSpec, UpdateOrder
from skep.domain.storage import writable_storage_of, write_same_storage
from skep.domain.updates import can_overlap, compete_for_node, may_compete
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.handover import storage
from skep.manager.workloads.stacks.core.handover.steps import is_handover_of, pass_on_routes
from skep.manager.workloads.stacks.core.releases.records import list_services

# The topic of all candidates that have routes.
_ROUTED = ()
Handovers = Mapping[str, ServiceHandover]
"""Handovers by the name of the predecessor."""


def plan_deploy(
    tx: Transaction, stack: Stack, spec: StackSpec, pruned: Collection[str], *, is_rollback: bool
) -> tuple[PlannedHandover, ...]:
    """Record the handovers of a deploy that prunes the named services, and return them.

    Raises:
        CallError: A successor would share storage with its predecessor, or is ambiguous, or the
            handovers need more than one deploy.
    """
    storage.remove_abandoned_heirs(tx, spec, list_services(tx, stack.id), pruned)
    services, declared = list_services(tx, stack.id), {item.name for item in spec.services}
    dropped = [service for service in services if service.name not in declared]
    heirs = storage.apply_renames(tx, spec, dropped, pruned)
    planner = _Planner(tx, services, spec, pruned, heirs)
    handovers = _with_delays(spec, {old.name: planner.plan(old) for old in services})
    reject_chains(tx, stack, spec, handovers)
    _reject_storage_exchanges(spec, handovers)
    _write(tx, services, handovers)
    if is_rollback:
        storage.reclaim_volumes(tx, spec)
    else:
        _reject_deadlocks(tx, spec, handovers)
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
    planner = _Planner(tx, services, spec, pruned, {})
    services = [service for service in services if not is_handover_of(service, others)]
    handovers, stopped = {}, []
    for service in services:
        handover = planner.plan(service)
        may_serve = handover.successors and not any(n.is_stop_first for n in handover.successors)
        if service.name not in pruned:
            kept = (new for new in handover.successors if new.is_heir or not new.gains.is_empty)
            handovers[service.name] = replace(handover, successors=tuple(kept))
        elif may_serve and not storage.must_return_storage(tx, spec, service):
            handovers[service.name] = handover
        else:
            stopped.append(replace(service, handover=handover))
    _write(tx, services, handovers)
    for service in stopped:
        pass_on_routes(tx, service)
    return handovers.keys() & set(pruned)


def find_taker(old: ServiceSpec, new: ServiceSpec, changes: Iterable[SpecChange]) -> str:
    """Return a service whose change gains traffic that another gives up from `old` to `new`."""
    lost = subtract(get_declared(old), get_declared(new))
    for change in changes:
        before, after = (
            get_declared(s) if s else Exposure() for s in (change.before, change.after)
        )
        if not _select(subtract(after, before), lost).is_empty:
            return change.name
    return ""


def find_lost_protection(specs: Iterable[ServiceSpec], remaining: Iterable[ServiceSpec]) -> str:
    """Return the name of a spec with a protected route that `remaining` lacks on a served host."""
    declared = combine(map(get_declared, remaining))
    for spec in specs:
        protected = Exposure(requests=list_requests(refuse_protected([routing_of(spec).labels])))
        if protected.requests and not _select(subtract(protected, declared), declared).is_empty:
            return spec.name
    return ""


def _write(tx: Transaction, services: Sequence[Service], handovers: Handovers) -> None:
    for service in services:
        handover = handovers.get(service.name)
        handover = None if handover == ServiceHandover() else handover
        if handover != service.handover:
            tx.update(replace(service, handover=handover))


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
        self._tx, self._pruned, self._heirs = tx, pruned, heirs
        self._specs = {item.name: item for item in spec.services}
        predecessors = [service for service in services if service.handover]
        self._served = {service.name: find_served(service, predecessors) for service in services}
        current = {service.name: service.spec for service in services}
        unfinished = {new.name for old in predecessors for new in old.list_successors()}
        self._new = (self._specs.keys() - current.keys()) | unfinished
        # What each possible successor declares, and the part of that which it does not serve yet.
        self._candidates: dict[str, tuple[Exposure, Exposure]] = {}
        # A stack may have hundreds of services, so they are not compared in pairs.
        self._by_topic: dict[Hashable, list[str]] = {}
        for item in spec.services:
            declared = get_declared(item)
            missing = subtract(declared, self._served.get(item.name, Exposure()))
            if item.name in self._new or not missing.is_empty or item != current[item.name]:
                self._candidates[item.name] = declared, missing
                for topic in (*_list_topics(declared), *((_ROUTED,) if declared.requests else ())):
                    self._by_topic.setdefault(topic, []).append(item.name)

    def plan(self, old: Service) -> ServiceHandover:
        """Return the handover of a service, which is empty if it gives nothing up."""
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
            new, (declared, missing) = self._specs[name], self._candidates[name]
            urgent = subtract(self._find_protection(new), affected)
            gains = _select(subtract(missing, urgent), affected)
            taken = _select(lost, declared)
            if gains.is_empty:
                taken = Exposure(requests=taken.requests)
            successor = Successor(name=name, gains=gains, is_heir=name in heirs)
            takes_storage = successor.is_heir or (
                gives_storage and storage.takes_storage(self._tx, new, old, self._specs)
            )
            is_taker = takes_storage or not gains.is_empty or self._replaces(old, new)
            if is_taker or not taken.is_empty:
                is_stop_first = is_taker and self._is_stop_first(
                    old, new, takes_storage=takes_storage
                )
                successors.append(replace(successor, is_stop_first=is_stop_first))
                released.append(taken)
        if not successors and withheld.is_empty:
            return ServiceHandover()
        handover = ServiceHandover(
            successors=tuple(successors),
            released=combine(released),
            withheld=withheld,
            is_pruned=is_pruned,
            delays_update=self._may_delay(old, successors, combine(released)),
        )
        return _with_routes(handover, old)

    def _find_protection(self, new: ServiceSpec) -> Exposure:
        """Return a service's routes that have middlewares, for the hosts that it already serves.

        If they were withheld, its broader routes would send their requests to its new tasks.
        """
        hosts = set(map(host_of, self._served.get(new.name, Exposure()).requests))
        routers = read_routers(routing_of(new).labels) if hosts else ()
        keys = (key_of(item) for router in routers if router.is_guarded for item in router.requests)
        is_any = ALL_HOSTS in hosts
        return Exposure(
            requests=tuple(key for key in keys if is_any or host_of(key) in {ALL_HOSTS, *hosts})
        )

    def _replaces(self, old: Service, new: ServiceSpec) -> bool:
        """Return whether a new service needs the host network or devices of a pruned one."""
        return (
            old.name in self._pruned
            and new.name in self._new
            and storage.is_same_application(new, old.spec)
            and compete_for_node(old.spec, new, self._tx.all(Node))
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
    """Return the items of `part` that may receive the same traffic as an item of `other`.

    A route for all hosts may protect a path of the other routes, so it never moves without them.
    """
    if part.is_empty or other.is_empty:
        return Exposure()
    hosts, aliases = set(map(host_of, other.requests)), set(other.aliases)
    is_any = bool(hosts) and ALL_HOSTS in hosts.union(map(host_of, part.requests))
    by_number = {(port.published, port.protocol): port for port in other.ports}
    return Exposure(
        ports=tuple(
            port
            for port in part.ports
            if (same := by_number.get((port.published, port.protocol)))
            if ports_overlap(port, same) or port.host_ip in (item.host_ip for item in other.ports)
        ),
        requests=tuple(key for key in part.requests if is_any or host_of(key) in hosts),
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


def _with_delays(spec: StackSpec, handovers: Handovers) -> dict[str, ServiceHandover]:
    """Clear `delays_update` wherever the successors would in turn wait for the update."""
    waits = {(item.name, _READY): [(item.name, _APPLIED)] for item in spec.services}
    for dependency in spec.dependencies:
        waits.setdefault((dependency.service, _APPLIED), []).append((dependency.on, _READY))
    for name, handover in handovers.items():
        for new in handover.successors:
            if new.is_stop_first:
                names = (name, *(taker.name for taker in list_takers(handover)))
                waits.setdefault((new.name, _READY), []).extend((n, _APPLIED) for n in names)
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


def reject_chains(view: View, stack: Stack, spec: StackSpec, planned: Handovers) -> None:
    """Raise CallError if a handover adds a service to an unfinished one.

    A deploy may continue an unfinished handover, or reverse it. Call this before `planned` is
    recorded.
    """
    updates = list_on_trial(view.releases_of(stack.id))
    unfinished = find_unfinished(view, stack, updates)
    removed = {name for update in updates for name in update.removed}
    changed = {name for update in updates for name in update.list_names()}
    for old, new in _list_pairs(spec, planned):
        # After a switch, any service that the release has changed may have been the predecessor.
        is_successor = old in unfinished and old not in removed
        is_reversed = new.name in (changed if is_successor else removed)
        if (old in unfinished) != (new.name in unfinished) and not is_reversed:
            number = unfinished.get(old) or unfinished[new.name]
            raise failed_precondition(
                f"service {new.name!r} cannot take over from {old!r} during the unfinished "
                f"handover of revision {number}; let that release finish, deploy a fix that keeps "
                f"its service names, or roll it back (see: skep why -p {stack.name})"
            )


def _reject_storage_exchanges(spec: StackSpec, planned: Handovers) -> None:
    """Raise CallError if a service is in two handovers of storage: a split, merge or swap."""
    moves: dict[str, str] = {}
    for old, new in _list_pairs(spec, planned):
        if planned[old].gives_storage_to(new):
            move = f"from {old!r} to {new.name!r}"
            if other := moves.get(old) or moves.get(new.name):
                raise failed_precondition(
                    f"storage would move {other} and {move}, but one release cannot split, merge "
                    "or swap storage; use a separate deploy for each move or rename"
                )
            moves[old] = moves[new.name] = move


def _reject_deadlocks(view: View, spec: StackSpec, handovers: Handovers) -> None:
    """Raise CallError if a handover and a dependency, which rollbacks ignore, await each other."""
    graph = DependencyGraph(spec.dependencies)
    for old, new in _list_pairs(spec, handovers):
        first = {item.name for item in handovers[old].successors if item.is_stop_first} - {new.name}
        if first and (awaited := graph.find_dependencies(new.name) & {old, *first}):
            raise failed_precondition(
                f"service {old!r} cannot be split into {min(first)!r} and {new.name!r} in one "
                f"release, because {new.name!r} depends on {min(awaited)!r}; hand over to one "
                "service per deploy, or deploy once without that dependency"
            )
    specs = {item.name: item for item in spec.services}
    for giver in spec.services:
        current = view.named(Service, giver.name)
        if current is None or not writable_storage_of(old_spec := current.spec):
            continue
        for taker in (specs[n] for n in sorted(graph.find_dependencies(giver.name) & specs.keys())):
            if storage.takes_over(view, taker, old_spec) and not write_same_storage(giver, taker):
                raise failed_precondition(
                    f"service {taker.name!r} takes over storage from {giver.name!r}, which depends "
                    "on it and would keep writing until then; deploy once without that dependency"
                )


def find_unfinished(view: View, stack: Stack, updates: Sequence[StackUpdate]) -> dict[str, int]:
    """Return the services in unfinished handovers, each with the revision that started it."""
    handovers = {row.name: row.handover for row in list_services(view, stack.id) if row.handover}
    changes = [change for update in updates for change in update.services]
    numbers = {change.name: change.revision for change in changes if change.revision}
    unfinished = {}
    # A predecessor that has stopped or given everything up no longer names its successors.
    if any(_has_left(view.named(Service, name)) for update in updates for name in update.removed):
        created = (change.name for change in changes if change.before is None)
        unfinished = {name: numbers.get(name, stack.revision) for name in created}
    for old, new in _list_pairs(stack.spec, handovers):
        unfinished[old] = unfinished[new.name] = numbers.get(new.name, stack.revision)
    return unfinished


def _has_left(old: Service | None) -> bool:
    if old is None or old.is_removing:
        return True
    return old.handover is not None and not old.handover.withheld.is_empty


def _list_pairs(spec: StackSpec, handovers: Handovers) -> Iterator[tuple[str, Successor]]:
    jobs = {item.name for item in spec.services if item.mode.is_job}
    for old in sorted(handovers):
        yield from ((old, new) for new in list_takers(handovers[old]) if new.name not in jobs)
