"""Volumes of a real engine are moved and mounted over, and tasks use only the latest data."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.dockerd import BUSYBOX, Dockerd, dockerd
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster, eventually, is_alive, kill_pid
from tests.support.netcluster import unavailable_reason

WITHIN_S = 60.0


@dataclass
class Site:
    cluster: LocalCluster
    engine: Dockerd
    directory: Path

    def deploy(self, stack: str, *mounts: str, **keys: Any) -> None:
        service = {
            "image": BUSYBOX,
            "command": "sleep 100000",
            "stop_grace_period": "0s",
            "volumes": mounts,
            "deploy": {"update_config": {"monitor": "100ms"}},
            **keys,
        }
        file = self.directory / f"{stack}.yml"
        file.write_text(json.dumps({"services": {"db": service}, "volumes": {"data": {}}}))
        self.skep("stack", "deploy", "-c", str(file), stack)

    def skep(self, *words: str) -> str:
        return self.cluster.skep(*words, within_s=WITHIN_S)

    def inside(self, stack: str, line: str) -> str:
        return self.skep("exec", f"{stack}_db.1", "--", "sh", "-c", line)

    def wait_for_finding(self, stack: str, text: str) -> str:
        def find() -> str:
            output = self.cluster.run("why", f"{stack}_db").stdout
            return output if text in output else ""

        return eventually(find, WITHIN_S, text)

    def wait_for_task(self, stack: str) -> None:
        eventually(lambda: self.cluster.running(f"{stack}_db"), WITHIN_S, "the task runs")

    def use_data_root(self, name: str, *, is_copied: bool = True) -> None:
        self.engine.kill(signal.SIGTERM)
        target = self.engine.directory / name
        if is_copied:
            subprocess.run(("cp", "-ax", self.engine.data, target), check=True)
        self.engine.data = target
        self.engine.start()

    def list_containers(self) -> list[dict[str, Any]]:
        return [row for row in self.engine.containers() if row["State"] == "running"]


@contextmanager
def mounted(source: Path, target: Path) -> Iterator[None]:
    subprocess.run(("mount", "--bind", source, target), check=True)
    try:
        yield
    finally:
        subprocess.run(("umount", "-l", target), check=True)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    directory, flags = tmp_path_factory.mktemp("copies"), ("--managers", "1", "--workers", "1")
    with dockerd() as engine, cluster_on({"w1": engine}, directory / "skep", *flags) as cluster:
        yield Site(cluster, engine, directory)


def test_the_documented_move_of_a_data_root_needs_no_decision(site: Site) -> None:
    site.deploy("safe", "data:/data", "/anonymous")
    site.inside("safe", "echo named >/data/file; echo anonymous >/anonymous/file")
    site.skep("node", "update", "w1", "--availability", "drain", "--wait")
    site.use_data_root("larger")
    site.skep("node", "update", "w1", "--availability", "active")
    site.wait_for_task("safe")
    files = site.inside("safe", "ls -A /data; cat /data/file /anonymous/file")
    assert files.split() == ["file", "named", "anonymous"]
    site.skep("stack", "rm", "--volumes", "--force", "safe")
    eventually(lambda: not site.engine.get("/volumes")["Volumes"], WITHIN_S, "no volume is left")


def test_a_task_that_dies_unobserved_waits_for_its_data_root(site: Site) -> None:
    site.deploy("live", "data:/data")
    (container,), original = site.list_containers(), site.engine.data
    pid = site.engine.inspect(container["Id"])["State"]["Pid"]
    site.cluster.kill("w1")
    site.use_data_root("stale")
    Path(f"/proc/{pid}/root/data/file").write_text("late")
    kill_pid(pid)
    site.cluster.start("w1")
    finding = site.wait_for_finding("live", "stale copy")
    assert f"{original}/volumes" in finding
    assert f"{site.engine.data}/volumes" in finding
    assert not site.list_containers()
    site.use_data_root(original.name, is_copied=False)
    eventually(site.list_containers, WITHIN_S, "a container runs")
    site.wait_for_task("live")
    assert site.inside("live", "cat /data/file") == "late"
    site.skep("stack", "rm", "--volumes", "--force", "live")


def test_no_task_or_hook_uses_a_host_path_without_its_disk(site: Site, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    (path := tmp_path / "path").mkdir()
    with mounted(disk, path):
        site.deploy("bound", f"{path}:/data", pre_start=[{"command": "touch /data/hook"}])
        site.inside("bound", "echo kept >/data/file")
    (container,) = (row for row in site.list_containers() if "bound" in row["Names"][0])
    kill_pid(site.engine.inspect(container["Id"])["State"]["Pid"])
    eventually(lambda: not site.cluster.running("bound_db"), WITHIN_S, "the task has failed")
    site.wait_for_finding("bound", "is not mounted")
    with mounted(disk, path):
        site.wait_for_task("bound")
        assert site.inside("bound", "cat /data/file") == "kept\n"
    assert not list(path.iterdir())


def test_a_lost_disk_is_given_up_as_advised(site: Site, tmp_path: Path) -> None:
    (path := tmp_path / "disk").mkdir()
    subprocess.run(("mount", "-t", "tmpfs", "skep-test", path), check=True)
    try:
        site.deploy("gone", f"{path}:/data")
        site.inside("gone", "touch /data/file")
        site.skep("stop", "-p", "gone")
    finally:
        subprocess.run(("umount", "-l", path), check=True)
    site.wait_for_finding("gone", "is not mounted")
    site.skep("volume", "recover", "gone_db", "--existing")
    site.skep("start", "-p", "gone")
    site.inside("gone", "touch /data/new")
    assert [entry.name for entry in path.iterdir()] == ["new"]


def test_a_container_that_the_engine_forgets_exits_before_its_replacement_starts(
    site: Site,
) -> None:
    line = "while :; do hostname >>/data/writers; sleep 0.02; done"
    site.deploy("kept", "data:/data", command=["sh", "-c", line], stop_grace_period="1s")

    def list_own() -> list[dict[str, Any]]:
        # The engine also forgets the containers of earlier tests, which may be replaced first.
        return [row for row in site.list_containers() if "kept" in row["Names"][0]]

    (container,) = list_own()
    pid = site.engine.inspect(container["Id"])["State"]["Pid"]
    site.engine.forget_containers()
    eventually(list_own, WITHIN_S, "the replacement runs")
    assert not is_alive(pid)
    site.skep("service", "wait", "-p", "kept")
    assert len(site.inside("kept", "uniq /data/writers").split()) == 2
    site.skep("stack", "rm", "--volumes", "--force", "kept")
