"""Random cluster events, as actions that can be taken in any order.

An action that is not currently possible does nothing. At the end all faults are cleared, and the
cluster must converge to the state that its specs describe.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack, closing
from unittest import mock

from skep.domain.base import NodeId, replace
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.service import (
    EndpointMode,
    NetworkSpec,
    PortMode,
    RestartCondition,
    ServiceMode,
    ServiceSpec,
)
from skep.errors import CallError
from skep.manager.orchestration.dispatcher.core.liveness import mark_fenced_tasks
from skep.manager.workloads.resources.core.status import service_view
from tests.trace.support.stage import Stage

NAMES = ("web", "db")
# "one" and "other" share a subnet that is large enough for both services at their peak during an
# update. "far" is allocated a separate subnet.
NETWORKS = {
    "one": NetworkSpec(name="one", subnet="10.9.0.0/27"),
    "other": NetworkSpec(name="other", subnet="10.9.0.0/27"),
    "far": NetworkSpec(name="far"),
}
NODES = ("n1", "n2", "n3")
GIB = 1 << 30
# Longer than any delay, including the wait for a task that does not stop.
LONG_S = 60.0
# The states that workers can report.
REPORTS = tuple(
    state
    for state in TaskState
    if order(state) > order(TaskState.ASSIGNED) and state is not TaskState.ORPHANED
)


class RandomCluster:
    """A cluster driven by random actions.

    `limit` is the number of changes that one pass may write. The services in `global_services` are
    global, regardless of their specs.
    """

    def __init__(self, limit: int, global_services: Collection[str] = ()) -> None:
        self._global_services = global_services
        self._patches = ExitStack()
        for name in ("orchestrator", "allocator", "scheduler"):
            target = f"skep.manager.orchestration.{name}.actor.CHANGES_LIMIT"
            self._patches.enter_context(mock.patch(target, limit))
        self.stage = Stage()
        for node in NODES[:2]:
            self.register(node)
        for network in NETWORKS:
            self.create_network(network)

    def end(self) -> None:
        """Clear all faults, check that the cluster converges, and restore the patched limits."""
        with closing(self):
            self._converge()

    def close(self) -> None:
        """Restore the patched limits."""
        self._patches.close()

    # User actions

    def deploy(self, spec: ServiceSpec) -> None:
        if spec.name in self._global_services:
            spec = replace(spec, mode=ServiceMode.GLOBAL, replicas=1)
        if any(port.mode is PortMode.INGRESS for port in spec.ports):
            # Ingress ports are rejected without a virtual IP.
            spec = replace(spec, endpoint_mode=EndpointMode.VIP)
        try:
            (self.stage.create if self._find(spec.name) is None else self.stage.update)(spec)
        except CallError:
            return  # Port in use, network not found, or service being removed.

    def scale(self, name: str, replicas: int) -> None:
        service = self._find(name)
        if service is not None and not service.is_removing and name not in self._global_services:
            self.stage.update(replace(service.spec, replicas=replicas))

    def roll_back(self, name: str, revision: int | None) -> None:
        service = self._find(name)
        if service is not None and not service.is_removing:
            try:
                self.stage.roll_back(name, revision)
            except CallError:
                return  # No earlier revision, or it refers to something that is gone.

    def remove(self, name: str) -> None:
        if self._find(name) is not None:
            self.stage.remove(name)

    def create_network(self, name: str) -> None:
        if self.stage.network(name) is None:
            self.stage.create_network(NETWORKS[name])

    def remove_network(self, name: str) -> None:
        network = self.stage.network(name)
        if network is not None:
            try:
                self.stage.remove_network(name)
            except CallError:
                return  # A service is using it.

    def show(self) -> None:
        for service in self.stage.store.tables.all(Service):
            service_view(self.stage.store.tables, service)

    def remove_task(self, pick: int) -> None:
        task = self._any_task(pick)
        if task is not None:
            self.stage.remove_task(task.id)

    def restart_task(self, pick: int) -> None:
        task = self._any_task(pick)
        if task is not None:
            self.stage.restart_task(task.id)

    def set_availability(self, node: str, availability: Availability) -> None:
        if NodeId(node) in self.stage.workers:
            self.stage.set_availability(node, availability)

    def label(self, node: str, disk: str) -> None:
        if NodeId(node) in self.stage.workers:
            self.stage.label(node, disk=disk)

    def remove_node(self, node: str) -> None:
        row: Node | None = self.stage.store.tables.get(Node, node)
        if row is not None and row.state is NodeState.DOWN:
            try:
                self.stage.remove_node(node)
            except CallError:
                return  # It may still be running an exclusive task.

    # Node and worker actions

    def register(self, node: str) -> None:
        self.stage.register(node, memory_bytes=4 * GIB)

    def lose_node(self, node: str, is_dead: bool) -> None:
        if NodeId(node) in self.stage.workers:
            (self.stage.kill_node if is_dead else self.stage.mark_down)(node)

    def mark_ended(self, node: str) -> None:
        """Treat a lost node as silent for long enough to have stopped its exclusive tasks."""
        row: Node | None = self.stage.store.tables.get(Node, node)
        if row is not None and row.state is NodeState.DOWN:
            self.stage.store.commit(lambda tx: mark_fenced_tasks(tx, row.id, 2 * LONG_S, 100))

    def work(self) -> None:
        self.stage.work()

    def report(self, pick: int, state: TaskState, is_lost: bool) -> None:
        """Report that a task advanced or exited. Tasks with desired state READY never start."""
        is_start = state in (TaskState.STARTING, TaskState.RUNNING)
        candidates = [
            task
            for task in self.stage.store.tables.all(Task)
            if task.node_id is not None
            and self.stage.can_report(task.node_id)
            and order(self.stage.status(task).state) < min(order(TaskState.COMPLETE), order(state))
            and not (is_start and task.desired_state is DesiredState.READY)
        ]
        if candidates:
            self.stage.report(
                candidates[pick % len(candidates)], state, "so it is", is_lost=is_lost
            )

    def resend(self, node: str, index: int) -> None:
        if NodeId(node) in self.stage.workers:
            self.stage.resend(node, index)

    # Manager actions

    def step(self, name: str) -> None:
        self.stage.step(name)

    def settle(self) -> None:
        self.stage.settle()

    def advance(self, seconds: float) -> None:
        self.stage.advance(seconds)

    def jump_wall(self, seconds: float) -> None:
        self.stage.clock.wall_offset_s += seconds

    def restart(self, name: str) -> None:
        self.stage.restart(name)

    def change_leader(self) -> None:
        self.stage.lead()

    # Checks

    def _find(self, name: str) -> Service | None:
        service: Service | None = self.stage.store.tables.named(Service, name)
        return service

    def _any_task(self, pick: int) -> Task | None:
        tasks = tuple(self.stage.store.tables.all(Task))
        return tasks[pick % len(tasks)] if tasks else None

    def _converge(self) -> None:
        stage = self.stage
        for node in NODES:
            stage.register(node, memory_bytes=100 * GIB)
            stage.set_availability(node, Availability.ACTIVE)
            stage.label(node, disk="ssd")
        for _ in range(10):
            stage.run()
            stage.advance(LONG_S)
        # A paused update needs an operator to retry it.
        for service in tuple(stage.store.tables.all(Service)):
            if not service.is_removing:
                stage.update(service.spec)
        for _ in range(10):
            stage.run()
            stage.advance(LONG_S)
        stage.run()
        before = stage.store.database.version
        stage.lead()
        stage.run()
        assert stage.store.database.version == before, (
            "a new leader made changes to a converged cluster"
        )
        service_ids = set()
        for service in stage.store.tables.all(Service):
            assert not service.is_removing, f"service {service.name} was never removed"
            self._check_converged(service)
            service_ids.add(service.id)
        assert {task.service_id for task in stage.store.tables.all(Task)} <= service_ids
        for network in stage.store.tables.all(Network):
            assert not network.is_removing, f"network {network.name} was never removed"
            assert network.vni is not None, network
        for node in stage.store.tables.all(Node):
            assert node.ingress_address, node
        self._remove_all()

    def _remove_all(self) -> None:
        """Remove all services and networks, and check that only the ingress network remains."""
        stage = self.stage
        for service in tuple(stage.store.tables.all(Service)):
            stage.remove(service.name)
        stage.run()
        stage.advance(LONG_S)
        for network in tuple(stage.store.tables.all(Network)):
            if not network.is_ingress:
                stage.remove_network(network.name)
        stage.run()
        assert [row.name for row in stage.store.tables.all(Network)] == ["ingress"]
        assert not tuple(stage.store.tables.all(Service))
        assert not tuple(stage.store.tables.all(Task))

    def _check_converged(self, service: Service) -> None:
        tables = self.stage.store.tables
        tasks = sorted(tables.tasks_of_service(service.id), key=lambda task: task.created_at_ns)
        # After a rollback, the running task of a slot may not be its latest.
        latest = list({task.slot: task for task in tasks}.values())
        desired = {task.slot: task for task in tasks if task.is_wanted}
        latest = [desired.get(task.slot, task) for task in latest]
        if service.name in self._global_services:
            assert {task.pinned_node_id for task in latest} == set(NODES), latest
        else:
            assert len(latest) == service.spec.replicas, latest
        policy = service.spec.task.restart
        given_up = [task for task in latest if task.is_terminal]
        if policy.condition is RestartCondition.ANY and policy.max_attempts is None:
            assert not given_up, given_up
        for task in tasks:
            is_serving = task in latest and task.status.state is TaskState.RUNNING
            assert is_serving or task.is_terminal, task
        if not given_up:
            view = service_view(tables, service)
            assert view.is_converged, view
