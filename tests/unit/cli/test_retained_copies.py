"""The commands for retained copies, with scripted nodes."""

from __future__ import annotations

import re

import pytest

from skep.domain.base import replace
from skep.domain.messages.backups import RetainedFiles
from skep.domain.principal import ADMIN_ONLY
from skep.domain.rows.backups import BackupSettings
from skep.domain.rows.copies import RETAINED_COPIES_LIMIT, RETENTION_NS, RetainedCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.errors import Code
from skep.manager.operations.restores.core import retention
from skep.manager.orchestration import ledger
from tests.support.inprocess import Exit
from tests.support.inprocess.restores import (
    Nodes,
    get_volume,
    is_running,
    kill_database_node,
    nodes,
)
from tests.support.inprocess.shell import Shell, fail, succeed
from tests.support.ledger import with_copies
from tests.support.restores import add_backup

__all__ = ["nodes"]


def find_command(text: str, prefix: str) -> str:
    (command,) = re.findall(f"skep ({prefix} .*--retained [\\w-]+)", text)
    return str(command)


def test_printed_commands_bring_back_and_delete_the_copy(shell: Shell, nodes: Nodes) -> None:
    succeed(shell, "backup restore shop_data -y")
    (first,), command = get_volume(shell).ledger.retained, find_command(shell.err, "backup restore")
    assert re.search(r" on w\d \(2 KiB, expires \d", succeed(shell, "volume ls"))
    assert "restart shop_db, shop_web?" in fail(shell, command)
    succeed(shell, f"{command} -y")
    assert (nodes.jobs[-3].retained_id, nodes.jobs[-3].repository) == (first.id, None)
    (second,), deletion = get_volume(shell).ledger.retained, find_command(shell.err, "volume rm")
    assert "has no retained copy" in fail(
        shell, f"volume rm shop_data -f --retained {second.id[:2]}"
    )
    assert "must not be empty" in fail(shell, "volume rm shop_data -f --retained=")
    succeed(shell, f"{deletion} -f -d")
    assert get_volume(shell).ledger.retained == (replace(second, is_deleting=True),)
    assert "RETAINED" not in succeed(shell, "volume ls")


@pytest.mark.slow
def test_reverted_restore_retains_what_services_have_written(shell: Shell, nodes: Nodes) -> None:
    nodes.failing["swap"] = Code.FAILED_PRECONDITION
    assert "--retained" not in fail(shell, "backup restore shop_data -y")
    nodes.failing.clear()
    shell.cluster.agents.script("shop_db", Exit(1, after_s=1.0))
    assert find_command(fail(shell, "backup restore shop_data -y"), "backup restore")
    assert [copy.remaining_ns for copy in get_volume(shell).ledger.retained] == [RETENTION_NS]


@pytest.mark.slow
@pytest.mark.parametrize("must_discard", [False, True])
def test_waiver_deletes_first_only_if_needed(
    shell: Shell, nodes: Nodes, must_discard: bool
) -> None:
    nodes.must_discard = must_discard
    succeed(shell, "backup restore shop_data -y --no-retain")
    assert nodes.actions == ["check-space", "stage", "swap", "commit"]
    assert (nodes.jobs[1].discard_previous, nodes.jobs[-1].retain) == (must_discard, False)
    nodes.failing["stage"] = Code.FAILED_PRECONDITION
    message = fail(shell, "backup restore shop_data -y --no-retain")
    assert ("has its previous data" in message) != must_discard
    nodes.must_discard = False
    message = fail(shell, "backup restore shop_data -y")
    assert ("has its previous data" in message) != must_discard
    shell.cluster.advance(10)
    assert is_running(shell, "shop_db") != must_discard
    nodes.failing.clear()
    succeed(shell, "backup restore shop_data -y --no-retain")
    assert is_running(shell, "shop_db")


@pytest.mark.slow
def test_number_of_copies_is_limited(shell: Shell) -> None:
    volume = get_volume(shell)
    copy = RetainedCopy(node_id=volume.ledger.usable[0].node_id, engine="docker", retained_at_ns=0)
    copies = tuple(replace(copy, id=f"c{number}") for number in range(RETAINED_COPIES_LIMIT))
    shell.cluster.put(ledger.set_retained(volume, copies))
    assert "already has 100 retained copies" in fail(shell, "backup restore shop_data -y")
    succeed(shell, "volume rm shop_data -fd --retained c1")
    succeed(shell, "backup restore shop_data -y")


def test_removing_a_volume_deletes_its_copies_on_other_nodes(shell: Shell) -> None:
    volume = get_volume(shell)
    other = next(
        node for node in shell.cluster.all(Node) if not volume.ledger.is_usable_on(node.id)
    )
    copy = RetainedCopy(id="c", node_id=other.id, engine="docker", retained_at_ns=0)
    shell.cluster.put(ledger.set_retained(volume, [copy]))
    succeed(shell, "stack rm shop")
    succeed(shell, "volume rm shop_data -fd")
    (removal,) = shell.cluster.node(other.name).removed_volumes
    assert (removal.name, removal.spares_retained) == ("shop_data", False)


def test_records_follow_the_disk(shell: Shell) -> None:
    volume = get_volume(shell)
    known = RetainedCopy(
        id="known", node_id=volume.ledger.usable[0].node_id, engine="", retained_at_ns=0
    )
    volume = with_copies(volume, replace(known, size_bytes=5, remaining_ns=9))

    def apply(volume: Volume, now_ns: int, **sizes: int | None) -> Volume:
        store = retention.Store(known.node_id, "", volume.ledger.retained)
        listing = [RetainedFiles(id=id_, size_bytes=size) for id_, size in sizes.items()]
        return retention.apply_listing(volume, store, listing, now_ns)

    for missing in (apply(volume, 1), apply(volume, 1, known=0)):
        assert not missing.ledger.retained[0].is_available
        assert apply(missing, 2, known=None) == volume
        assert not apply(missing, 1 + RETENTION_NS).ledger.retained
    found = apply(volume, 0, known=None, unknown=7).ledger.retained[1]
    assert found == replace(known, id="unknown", size_bytes=7, restriction=ADMIN_ONLY)


@pytest.mark.slow
def test_pruned_old_copy_is_no_longer_listed(shell: Shell) -> None:
    volume = get_volume(shell)
    other = next(
        node for node in shell.cluster.all(Node) if not volume.ledger.is_usable_on(node.id)
    )
    copies = (RetainedCopy(node_id=other.id, engine="docker", retained_at_ns=0, size_bytes=5),)
    shell.cluster.put(ledger.set_retained(volume, copies))
    assert "old copy" in succeed(shell, "volume ls")
    store = retention.Store(other.id, "docker", copies)
    pruned = retention.apply_listing(get_volume(shell), store, (), 1)
    shell.cluster.put(ledger.set_retained(get_volume(shell), pruned.ledger.retained))
    assert "old copy" not in succeed(shell, "volume ls")


def test_nodes_are_searched_for_copies_after_a_cluster_restore(shell: Shell) -> None:
    def list_nodes() -> list[str]:
        stores: list[retention.Store] = []
        shell.cluster.write(
            lambda tx: stores.extend(retention.list_unrecorded_stores(tx, get_volume(shell)))
        )
        return [store.node_id for store in stores]

    assert not list_nodes()
    (settings,), volume = shell.cluster.all(BackupSettings), get_volume(shell)
    shell.cluster.put(settings, restored_at_ns=volume.created_at_ns + 1)
    assert set(list_nodes()) == {volume.ledger.usable[0].node_id}


@pytest.mark.slow
def test_recovery_of_several_volumes_deletes_nothing_first(shell: Shell, nodes: Nodes) -> None:
    nodes.must_discard = True
    shell.cluster.write(lambda tx: add_backup(tx, name="shop_logs", backup_id="logs"))
    succeed(shell, f"node rm --force {kill_database_node(shell)}")
    succeed(shell, "volume recover shop_db --latest -y --no-retain")
    assert nodes.actions.count("stage") == 2
    assert not any(job.can_discard or job.discard_previous for job in nodes.jobs)


@pytest.mark.slow
def test_waiver_that_fails_before_deleting_leaves_the_data_usable(
    shell: Shell, nodes: Nodes
) -> None:
    nodes.must_discard = nodes.has_previous_files = True
    nodes.failing["stage"] = Code.FAILED_PRECONDITION
    assert "has its previous data" in fail(shell, "backup restore shop_data -y --no-retain")
    shell.cluster.wait_until(lambda: is_running(shell, "shop_db"))
