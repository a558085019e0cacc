"""A backup runs only the `x-backup` commands that were authorized for the task it runs them in."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from skep.cli.commands import volume
from skep.cli.errors import Failure
from skep.domain.base import ServiceId, replace
from skep.domain.messages.execution import ExecSpec
from skep.domain.rows.objects import Revision, TaskStatus
from skep.domain.rows.states import TaskState
from tests.unit.manager.build import service, service_spec, task
from tests.unit.manager.states import make_volume

RUNNING = TaskStatus(state=TaskState.RUNNING)


def revision(number: int, task_revision: int, command: str = "", **fields: Any) -> Revision:
    labels = (("skep.backup.before", command),) if command else ()
    return Revision(
        id=str(number),
        service_id=ServiceId("s"),
        number=number,
        task_revision=task_revision,
        spec=replace(service_spec(), labels=labels),
        **fields,
    )


def list_commands(*history: Revision, status: TaskStatus = RUNNING) -> list[ExecSpec]:
    """Return what a backup runs in a service whose only running task is of revision 1."""
    running = replace(task("t"), revision=1)
    cluster = AsyncMock()
    cluster.services.get.return_value.service = service()
    cluster.services.history.return_value = history
    cluster.tasks.list.return_value = (replace(running, status=status),)
    cluster.tasks.exec.return_value.exit_code = 0
    view: Any = SimpleNamespace(services=("db",), volume=make_volume("data"))

    async def back_up() -> None:
        async with volume._backup_hooks(cluster, view, ""):
            pass

    asyncio.run(back_up())
    return [call.args[1] for call in cluster.tasks.exec.call_args_list]


def test_an_outdated_task_runs_its_own_command() -> None:
    (command,) = list_commands(revision(2, 2, "new", is_confined=True), revision(1, 1, "old"))
    assert (command.argv[-1], command.is_confined) == ("old", False)


def test_command_changed_without_a_new_task_keeps_its_confinement() -> None:
    (command,) = list_commands(revision(2, 1, "new", is_confined=True), revision(1, 1, "old"))
    assert (command.argv[-1], command.is_confined) == ("new", True)


def test_commands_run_in_a_task_that_has_never_been_ready() -> None:
    status = TaskStatus(state=TaskState.STARTING, is_ready=False, awaits_readiness=True)
    (command,) = list_commands(revision(1, 1, "flush"), status=status)
    assert command.argv[-1] == "flush"


def test_backup_fails_instead_of_skipping_its_commands() -> None:
    with pytest.raises(Failure, match="no running task uses a revision that defines them"):
        list_commands(revision(2, 2, "new"), revision(1, 1))
    assert list_commands(revision(2, 2), revision(1, 1)) == []
