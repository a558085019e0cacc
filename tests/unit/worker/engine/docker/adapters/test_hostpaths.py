"""Tests for inspecting and creating the sources of bind mounts."""

from __future__ import annotations

import asyncio
import tempfile
import threading
from pathlib import Path
from unittest import mock

import pytest

from skep.domain.messages.paths import HostPathState, PathStatus
from skep.domain.messages.session import Assignment
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.stacks import HostPath
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected
from skep.runtime.env import real_env
from skep.worker.engine.docker.adapters import hostpaths
from skep.worker.engine.docker.adapters.hostpaths import HostPaths
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.build import task


def new_agent() -> HostPaths:
    return HostPaths(real_env("w1", mock.Mock(), mock.Mock()))


def prepare(path: Path, *, may_create: bool = True, is_read_only: bool = False) -> Mount:
    mount = Mount(
        kind=MountKind.BIND,
        source=str(path),
        target="/data",
        creates_host_path=True,
        is_read_only=is_read_only,
    )
    service = spec("db", mounts=(mount,))
    row = HostPath(service="db", path=str(path), may_create=may_create)

    async def run() -> Mount:
        assignment = Assignment(
            task=task(), spec=service, host_paths=(row,), principal=CLUSTER_PRINCIPAL
        )
        return (await new_agent().prepare(assignment, service.task.run)).mounts[0]

    return asyncio.run(run())


def test_path_is_created_only_on_request_and_never_by_the_engine(tmp_path: Path) -> None:
    data = tmp_path / "disk/db"
    with pytest.raises(Rejected, match="does not exist"):
        prepare(data, may_create=False, is_read_only=True)
    assert not prepare(data).creates_host_path
    assert data.stat().st_mode & 0o777 == 0o755


def test_a_directory_in_tmp_is_created_again() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        data = Path(directory)
        data.rmdir()
        prepare(data, may_create=False)
        assert data.is_dir()


def test_probe_reports_each_state(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("unmounted")
    expected = {
        "": HostPathState.CONTENT,
        "empty": HostPathState.EMPTY,
        "file": HostPathState.CONTENT,
        "file/child": HostPathState.MISSING,
        "nothing": HostPathState.MISSING,
        "link/db": HostPathState.VANISHED,
    }

    async def run() -> tuple[PathStatus, ...]:
        return await new_agent().probe([str(tmp_path / name) for name in expected])

    assert [status.state for status in asyncio.run(run())] == list(expected.values())


def test_hung_path_takes_one_thread_and_hides_no_other_path(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    release, inspected = threading.Event(), list[str]()

    def inspect(self: HostPaths, path: str) -> PathStatus:
        inspected.append(path)
        if path == "/hung":
            release.wait()
        return PathStatus(state=HostPathState.EMPTY)

    monkeypatch.setattr(HostPaths, "inspect", inspect)
    monkeypatch.setattr(hostpaths, "PROBE_DEADLINE_S", 0.01)

    async def run() -> None:
        agent = new_agent()
        while (statuses := await agent.probe(["/hung", "/fine"]))[1] == PathStatus():
            pass
        assert statuses[0].state is HostPathState.UNKNOWN
        await agent.probe(["/hung"])

    try:
        asyncio.run(run())
    finally:
        release.set()
    assert inspected.count("/hung") == 1
