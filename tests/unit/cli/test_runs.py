"""Tests for detached one-off runs."""

from __future__ import annotations

from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from tests.support.inprocess import Run
from tests.support.inprocess.shell import Shell

STACK = """
services:
  db: {image: postgres, volumes: ["data:/data"]}
volumes:
  data:
"""


def deploy(shell: Shell) -> None:
    shell.cluster.agents.script(None, Run())
    assert shell.skep("deploy shop -c", shell.file(STACK)) == 0, shell.err


def start_run(shell: Shell, *command: str) -> Task:
    assert shell.skep("run -d shop_db", *command) == 0, shell.err
    (task,) = shell.cluster.tasks(shell.out.strip())
    return task


def test_run_of_the_default_command_excludes_a_single_writer(shell: Shell) -> None:
    deploy(shell)
    node_id = shell.cluster.task("shop_db.1").node_id
    assert shell.skep("run -d shop_db") == 5
    assert shell.skep("scale shop_db=0") == 0
    run = start_run(shell)
    assert run.node_id == node_id
    assert shell.skep("scale --detach shop_db=1") == 0
    shell.cluster.advance(120.0)
    assert shell.cluster.task("shop_db.1").status.state is TaskState.READY
    shell.cluster.report(run, TaskState.COMPLETE, exit_code=0)
    shell.cluster.wait_until(
        lambda: shell.cluster.task("shop_db.1").status.state is TaskState.RUNNING
    )
    assert shell.skep(f"runs wait {run.service_name}") == 0


def test_run_on_a_lost_node_fails_and_is_not_repeated(shell: Shell) -> None:
    deploy(shell)
    run = start_run(shell, "psql")
    shell.cluster.kill_node(str(run.node_id).removesuffix("-id"))
    assert shell.skep(f"runs wait {run.service_name}") == 4
    shell.cluster.advance(700.0)
    assert [task.id for task in shell.cluster.tasks(run.service_name)] == [run.id]


def test_run_is_hidden_from_services_and_removed_with_its_stack(shell: Shell) -> None:
    deploy(shell)
    start_run(shell, "psql")
    assert [row["name"] for row in shell.rows("service ls")] == ["shop_db"]
    assert shell.skep("stack rm shop") == 0, shell.err
    assert shell.rows("runs ls") == []
