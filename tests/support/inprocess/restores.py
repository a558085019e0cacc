"""A stack with a backup to restore, on scripted nodes whose jobs a test can fail."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from unittest import mock

import pytest

from skep.domain.base import replace
from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult, RetainedFiles
from skep.domain.principal import Principal
from skep.domain.rows.backups import BackupKind
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.restores import Restore
from skep.errors import CallError, Code
from skep.manager.operations.restores import jobs
from skep.manager.operations.restores.core.lost import restore_lost_volumes
from tests.support.inprocess import Run
from tests.support.inprocess.shell import Shell, succeed
from tests.support.restores import NODE_ATTRIBUTES, add_backup

STACK = """\
services:
  db:
    image: db
    x-engine: docker
    command: serve
    volumes: ["data:/data", "logs:/logs"]
    x-backup: {dump: save, restore: load, volumes: [/data]}
  web: {command: web, user: nobody, depends_on: [db]}
  tail: {image: tail, x-engine: docker, volumes: ["logs:/logs:ro"]}
volumes: {data: , logs: }
"""


class Nodes:
    """Records the actions of jobs, and fails the actions in `failing`."""

    def __init__(self) -> None:
        self.actions: list[str] = []
        self.jobs: list[BackupJob] = []
        self.must_discard = self.has_previous_files = False
        self.failing: dict[str, Code] = {}

    async def run_job(
        self, execs: object, node_id: str, job: BackupJob, principal: Principal
    ) -> BackupResult:
        self.actions.append(job.action.value)
        self.jobs.append(job)
        if job.action.value in self.failing:
            raise CallError(self.failing[job.action.value], "the disk failed")
        is_last = job.action in (BackupAction.COMMIT, BackupAction.REVERT)
        retained = (RetainedFiles(id=job.operation_id, size_bytes=2048),) * (is_last and job.retain)
        return BackupResult(
            retained=retained,
            must_discard=self.must_discard,
            has_previous_files=self.has_previous_files,
        )


@pytest.fixture(autouse=True)
def nodes(shell: Shell) -> Iterator[Nodes]:
    cluster = shell.cluster
    for node in map(cluster.node, ("w1", "w2", "w3")):
        attributes = tuple(sorted((*node.description.attributes, *NODE_ATTRIBUTES)))
        cluster.put(node, description=replace(node.description, attributes=attributes))
    cluster.agents.script(None, Run())
    succeed(shell, f"stack deploy shop -c {shell.file(STACK)}")
    for kind in (BackupKind.DUMP, BackupKind.FILES):
        cluster.write(partial(add_backup, name="shop_data", backup_id=kind.value, kind=kind))
    nodes = Nodes()
    with mock.patch.object(jobs, "run_job", nodes.run_job):
        yield nodes


def get_volume(shell: Shell, name: str = "shop_data") -> Volume:
    return next(volume for volume in shell.cluster.all(Volume) if volume.name == name)


def is_running(shell: Shell, service: str) -> bool:
    return any(t.is_wanted and t.status.is_available for t in shell.cluster.tasks(service))


def list_restores(shell: Shell) -> list[Restore]:
    return [row.restore for row in shell.cluster.all(Operation) if row.restore]


def list_expiries(shell: Shell) -> list[int | None]:
    return [copy.remaining_ns for copy in get_volume(shell).ledger.retained]


def wait_for(shell: Shell, phase: OperationPhase) -> None:
    shell.cluster.wait_until(lambda: shell.cluster.all(Operation)[-1].phase is phase)


def kill_database_node(shell: Shell) -> str:
    name = get_volume(shell).ledger.usable[0].node_id.removesuffix("-id")
    shell.cluster.kill_node(name)
    return name


def queue_restore_without_a_node(shell: Shell) -> None:
    """Remove the database's node, pause the other nodes, and queue the restore."""
    cluster = shell.cluster
    cluster.write(partial(add_backup, name="shop_logs", backup_id="logs"))
    succeed(shell, f"node rm --force {kill_database_node(shell)}")
    for node in cluster.all(Node):
        succeed(shell, f"node update {node.name} --availability pause")
    cluster.advance(5)
    shell.skep("why service/shop_db")
    assert "--empty" in shell.out
    cluster.write(lambda tx: restore_lost_volumes(tx, lambda: "restore"))
    cluster.advance(5)
