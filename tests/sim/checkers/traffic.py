"""Checks each machine's routing against committed state.

A task *leaves* when the store first records that it must not get new connections. After that, the
names of services, virtual IPs and published ports may route to it only for as long as a netproxy is
allowed to lag. A version that a netproxy has acknowledged must already be in effect. The task's own
names and `members.<service>` last until it exits; see `connectivity`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import NetworkId, ServiceId, TaskId, replace
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.listening import Listening
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import AddressLease, Attachment, Network, Service, Task
from skep.domain.rows.states import TaskState
from skep.explain.instances import is_incomplete
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.workloads.resources.core.readiness import as_alone
from skep.netproxy.endpoint_watcher.core.selector import (
    DIAL_DEADLINE_S,
    LONGEST_BACKOFF_S,
    SILENCE_LIMIT_S,
)
from skep.netproxy.network.core.names import network_of
from tests.sim.cluster.plane import FakePlane, Kernel, targets
from tests.support.canary import is_withheld

NetworkAddress = tuple[NetworkId, str]
"""An address on a network."""

# Time for an election without packet loss, and for applying a few changes in sequence.
SETTLED_S = 4.0
# How far a netproxy that can reach all managers may lag. Its stream may have just broken
# undetected. It then searches for a manager, in the worst case after the maximum backoff, and must
# apply what it receives.
MAX_LAG_S = SILENCE_LIMIT_S + LONGEST_BACKOFF_S + DIAL_DEADLINE_S + SETTLED_S


@dataclass(frozen=True)
class Departure:
    """The time at which a task left, and the version of that command."""

    task_id: TaskId
    at: float
    version: int


@dataclass(frozen=True)
class NetworkState:
    """One machine's current network state."""

    name: str
    kernel: Kernel
    plane: FakePlane
    applied_version: int
    """The version that its netproxy has acknowledged, or 0."""
    quiet_since: float
    """Time since which no fault has kept the netproxy from being up to date."""


class TrafficChecker:
    """Tracks the tasks that have left, and their addresses until these are reused."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._serving: dict[TaskId, Task] = {}
        self._left: dict[TaskId, Departure] = {}
        self._left_places: dict[NetworkAddress, Departure] = {}
        self._vnis: dict[int, NetworkId] = {}
        self._service_names: set[str] = set()
        self._seen: dict[
            str, tuple[tuple[object, ...], frozenset[NetworkAddress], frozenset[TaskId]]
        ] = {}
        self._reported: set[tuple[str, TaskId]] = set()

    # -------------------------------------------------------------------------- committed state

    def applied(self, changes: Sequence[Change], tables: Tables, now: float, version: int) -> None:
        """Check a command that is applied for the first time."""
        for change in changes:
            row = change.row
            match row:
                case Task():
                    self._track_task(row.id, tables, now, version)
                    for peer in tables.tasks_of_service(row.service_id) if row.instance else ():
                        self._track_task(peer.id, tables, now, version)
                    self._forget_reused_by_starting(row.service_id, tables)
                case Service():
                    aliases = (alias for use in row.spec.task.networks for alias in use.aliases)
                    self._service_names.update(map(str.lower, (row.name, *aliases)))
                    for task in tables.tasks_of_service(row.id):
                        self._track_task(task.id, tables, now, version)
                    self._forget_reused_by_starting(row.id, tables)
                    for vip in row.vips:
                        # The address may have belonged to a task before.
                        self._left_places.pop((vip.network_id, vip.address), None)
                case Node():
                    for task in tables.tasks_of_node(row.id):
                        self._track_task(task.id, tables, now, version)
                case Network(vni=int(vni)):
                    self._vnis[vni] = row.id

    def _track_task(self, task_id: TaskId, tables: Tables, now: float, version: int) -> None:
        task = tables.get(Task, task_id)
        service = tables.get(Service, task.service_id) if task is not None else None
        is_open = service is not None and not service.is_removing
        node = tables.get(Node, task.node_id or "") if task is not None else None
        if task is not None and node is not None and node.paces_replacements:
            # It is a backend of last resort.
            task = replace(task, lost_at_ns=None)
        if task is not None and task.is_wanted and task.address_lease is AddressLease.SLOT:
            self._forget_other_services(task, tables)
        if task is not None and is_incomplete(task):
            peers = tables.tasks_of_service(task.service_id, include_extra=True)
            if not any(map(is_serving, peers)):
                # So is an owner that waits for its dependents.
                task = as_alone(task)
        if task is not None and is_serving(task) and is_withheld(tables, task):
            left = self._left.setdefault(task_id, Departure(task_id, now, version))
            self._left_places |= dict.fromkeys(_places(task.attachments), left)
        elif task is not None and is_open and is_serving(task):
            self._serving[task_id] = task
            self._left.pop(task_id, None)
            for place in _places(task.attachments):
                self._left_places.pop(place, None)
        elif task_id in self._serving:
            left = self._left[task_id] = Departure(task_id, now, version)
            for place in _places(self._serving.pop(task_id).attachments):
                self._left_places[place] = left

    def _forget_reused_by_starting(self, service_id: ServiceId, tables: Tables) -> None:
        """Forget who had the addresses of starting tasks, once their service resolves to them.

        A readiness check prevents that, and published ports never lead to a starting task.
        """
        tasks = [t for t in tables.tasks_of_service(service_id) if not is_withheld(tables, t)]
        for task in () if any(map(is_serving, tasks)) else tasks:
            is_resolved = task.status.is_ready or task.status.listening is Listening.AWAITED
            if task.is_wanted and task.status.state is TaskState.STARTING and is_resolved:
                for place in self._left_places.keys() & _places(task.attachments):
                    network = tables.get(Network, place[0])
                    is_ingress = network is not None and network.is_ingress
                    if self._left_places[place].task_id != task.id and not is_ingress:
                        del self._left_places[place]

    def _forget_other_services(self, member: Task, tables: Tables) -> None:
        """Forget who had a member's addresses before, since it has names before it serves."""
        for place in self._left_places.keys() & _places(member.attachments):
            previous = tables.get(Task, self._left_places[place].task_id)
            if previous is None or previous.service_id != member.service_id:
                del self._left_places[place]

    # ---------------------------------------------------------------------------- applied state

    def check(self, network_states: Iterable[NetworkState], now: float) -> None:
        """Check that no machine still routes to a task that left too long ago."""
        for network_state in network_states:
            places, tasks = self._leads(
                network_state.name, network_state.kernel, network_state.plane
            )
            stale = {self._left_places[place]: place for place in places & self._left_places.keys()}
            for left in [*stale, *(self._left[task_id] for task_id in tasks & self._left.keys())]:
                route = stale.get(left, "a port")
                if left.version <= network_state.applied_version:
                    text = f"acknowledged {network_state.applied_version}"
                elif now - max(left.at, network_state.quiet_since) > MAX_LAG_S:
                    text = f"has been fault-free since {network_state.quiet_since:.3f}"
                else:
                    continue
                key = (network_state.name, left.task_id)
                if key not in self._reported:
                    self._reported.add(key)
                    self._fail(
                        f"{network_state.name} {text}, but still routes via {route} to "
                        f"{left.task_id}, which left at {left.at:.3f} in version {left.version}"
                    )

    def find_departure(self, task_id: TaskId) -> Departure | None:
        """Return when a task left, or None if it is serving or has never served."""
        return self._left.get(task_id)

    def routes_to(self, task: Task, network_state: NetworkState) -> list[str]:
        """Describe the routes over which a machine can still reach a task."""
        places = set(_places(task.attachments))
        routes = []
        if task.id in targets(network_state.plane.listeners) | targets(network_state.plane.before):
            routes.append("a port")
        if places & self._named(network_state.kernel):
            routes.append("a name")
        if places & self._planned(network_state.kernel):
            routes.append("a virtual address or an ingress port")
        return routes

    def _leads(
        self, name: str, kernel: Kernel, plane: FakePlane
    ) -> tuple[frozenset[NetworkAddress], frozenset[TaskId]]:
        """Return the addresses and tasks that a machine routes to, cached until its state
        changes.
        """
        state = (kernel.zones, kernel.plan, kernel.before, plane.listeners, plane.before)
        cached = self._seen.get(name)
        # Applied plans are never modified.
        if cached is None or any(a is not b for a, b in zip(cached[0], state, strict=True)):
            places = frozenset(self._named(kernel) | self._planned(kernel))
            tasks = frozenset(targets(plane.listeners) | targets(plane.before))
            cached = self._seen[name] = (state, places, tasks)
        return cached[1], cached[2]

    def _planned(self, kernel: Kernel) -> set[NetworkAddress]:
        places = set()
        for plan in (kernel.plan, kernel.before):
            for (vni, _), backends in plan.vips.items():
                if vni in self._vnis:
                    places |= {(self._vnis[vni], address) for address in backends}
            if plan.ingress is not None:
                ingress = plan.ingress.network_id
                places |= {(ingress, address) for p in plan.ports for address in p.backends}
        return places

    def _named(self, kernel: Kernel) -> set[NetworkAddress]:
        return {
            (network_of(zone_id)[0], address)
            for zone_id, zone in kernel.zones.items()
            for name, record in zone.records.items()
            if name.removeprefix("tasks.") in self._service_names
            for address in record.addresses
        }


def _places(attachments: Iterable[Attachment]) -> list[NetworkAddress]:
    return [(attachment.network_id, attachment.address) for attachment in attachments]


def shared_addresses(
    attached: Mapping[TaskId, AttachRequest], request: AttachRequest
) -> list[TaskId]:
    """Return the attached tasks that share an address with the task being attached."""
    addresses = set(_places(request.attachments))
    return [
        task_id
        for task_id, existing in attached.items()
        if task_id != request.task_id and not addresses.isdisjoint(_places(existing.attachments))
    ]
