"""A leader that schedules backups to in-memory repositories, and the services that it backs up."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

from skep.domain.base import SECOND_NS, VolumeId, pairs, replace
from skep.domain.messages.backups import RESTIC_ATTRIBUTE, RESTIC_INSTALLED
from skep.domain.messages.catalog import RunBackupRequest
from skep.domain.rows.backups import Backup, BackupDestination, BackupHealth
from skep.domain.rows.objects import Object, Revision, Service, Task, Volume
from skep.domain.rows.operations import CancelOperationRequest, Operation
from skep.domain.rows.states import TaskState
from skep.domain.spec.backups import BackupPolicy, BackupSpec, Retention
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.spec.storage import BACKUP_LABEL, Mount, MountKind
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.operations import api as operations_api
from skep.manager.operations.actor import OperationController
from skep.manager.operations.backups import api
from skep.manager.operations.backups.actor import BackupScheduler
from skep.manager.operations.backups.adapters import backend as adapter
from skep.manager.operations.backups.core.catalog import list_health
from skep.manager.operations.backups.core.coverage import Coverage
from skep.manager.operations.backups.core.settings import get_settings, save_settings
from skep.runtime.env import Env
from tests.support.fake_backups import FakeBackend, FakeSnapshot
from tests.support.ledger import build_ledger, copy_on
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, task
from tests.unit.manager.fake_raft import FakeRaft

HOUR_S = 3600
MANUAL = BackupPolicy(destination="s3", keep=Retention(last=2))
SPEC = BackupSpec(policy=MANUAL)
MOUNT = Mount(kind=MountKind.VOLUME, source="data", target="/data")
DUMP = replace(SPEC, dump="dump db", restore="load")


def volume(*slots: tuple[str, int, str], name: str = "data", **fields: Any) -> Volume:
    locations = tuple(copy_on(node_id, user, slot) for user, slot, node_id in slots)
    row = Volume(id=VolumeId(name), name=name, stack="shop", ledger=build_ledger(*locations))
    return replace(row, **fields)


def database(
    backup: BackupSpec | None = SPEC, name: str = "db", stack: str = "shop", mount: Mount = MOUNT
) -> tuple[Service, Revision, Task]:
    labels = {STACK_LABEL: stack} | {
        BACKUP_LABEL + key: f"{key} {name}" for key in ("before", "after")
    }
    run = RunSpec(command=("serve",), mounts=(mount,), user="nobody")
    spec = ServiceSpec(name=name, labels=pairs(labels), task=TaskSpec(run=run), backup=backup)
    row = service(name, name, spec=spec)
    revision = Revision(
        id=name,
        service_id=row.id,
        number=1,
        task_revision=1,
        spec=spec,
        principal=DEPLOYER_PRINCIPAL,
    )
    return (
        row,
        revision,
        task(name, TaskState.RUNNING, service_id=row.id, service_name=name, node_id="n1"),
    )


class Leader:
    """A store with a running scheduler and operation controller."""

    def __init__(self, env: Env) -> None:
        self.env, self.store, self.backend = env, Store(env), FakeBackend()
        self.view = self.store.tables
        FakeRaft(self.store)
        self.disconnected: set[str] = set()
        self.execs = mock.Mock(env=env, store=self.store, cluster_id="this")
        self.execs.leader.node_id = None
        self.execs.leader.awaits_nodes = lambda: False
        self.execs.leader.dispatcher.session_of = lambda node_id: node_id not in self.disconnected

    def start(self) -> None:
        scheduler = BackupScheduler(adapter.create_context(self.execs, 1), key_queue("backups"))
        self.env.spawn("backups", scheduler.run())
        controller = OperationController(
            self.execs, key_queue("operations"), 1, self.execs.env.now()
        )
        self.env.spawn("operations", controller.run())

    async def request(self, ref: str = "", *, check: bool = False) -> Operation:
        request = RunBackupRequest(request_id="", ref=ref, check=check)
        new_id = self.env.ids.new_id
        return (await self.store.update(lambda tx: api.run_backup(tx, request, new_id))).operations[
            0
        ]

    async def cancel(self, operation: Operation, *, force: bool = False) -> None:
        request = CancelOperationRequest(request_id="", ref=operation.id, force=force)
        new_id = self.env.ids.new_id
        await self.store.update(lambda tx: operations_api.cancel_operation(tx, request, new_id))
        await asyncio.sleep(20)

    def get(self, operation: Operation) -> Operation:
        row = self.view.get(Operation, operation.id)
        assert row is not None
        return row

    async def put(self, *rows: Object, remove: tuple[Object, ...] = ()) -> None:
        def write(tx: Transaction) -> None:
            for row in remove:
                tx.remove(type(row), row.id)
            for row in rows:
                (tx.update if tx.get(type(row), row.id) else tx.create)(row)

        await self.store.update(write)
        await asyncio.sleep(2)

    async def configure(self, **fields: Any) -> None:
        await self.store.update(lambda tx: save_settings(tx, replace(get_settings(tx), **fields)))

    async def back_up(self, count: int = 1, *, check: bool = False) -> None:
        for _ in range(count):
            await self.request(check=check)
            await asyncio.sleep(20)

    async def pass_full_hour(self) -> None:
        await asyncio.sleep(HOUR_S - self.store.wall_ns / SECOND_NS % HOUR_S + 20)

    @property
    def backups(self) -> list[Backup]:
        rows = (row for row in self.view.all(Backup) if row.series_id != "cluster")
        return sorted(rows, key=lambda row: row.taken_at_ns)

    @property
    def health(self) -> BackupHealth:
        return list_health(self.view, self.store.wall_ns)[-1]

    @property
    def snapshots(self) -> dict[str, FakeSnapshot]:
        return self.backend.repositories[self.backups[-1].repository.path]

    def list_gaps(self) -> list[str]:
        rows: list[Volume | Service] = [*self.view.all(Volume), *self.view.all(Service)]
        return [gap.reason for row in rows for gap in Coverage(self.view).find_gaps(row)]


def with_leader(body: Callable[[Leader], Awaitable[None]]) -> Callable[[], None]:
    """Run a test in virtual time, with the service "db" and its volume on the node "n1"."""

    async def run(env: Env) -> None:
        leader = Leader(env)
        attributes = ((RESTIC_ATTRIBUTE, RESTIC_INSTALLED),)
        description = replace(node().description, attributes=attributes)
        nodes = (node(name, description=description) for name in ("n1", "n2", "n3"))
        with mock.patch.object(adapter, "ResticBackend", return_value=leader.backend):
            leader.start()
            await leader.put(
                *nodes, BackupDestination(id="s3"), *database(), volume(("db", 1, "n1"))
            )
            await body(leader)

    # pytest cannot mark a lambda.
    def test() -> None:
        in_simulation(run, range(1))

    return test


BOTH = volume(("db", 1, "n1"), ("web", 1, "n1"))


def part(path: str) -> Mount:
    return replace(MOUNT, subpath=path, target=f"/{path}")


def web(mount: Mount = MOUNT, backup: BackupSpec | None = None) -> tuple[Object, ...]:
    return database(backup, "web", mount=mount)


def list_saved(leader: Leader) -> list[object]:
    """Return and forget the commands of dumps, and the emptied and kept paths of files."""
    jobs, leader.backend.jobs = leader.backend.jobs, []
    return [job.command or (job.emptied_paths, job.kept_paths) for job in jobs]
