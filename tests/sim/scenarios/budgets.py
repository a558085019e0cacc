"""A clustered application under random updates, rollbacks, restarts, drains, moves and faults.

Each round starts from a complete cluster, requests one or more operations at about the time of a
fault, repairs the fault, and waits for the operations to finish without further help.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random

from skep.client import Cluster
from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import OverrideScope
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    DisruptionBudget,
    FailureAction,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from tests.sim.checkers.budgets import DETECTION_S, Member, MemberModel
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import LEADER_CHECK, READY_CHECK, STOP_CHECK
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.cluster.overlay import Overlay
from tests.sim.environment.world import Scenario, World
from tests.sim.scenarios.returning_nodes import all_converged, inject_fault
from tests.sim.scenarios.updates import start_cluster

STACK = "base"
ROUNDS = 4
SETTLED_WITHIN_S = 100.0
# Shorter than a long fault, which must not count against it.
HEALTHY_DEADLINE_NS = 12 * SECOND_NS
FAULT_S = (8.0, 35.0)


class Operation(enum.Enum):
    """A voluntary disruption."""

    UPDATE = "update"
    BAD_UPDATE = "bad update"
    ROLLBACK = "rollback"
    RESTART = "restart"
    RESTART_TASKS = "restart tasks"
    DRAIN = "drain"
    MOVE = "move"
    FORCED_UPDATE = "forced update"
    INCOMPATIBLE_UPDATE = "an update that fails halfway, and makes every stop unsafe"


RANDOM_OPERATIONS = tuple(Operation)[: tuple(Operation).index(Operation.FORCED_UPDATE)]


class Fault(enum.Enum):
    """An involuntary event."""

    NODE_LOSS = "node loss"
    UNNOTICED_LOSS = "a node is lost just before a replaced member becomes ready"
    LAG = "a member falls behind"
    CRASH = "a member crashes"
    ELECTION = "the members elect another leader"
    FAILOVER = "the leading manager crashes"
    MISCONFIGURATION = "no member is ready until a majority has been replaced"
    ISOLATION = "a member's node reaches the managers, but not the other nodes"
    LATE_RESULT = "the result of a safe-to-stop check is delayed while a member loses its data"


_TEMPORARY_FAULTS = (Fault.NODE_LOSS, Fault.LAG, Fault.CRASH, Fault.ELECTION, Fault.FAILOVER)


@dataclass(frozen=True)
class Layout:
    """How the application is deployed."""

    services: int
    replicas: int
    max_unavailable: int = 1
    parallelism: int = 1
    has_volumes: bool = True
    has_leader: bool = False
    needs_all: bool = False
    has_stop_check: bool = False


ONE_SERVICE = Layout(services=1, replicas=3, has_leader=True)
PARALLEL = Layout(services=1, replicas=3, parallelism=0)
SERVICE_PER_MEMBER = Layout(services=3, replicas=1)
MOVABLE = Layout(1, 5, max_unavailable=2, parallelism=0, has_volumes=False, has_leader=True)
RANDOM_LAYOUTS = (ONE_SERVICE, PARALLEL, SERVICE_PER_MEMBER, MOVABLE)
CLUSTER_READINESS = Layout(services=1, replicas=3, parallelism=0, needs_all=True)
CHECKED = Layout(services=1, replicas=3, has_stop_check=True)
CHECKED_GROUP = Layout(services=3, replicas=1, max_unavailable=2, has_stop_check=True)


@dataclass(frozen=True)
class Round:
    """Operations, and the faults that start `fault_at_s` after them (before them if negative)."""

    operations: tuple[Operation, ...]
    faults: tuple[Fault, ...] = ()
    fault_at_s: float = 0.0
    fault_s: float = FAULT_S[1]


async def budgets(world: World) -> None:
    """Run random rounds on a random layout."""
    rng = world.rng("budget rounds")
    layout = rng.choice(RANDOM_LAYOUTS)
    await scripted(layout, *(_draw_round(rng) for _ in range(ROUNDS)))(world)


def scripted(layout: Layout, *rounds: Round) -> Scenario:
    """Return a scenario that runs the given rounds."""

    async def run(world: World) -> None:
        with errors_are_problems(world):
            cluster = SimCluster(world)
            model = MemberModel(cluster, layout.services * layout.replicas, layout.max_unavailable)
            model.needs_all, model.has_stop_check = layout.needs_all, layout.has_stop_check
            overlay = Overlay()
            if any(Fault.ISOLATION in current.faults for current in rounds):
                for worker in cluster.workers:
                    worker.overlay = overlay
            operator = MemberOperator(cluster, await start_cluster(cluster), model, layout)
            await operator.deploy()
            await operator.settle()
            for current in rounds:
                await operator.run_round(current)

    return run


_UPDATE, _LOSS = (Operation.UPDATE,), (Fault.NODE_LOSS,)
SCRIPTED = {
    "update": scripted(ONE_SERVICE, Round(_UPDATE, fault_s=0.0)),
    "parallel": scripted(PARALLEL, Round(_UPDATE, fault_s=0.0)),
    "group": scripted(SERVICE_PER_MEMBER, Round(_UPDATE, fault_s=0.0)),
    "drains": scripted(ONE_SERVICE, Round((Operation.DRAIN,), fault_s=8.0)),
    "lag": scripted(ONE_SERVICE, Round((Operation.DRAIN,), (Fault.LAG,), -5.0, 12.0)),
    # Two services rarely decide in the same command, so this takes several rounds.
    "group drains": scripted(SERVICE_PER_MEMBER, *6 * [Round((Operation.DRAIN,), fault_s=5.0)]),
    "recent loss": scripted(PARALLEL, Round(_UPDATE, _LOSS, -0.1, 8.0)),
    "long drain": scripted(ONE_SERVICE, Round((Operation.DRAIN, Operation.UPDATE))),
    "loss during update": scripted(PARALLEL, Round(_UPDATE, (Fault.UNNOTICED_LOSS,), 2.5, 8.0)),
    "failover": scripted(PARALLEL, Round(_UPDATE, (Fault.NODE_LOSS, Fault.FAILOVER), -0.5, 10.0)),
    "no quorum": scripted(
        ONE_SERVICE, Round((Operation.FORCED_UPDATE,), (Fault.MISCONFIGURATION,), -5.0, 0.0)
    ),
    "isolation": scripted(ONE_SERVICE, Round((Operation.DRAIN,), (Fault.ISOLATION,), -15.0, 20.0)),
    "unready survivors": scripted(CLUSTER_READINESS, Round(_UPDATE, _LOSS, -8.0, 14.0)),
    "all unready": scripted(CLUSTER_READINESS, Round(_UPDATE, fault_s=0.0)),
    "checked": scripted(CHECKED, Round(_UPDATE, (Fault.FAILOVER,), 3.0, 5.0)),
    "checked group": scripted(CHECKED_GROUP, Round(_UPDATE, fault_s=0.0)),
    "late result": scripted(CHECKED, Round(_UPDATE, (Fault.LATE_RESULT,), -1.0, 24.0)),
    "unsafe rollback": scripted(CHECKED, Round((Operation.INCOMPATIBLE_UPDATE,), fault_s=0.0)),
}
"""Short scenarios that each need one of the safeguards."""


def _draw_round(rng: Random) -> Round:
    return Round(
        operations=tuple(rng.choices(RANDOM_OPERATIONS, k=rng.choice((1, 1, 2, 3)))),
        faults=tuple(rng.sample(_TEMPORARY_FAULTS, k=rng.choice((0, 1, 1, 2)))),
        fault_at_s=rng.uniform(-8.0, 12.0),
        fault_s=rng.uniform(*FAULT_S),
    )


class MemberOperator:
    """Deploys and disrupts the clustered application."""

    def __init__(
        self, cluster: SimCluster, client: Cluster, model: MemberModel, layout: Layout
    ) -> None:
        self._cluster, self._client, self._model, self._layout = cluster, client, model, layout
        self._world = cluster.world
        self._rng = cluster.world.rng("budget operator")
        self._names = [f"db{number}" for number in range(1, layout.services + 1)]
        self._release = 0
        self._constraints: tuple[str, ...] = ()
        self._drained: set[str] = set()

    async def run_round(self, current: Round) -> None:
        self._world.trace.note("operator", str(current))
        self._model.deposed = 0
        self._model.was_lost_before_request = current.fault_at_s < 0
        self._world.after(
            max(current.fault_at_s, 0.0), lambda: self._inject(current.faults, current.fault_s)
        )
        if Fault.LATE_RESULT in current.faults:
            await self._client.update(node_timeout_s=60.0)
        await asyncio.sleep(max(-current.fault_at_s, 0.0))
        for operation in current.operations:
            # A request may be rejected because of an earlier one, or lost in a failover.
            with contextlib.suppress(ClientError):
                await self.request(operation)
        await asyncio.sleep(max(current.fault_at_s + current.fault_s, 0.0))
        await self.activate()
        others = set(current.operations) - {Operation.DRAIN}
        is_good_update = others in ({Operation.UPDATE}, {Operation.FORCED_UPDATE})
        if is_good_update and current.fault_at_s <= 0:
            await self.settle()
            self._check_update(current)
        else:
            await self._repair()

    async def activate(self) -> None:
        """Activate the nodes that were drained."""
        for name in sorted(self._drained):
            await self._client.nodes.update(name, availability=Availability.ACTIVE)
        self._drained.clear()

    async def deploy(self, bad: Bad | None = None) -> None:
        self._release += 1
        services = tuple(with_release(self._spec(n), f"r{self._release}", bad) for n in self._names)
        await self._client.stacks.deploy(StackSpec(name=STACK, services=services))

    async def settle(self) -> None:
        await self._world.eventually(
            "all members are available",
            lambda: self._model.is_settled() and all_converged(self._cluster),
            within_s=SETTLED_WITHIN_S,
        )

    async def _repair(self) -> None:
        """Wait for all updates, and deploy again if a fault or a bad release has paused one."""
        await self._world.eventually(
            "all updates finish",
            lambda: bool(self._states()) and not any(s.is_active for s in self._states()),
            within_s=SETTLED_WITHIN_S,
        )
        if not all_converged(self._cluster):
            await self.deploy()
        await self.settle()

    def _states(self) -> list[UpdateState]:
        leader = self._cluster.leader()
        services = () if leader is None else leader.store.tables.all(Service)
        return [row.update.state if row.update else UpdateState.COMPLETED for row in services]

    def _check_update(self, current: Round) -> None:
        if any(state is not UpdateState.COMPLETED for state in self._states()):
            self._world.problem("violation: a good update failed because it had to wait")
        is_undisturbed = not current.faults and len(current.operations) == 1
        if is_undisturbed and self._layout.has_leader and self._model.deposed != 1:
            self._world.problem(f"violation: an update stopped {self._model.deposed} leaders")

    def _spec(self, name: str) -> ServiceSpec:
        layout = self._layout
        volume = Mount(kind=MountKind.VOLUME, source=name + "-{{.Task.Slot}}", target="/data")
        run = RunSpec(
            command=("db",),
            ready=READY_CHECK,
            leader=LEADER_CHECK if layout.has_leader else None,
            safe_to_stop=STOP_CHECK if layout.has_stop_check else None,
            mounts=(volume,) if layout.has_volumes else (),
            stop_grace_ns=2 * SECOND_NS,
            drain_timeout_ns=0,
        )
        task = TaskSpec(run=run)
        placement = replace(task.placement, constraints=self._constraints)
        policy = UpdatePolicy(
            parallelism=layout.parallelism,
            monitor_ns=SECOND_NS,
            order=UpdateOrder.STOP_FIRST,
            healthy_deadline_ns=HEALTHY_DEADLINE_NS,
        )
        budget = DisruptionBudget(
            max_unavailable=layout.max_unavailable, group="db" if layout.services > 1 else ""
        )
        return ServiceSpec(
            name=name,
            task=replace(task, placement=placement),
            replicas=layout.replicas,
            has_members=layout.has_leader,
            update=replace(policy, failure_action=FailureAction.ROLLBACK),
            rollback=policy,
            # Members, and numbered services with three replicas, have the default budget.
            disruption_budget=None if budget == DisruptionBudget() else budget,
        )

    async def request(self, operation: Operation) -> None:
        members = self._model.list_available()
        machines = sorted({member.worker.name for member in members})
        match operation:
            case Operation.UPDATE | Operation.FORCED_UPDATE | Operation.INCOMPATIBLE_UPDATE:
                await self._update(operation)
            case Operation.BAD_UPDATE:
                await self.deploy(self._rng.choice((Bad.CRASH, Bad.IMAGE, Bad.START)))
            case Operation.ROLLBACK:
                for name in self._names:
                    await self._client.services.rollback(name)
            case Operation.RESTART:
                for name in self._names:
                    await self._client.services.restart(name)
            case Operation.RESTART_TASKS:
                for member in members:
                    await self._client.tasks.restart(member.task.id)
            case Operation.DRAIN:
                await self._drain(self._rng.sample(machines, k=min(len(machines), 3)))
            case Operation.MOVE if not self._layout.has_volumes:
                excluded = self._rng.sample(machines, k=min(len(machines), 3))
                self._constraints = tuple(f"node.hostname != {name}" for name in excluded)
                await self.deploy()

    async def _update(self, operation: Operation) -> None:
        if operation is Operation.INCOMPATIBLE_UPDATE:
            self._model.bad_revision = self._release + 1
        await self.deploy()
        if operation is Operation.INCOMPATIBLE_UPDATE:
            await self._world.eventually(
                "the rollback starts",
                lambda: UpdateState.ROLLBACK_STARTED in self._states(),
                within_s=SETTLED_WITHIN_S,
            )
            await asyncio.sleep(HEALTHY_DEADLINE_NS / SECOND_NS)
            self._model.is_overridden = True
        if operation is not Operation.UPDATE:
            await self._client.budgets.override(OverrideScope.STACK, STACK)

    async def _drain(self, names: Sequence[str]) -> None:
        """Drain several nodes at the same time."""
        self._drained.update(names)
        update = self._client.nodes.update
        await asyncio.gather(*(update(name, availability=Availability.DRAIN) for name in names))

    def _inject(self, faults: Sequence[Fault], duration_s: float) -> None:
        for fault in faults:
            if members := self._model.list_available():
                self._world.trace.fault(fault.name.lower(), "")
                repair = self._start_fault(fault, self._rng.choice(members), duration_s)
                self._world.after(duration_s, repair)

    def _start_fault(self, fault: Fault, member: Member, duration_s: float) -> Callable[[], None]:
        """Start a fault, and return a function that repairs it."""
        match fault:
            case Fault.NODE_LOSS:
                return self._lose_node(member)
            case Fault.UNNOTICED_LOSS:
                self._model.delay_joining(DETECTION_S + 0.1)
                return self._lose_node(member)
            case Fault.ISOLATION:
                return self._isolate(member)
            case Fault.LATE_RESULT:
                # The first requests are withdrawn while the update waits for heartbeats.
                member.recovers_at = self._world.now() + duration_s / 4
                self._model.on_safe = partial(self._delay_result, duration_s)
            case Fault.LAG:
                member.ready_at = self._world.now() + duration_s
            case Fault.CRASH:
                member.worker.host.crash(member.task.id)
            case Fault.MISCONFIGURATION:
                self._model.break_quorum()
            case Fault.ELECTION:
                self._model.elect()
            case Fault.FAILOVER if (leader := self._cluster.leader()) is not None:
                return inject_fault(self._world, self._world.nodes[leader.config.node_id], "kill")
        return lambda: None

    def _isolate(self, member: Member) -> Callable[[], None]:
        name, overlay = member.worker.name, member.worker.overlay
        assert overlay is not None
        overlay.blocked = {(w.name, name) for w in self._cluster.workers if w.name != name}
        self._model.lost.add(name)

        def repair() -> None:
            overlay.blocked.clear()
            self._model.lost.discard(name)

        return repair

    def _delay_result(self, duration_s: float, checked: Member) -> None:
        self._model.on_safe = lambda _: None
        self._world.after(duration_s / 2, inject_fault(self._world, checked.worker.agent, "cut"))
        peer = next(member for member in self._model.list_available() if member is not checked)
        peer.recovers_at = self._world.now() + duration_s

    def _lose_node(self, member: Member) -> Callable[[], None]:
        heal = inject_fault(self._world, member.worker.agent, "cut")
        self._model.lost.add(member.worker.name)

        def repair() -> None:
            heal()
            self._model.lost.discard(member.worker.name)

        return repair
