"""Orchestration of several services concurrently."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import CreateServiceRequest, UpdateServiceRequest
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Cluster, Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Resources, ServiceSpec
from skep.manager.api.control.core import services
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.allocator.actor import Allocator
from skep.manager.orchestration.orchestrator.actor import Orchestrator
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.scheduler.actor import Scheduler
from skep.manager.workloads.stacks.core.releases.progress import handle_failure
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.trace.support.life import GIB
from tests.trace.support.stage import spec
from tests.unit.manager.build import node, service
from tests.unit.manager.build import task as new_task
from tests.unit.manager.fake_raft import FakeRaft

NAMES = ("a", "b")
REPORTED = {
    DesiredState.READY: TaskState.READY,
    DesiredState.RUNNING: TaskState.RUNNING,
    DesiredState.SHUTDOWN: TaskState.SHUTDOWN,
}


def spec_reserving(name: str, gibs: int) -> ServiceSpec:
    reservations = Resources(memory_bytes=gibs * GIB)
    return spec(name, replicas=1, image=f"{gibs}", reservations=reservations)


def simulate_workers(tx: Transaction) -> None:
    """Move each assigned task to its desired state, as a worker would."""
    for task in tuple(tx.all(Task)):
        state = REPORTED.get(task.desired_state)
        is_ahead = task.status.state is TaskState.RUNNING and state is TaskState.READY
        if task.node_id is None or task.is_terminal or state is None or is_ahead:
            continue
        healthy_at_ns = tx.now_ns if state is TaskState.RUNNING else task.healthy_at_ns
        finished_at_ns = tx.now_ns if state is TaskState.SHUTDOWN else None
        status = replace(task.status, state=state, error="")
        tx.update(
            replace(task, status=status, healthy_at_ns=healthy_at_ns, finished_at_ns=finished_at_ns)
        )


@pytest.mark.slow
def test_update_does_not_stop_task_for_capacity_that_another_update_takes() -> None:
    """The node has capacity for only one of the two larger revisions."""

    async def body(env: Env) -> None:
        async def wait(times: int) -> None:
            for _ in range(times):
                await store.update(simulate_workers)
                await env.clock.sleep(0.2)

        def create(tx: Transaction) -> None:
            tx.create(Cluster(id="c1"))
            host = node("n1")
            description = replace(host.description, memory_bytes=8 * GIB)
            tx.create(replace(host, id=NodeId("n1"), description=description))
            for name in NAMES:
                request = CreateServiceRequest(request_id="r", spec=spec_reserving(name, 1))
                services.create_service(tx, request, env.ids.new_id)

        def update(tx: Transaction) -> None:
            for name in NAMES:
                request = UpdateServiceRequest(
                    request_id="r", ref=name, spec=spec_reserving(name, 5)
                )
                services.update_service(tx, request, env.ids.new_id)

        store = Store(env)
        FakeRaft(store)
        await store.update(create)
        actors = (
            Orchestrator(env, key_queue("a"), store, 1, on_failure=handle_failure),
            Allocator(env, key_queue("b"), store, 1),
            Scheduler(env, key_queue("c"), store, 1),
        )
        loops = [env.spawn(type(actor).__name__, actor.run()) for actor in actors]
        await wait(10)
        await store.update(update)
        await wait(30)
        running = {
            task.service_name
            for task in store.tables.all(Task)
            if task.status.state is TaskState.RUNNING
        }
        assert running == set(NAMES)
        for loop in loops:
            loop.cancel()
        await asyncio.wait(loops)

    in_simulation(body, seeds=range(5))


def test_services_of_lost_node_are_reconciled_first() -> None:
    async def body(env: Env) -> None:
        def create(tx: Transaction) -> None:
            tx.create(node("n1"))
            tx.create(service("s1", "a"))
            tx.create(service("s2", "b"))
            tx.create(new_task("t1", TaskState.RUNNING, service_id="s2", node_id="n1"))

        def change(tx: Transaction) -> None:
            changed = tx.get(Service, "s1")
            assert changed is not None
            tx.update(replace(changed, spec=replace(changed.spec, replicas=2)))

        store = Store(env)
        FakeRaft(store)
        await store.update(create)
        orchestrator = Orchestrator(
            env, key_queue("orchestrator"), store, 1, on_failure=handle_failure
        )
        await orchestrator.started()
        orchestrator.mailbox.take_waiting(9)
        await store.update(change)
        await store.update(lambda tx: tx.update(node("n1", state=NodeState.DOWN)))
        assert orchestrator.mailbox.take_waiting(9) == ["s2", "s1"]

    in_simulation(body)


def test_a_new_service_has_its_ports_when_it_is_first_written() -> None:
    async def body(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        await Allocator(env, key_queue("allocator"), store, 1).started()
        await store.update(lambda tx: tx.create(service()))
        [created] = store.tables.all(Service)
        assert created.ports == ()

    in_simulation(body)


def test_plan_is_not_reused_if_it_depends_on_other_services() -> None:
    tables, web = Tables(), service()
    for row in (node("n1"), web, new_task("t1", TaskState.RUNNING, node_id="n1")):
        tables.put(row)
    before, after = read_snapshot(tables, web, 1), read_snapshot(tables, web, 2)
    assert after.can_reuse_plan(before)
    before.has_capacity(NodeId("n1"), before.tasks[0])
    assert not after.can_reuse_plan(before)


def test_plan_is_not_reused_at_an_earlier_time() -> None:
    tables, web = Tables(), service()
    tables.put(web)
    planned = read_snapshot(tables, web, 2)
    assert read_snapshot(tables, web, 2).can_reuse_plan(planned)
    assert not read_snapshot(tables, web, 1).can_reuse_plan(planned)
