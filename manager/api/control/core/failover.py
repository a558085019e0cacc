"""Estimates which services the loss of each node would stop, and for how long.

A service is safe if a replica on another node is available and can keep serving, and if everything
that it depends on is safe. Otherwise it recovers by itself if there is a quorum, its image has
another copy, and the scheduler's filters accept another node. Restart policies do not matter,
because the replacement of a lost task is not a restart.

Whatever is uncertain is reported as unknown. That includes the nodes that remain when the work
limit is reached, since the leader does nothing else during an estimate.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from skep.domain.base import SECOND_NS, NodeId, ServiceId, TaskId, replace
from skep.domain.groups import owner_of
from skep.domain.ingress import is_router
from skep.domain.messages.failover import (
    FailoverEstimate,
    OutageCause,
    OutageRecovery,
    PredictedOutage,
)
from skep.domain.messages.managers import ListManagersResponse, ManagerRole
from skep.domain.rows.images import Image, builtin_images, image_id
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.pool import PING_TIMEOUT_S, POOL_ID, StoragePool
from skep.domain.rows.stacks import Stack
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SHARED
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.liveness import (
    PERIOD_S,
    fencing_delay_s,
    node_timeout_s,
)
from skep.manager.orchestration.orchestrator.core.slots import may_get_traffic
from skep.manager.orchestration.scheduler.core.budget import count_steps
from skep.manager.orchestration.scheduler.core.filters import Rejections, first_failed_filter
from skep.manager.orchestration.scheduler.core.load import NodeLoad, loads_by_node
from skep.manager.orchestration.scheduler.core.members import find_root_task
from skep.manager.orchestration.scheduler.core.place import count_loads
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.orchestration.storage.core.pool import is_healed
from skep.manager.workloads.images.core.registry import address_of

# A step takes about a microsecond. A leader that blocks for half a second loses leadership.
STEPS_LIMIT = 150_000
_ROW_STEPS, _FILTER_STEPS, _READ_STEPS, _STORAGE_STEPS = 4, 12, 30, 100
# An election, and the heartbeat period that a new leader adds to the silence of each node.
NEW_LEADER_S = 2.0 + PERIOD_S
# The documented minimum for a `stop-after` that outlasts an election.
OUTLASTS_ELECTION_NS = 15 * SECOND_NS

CAVEAT = (
    "times exclude pulling images and starting tasks; jobs, sleeping services and the relay are "
    "ignored; Skep cannot know whether external storage and registries stay up, whether an "
    "application tolerates losing a replica, or where DNS points (see docs/guides/dns.md)"
)
REMEDIES = {
    OutageCause.NO_OTHER_REPLICA: "run replicas on several nodes; the wait is the node timeout",
    OutageCause.FENCING: "shorten 'x-on-disconnect: stop-after' and 'stop_grace_period'",
    OutageCause.LOCAL_DATA: "use a shared volume, or a database that replicates itself",
    OutageCause.SHARED_STORAGE: "keep three storage nodes up and in sync",
    OutageCause.STORAGE_TIMEOUT: "none is needed; file operations wait, and then continue",
    OutageCause.IMAGE: "push the image to a registry that the other nodes can pull from",
    OutageCause.PLACEMENT: "add a suitable node, or relax the constraints and reservations",
    OutageCause.CAPACITY: "other replacements may take the room; add capacity, or reserve less",
    OutageCause.QUORUM: "keep three managers up; without a quorum, tasks are fenced, not replaced",
    OutageCause.ELECTION: "set 'x-on-disconnect: stop-after' to at least 15s",
    OutageCause.DEPENDENCY: "fix the outage of the service that is named",
    OutageCause.ROUTER: "run the ingress router on several nodes",
}

_AUTOMATIC, _UNKNOWN, _MANUAL = _BEST_FIRST = tuple(OutageRecovery)


class _Outage(NamedTuple):
    cause: OutageCause
    recovery: OutageRecovery
    downtime_ns: int = 0
    detail: str = ""


def _severity(outage: _Outage | PredictedOutage) -> tuple[int, int]:
    return _BEST_FIRST.index(outage.recovery), outage.downtime_ns


class _Replica(NamedTuple):
    """A task that may get traffic."""

    task: Task
    spec: ServiceSpec
    is_reliable: bool
    """Whether it is known to serve all kinds of clients."""


class _LimitReached(Exception):
    """The estimate has used all of its steps."""


def estimate_failover(view: View, raft: ListManagersResponse) -> FailoverEstimate:
    """Return what losing each node would stop. `view` must be that of a leader with a quorum."""
    nodes = [node for node in view.all(Node) if node.state is not NodeState.DOWN]
    nodes.sort(key=lambda node: (not node.control_address, node.name))
    outages, safe, examined = list[PredictedOutage](), list[str](), 0
    with contextlib.suppress(_LimitReached):
        estimator = _Estimator(view, raft)
        for node in nodes:
            rows = _group_outages(node, estimator.list_outages(node))
            outages += rows
            safe += () if rows else (node.name,)
            examined += 1
    return FailoverEstimate(
        outages=tuple(sorted(outages, key=_severity, reverse=True)),
        safe_nodes=tuple(safe),
        unknown_nodes=tuple(node.name for node in nodes[examined:]),
        caveat=CAVEAT,
    )


def _group_outages(node: Node, outages: dict[str, _Outage]) -> list[PredictedOutage]:
    names: dict[_Outage, list[str]] = {}
    # This order puts causes before their effects.
    for name, outage in outages.items():
        names.setdefault(outage, []).append(name)
    return [
        PredictedOutage(
            node=node.name,
            services=tuple(sorted(services)),
            remedy=REMEDIES[outage.cause],
            **outage._asdict(),
        )
        for outage, services in names.items()
    ]


class _Estimator:
    """The state of one estimate. Its methods raise `_LimitReached`."""

    def __init__(self, view: View, raft: ListManagersResponse) -> None:
        self._view = view
        self._raft = raft
        self._steps = 0
        rows = view.count(Node) + view.count(Service) + view.count(Task) + view.count(Volume)
        self._spend(_ROW_STEPS * rows)
        self._nodes = {node.id: node for node in view.all(Node)}
        self._reader = RequirementsReader(view)
        self._loads = loads_by_node(self._nodes)
        self._counted: set[NodeId] = set()
        self._read: set[ServiceId] = set()
        self._claims: dict[NodeId, dict[TaskId, _Claim]] = {}
        self._places = VolumeLocations(view.all(Volume), self._loads)
        self._services = {row.name: row for row in view.all(Service) if row.one_off is None}
        self._replicas: dict[str, list[_Replica]] = {}
        self._names_by_node: dict[NodeId | None, dict[str, None]] = {}
        reliable = {n.id for n in self._nodes.values() if n.is_responsive and not n.is_isolated}
        for name, service in self._services.items():
            for task in view.tasks_of_service(service.id):
                if may_get_traffic(task) and not task.run:
                    spec = spec_of(view, service.id, task.revision) or service.spec
                    is_stable = task.node_id in reliable and not service.is_canary_task(task)
                    replica = _Replica(task, spec, is_stable and task.is_available)
                    self._replicas.setdefault(name, []).append(replica)
                    self._names_by_node.setdefault(task.node_id, {})[name] = None

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > STEPS_LIMIT:
            raise _LimitReached

    def list_outages(self, node: Node) -> dict[str, _Outage]:
        """Return the outage of each service that the loss of a node would stop."""
        voters = [row for row in self._raft.managers if row.role is not ManagerRole.LEARNER]
        remaining = sum(row.is_reachable and row.node_id != node.id for row in voters)
        loss = _Loss(
            node,
            has_quorum=remaining > len(voters) // 2,
            is_leader=node.id == self._raft.leader_id,
            storage=self._find_storage_outage(node),
        )
        is_contained = loss.has_quorum and not loss.is_leader and loss.storage is None
        names = self._names_by_node.get(node.id, {}) if is_contained else self._replicas
        outages = {name: self._find_outage(loss, self._replicas[name]) for name in names}
        return self._add_dependents({name: row for name, row in outages.items() if row})

    def _find_storage_outage(self, node: Node) -> _Outage | None:
        pool = self._view.get(StoragePool, POOL_ID)
        if pool is None or all(brick.node_id != node.id for brick in pool.bricks):
            return None
        if len(pool.bricks) == 1:
            return _Outage(OutageCause.SHARED_STORAGE, _MANUAL, detail="it has the only copy")
        if any(lost.node_id != node.id for lost in pool.lost):
            return _Outage(OutageCause.SHARED_STORAGE, _MANUAL, detail="another node is lost")
        if not is_healed(pool, self._nodes):
            return _Outage(OutageCause.SHARED_STORAGE, _UNKNOWN, detail="the copies may differ")
        return _Outage(OutageCause.STORAGE_TIMEOUT, _AUTOMATIC, PING_TIMEOUT_S * SECOND_NS)

    def _find_outage(self, loss: _Loss, replicas: Sequence[_Replica]) -> _Outage | None:
        """Return the outage of a service's best replica, or None if one keeps serving."""
        outages, lost, others = list[_Outage](), list[_Replica](), list[_Outage]()
        for replica in replicas:
            self._spend(_ROW_STEPS + len(replica.spec.task.run.mounts))
            threat = loss.find_threat(replica.spec)
            if replica.task.node_id == loss.node.id:
                lost.append(replica)
            elif threat is not None:
                (outages if replica.is_reliable else others).append(threat)
            elif replica.is_reliable:
                return None
        outages += (_select_worst(self._list_delays(loss, replica)) for replica in lost)
        return min(outages or others, key=_severity, default=None)

    def _list_delays(self, loss: _Loss, replica: _Replica) -> Iterator[_Outage | None]:
        """Yield everything that delays or prevents the replacement of a lost task."""
        if not loss.has_quorum:
            yield _Outage(OutageCause.QUORUM, _MANUAL)
            return
        yield self._find_placement_outage(loss, find_root_task(self._view, replica.task))
        yield self._find_image_outage(loss, replica)
        yield loss.storage if _uses_pool(replica.spec) else None
        timeout_s = node_timeout_s(self._view, loss.node.id)
        fencing_s = fencing_delay_s(replica.spec.task) or 0.0
        cause = OutageCause.FENCING if fencing_s > timeout_s else OutageCause.NO_OTHER_REPLICA
        downtime_s = max(timeout_s, fencing_s) + (NEW_LEADER_S if loss.is_leader else 0.0)
        yield _Outage(cause, _AUTOMATIC, round(downtime_s) * SECOND_NS)

    def _find_image_outage(self, loss: _Loss, replica: _Replica) -> _Outage | None:
        run = replica.spec.task.run
        is_unresolved = self._services[replica.task.service_name].image_problem
        if run.container.pull_policy is PullPolicy.NEVER or (
            is_unresolved and not run.image_digest
        ):
            return _Outage(OutageCause.IMAGE, _UNKNOWN, detail="other nodes may not have it")
        for name in builtin_images(replica.spec):
            self._spend(_READ_STEPS)
            image = self._view.get(Image, image_id(name.repository, name.digest))
            ids = {copy.node_id for copy in image.copies if copy.is_complete} if image else set()
            holders = (self._nodes.get(node_id) for node_id in ids - {loss.node.id})
            if not any(node and address_of(node) for node in holders):
                return _Outage(OutageCause.IMAGE, _MANUAL, detail="no other node has a copy")
        return None

    # ----------------------------------------------------------------------------- placement

    def _find_placement_outage(self, loss: _Loss, task: Task) -> _Outage | None:
        """Return why the replacement of a task, with its group, may get no node.

        Replacements are placed in no fixed order. One is certain to get a node only if there are
        too few others to fill all nodes that suit it.
        """
        if task.pinned_node_id is not None:
            return _Outage(OutageCause.PLACEMENT, _MANUAL, detail="global tasks do not move")
        if (requirements := self._read_requirements(task)) is None:
            return _Outage(OutageCause.PLACEMENT, _UNKNOWN)
        if requirements.nodes is not None and requirements.nodes <= {loss.node.id}:
            return _Outage(OutageCause.LOCAL_DATA, _MANUAL)
        everyone = requirements, *requirements.companions
        rules = (rule for member in everyone for rule in member.spec.placement.affinity)
        if any(rule.is_same and rule.is_required for rule in rules):
            return _Outage(OutageCause.PLACEMENT, _UNKNOWN, detail="it follows another service")
        claim = _sum_claims(requirements)
        claims = self._list_claims(loss.node) if any(claim) else {}
        self._spend(len(claims))
        rivals = _Rivals([other for task_id, other in claims.items() if task_id != task.id])
        rejections, absorbed = Rejections(), 0
        for load in self._iter_loads(requirements, loss.node):
            if (failed := first_failed_filter(load, requirements)) is not None:
                rejections.add(failed)
            elif (absorbed := absorbed + rivals.count_to_fill(load, claim)) > rivals.count:
                return None
        if absorbed:
            return _Outage(OutageCause.CAPACITY, _UNKNOWN)
        return _Outage(OutageCause.PLACEMENT, _MANUAL, detail=rejections.explain())

    def _read_requirements(self, task: Task) -> TaskRequirements | None:
        """Return a task's requirements, restricted to the nodes that its storage allows."""
        is_first = task.service_id not in self._read
        self._read.add(task.service_id)
        requirements, effort = self._reader.read(task), self._places.effort
        if requirements is None:
            return None
        steps = _READ_STEPS * (1 + len(requirements.members)) + count_steps(requirements)
        if is_first and (count_steps(requirements) or requirements.affinity):
            # Storage and affinity rules are related to those of the other services.
            steps += _STORAGE_STEPS + len(self._services) // 2
        requirements = self._places.restrict(requirements)
        self._spend(steps + self._places.effort - effort)
        return requirements

    def _iter_loads(self, requirements: TaskRequirements, lost: Node) -> Iterator[NodeLoad]:
        """Yield the other nodes that a task may use, and pay for filtering each."""
        steps = _FILTER_STEPS * (1 + len(requirements.members)) + count_steps(requirements)
        if rules := self._reader.find_rules(requirements.task.service_id):
            steps += rules.count_steps(requirements.task)
        for node_id in self._loads if requirements.nodes is None else sorted(requirements.nodes):
            if node_id == lost.id:
                continue
            self._spend(steps)
            if node_id not in self._counted:
                tasks = list(self._view.tasks_of_node(node_id))
                self._spend(_FILTER_STEPS * len(tasks))
                count_loads(self._loads, tasks, self._reader.without_storage, now_ns=0)
                self._counted.add(node_id)
            yield self._loads[node_id]

    def _list_claims(self, node: Node) -> dict[TaskId, _Claim]:
        """Return what the replacements of a node's tasks may take on other nodes."""
        if node.id not in self._claims:
            claims = self._claims[node.id] = {}
            for task in self._view.tasks_of_node(node.id):
                is_fixed = task.owner_task_ids or task.pinned_node_id
                is_replaced = task.is_wanted and not (task.is_terminal or is_fixed)
                row = self._read_requirements(task) if is_replaced else None
                if row is None or not any(claim := _sum_claims(row)):
                    continue
                # Other replacements can change where affinity rules are met.
                row = replace(row, affinity=None)
                if not all(first_failed_filter(load, row) for load in self._iter_loads(row, node)):
                    claims[task.id] = claim
        return self._claims[node.id]

    # -------------------------------------------------------------------------- dependencies

    def _add_dependents(self, direct: dict[str, _Outage]) -> dict[str, _Outage]:
        """Give each service the worst outage of itself and of all that it depends on.

        As in `boot_order`, a dependency that is not running, such as a job, stands for its own.
        """
        outages: dict[str, _Outage] = {}
        for origin in sorted(direct, key=lambda name: _severity(direct[name]), reverse=True):
            if origin in outages:
                continue
            outage = outages[origin] = direct[origin]
            for name in (pending := [origin]):
                self._spend(_ROW_STEPS * (1 + len(self._dependents.get(name, ()))))
                detail = name if name in self._replicas else outages[name].detail
                for dependent, cause in self._dependents.get(name, ()):
                    if dependent in outages:
                        continue
                    own = direct.get(dependent)
                    inherited = outage._replace(cause=cause, detail=detail)
                    outages[dependent] = _select_worst((own, inherited))
                    pending.append(dependent)
        return {name: outage for name, outage in outages.items() if name in self._replicas}

    @functools.cached_property
    def _dependents(self) -> dict[str, list[tuple[str, OutageCause]]]:
        edges: dict[str, list[tuple[str, OutageCause]]] = {}
        for stack in self._view.all(Stack):
            self._spend(1 + len(stack.spec.dependencies))
            for row in stack.spec.dependencies:
                if row.is_required:
                    edges.setdefault(row.on, []).append((row.service, OutageCause.DEPENDENCY))
        routers = [name for name, row in self._services.items() if is_router(row.spec)]
        for name, service in self._services.items():
            self._spend(_ROW_STEPS + len(service.spec.labels) + len(service.spec.routes))
            if owner := owner_of(service.spec):
                # An instance of a group serves, and is replaced, as a whole.
                edges.setdefault(owner, []).append((name, OutageCause.DEPENDENCY))
                edges.setdefault(name, []).append((owner, OutageCause.DEPENDENCY))
            for router in routers if routers and routing_of(service.spec).labels else ():
                edges.setdefault(router, []).append((name, OutageCause.ROUTER))
        return edges


class _Loss(NamedTuple):
    """The loss of a node, and its effects on the rest of the cluster."""

    node: Node
    has_quorum: bool
    is_leader: bool
    storage: _Outage | None

    def find_threat(self, spec: ServiceSpec) -> _Outage | None:
        """Return what would stop a task on another node, if anything."""
        storage = self.storage if self.storage and _uses_pool(spec) else None
        stop_after_ns = spec.task.stop_after_disconnect_ns
        if stop_after_ns is not None and not self.has_quorum:
            return _Outage(OutageCause.QUORUM, _MANUAL)
        if stop_after_ns is not None and self.is_leader and stop_after_ns < OUTLASTS_ELECTION_NS:
            return _select_worst((_Outage(OutageCause.ELECTION, _UNKNOWN), storage))
        return storage


class _Claim(NamedTuple):
    """What a task and its group take away from other tasks."""

    cpu_nano: int
    memory_bytes: int
    has_devices: bool


class _Rivals:
    """The claims of the other tasks that would need a new node at the same time."""

    def __init__(self, claims: Sequence[_Claim]) -> None:
        self.count = len(claims)
        self._cpu_nano = _sum_largest(claim.cpu_nano for claim in claims)
        self._memory_bytes = _sum_largest(claim.memory_bytes for claim in claims)

    def count_to_fill(self, load: NodeLoad, claim: _Claim) -> int:
        """Return the fewest tasks that may leave no room for a claim that fits on a node now."""
        counts = [0 if claim.has_devices else self.count]
        if claim.cpu_nano:
            counts.append(bisect.bisect(self._cpu_nano, load.free_cpu_nano - claim.cpu_nano))
        if claim.memory_bytes:
            spare_bytes = load.free_memory_bytes - claim.memory_bytes
            counts.append(bisect.bisect(self._memory_bytes, spare_bytes))
        return min(counts) + 1


def _sum_largest(amounts: Iterable[int]) -> list[int]:
    """Return the sum of the largest amount, of the largest two, and so on."""
    return list(itertools.accumulate(sorted(amounts, reverse=True)))


def _sum_claims(root: TaskRequirements) -> _Claim:
    members = [member for member in (root, *root.companions) if not member.is_idle]
    return _Claim(
        sum(member.spec.reservations.cpu_nano or 0 for member in members),
        sum(member.spec.reservations.memory_bytes or 0 for member in members),
        any(member.devices is not None for member in members),
    )


def _uses_pool(spec: ServiceSpec) -> bool:
    return any(mount.driver == SHARED for mount in spec.task.run.mounts)


def _select_worst(outages: Iterable[_Outage | None]) -> _Outage:
    """Return the first of the worst outages. There must be one."""
    return max(filter(None, outages), key=_severity)
