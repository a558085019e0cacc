"""User ids of stacks."""

from __future__ import annotations

import asyncio
from functools import partial

from skep.domain.base import NodeId, ServiceId, StackId, TaskId, VolumeId, pairs
from skep.domain.rows.objects import (
    TASK_UIDS,
    Cluster,
    Revision,
    Service,
    Task,
    TaskStatus,
    TaskUser,
    Volume,
    VolumeLocation,
    revision_id,
)
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import DOCKER, PROCESS, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import SHARED
from skep.manager.allocator.actor import Allocator
from skep.manager.allocator.core.users import UserAllocator, unused_users
from skep.manager.reconciler.loop import key_queue
from skep.manager.store.core.tables import Tables
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import service
from tests.unit.manager.build import task as new_task
from tests.unit.manager.fake_raft import FakeRaft


class World:
    def __init__(self) -> None:
        self.tables = Tables()

    def uid(
        self,
        service: str,
        stack: str = "",
        engine: str = PROCESS,
        label: str = "",
        owner: str = "",
    ) -> int:
        """The user id of a new task."""
        labels = pairs({STACK_LABEL: label} if label else {})
        spec = ServiceSpec(
            name=service, labels=labels, task=TaskSpec(engine=engine, run=RunSpec(command=("x",)))
        )
        if stack:
            self.tables.put(
                Stack(id=StackId(f"id-{stack}"), name=stack, spec=StackSpec(name=stack))
            )
        row = Service(
            id=ServiceId(service),
            name=service,
            spec=spec,
            stack_id=StackId(f"id-{stack}") if stack else None,
            owner=owner,
        )
        revision = revision_id(row.id, 1)
        self.tables.put(row)
        self.tables.put(Revision(id=revision, service_id=row.id, number=1, spec=spec))
        task = Task(
            id=TaskId("t"),
            service_id=row.id,
            service_name=service,
            revision=1,
            slot=1,
            status=TaskStatus(state=TaskState.PENDING),
        )
        *new, found = UserAllocator(self.tables).allocate(task)
        for user in new:
            self.tables.put(user)
        assert isinstance(found, Task)
        return found.uid

    def users(self) -> set[str]:
        """The stacks that have a user id, and the services without a stack."""
        return {user.id for user in self.tables.all(TaskUser) if "/" in user.id}

    def sweep(self) -> set[str]:
        """Those that are left without unused ones."""
        for user in unused_users(self.tables):
            self.tables.remove(TaskUser, user.id)
        return self.users()


def test_each_stack_has_a_user_id_of_its_own() -> None:
    world = World()
    assert world.uid("shop_web", "shop") == TASK_UIDS[0]
    assert world.uid("shop_db", "shop") == TASK_UIDS[0]
    assert world.uid("bank_web", "bank") == TASK_UIDS[1]
    # Docker's clients name a stack by a label.
    assert world.uid("bank_db", label="bank") == TASK_UIDS[1]
    # A service alone isn't the stack of the same name, nor another service.
    assert world.uid("shop") == TASK_UIDS[2]
    assert world.uid("bank") == TASK_UIDS[3]
    assert len(world.users()) == 4


def test_a_container_needs_none() -> None:
    world = World()
    assert world.uid("shop_web", "shop", DOCKER) == 0
    assert world.tables.count(TaskUser) == 0


def test_a_deployers_user_id_goes_with_the_stacks_last_service_and_volume() -> None:
    """Else each new stack would add a row for good."""
    world = World()
    data = Volume(id=VolumeId("v"), name="shop_data", stack="shop", owner="dora")
    world.tables.put(data)
    first = world.uid("shop_web", "shop", owner="dora")
    world.uid("shop_db", "shop", owner="dora")
    assert world.sweep() == {"stack/shop"}
    world.tables.remove(Service, "shop_web")
    world.tables.remove(Service, "shop_db")
    assert world.sweep() == {"stack/shop"}, "the volume's files are its"
    world.tables.remove(Volume, "v")
    assert world.sweep() == set()
    # A node that was away may still have files of the last one.
    assert world.uid("shop_web", "shop", owner="dora") == first + 1


def test_services_without_a_stack_keep_their_user_id_while_their_volumes_exist() -> None:
    world = World()
    place = VolumeLocation(service_name="web", slot=1, node_id=NodeId("n1"))
    world.tables.put(Volume(id=VolumeId("v"), name="data", locations=(place,)))
    for name in ("web", "db"):
        world.uid(name, owner="dora")
        world.tables.remove(Service, name)
    assert world.sweep() == {"service/web"}
    world.tables.put(Volume(id=VolumeId("v"), name="data", driver=SHARED, owner="dora"))
    assert world.sweep() == {"service/web"}, "nothing says who has used a shared volume"
    world.tables.remove(Volume, "v")
    assert world.sweep() == set()


def test_an_administrators_stack_keeps_its_user_id() -> None:
    """It may have files anywhere on nodes."""
    world = World()
    world.uid("shop_web", "shop")
    world.tables.remove(Service, "shop_web")
    assert world.sweep() == {"stack/shop"}


def test_user_ids_begin_anew_after_the_last_without_those_in_use() -> None:
    world = World()
    world.uid("a")
    world.tables.put(TaskUser(id="last", uid=TASK_UIDS[-1]))
    assert world.uid("b") == TASK_UIDS[1]


def test_no_stack_gets_the_user_id_that_another_has_from_an_earlier_release() -> None:
    """That release didn't note the last one."""
    world = World()
    world.tables.put(TaskUser(id="stack/bank", uid=TASK_UIDS[0]))
    assert world.uid("shop_web", "shop") == TASK_UIDS[1]


def test_the_leader_gives_a_user_id_with_the_first_task_and_takes_it_back() -> None:
    async def body(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        allocator = env.spawn("a", Allocator(env, key_queue("allocator"), store, 1).run())
        spec = ServiceSpec(name="web", task=TaskSpec(engine=PROCESS, run=RunSpec(command=("x",))))
        row = service(spec=spec, owner="dora")

        def create(tx: Transaction) -> None:
            tx.create(Cluster(id="c1", block=32))
            tx.create(row)
            number = revision_id(row.id, 1)
            tx.create(Revision(id=number, service_id=row.id, number=1, spec=spec))
            tx.create(new_task("t1", service_id=row.id))

        await store.update(create)
        await env.clock.sleep(1.0)
        [task] = store.tables.all(Task)
        assert [user.uid for user in store.tables.all(TaskUser) if user.owner == "dora"] == [
            task.uid
        ]
        await store.update(partial(Transaction.remove, kind=Task, id_="t1"))
        await store.update(partial(Transaction.remove, kind=Service, id_=row.id))
        await env.clock.sleep(1.0)
        assert [user.owner for user in store.tables.all(TaskUser)] == [""]
        allocator.cancel()
        await asyncio.wait([allocator])

    in_simulation(body)
