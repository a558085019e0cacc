"""Allocation of user IDs to stacks."""

from __future__ import annotations

import asyncio
from functools import partial

from skep.domain.base import ServiceId, StackId, TaskId, VolumeId, pairs
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import (
    TASK_UIDS,
    Cluster,
    Revision,
    Service,
    Task,
    TaskStatus,
    TaskUser,
    Volume,
    revision_id,
)
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import DOCKER, PROCESS, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import SHARED
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.allocator.actor import Allocator
from skep.manager.orchestration.allocator.core.users import UserAllocator, unused_users
from skep.runtime.env import Env
from tests.support.ledger import build_ledger, copy_on
from tests.support.simulated import in_simulation
from tests.unit.manager.build import service
from tests.unit.manager.build import task as new_task
from tests.unit.manager.fake_raft import FakeRaft


class Harness:
    def __init__(self) -> None:
        self.tables = Tables()

    def allocate_uid(
        self,
        service: str,
        stack: str = "",
        engine: str = PROCESS,
        label: str = "",
        owner: str = "",
    ) -> int:
        """Allocate a user ID for a new task and return it."""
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
        self.tables.put(
            Revision(
                id=revision,
                service_id=row.id,
                number=1,
                task_revision=1,
                spec=spec,
                principal=CLUSTER_PRINCIPAL,
            )
        )
        task = Task(
            id=TaskId("t"),
            service_id=row.id,
            service_name=service,
            revision=1,
            slot=1,
            status=TaskStatus(state=TaskState.PENDING),
        )
        *new, allocated = UserAllocator(self.tables).allocate(task)
        for user in new:
            self.tables.put(user)
        assert isinstance(allocated, Task)
        return allocated.uid

    def users(self) -> set[str]:
        """Return the stacks and standalone services that have a user ID."""
        return {user.id for user in self.tables.all(TaskUser) if "/" in user.id}

    def sweep(self) -> set[str]:
        """Remove unused users and return the remaining ones."""
        for user in unused_users(self.tables):
            self.tables.remove(TaskUser, user.id)
        return self.users()


def test_each_stack_gets_a_distinct_uid() -> None:
    harness = Harness()
    assert harness.allocate_uid("shop_web", "shop") == TASK_UIDS[0]
    assert harness.allocate_uid("shop_db", "shop") == TASK_UIDS[0]
    assert harness.allocate_uid("bank_web", "bank") == TASK_UIDS[1]
    # Docker clients identify the stack with a label.
    assert harness.allocate_uid("bank_db", label="bank") == TASK_UIDS[1]
    # A standalone service shares its ID with neither a stack of the same name nor other services.
    assert harness.allocate_uid("shop") == TASK_UIDS[2]
    assert harness.allocate_uid("bank") == TASK_UIDS[3]
    assert len(harness.users()) == 4


def test_container_task_gets_no_uid() -> None:
    harness = Harness()
    assert harness.allocate_uid("shop_web", "shop", DOCKER) == 0
    assert harness.tables.count(TaskUser) == 0


def test_deployer_uid_is_released_with_last_service_and_volume() -> None:
    """Otherwise, every new stack would add a permanent row."""
    harness = Harness()
    data = Volume(id=VolumeId("v"), name="shop_data", stack="shop", owner="dora")
    harness.tables.put(data)
    first = harness.allocate_uid("shop_web", "shop", owner="dora")
    harness.allocate_uid("shop_db", "shop", owner="dora")
    assert harness.sweep() == {"stack/shop"}
    harness.tables.remove(Service, "shop_web")
    harness.tables.remove(Service, "shop_db")
    assert harness.sweep() == {"stack/shop"}, "the user still owns the volume's files"
    harness.tables.remove(Volume, "v")
    assert harness.sweep() == set()
    # A node that was offline may still have files owned by the previous ID.
    assert harness.allocate_uid("shop_web", "shop", owner="dora") == first + 1


def test_services_without_a_stack_keep_their_user_id_while_their_volumes_exist() -> None:
    harness = Harness()
    location = copy_on("n1", "web", 1)
    harness.tables.put(Volume(id=VolumeId("v"), name="data", ledger=build_ledger(location)))
    for name in ("web", "db"):
        harness.allocate_uid(name, owner="dora")
        harness.tables.remove(Service, name)
    assert harness.sweep() == {"service/web"}
    harness.tables.put(Volume(id=VolumeId("v"), name="data", driver=SHARED, owner="dora"))
    assert harness.sweep() == {"service/web"}, "the users of a shared volume are not recorded"
    harness.tables.remove(Volume, "v")
    assert harness.sweep() == set()


def test_admin_stack_keeps_its_uid() -> None:
    """An administrator's stack may own files anywhere on the nodes."""
    harness = Harness()
    harness.allocate_uid("shop_web", "shop")
    harness.tables.remove(Service, "shop_web")
    assert harness.sweep() == {"stack/shop"}


def test_uids_wrap_around_and_skip_ids_in_use() -> None:
    harness = Harness()
    harness.allocate_uid("a")
    harness.tables.put(TaskUser(id="last", uid=TASK_UIDS[-1]))
    assert harness.allocate_uid("b") == TASK_UIDS[1]


def test_uid_in_use_is_not_reused() -> None:
    harness = Harness()
    harness.tables.put(TaskUser(id="stack/bank", uid=TASK_UIDS[0]))
    assert harness.allocate_uid("shop_web", "shop") == TASK_UIDS[1]


def test_leader_allocates_uid_with_first_task_and_releases_it() -> None:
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
            tx.create(
                Revision(
                    id=number,
                    service_id=row.id,
                    number=1,
                    task_revision=1,
                    spec=spec,
                    principal=CLUSTER_PRINCIPAL,
                )
            )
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
