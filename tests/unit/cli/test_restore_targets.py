"""The nodes and the files that a restore may use, with scripted nodes."""

from __future__ import annotations

from unittest import mock

import pytest

from skep.domain.base import replace
from skep.domain.rows.ledger import CopyEvidence
from skep.domain.rows.nodes import RemovedVolume
from skep.errors import CallError, Code
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.restores.core import steps
from tests.support.inprocess.restores import (
    Nodes,
    get_volume,
    kill_database_node,
    list_restores,
    nodes,
)
from tests.support.inprocess.shell import Shell, fail, succeed
from tests.support.ledger import build_ledger, unknown_on, with_copies
from tests.support.restores import recover

__all__ = ["nodes"]


def act_as_deployer(shell: Shell) -> None:
    succeed(shell, f"user create anna --role deployer --stack shop --file {shell.directory}/anna")
    shell.cluster.act_as("anna")


@pytest.mark.slow
def test_only_an_admins_node_overrides_constraints_for_a_task(shell: Shell) -> None:
    home = get_volume(shell).ledger.usable[0].node_id
    other = min({"w1", "w2", "w3"} - {home.removesuffix("-id")})
    succeed(shell, f"service update shop_db --constraint-add node.id=={home}")
    succeed(shell, f"backup verify shop_data --backup dump --node {other}")
    succeed(shell, f"backup restore shop_data --backup dump --to shop_a --node {other}")
    act_as_deployer(shell)
    for line in ("verify shop_data", "restore shop_data --to shop_b"):
        assert "constraints not" in fail(shell, f"backup {line} --backup dump --node {other}")
    succeed(shell, f"backup restore shop_data --backup files --to shop_b --node {other}")
    assert {restore.node_id for restore in list_restores(shell)} == {f"{other}-id"}


@pytest.mark.slow
def test_new_volumes_must_be_empty(shell: Shell, nodes: Nodes) -> None:
    succeed(shell, "backup restore shop_data --to shop_copy")
    succeed(shell, "backup verify shop_data --backup dump")
    assert {(job.requires_empty, job.replaces_unknown) for job in nodes.jobs} == {(True, False)}
    succeed(shell, "backup restore shop_data -y")
    assert (nodes.jobs[-1].requires_empty, nodes.jobs[-1].replaces_unknown) == (False, False)


def test_failed_restore_removes_its_empty_volume(shell: Shell, nodes: Nodes) -> None:
    nodes.failing["stage"] = Code.FAILED_PRECONDITION
    with mock.patch.object(steps, "RemovedVolume", wraps=RemovedVolume) as removals:
        fail(shell, "backup restore shop_data --to shop_copy --node w1")
    fields = removals.call_args.kwargs
    assert (fields["name"], fields["requires_empty"]) == ("shop_copy", True)
    shell.cluster.wait_until(lambda: not shell.cluster.node("w1").removed_volumes)


def test_deployer_does_not_recover_onto_an_unknown_copy(shell: Shell, nodes: Nodes) -> None:
    other = min({"w1", "w2", "w3"} - {kill_database_node(shell)})
    node_id, volume = shell.cluster.node(other).id, get_volume(shell)
    copy = unknown_on(node_id, engine="docker", id="other")
    shell.cluster.put(with_copies(volume, copy))
    act_as_deployer(shell)
    command = "volume recover shop_db --latest --allow-empty -y"
    assert "only admins may replace" in fail(shell, f"{command} --node {other}")
    succeed(shell, command)
    assert list_restores(shell)[0].node_id != node_id


@pytest.mark.slow
def test_deployer_recovers_only_with_files_that_skep_knows(shell: Shell) -> None:
    name = kill_database_node(shell)
    other = shell.cluster.node(min({"w1", "w2", "w3"} - {name}))
    succeed(shell, f"node rm --force {name}")
    succeed(shell, f"user create anna --role deployer --stack shop --file {shell.directory}/anna")

    def use_survivor(tx: Transaction, copy_id: str) -> None:
        volume = get_volume(shell)
        lost = tuple(replace(lost, id="own") for lost in volume.ledger.losses)
        survivor = unknown_on(other.id, engine="docker", id=copy_id, evidence=CopyEvidence())
        tx.update(replace(volume, ledger=build_ledger(*lost, survivor)))
        act_for(tx, "deployer anna")
        recover(tx, "shop_data", "existing", other.id)

    with pytest.raises(CallError, match="only admins can use them"):
        shell.cluster.write(lambda tx: use_survivor(tx, "other"))
    shell.cluster.write(lambda tx: use_survivor(tx, "own"))
    assert get_volume(shell).ledger.is_usable_on(other.id)
