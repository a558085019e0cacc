"""Tests for detached one-off runs."""

from __future__ import annotations

import pytest

from skep.domain.rows.objects import Service, Task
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
    assert shell.skep("stack deploy shop -c", shell.file(STACK)) == 0, shell.err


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
    assert shell.skep(f"service wait {run.service_name}") == 0


@pytest.mark.slow
def test_run_on_a_lost_node_fails_and_is_not_repeated(shell: Shell) -> None:
    deploy(shell)
    run = start_run(shell, "psql")
    shell.cluster.kill_node(str(run.node_id).removesuffix("-id"))
    assert shell.skep(f"service wait {run.service_name}") == 4
    shell.cluster.advance(700.0)
    assert [task.id for task in shell.cluster.tasks(run.service_name)] == [run.id]


def test_run_is_hidden_from_services_and_removed_with_its_stack(shell: Shell) -> None:
    deploy(shell)
    start_run(shell, "psql")
    assert [row["name"] for row in shell.rows("service ls")] == ["shop_db"]
    assert shell.skep("stack rm shop") == 0, shell.err
    assert shell.rows("runs") == []


def test_deployer_cannot_run_with_admin_options_or_beyond_the_quota(shell: Shell) -> None:
    shell.cluster.agents.script(None, Run())
    text = "services: {web: {image: x}, app: {command: serve, user: nobody}}"
    assert shell.skep("stack deploy shop -c", shell.file(text)) == 0, shell.err
    text = "services: {app: {image: x, privileged: true}}"
    assert shell.skep("stack deploy vpn -c", shell.file(text)) == 0, shell.err
    for name, stacks in (("anna", "shop --stack vpn"), ("ben", "blog")):
        options = f"--role deployer --stack {stacks} --file {shell.directory / name}"
        assert shell.skep(f"user create {name} {options}") == 0, shell.err
    assert shell.skep("user limit anna --tasks 1") == 0, shell.err
    shell.cluster.act_as("anna")
    for line in ("run -d vpn_app sh", "run -d -u root shop_app id", "cp vpn_app:/etc/hosts -"):
        assert shell.skep(line) != 0
        assert ("read-only" if "vpn" in line else "only admins") in shell.err, line
    assert shell.skep("run -d shop_web sh") == 0, shell.err
    name = shell.out.strip()
    (task,) = shell.cluster.tasks(name)
    assert shell.skep("run -d shop_web sh") != 0
    assert "the limit is 1" in shell.err
    shell.cluster.act_as("ben")
    for line in ("run -d shop_web sh", f"restart service/{task.id}", f"service rm {name}"):
        assert shell.skep(line) != 0, line
    assert shell.cluster.tasks(name)[0].is_wanted


@pytest.mark.slow
def test_run_is_stopped_at_the_deadline_of_a_drain(shell: Shell) -> None:
    deploy(shell)
    run = start_run(shell, "psql")
    assert shell.skep("scale shop_db=0") == 0
    drain = f"node update {run.node_id} --availability drain --job-deadline 2m"
    assert shell.skep(drain) == 0, shell.err
    shell.cluster.advance(60.0)
    assert shell.cluster.tasks(run.service_name)[0].is_wanted
    assert shell.skep(f"service wait {run.service_name}") != 0
    assert "drained" in shell.err


@pytest.mark.slow
def test_run_is_removed_when_its_preview_expires(shell: Shell) -> None:
    shell.cluster.agents.script(None, Run())
    assert shell.skep("deploy -p shop --preview pr-1 --expires 2m -c", shell.file(STACK)) == 0, (
        shell.err
    )
    (service,) = shell.cluster.all(Service)
    assert shell.skep(f"run -d {service.name} psql") == 0, shell.err
    shell.cluster.advance(200.0)
    assert shell.rows("runs") == shell.rows("volume ls") == []


@pytest.mark.slow
def test_run_without_its_task_is_removed_and_not_repeated(shell: Shell) -> None:
    """A cluster that is restored from a backup has no tasks."""
    deploy(shell)
    shell.cluster.delete(start_run(shell, "psql"))
    shell.cluster.settle()
    assert [service.name for service in shell.cluster.all(Service)] == ["shop_db"]
