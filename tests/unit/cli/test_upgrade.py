"""Tests for `skep upgrade`: node order, quorum checks and package validation."""

from __future__ import annotations

import asyncio
import io
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from skep.cli.cluster import session
from skep.cli.commands.upgrade import Target, quorum_problem, targets, upgrade_node
from skep.cli.errors import Failure
from skep.client import FailedPrecondition
from skep.domain.base import NodeId
from skep.domain.messages.managers import ManagerMetrics, ManagerRole, ManagerView
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE, Node, NodeDescription, NodeRole, NodeState
from skep.errors import NODE_NOT_CONNECTED, OperationError
from skep.machine.packages import PackageFile, read_package


def node(name: str, release: str = "1", state: NodeState = NodeState.READY) -> Node:
    description = NodeDescription(hostname=name, attributes=((RELEASE_ATTRIBUTE, release),))
    return Node(
        id=NodeId(name), name=name, role=NodeRole.WORKER, description=description, state=state
    )


def manager(
    name: str,
    role: ManagerRole = ManagerRole.VOTER,
    release: str = "1",
    *,
    is_reachable: bool = True,
) -> ManagerView:
    metrics = ManagerMetrics(
        term=1,
        last_index=1,
        commit_index=1,
        log_entries=1,
        log_bytes=1,
        snapshot_bytes=1,
        syncs=1,
        sync_median_ns=1,
        sync_p99_ns=1,
        sync_max_ns=1,
        release=release,
    )
    return ManagerView(
        node_id=NodeId(name),
        name=name,
        raft_id=int(name[1:]),
        role=role,
        control_address="",
        raft_address="",
        is_reachable=is_reachable,
        metrics=metrics if is_reachable else None,
    )


def test_leader_is_upgraded_last() -> None:
    nodes = [node(name) for name in ("m1", "m2", "w1", "w2")]
    ordered = targets(nodes, [manager("m1", ManagerRole.LEADER), manager("m2")])
    assert [target.node.name for target in ordered] == ["w1", "w2", "m2", "m1"]


@pytest.mark.parametrize(
    ("agent_release", "manager_release", "state", "is_done"),
    [
        ("2", "2", NodeState.READY, True),
        ("2", "1", NodeState.READY, False),
        ("1", "2", NodeState.READY, False),
        ("2", "2", NodeState.DOWN, False),
    ],
)
def test_node_is_upgraded_only_when_agent_and_manager_are(
    agent_release: str, manager_release: str, state: NodeState, is_done: bool
) -> None:
    (target,) = targets(
        [node("m1", agent_release, state)], [manager("m1", release=manager_release)]
    )
    assert target.runs_release("2") is is_done


@pytest.mark.parametrize(
    ("reachable", "is_allowed"),
    [("1", True), ("11", True), ("10", False), ("111", True), ("110", False), ("11110", True)],
)
def test_manager_is_restarted_only_if_quorum_remains(reachable: str, is_allowed: bool) -> None:
    managers = [manager(f"m{i}", is_reachable=flag == "1") for i, flag in enumerate(reachable, 1)]
    problem = quorum_problem(managers, managers[0])
    assert (not problem) is is_allowed
    assert is_allowed or f"m{len(reachable)} cannot be reached" in problem


class RestartedManager:
    """A single-node cluster in which the manager is unreachable for a few polls after an
    upgrade.
    """

    def __init__(self, unlock_key: str, unreachable_polls: int) -> None:
        self.remaining_polls = unreachable_polls
        self.release = "1"
        self.nodes = SimpleNamespace(list=self.list_nodes, upgrade=self.upgrade)
        self.managers = SimpleNamespace(list=self.list_managers)
        self.autolock = SimpleNamespace(unlock_key=AsyncMock(return_value=unlock_key))

    async def upgrade(self, node_id: str, release: str, data: bytes) -> None:
        self.release = release

    async def list_nodes(self) -> list[Node]:
        return [node("m1", self.release)]

    async def list_managers(self) -> list[ManagerView]:
        self.remaining_polls -= self.release != "1"
        return [manager("m1", release=self.release, is_reachable=self.remaining_polls < 0)]


@pytest.mark.parametrize(("key", "has_advice"), [("key", True), ("", False)])
def test_upgrade_suggests_unlocking_a_locked_manager(
    key: str, has_advice: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "POLL_INTERVAL_S", 0.0)
    packages = {"": PackageFile("2", "", b"")}
    advice = "run 'skep unlock' on that node"

    def upgrade(unreachable_polls: int, timeout_s: float) -> None:
        cluster: Any = RestartedManager(key, unreachable_polls)
        target = Target(node("m1"), manager("m1"))
        asyncio.run(upgrade_node(cluster, target, packages, timeout_s))

    upgrade(2, 60.0)
    captured = capsys.readouterr()
    assert captured.out == "m1: 2\n"
    assert (advice in captured.err) is has_advice
    with pytest.raises(Failure, match="m1 did not report 2 within 0 s") as caught:
        upgrade(1_000_000, 0.0)
    assert (advice in str(caught.value)) is has_advice


@pytest.mark.parametrize(
    ("rejection", "state", "timeout_s", "is_upgraded"),
    [
        ("node m1 is not connected", NodeState.READY, 60.0, True),
        ("node m1 is not connected", NodeState.READY, 0.0, False),
        ("node m1 is not connected", NodeState.DOWN, 60.0, False),
        ("the disk is full", NodeState.READY, 60.0, False),
    ],
)
def test_an_upgrade_waits_for_a_ready_node_to_reconnect(
    rejection: str, state: NodeState, timeout_s: float, is_upgraded: bool
) -> None:
    cluster: Any = RestartedManager("", 0)
    details = {NODE_NOT_CONNECTED: "m1"} if "connected" in rejection else {}
    rejections = [FailedPrecondition(rejection, details)]

    async def upgrade(node_id: str, release: str, data: bytes) -> None:
        if rejections:
            raise rejections.pop()
        cluster.release = release

    async def list_nodes() -> list[Node]:
        return [node("m1", cluster.release, state)]

    cluster.nodes = SimpleNamespace(list=list_nodes, upgrade=upgrade)
    packages = {"": PackageFile("2", "", b"")}
    upgrading = upgrade_node(cluster, Target(node("m1"), None), packages, timeout_s)
    if is_upgraded:
        asyncio.run(upgrading)
    else:
        with pytest.raises(Failure, match=f"cannot upgrade m1: {rejection}"):
            asyncio.run(upgrading)
    assert cluster.release == ("2" if is_upgraded else "1")


def write_package(path: Path, control: str) -> Path:
    text, packed = control.encode(), io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as tar:
        member = tarfile.TarInfo("./control")
        member.size = len(text)
        tar.addfile(member, io.BytesIO(text))
    members = {"debian-binary": b"2.0\n", "control.tar.xz": packed.getvalue(), "data.tar": b"x"}
    path.write_bytes(
        b"!<arch>\n"
        + b"".join(
            f"{name:<16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(data):<10}`\n".encode()
            + data
            + b"\n" * (len(data) % 2)
            for name, data in members.items()
        )
    )
    return path


def test_read_package_returns_release_and_architecture(tmp_path: Path) -> None:
    control = "Package: skep\nVersion: 0.4.1\nArchitecture: arm64\n"
    package_file = read_package(write_package(tmp_path / "a.deb", control))
    assert (package_file.release, package_file.arch) == ("0.4.1", "arm64")


@pytest.mark.parametrize("data", [b"", b"!<arch>\n", b"PK\x03\x04" + bytes(100)])
def test_other_files_are_rejected(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "a.deb").write_bytes(data)
    with pytest.raises(OperationError, match="is not a Skep Debian package"):
        read_package(tmp_path / "a.deb")
    other_package = write_package(
        tmp_path / "b.deb", "Package: bash\nVersion: 1\nArchitecture: amd64\n"
    )
    with pytest.raises(OperationError, match="is not a Skep Debian package"):
        read_package(other_package)


def test_zstd_package_is_read_with_dpkg(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ubuntu compresses packages with zstd, which Python supports only since 3.14."""
    file = tmp_path / "skep.deb"
    tree = tmp_path / "tree/DEBIAN"
    tree.mkdir(parents=True)
    fields = "Package: skep\nVersion: 9.9\nArchitecture: amd64\nMaintainer: m <m@example.com>\n"
    (tree / "control").write_text(f"{fields}Description: d\n")
    build = ("dpkg-deb", "-Zzstd", "--uniform-compression", "--build", str(tree.parent), str(file))
    if shutil.which("dpkg-deb") is None or subprocess.run(build, check=False).returncode:
        pytest.skip("dpkg-deb is missing or cannot build zstd packages")
    assert b"control.tar.zst" in file.read_bytes()
    assert read_package(file)[:2] == ("9.9", "amd64")
    if sys.version_info < (3, 14):
        monkeypatch.setattr(shutil, "which", lambda _: None)
        with pytest.raises(OperationError, match="such as zstd, and dpkg-deb is not installed"):
            read_package(file)
