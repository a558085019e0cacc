"""Restores, recoveries and drains of a service that is sleeping."""

from __future__ import annotations

import pytest

from skep.domain.rows.copies import RETENTION_NS
from skep.domain.rows.operations import OperationPhase
from skep.domain.rows.states import TaskState
from skep.manager.operations.reboots.core.checks import list_interruptions
from tests.support.inprocess import Exit
from tests.support.inprocess.restores import (
    STACK,
    Nodes,
    get_volume,
    is_running,
    kill_database_node,
    list_expiries,
    nodes,
    wait_for,
)
from tests.support.inprocess.shell import Shell, fail, succeed

pytestmark = pytest.mark.slow


__all__ = ["nodes"]


@pytest.fixture(autouse=True)
def asleep(shell: Shell, nodes: Nodes) -> None:
    stack = STACK.replace("command: serve", "command: wait\n    x-autoscale: {min: 0, max: 1}")
    succeed(shell, f"stack deploy shop -c {shell.file(stack)}")
    succeed(shell, "service scale shop_db=0")
    shell.cluster.wait_until(lambda: not shell.cluster.tasks("shop_db"))


def test_a_restore_wakes_the_service_and_restarts_dependents(shell: Shell, nodes: Nodes) -> None:
    assert "restart shop_db, shop_web?" in fail(shell, "backup restore shop_data")
    succeed(shell, "backup restore shop_data -y")
    assert is_running(shell, "shop_db")
    assert list_expiries(shell) == [RETENTION_NS]
    assert "woken by a restore" in succeed(shell, "why service/shop_db")


def test_data_with_which_the_service_cannot_start_is_reverted(shell: Shell, nodes: Nodes) -> None:
    shell.cluster.agents.script("shop_db", Exit(1, after_s=1.0))
    assert "failed with the restored data" in fail(shell, "backup restore shop_data -y")
    assert nodes.actions == ["stage", "swap", "revert"]


def test_a_stopped_service_is_not_woken(shell: Shell) -> None:
    shell.cluster.put(shell.cluster.service("shop_db"), is_stopped=True)
    succeed(shell, "backup restore shop_data -y")
    assert not shell.cluster.tasks("shop_db")


def test_an_update_during_a_restore_completes(shell: Shell) -> None:
    shell.cluster.agents.holds_shutdown = True
    succeed(shell, "backup restore shop_data -yd")
    wait_for(shell, OperationPhase.STOPPING)
    succeed(shell, "service update -d --env-add A=1 shop_db")
    shell.cluster.agents.holds_shutdown = False
    shell.cluster.report(shell.cluster.tasks("shop_web")[0], TaskState.SHUTDOWN)
    wait_for(shell, OperationPhase.COMPLETED)
    assert is_running(shell, "shop_db")


def test_recovery_after_the_loss_of_its_node(shell: Shell) -> None:
    kill_database_node(shell)
    succeed(shell, "volume recover shop_db --latest --allow-empty -y")
    succeed(shell, "service scale shop_db=1")


def test_drains_and_reboots_warn_that_it_cannot_wake(shell: Shell) -> None:
    succeed(shell, "service scale shop_web=0 shop_tail=0")
    node = shell.cluster.node(get_volume(shell).ledger.usable[0].node_id.removesuffix("-id"))
    flags = f"--autoscale-min 0 --autoscale-max 1 -p 80:80 --constraint node.id=={node.id}"
    succeed(shell, f"service create --name tied {flags} serve")
    succeed(shell, "service scale tied=0")
    interruptions = shell.cluster.write(lambda tx: list_interruptions(tx, node, ()))
    succeed(shell, f"node update {node.name} --availability drain")
    for text in (shell.err, " ".join(item.message for item in interruptions)):
        assert f"shop_db cannot wake until {node.name} is active again" in text
        assert "tied cannot wake" in text


def test_status_shows_that_it_cannot_wake(shell: Shell) -> None:
    def list_services() -> str:
        shell.cluster.advance(20)
        return succeed(shell, "service ls --no-trunc")

    succeed(shell, "service scale shop_web=0 shop_tail=0")
    node = get_volume(shell).ledger.usable[0].node_id.removesuffix("-id")
    assert "Sleeping" in list_services()
    succeed(shell, f"node update {node} --availability drain")
    assert "Cannot wake" in list_services()
    succeed(shell, f"node update {node} --availability active")
    assert "Sleeping" in list_services()
    kill_database_node(shell)
    assert "Cannot wake" in list_services()
    for command in ("why service/shop_db", "service wait shop_db", "stack ls", "why -p shop"):
        shell.skep(command)
        assert "cannot wake" in (shell.out + shell.err).lower(), command
