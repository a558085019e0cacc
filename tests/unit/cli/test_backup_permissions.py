"""Backups and restores give deployers no access beyond their own permissions."""

from __future__ import annotations

import pytest

from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.operations import Operation
from skep.domain.rows.users import AuditEntry
from skep.domain.spec.backups import Retention
from skep.errors import Code
from skep.manager.operations.backups.core.coverage import find_tasks
from skep.manager.operations.backups.core.series import match_copies
from skep.manager.operations.backups.core.sources import plan_job
from tests.support.inprocess.restores import Nodes
from tests.support.inprocess.restores import nodes as nodes
from tests.support.inprocess.shell import Shell, fail, succeed
from tests.support.principals import DEPLOYER_PRINCIPAL

pytestmark = pytest.mark.slow


FILES = """\
services:
  app: {image: app, x-engine: docker, volumes: ["data:/data"], x-backup: {stop: true}}
volumes: {data: %s}
"""
READER = """\
services:
  app: {image: app, x-engine: docker, volumes: ["data:/data:ro"]}
volumes: {data: {external: true, name: %s}}
"""


@pytest.fixture(autouse=True)
def _users(shell: Shell) -> None:
    options = f"--role deployer --stack shop --stack files --file {shell.directory / 'anna'}"
    succeed(shell, f"user create anna {options}")
    succeed(shell, f"user create olga --role admin --file {shell.directory / 'olga'}")


def test_requested_backup_does_not_stop_another_stack(shell: Shell) -> None:
    succeed(shell, f"stack deploy files -c {shell.file(FILES % '{}')}")
    succeed(shell, f"stack deploy bank -c {shell.file(READER % 'files_data')}")
    shell.cluster.act_as("anna")
    assert "of stack 'bank'" in fail(shell, "backup run files_data -d")


def test_preview_that_mounts_a_volume_does_not_prevent_its_backup(shell: Shell) -> None:
    offer = 'x-previews: {allow: ["volume:files_data:ro"]}'
    shell.cluster.act_as("anna")
    succeed(shell, f"stack deploy files -c {shell.file(FILES % '{}' + offer)}")
    shell.cluster.act_as("olga")
    succeed(shell, f"stack deploy files --preview pr-1 -c {shell.file(READER % 'files_data')}")
    [(copy, _)] = match_copies(shell.cluster.tables, "files_data")
    assert len(list(find_tasks(shell.cluster.tables, copy))) == 2
    planned = plan_job(shell.cluster.tables, copy, 0, lambda node_id: True)
    assert planned.principal == DEPLOYER_PRINCIPAL


@pytest.mark.parametrize("change", ["user rm anna", "stack deploy bank -c {}"])
def test_restore_is_authorized_again_before_it_stops_services(
    shell: Shell, nodes: Nodes, change: str
) -> None:
    cluster = shell.cluster
    nodes.failing = {"stage": Code.UNAVAILABLE}
    cluster.act_as("anna")
    succeed(shell, "backup restore shop_data -yd")
    cluster.act_as("olga")
    succeed(shell, change.format(shell.file(READER % "shop_data")))
    nodes.failing = {}
    cluster.wait_until(lambda: cluster.all(Operation)[-1].is_finished)
    assert "swap" not in nodes.actions
    assert len(cluster.tasks("shop_db")) == 1


def test_audit_log_names_the_restored_volume(shell: Shell) -> None:
    shell.cluster.act_as("anna")
    succeed(shell, "backup restore shop_data -d --to shop_copy")
    entries = shell.cluster.all(AuditEntry)
    assert {row.subject for row in entries if "RestoreBackup" in row.call} == {"shop_data"}


def test_plan_says_that_a_shorter_retention_needs_an_admin(shell: Shell, nodes: Nodes) -> None:
    cluster = shell.cluster
    longer, shorter = (
        shell.file(FILES.replace("stop: true", f"keep: {count}") % "{}", f"{count}.yml")
        for count in (5, 1)
    )
    succeed(shell, f"stack deploy files -c {longer}")
    shell.skep("backup run files_data")
    cluster.act_as("anna")
    for command in (f"-p files -f {shorter} plan", f"stack deploy files -c {shorter}"):
        shell.skep(command)
        assert "stays at last=5 until an admin deploys" in shell.out + shell.err, command
    cluster.act_as("olga")
    for command in (f"-p files -f {shorter} plan", f"-p files -f {shorter} up -d"):
        shell.skep(command)
        assert "changes from last=5 to last=1" in shell.out + shell.err, command
    [series] = (row for row in cluster.all(BackupSeries) if row.volume == "files_data")
    assert series.approved_keep == Retention(last=1)


@pytest.mark.parametrize("undo", ["stack deploy files -c {}", "service rollback files_app"])
def test_undone_retention_is_no_longer_approved(shell: Shell, nodes: Nodes, undo: str) -> None:
    longer, shorter = (
        shell.file(FILES.replace("stop: true", f"keep: {count}") % "{}", f"{count}.yml")
        for count in (5, 1)
    )
    succeed(shell, f"stack deploy files -c {longer}")
    shell.skep("backup run files_data")
    succeed(shell, f"stack deploy files -c {shorter}")
    succeed(shell, undo.format(longer))
    shell.cluster.act_as("anna")
    for command in ("service rollback files_app", f"stack deploy files -c {shorter}"):
        succeed(shell, command)
        assert "stays at last=5 until an admin deploys" in shell.err, command


def test_backup_of_everything_omits_read_only_stacks(shell: Shell, nodes: Nodes) -> None:
    privileged = FILES.replace("x-backup: {stop: true}", "privileged: true")
    succeed(shell, f"stack deploy files -c {shell.file(privileged % '{}')}")
    shell.cluster.act_as("anna")
    assert "read-only" in fail(shell, "backup run files -d")
    succeed(shell, "backup run -d")
    assert {row.stack for row in shell.cluster.all(Operation)} == {"shop"}


@pytest.mark.parametrize("rollback", ["-p files rollback", "service rollback files_app"])
def test_rollback_of_an_admin_approves_no_retention(
    shell: Shell, nodes: Nodes, rollback: str
) -> None:
    for count, user in ((5, "olga"), (1, "anna"), (5, "olga")):
        shell.cluster.act_as(user)
        file = shell.file(FILES.replace("stop: true", f"keep: {count}") % "{}")
        succeed(shell, f"stack deploy files -c {file}")
        shell.skep("backup run files_data")
    succeed(shell, rollback)
    assert {row.approved_keep for row in shell.cluster.all(BackupSeries)} == {None}


def test_partial_deploy_approves_no_retention(shell: Shell, nodes: Nodes) -> None:
    """The web UI makes such deploys from the stored specs, as when it rotates a secret."""
    for count, user in ((5, "olga"), (1, "anna")):
        shell.cluster.act_as(user)
        file = shell.file(FILES.replace("stop: true", f"keep: {count}") % "{}")
        succeed(shell, f"stack deploy files -c {file}")
        shell.skep("backup run files_data")
    shell.cluster.act_as("olga")
    succeed(shell, f"-p files -f {file} up -d app")
    assert "stays at last=5 until an admin deploys" in shell.err
