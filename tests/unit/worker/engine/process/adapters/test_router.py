"""Tests for the privileges of a router that runs as a process."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from skep.domain import ingress
from skep.domain.base import TaskId, replace
from skep.domain.rows.states import DesiredState
from skep.domain.spec.container import ContainerSpec
from skep.domain.system_users import DNS_UID, ROUTER_UID
from skep.errors import Rejected
from tests.support.privileges import Privileges, parse_privileges
from tests.unit.worker.engine.process.adapters.harness import (
    NODE,
    Harness,
    assignment,
    run_with_harness,
)

pytestmark = [pytest.mark.process, pytest.mark.host("root")]
T1 = TaskId("t1")


async def run_router(harness: Harness, *command: str, directory: str = "", user: str = "") -> str:
    """Run a command as the router, and return its output."""
    task = assignment("t1", *command, working_dir=directory, user=user)
    run = replace(task.spec.task.run, container=ContainerSpec(network_mode="host"))
    labels = ((ingress.ROUTER, "true"),)
    spec = replace(task.spec, labels=labels, task=replace(task.spec.task, run=run))
    # A replacement is prepared before it may run, which also checks its command.
    row = replace(task.task, desired_state=DesiredState.READY)
    await harness.engine.prepare(replace(task, spec=spec, task=row), NODE)
    await harness.engine.start(T1)
    await harness.engine.wait(T1)
    return harness.output("t1") + harness.output("t1", "stderr")


def test_router_has_a_dedicated_user_and_one_capability(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        status = await run_router(harness, "cat", "/proc/self/status")
        assert parse_privileges(status) == Privileges.confined(ROUTER_UID, "NET_BIND_SERVICE")

    run_with_harness(tmp_path, body)


def test_router_can_read_its_home_directory(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        assert await run_router(harness, "sh", "-c", "cd && echo entered") == "entered\n"

    run_with_harness(tmp_path, body)


def test_admin_can_choose_the_user(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        assert await run_router(harness, "id", "-u", user="root") == "0\n"

    run_with_harness(tmp_path, body)


def test_router_sees_only_its_own_files_in_a_private_directory(tmp_path: Path) -> None:
    (private := tmp_path / "private files").mkdir(0o700)
    (directory := private / "router").mkdir()
    (directory / "own").write_text("own\n")
    (private / "other").write_text("canary\n")
    shutil.copy("/bin/cat", private / "program")

    async def body(harness: Harness) -> None:
        command = (str(private / "program"), str(directory / "own"), "../other")
        output = await run_router(harness, *command, directory=str(directory))
        assert output.startswith("own\n")
        assert "../other: No such file" in output

    run_with_harness(tmp_path / "tasks", body)


@pytest.mark.parametrize("user", [str(ROUTER_UID), str(DNS_UID), f"nobody:{ROUTER_UID}"])
def test_other_tasks_cannot_use_reserved_ids(tmp_path: Path, user: str) -> None:
    async def body(harness: Harness) -> None:
        with pytest.raises(Rejected, match="reserved for Skep's processes"):
            await harness.run("t1", "true", user=user)

    run_with_harness(tmp_path, body)
