"""What `skep leave` deletes, and what it reports when a step fails."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from skep.discovery.layout import Layout
from skep.domain.base import encode
from skep.domain.identity import Role
from skep.domain.messages.session import MachineClaim
from skep.errors import OperationError
from skep.machine import leaving
from skep.worker.adapters.fingerprint import read_fingerprint
from skep.worker.agent import lineage
from tests.support.identities import Identities


@pytest.fixture
def paths(tmp_path: Path) -> Layout:
    """A machine that has joined, but has no configuration."""
    machine = Layout(str(tmp_path))
    machine.agent_state.mkdir(parents=True)
    Identities(tmp_path / "made").make(Role.WORKER, "n1").rename(machine.agent_identity)
    return machine


def force_leave(paths: Layout) -> str:
    cleanup = leaving.Cleanup(force=True)
    leaving.leave(paths, cleanup)
    assert not leaving.has_node_files(paths)
    return "\n".join(cleanup.leftovers)


@pytest.mark.parametrize("is_stuck", [False, True])
def test_record_remains_while_tasks_may_be_running(
    paths: Layout, monkeypatch: pytest.MonkeyPatch, is_stuck: bool
) -> None:
    def run_module(module: str, *arguments: str) -> None:
        if is_stuck:
            raise OperationError("Docker is down")

    calls: list[str] = []
    monkeypatch.setattr(leaving, "_run_module", run_module)
    monkeypatch.setattr(leaving, "_call", lambda paths, method, force: calls.append(method))
    for name in ("agent", "tasks"):
        (paths.agent_state / name).mkdir()
    leftovers = force_leave(paths)
    assert ("Leave" in calls, "skep node rm n1" in leftovers) == (not is_stuck, is_stuck)


@pytest.mark.slow
@pytest.mark.parametrize("is_reachable", [False, True])
def test_volumes_and_identities_outlive_a_lost_cluster(
    paths: Layout, monkeypatch: pytest.MonkeyPatch, is_reachable: bool
) -> None:
    if is_reachable:
        monkeypatch.setattr(leaving, "_call", lambda paths, method, force: None)
    data = paths.agent_state / "volumes/db/data"
    data.mkdir(parents=True)
    (paths.copy_records / "docker").mkdir(parents=True)
    (paths.agent_state / "agent/state").touch()
    assert ("volumes of processes" in force_leave(paths)) is not is_reachable
    assert data.exists() is paths.copy_records.exists() is not is_reachable


def test_clone_without_configuration_still_identifies_itself(
    paths: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, call = paths.agent_state / "agent", AsyncMock()
    directory.mkdir()
    saved = lineage.SavedLineage(start_ids=("a",), fingerprint="original", address="10.0.0.1")
    (directory / lineage.PATH).write_bytes(encode(saved))
    claim = MachineClaim(
        fingerprint=read_fingerprint(directory), start_ids=("a",), address="10.0.0.1"
    )
    monkeypatch.setattr(leaving, "call", call)
    force_leave(paths)
    _, _, method, request, _ = call.call_args.args
    assert (method, request.machine) == ("Leave", claim)


def test_record_of_an_interrupted_join_is_reported(paths: Layout) -> None:
    assert "skep node rm n1" in force_leave(paths)


def test_record_of_a_manager_needs_a_demotion(paths: Layout) -> None:
    paths.manager_identity.mkdir(parents=True)
    assert "skep node demote n1 && skep node rm n1" in force_leave(paths)


def test_tasks_of_an_unidentifiable_node_are_reported(paths: Layout) -> None:
    leaving.delete_local_files(paths.agent_identity)
    (paths.agent_state / "agent").mkdir()
    with pytest.raises(OperationError, match="use --force"):
        leaving.leave(paths, leaving.Cleanup(force=False))
    assert "stop the tasks manually" in force_leave(paths)


def test_deletes_directories_that_a_task_has_nested_deeply(tmp_path: Path) -> None:
    parent = os.open(tmp_path, os.O_RDONLY)
    for name in ("state", *("d" * 200,) * 30):
        os.mkdir(name, dir_fd=parent)
        child = os.open(name, os.O_RDONLY, dir_fd=parent)
        os.close(parent)
        parent = child
    os.close(parent)
    leaving.delete_local_files(tmp_path / "state")
    assert not any(tmp_path.iterdir())


def test_keeps_mounts_and_the_targets_of_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, table = tmp_path / "disk", tmp_path / "mountinfo"
    kept = (disk / "volumes/nfs/data", tmp_path / "outside/data")
    for file in (*kept, disk / "volumes/local/data"):
        file.parent.mkdir(parents=True)
        file.touch()
    (disk / "volumes/link").symlink_to(tmp_path / "outside")
    (tmp_path / "state").symlink_to(disk)
    table.write_text(f"1 1 0:1 / {disk}/volumes/nfs rw\n")
    monkeypatch.setattr(leaving, "MOUNT_TABLE", table)
    with pytest.raises(OperationError, match="nfs is still mounted"):
        leaving.delete_local_files(tmp_path / "state")
    assert all(file.exists() for file in kept)
    assert os.listdir(disk / "volumes") == ["nfs"]
    table.write_text("")
    leaving.delete_local_files(tmp_path / "state")
    assert os.listdir(disk) == []
