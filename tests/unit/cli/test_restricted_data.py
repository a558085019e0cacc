"""Copies of data keep the restrictions of their source."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest

from skep.domain.base import replace
from skep.domain.messages.backups import BackupResult, RetainedFiles
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.principal import ADMIN_ONLY, DataRestriction
from skep.domain.rows.backups import Backup, BackupKind
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation
from skep.domain.tasktext import quote
from skep.manager.operations.backups.adapters import backend as adapter
from skep.manager.operations.backups.adapters.backend import ResticBackend
from skep.manager.operations.backups.core.restrictions import of_report
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.jobs import JobFailed
from skep.manager.operations.moves import driver
from skep.manager.operations.restores import jobs
from skep.manager.operations.restores.core import retention
from skep.manager.operations.restores.core.steps import JobResult
from skep.manager.orchestration import ledger
from skep.restic.errors import Failure
from tests.support.fake_backups import FakeBackend
from tests.support.inprocess.restores import Nodes, get_volume
from tests.support.inprocess.restores import nodes as nodes
from tests.support.inprocess.shell import Shell, fail, succeed
from tests.support.ledger import unknown_on, with_copies

pytestmark = pytest.mark.slow


FILES = """\
services:
  app: {image: app, x-engine: docker, volumes: ["data:/data"], x-backup: {destination: s3%s}, %s}
volumes: {data: %s}
"""
HOST_DIRECTORY = "{driver_opts: {type: none, o: bind, device: /srv/private}}"
BANK = """\
services:
  app: {image: app, x-engine: docker, secrets: [key], volumes: ["data:/data"]}
secrets: {key: {file: %s}}
volumes: {data: }
"""
READER = """\
services:
  reader: {image: app, x-engine: docker, volumes: [{type: volume, source: copy, target: /c}]}
volumes: {copy: {external: true, name: "%s"}}
"""
PLAIN = FILES % ("", "", "{}")
DUMP = ", dump: save, restore: load"
PRIVILEGED = FILES % ("", "privileged: true", "{}")
OFFER = 'x-previews: {allow: ["volume:%s:ro"]}\n'


@pytest.fixture(autouse=True)
def backend(shell: Shell) -> Iterator[FakeBackend]:
    for name, stacks in (("anna", "files*"), ("bert", "files* --stack bank")):
        file = shell.directory / name
        succeed(shell, f"user create {name} --role deployer --stack {stacks} --file {file}")
    succeed(shell, f"user create olga --role admin --file {shell.directory / 'olga'}")
    shell.cluster.act_as("olga")
    fake = FakeBackend()
    with mock.patch.object(adapter, "ResticBackend", return_value=fake):
        yield fake


def deploy(shell: Shell, text: str, stack: str = "files") -> None:
    succeed(shell, f"stack deploy --accept-new-storage {stack} -c {shell.file(text)}")


def back_up(shell: Shell, name: str = "files_data") -> Backup:
    succeed(shell, f"backup run {name}")
    backups = (row for row in shell.cluster.all(Backup) if row.kind is not BackupKind.CLUSTER)
    return max(backups, key=lambda backup: backup.taken_at_ns)


@pytest.mark.parametrize(
    "text",
    [FILES % ("", "", HOST_DIRECTORY), PRIVILEGED, FILES % (DUMP, "privileged: true", "{}")],
    ids=["host directory", "option", "dump"],
)
def test_backup_stays_restricted_after_its_source_is_recreated(shell: Shell, text: str) -> None:
    deploy(shell, text)
    backup = back_up(shell)
    shell.cluster.act_as("anna")
    assert "read-only" in fail(shell, "stack rm files --volumes -y")
    shell.cluster.act_as("olga")
    succeed(shell, "stack rm files --volumes -y")
    shell.cluster.act_as("anna")
    assert "only admins" in fail(shell, "backup restore files_data --to files_copy")

    deploy(shell, FILES % (DUMP if "dump" in text else "", "", "{}"))
    for command in ("restore files_data -y", "verify files_data --check true"):
        assert "only admins" in fail(shell, f"backup {command} --backup {backup.id}")
    assert back_up(shell).restriction is None
    succeed(shell, "backup restore files_data -y")

    shell.cluster.act_as("olga")
    for command in ("restore files_data -y", "verify files_data --check true"):
        assert "a deployer's spec" in fail(shell, f"backup {command} --backup {backup.id}")


def test_restored_volume_and_its_backups_are_restricted(shell: Shell) -> None:
    deploy(shell, PRIVILEGED)
    back_up(shell)
    succeed(shell, "backup restore files_data --to files_copy")
    assert "only for admins" in shell.err
    succeed(shell, "stack rm files --volumes -y")
    shell.cluster.act_as("anna")
    assert "only admins" in fail(shell, f"volume export files_copy {shell.directory / 'out'}")
    for name in ("files_copy", "files_c{{.Task.Name}}"):
        assert "only admins" in fail(shell, f"stack deploy files -c {shell.file(READER % name)}")

    deploy(shell, PLAIN + OFFER % "files_copy")
    shell.cluster.act_as("olga")
    preview = shell.file((READER % "files_copy").replace("/c}", "/c, read_only: true}"))
    assert "previews cannot mount" in fail(shell, f"stack deploy files --preview pr-1 -c {preview}")

    deploy(shell, FILES % ("", "", "{external: true, name: files_copy}"), "files2")
    assert back_up(shell, "files_copy").restriction == ADMIN_ONLY
    shell.cluster.act_as("anna")
    assert "only admins" in fail(shell, "exec files2_app true")


def test_data_of_two_stacks_requires_access_to_both(shell: Shell) -> None:
    deploy(shell, BANK % shell.file("canary"), "bank")
    other = FILES.replace('"data:/data"', '"data:/data", "other:/other:ro"')
    other = other.replace("{data: %s}", "{data: %s, other: {external: true, name: bank_data}}")
    shell.cluster.act_as("bert")
    deploy(shell, other % ("", "", "{}"))
    assert back_up(shell).restriction == DataRestriction(stacks=("bank",))
    deploy(shell, PLAIN)
    succeed(shell, "backup restore files_data --to files_copy")
    shell.cluster.act_as("anna")
    assert "access to 'bank'" in fail(shell, "backup restore files_data --to files_other")
    reader = shell.file(READER % "files_copy")
    assert "access to 'bank'" in fail(shell, f"stack deploy files2 -c {reader}")
    shell.cluster.act_as("bert")
    succeed(shell, f"stack deploy files2 -c {reader}")

    shell.cluster.act_as("olga")
    succeed(shell, "user rm bert")
    succeed(shell, "backup policy --destination s3")
    assert back_up(shell, "files_copy").restriction == DataRestriction(stacks=("bank", "files2"))
    succeed(shell, "backup restore files_copy -y")


@pytest.mark.parametrize("author", ["bert", "olga"])
def test_removing_a_user_names_their_services_that_use_other_stacks(
    shell: Shell, author: str
) -> None:
    deploy(shell, BANK % shell.file("canary"), "bank")
    shell.cluster.act_as("bert")
    deploy(shell, PLAIN)
    shell.cluster.act_as(author)
    deploy(shell, READER % "bank_data", "files2")
    shell.cluster.act_as("olga")
    succeed(shell, "user rm bert")
    assert ("files2_reader (uses other stacks' objects)" in shell.err) == (author == "bert")
    shell.cluster.act_as("anna")
    assert "read-only" in fail(shell, "service scale files2_reader=0")


def test_restore_in_place_does_not_restrict_a_volume(shell: Shell) -> None:
    deploy(shell, PRIVILEGED)
    back_up(shell)
    shell.cluster.act_as("anna")
    assert "read-only" in fail(shell, f"stack deploy files2 -c {shell.file(READER % 'files_data')}")
    shell.cluster.act_as("olga")
    succeed(shell, "backup restore files_data -y")
    assert get_volume(shell, "files_data").restriction is None


def test_backup_of_a_host_directory_does_not_seed_a_preview(shell: Shell) -> None:
    deploy(shell, FILES % ("", "", HOST_DIRECTORY) + OFFER % "files_data")
    back_up(shell)
    succeed(shell, f"stack deploy files --preview pr-1 -c {shell.file(PLAIN)}")
    assert "belongs to a preview" in fail(shell, "backup restore files_data -y --preview pr-1")


def test_admin_seeds_a_preview_from_an_offered_volume_of_an_admins_service(shell: Shell) -> None:
    deploy(shell, PRIVILEGED + OFFER % "files_data")
    back_up(shell)
    succeed(shell, f"stack deploy files --preview pr-1 -c {shell.file(PLAIN)}")
    shell.cluster.act_as("anna")
    assert "only admins" in fail(shell, "backup restore files_data -y --preview pr-1")
    shell.cluster.act_as("olga")
    succeed(shell, "backup restore files_data -y --preview pr-1")
    assert get_volume(shell, "files-pr-1_data").restriction is None


def test_restriction_that_only_the_node_knows_survives_the_node(
    shell: Shell, backend: FakeBackend
) -> None:
    deploy(shell, PLAIN)
    backend.reported = of_report(is_admin_volume=True, is_admin_task=False)
    assert back_up(shell).restriction == ADMIN_ONLY
    [volume] = (row for row in shell.cluster.all(Volume) if row.name == "files_data")
    shell.cluster.kill_node(volume.ledger.usable[0].node_id.removesuffix("-id"))
    shell.cluster.act_as("anna")
    assert "only admins" in fail(shell, "volume recover files_app --latest -y")
    shell.cluster.act_as("olga")
    succeed(shell, "volume recover files_app --latest -y")
    shell.cluster.act_as("anna")
    assert "only admins" in fail(
        shell, f"stack deploy files2 -c {shell.file(READER % 'files_data')}"
    )


def test_output_of_a_verification_is_restricted(shell: Shell) -> None:
    deploy(shell, PRIVILEGED)
    back_up(shell)
    with mock.patch.object(jobs, "_run_check", return_value=JobResult(output="canary")):
        succeed(shell, "backup verify files_data --check true")
    id_ = next(row.id for row in shell.cluster.all(Operation) if row.restore)
    for user, is_shown in (("olga", True), ("anna", False)):
        shell.cluster.act_as(user)
        assert ("canary" in succeed(shell, f"operation ls --format json {id_}")) is is_shown


def add_copy(shell: Shell, *, is_unknown: bool) -> str:
    """Give another node an unknown or an old copy of files_data, and return the node's name."""
    volume = get_volume(shell, "files_data")
    node = next(
        row
        for row in map(shell.cluster.node, ("w1", "w2"))
        if not volume.ledger.is_usable_on(row.id)
    )
    if is_unknown:
        copy = unknown_on(node.id, engine="docker")
        shell.cluster.put(with_copies(volume, copy))
    else:
        old = RetainedCopy(node_id=node.id, engine="docker", retained_at_ns=0)
        shell.cluster.put(ledger.set_retained(volume, [old]))
    return node.name


def get_retained(shell: Shell) -> RetainedCopy:
    (copy,) = (copy for copy in get_volume(shell, "files_data").ledger.retained if copy.id)
    return copy


def check_only_admins_use(shell: Shell, copy: RetainedCopy) -> None:
    shell.cluster.act_as("anna")
    succeed(shell, "stack rm files")
    for command in (
        f"volume export files_data {shell.directory / 'out'} --retained {copy.id}",
        f"backup restore files_data -y --retained {copy.id}",
        f"volume rm files_data -fd --retained {copy.id}",
        "volume rm files_data -fd",
    ):
        assert "only admins may export, restore or delete" in fail(shell, command)
    shell.cluster.act_as("olga")
    succeed(shell, f"volume rm files_data -fd --retained {copy.id}")


@pytest.mark.parametrize("is_unknown", [False, True])
@pytest.mark.parametrize(
    "command",
    ["volume move files_data %s --overwrite", "volume recover files_app --latest -y --node %s"],
)
def test_replaced_files_are_for_admins_unless_they_were_the_volumes(
    shell: Shell, nodes: Nodes, command: str, is_unknown: bool
) -> None:
    for node in map(shell.cluster.node, ("w1", "w2", "w3")):
        attributes = tuple(sorted({*node.description.attributes, (PEER_PORT_ATTRIBUTE, "7418")}))
        shell.cluster.put(
            node, description=replace(node.description, attributes=attributes, address="192.0.2.1")
        )
    deploy(shell, PLAIN)
    back_up(shell)
    target = add_copy(shell, is_unknown=is_unknown)
    if "recover" in command:
        shell.cluster.kill_node(
            get_volume(shell, "files_data").ledger.usable[0].node_id.removesuffix("-id")
        )
    with (
        mock.patch.object(driver, "run_job", nodes.run_job),
        mock.patch.object(driver.Transfer, "_run", return_value=1),
        mock.patch.object(driver.Transfer, "copy"),
    ):
        succeed(shell, command % target)
    copy = get_retained(shell)
    if is_unknown:
        check_only_admins_use(shell, copy)
    else:
        shell.cluster.act_as("anna")
        succeed(shell, f"backup restore files_data -y --retained {copy.id}")


def test_replaced_files_of_a_host_directory_stay_restricted(shell: Shell) -> None:
    deploy(shell, FILES % ("", "", HOST_DIRECTORY))
    back_up(shell)
    succeed(shell, "backup restore files_data -y")
    assert get_retained(shell).restriction == ADMIN_ONLY


def test_copy_that_only_a_node_reports_is_for_admins(shell: Shell) -> None:
    deploy(shell, PLAIN)
    volume = get_volume(shell, "files_data")
    store = retention.Store(volume.ledger.usable[0].node_id, "docker", ())
    listed = retention.apply_listing(volume, store, [RetainedFiles(id="c", size_bytes=1)], 0)
    shell.cluster.put(ledger.set_retained(volume, listed.ledger.retained))
    check_only_admins_use(shell, get_retained(shell))


def list_readers_of_errors(shell: Shell) -> list[str]:
    """Return the users who find the canary in the status of backups or in any operation."""
    readers = []
    ids = [row.id for row in shell.cluster.all(Operation) if row.stack == "files"]
    for user in ("olga", "anna"):
        shell.cluster.act_as(user)
        output = "".join(succeed(shell, f"operation ls --format json {id_}") for id_ in ids)
        shell.skep("backup status --format json")
        readers += [user] * ("canary" in output + shell.out + shell.err)
    return readers


@pytest.mark.parametrize("action", ["run", "restore -y"])
@pytest.mark.parametrize(
    ("text", "error", "readers"),
    [
        (PLAIN, JobFailed("failed", quote("canary")), ["olga", "anna"]),
        (PLAIN, JobFailed("failed", quote("canary"), Failure.INCOMPLETE), ["olga", "anna"]),
        (PLAIN, JobFailed("failed", quote("http://canary"), Failure.UNREACHABLE), ["olga"]),
        (PRIVILEGED, JobFailed("failed", quote("canary")), ["olga"]),
        (PRIVILEGED, JobFailed("cannot read " + quote("canary")), ["olga"]),
    ],
    ids=["dump", "file", "destination", "restricted dump", "restricted file"],
)
def test_errors_quote_neither_destinations_nor_restricted_data_to_deployers(
    shell: Shell, action: str, text: str, error: JobFailed, readers: list[str]
) -> None:
    deploy(shell, text)
    location = back_up(shell).repository
    with (
        pytest.raises(BackupFailed) as raised,
        ResticBackend(mock.Mock())._translate_errors(location),
    ):
        raise error
    with (
        mock.patch.object(FakeBackend, "save_volume", side_effect=raised.value),
        mock.patch.object(jobs, "run_job", side_effect=[error, BackupResult()]),
    ):
        fail(shell, f"backup {action} files_data")
    assert list_readers_of_errors(shell) == readers
