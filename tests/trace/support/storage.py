"""Mounts of each kind of storage, the tasks that use them, and holds on volumes."""

from __future__ import annotations

from typing import Any

from skep.domain.base import VolumeId, replace
from skep.domain.rows.objects import AnonymousMount, Task, Volume
from skep.domain.rows.operations import Operation, OperationKind
from skep.domain.rows.states import TaskState
from skep.domain.spec.order import Condition
from skep.domain.spec.service import Placement
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step, create
from skep.manager.workloads.resources.core import holds
from skep.manager.workloads.resources.core.find import find
from tests.support.ledger import build_ledger, copy_on
from tests.trace.support.stacks import DATA, after, db, deploy
from tests.trace.support.stage import Stage

BIND = Mount(kind=MountKind.BIND, source="/srv/pg", target="/data")
NFS = replace(DATA, driver_options=(("device", ":/pg"), ("o", "addr=nas"), ("type", "nfs")))
PER_SLOT = replace(DATA, source="data-{{.Task.Slot}}")
STORAGE = {"local": DATA, "shared": replace(DATA, driver=SHARED), "bind": BIND}
ORDER = (after("web", "db", Condition.HEALTHY),)


def running(stage: Stage, *names: str) -> list[Task]:
    tasks = (task for name in names for task in stage.tasks(name))
    return [task for task in tasks if task.status.state is TaskState.RUNNING]


def nodes_of(stage: Stage, *names: str) -> set[str | None]:
    return {task.node_id for task in running(stage, *names)}


def on(*constraints: str, **fields: Any) -> Placement:
    return Placement(constraints=constraints, **fields)


def with_retained_volume(stage: Stage, slot: int) -> None:
    """Deploy db with zero replicas, and an anonymous volume on n2 retained from `slot`."""
    deploy(stage, db(1, mounts=(), replicas=0))
    row = Volume(
        id=VolumeId("v"),
        name="retained",
        stack="shop",
        anonymous=AnonymousMount(target="/data", services=("db",), slot=slot),
        ledger=build_ledger(copy_on("n2", "db", slot)),
    )
    stage.store.commit(lambda tx: tx.create(row))


def hold(stage: Stage, name: str = "data", operation: str = "op", **options: Any) -> None:
    def write(tx: Transaction) -> None:
        volume = find(tx, Volume, name)
        if tx.get(Operation, operation) is None:
            create(tx, Operation(id=operation, kind=OperationKind.RESTORE), str)
        Step(tx, operation, str).claim([claims.on_volume(name)])
        holds.hold_volume(tx, volume.id, operation, **options)

    stage.store.commit(write)


def finish(stage: Stage, operation: str = "op") -> None:
    stage.store.commit(lambda tx: Step(tx, operation, str).finish())
