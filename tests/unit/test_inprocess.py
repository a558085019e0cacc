"""Tests for the in-process cluster that the CLI, client and web UI tests use."""

from __future__ import annotations

from skep.domain.rows.states import TaskState
from tests.support.inprocess import Exit, Hold
from tests.support.inprocess.shell import Shell


def test_scripted_tasks_fail_an_update(shell: Shell) -> None:
    assert shell.skep("service create --name web --replicas 2 -- serve") == 0
    shell.cluster.agents.script("web", Exit(1, output=["boom"]), revision=2)
    assert shell.skep("service update web -- other") == 7
    assert "    boom\n" in shell.err


def test_held_tasks_start_when_released(shell: Shell) -> None:
    shell.cluster.agents.script("web", Hold())
    assert shell.skep("service create --name web --timeout 5s -- serve") == 3
    assert shell.cluster.task("web.1").status.state is TaskState.STARTING
    shell.cluster.agents.reset()
    assert shell.skep("service wait web") == 0


def test_a_frozen_cluster_does_not_reconcile(shell: Shell) -> None:
    shell.cluster.freeze()
    assert shell.skep("service create -d --name web -- serve") == 0
    assert shell.cluster.tasks("web") == []
    shell.cluster.thaw()
    assert shell.cluster.task("web.1").status.state is TaskState.RUNNING
