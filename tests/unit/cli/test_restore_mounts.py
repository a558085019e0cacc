"""What the restore of a dump may write to, with scripted nodes."""

from __future__ import annotations

from unittest import mock

import pytest

from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult
from skep.domain.principal import Principal
from skep.domain.rows.backups import Backup, BackupKind, SavedDump
from skep.domain.rows.objects import Service
from skep.errors import Code
from skep.manager.operations.restores import jobs
from tests.support.inprocess.restores import (
    STACK,
    Nodes,
    get_volume,
    is_running,
    kill_database_node,
    nodes,
)
from tests.support.inprocess.shell import Shell, fail, succeed

pytestmark = pytest.mark.slow


__all__ = ["nodes"]

MIXED = """\
services:
  %s:
    image: db
    x-engine: docker
    volumes:
      - {type: volume, source: data, target: /data, volume: {subpath: pg}}
      - "logs:/logs"
      - "conf:/conf:ro"
    x-backup: {dump: save, restore: load pg, volumes: [/data]}
  cache:
    image: cache
    x-engine: docker
    volumes: [{type: volume, source: data, target: /data, volume: {subpath: cache}}]
    x-backup: {dump: save, restore: load cache}
volumes: {data: , logs: , conf: }
"""
DUMPS = (
    SavedDump(service="shop_cache", path="cache", snapshot_id="1" * 64),
    SavedDump(service="shop_db", path="pg", snapshot_id="2" * 64),
)


def make_mixed(shell: Shell) -> None:
    shell.cluster.put(shell.cluster.all(Backup)[-1], kind=BackupKind.MIXED, dumps=DUMPS)


@pytest.mark.parametrize("name", ["db", "renamed"])
def test_files_are_staged_and_each_dump_is_loaded_in_isolation(shell: Shell, name: str) -> None:
    # One deploy cannot both rename the writer of a volume and add another.
    for step in dict.fromkeys(("db", name)):
        path = shell.file(MIXED % step)
        succeed(shell, f"stack deploy --accept-new-storage shop --prune -c {path}")
    make_mixed(shell)
    steps: list[object] = []

    async def run_job(
        execs: object, node_id: str, job: BackupJob, principal: Principal
    ) -> BackupResult:
        if job.action is BackupAction.STAGE:
            steps.append((job.snapshot_id[0], job.emptied_paths))
        if job.action is BackupAction.LOAD_DUMP:
            (run,) = (s for s in shell.cluster.all(Service) if s.one_off and not s.is_removing)
            mounts = [(m.source, m.is_read_only) for m in run.spec.task.run.mounts]
            (command,) = (line for line in job.command.splitlines() if line.startswith("load "))
            steps.append((job.snapshot_id[0], command, mounts, "written to /logs" in job.command))
        if job.action is BackupAction.CHECK_LOAD:
            steps.append((job.emptied_paths, job.mounted_paths))
        return BackupResult()

    with mock.patch.object(jobs, "run_job", run_job):
        succeed(shell, "backup restore shop_data -y")
    assert steps == [
        ("0", ("cache", "pg")),
        ("1", "load cache", [("shop_data", False)], False),
        (("cache",), ("", "pg")),
        ("2", "load pg", [("shop_data", False), ("", False), ("shop_conf", True)], True),
        (("pg",), ("", "cache")),
    ]


@pytest.mark.parametrize("line", ["restore shop_data -y", "verify shop_data"])
def test_dump_that_leaves_its_mount_empty_is_reverted(
    shell: Shell,
    nodes: Nodes,
    line: str,
) -> None:
    nodes.failing = {"check-load": Code.FAILED_PRECONDITION}
    assert "the disk failed" in fail(shell, f"backup {line} --backup dump")
    assert nodes.actions == ["stage", "swap", "load-dump", "check-load", "revert"]


def test_dump_is_rejected_if_no_service_mounts_its_path(shell: Shell) -> None:
    make_mixed(shell)
    assert "mounts 'cache' in volume shop_data" in fail(shell, "backup restore shop_data -y")


def test_lone_dump_does_not_delete_files_that_were_added_since(shell: Shell) -> None:
    succeed(shell, f"stack deploy --accept-new-storage shop --prune -c {shell.file(MIXED % 'db')}")
    line = "backup restore shop_data -y --backup dump"
    remedy = fail(shell, line).partition(", add ")[2].strip()
    assert "restored shop_data-restored" in succeed(shell, f"{line} {remedy}")


def test_dump_is_not_loaded_into_another_mount(shell: Shell) -> None:
    line = "backup restore shop_data -y --backup dump"
    succeed(shell, f"stack deploy shop -c {shell.file(STACK.replace('[/data]', '[/logs]'))}")
    assert "may load backup dump into /logs" in fail(shell, line)
    succeed(shell, f"stack deploy shop -c {shell.file(STACK)}")
    succeed(shell, line)


def test_suspect_backup_names_the_pinned_one(shell: Shell) -> None:
    good, latest = shell.cluster.all(Backup)
    shell.cluster.put(good, pinned_until_ns=2**62)
    shell.cluster.put(latest, anomaly="it shrank", last_good_id=good.id)
    assert "the last good backup, dump, is pinned" in fail(shell, "backup restore shop_data")
    kill_database_node(shell)
    assert "the last good backup, dump, is pinned" in fail(shell, "volume recover shop_db")


def test_recovery_does_not_wait_for_a_service_that_is_renamed(shell: Shell) -> None:
    text = "services: {%s: {image: db, x-engine: docker, volumes: ['d:/d']}}\nvolumes: {d: }"
    succeed(shell, f"stack deploy lab -c {shell.file(text % 'pg')}")
    succeed(shell, "stop -p lab")
    node = get_volume(shell, "lab_d").ledger.usable[0].node_id.removesuffix("-id")
    shell.cluster.kill_node(node)
    succeed(shell, f"node rm --force {node}")
    succeed(shell, f"stack deploy lab --prune -d -c {shell.file(text % 'db')}")
    assert "recovered lab_d" in succeed(shell, "volume recover lab_db --empty -y")
    assert "lab_pg" not in shell.out
    assert is_running(shell, "lab_db")
