"""Nodes retain the logs of removed tasks. The tests also read the node's files directly."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from skep.domain.logs import LogFilter
from skep.worker.adapters.engines import LOGS_DIRECTORY
from skep.worker.logs.adapters.directory import LogDirectory
from skep.worker.logs.protocol import LossReason
from skep.worker.logs.store import FileLogStore
from tests.support.dockerd import busybox_files, dockerd
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.netcluster import unavailable_reason
from tests.unit.worker.engine.process.adapters.harness import new_env

IMAGE = "skep-test/logs:1"
FLAGS = ("--managers", "1", "--workers", "1")
RELEASES = 8
WITHIN_S = 90.0
# Only the first task finds no marker. Each log takes a third of the size limit.
CRASH = (
    "if mkdir {}/crashed 2>/dev/null; then echo root cause; else echo symptom; fi; "
    "head -c 300000 /dev/urandom | base64; exit 1"
)


@dataclass
class Site:
    cluster: LocalCluster
    directory: Path
    common: dict[str, object]

    def deploy(self, *flags: str, **scripts: tuple[str, dict[str, object]]) -> None:
        """Deploy services, each with a shell script and additional keys."""
        deploy = {"update_config": {"monitor": "0s"}, "restart_policy": {"delay": "0s"}}
        keys = self.common | {"stop_grace_period": "0s", "deploy": deploy}
        services = {
            name: keys | more | {"command": ["sh", "-c", script]}
            for name, (script, more) in scripts.items()
        }
        file = self.directory / "stack.yml"
        file.write_text(json.dumps({"services": services, "volumes": {"data": {}}}))
        self.cluster.skep("stack", "deploy", "-c", str(file), *flags, "shop", within_s=WITHIN_S)

    def read(self, service: str) -> tuple[list[str], set[LossReason]]:
        """Return the first line of each of a service's retained logs, and its losses."""
        with tempfile.TemporaryDirectory() as copy:
            # Files come and go while they are copied.
            with contextlib.suppress(OSError):
                shutil.copytree(self.logs, copy, dirs_exist_ok=True)
            return asyncio.run(_read(Path(copy), f"shop_{service}"))

    def show(self, service: str) -> list[str]:
        """Return what `skep service logs` prints, which must not report that logs are missing."""
        result = self.cluster.run("service", "logs", "--raw", "--since", "1h", f"shop_{service}")
        assert (result.returncode, result.stderr) == (0, "")
        return result.stdout.splitlines()

    def wait_for(self, service: str, lines: list[str]) -> None:
        eventually(lambda: self.read(service) == (lines, set()), WITHIN_S, f"{service}: {lines}")

    @property
    def logs(self) -> Path:
        return self.cluster.home / "default/nodes/w1/agent" / LOGS_DIRECTORY


async def _read(directory: Path, service_name: str) -> tuple[list[str], set[LossReason]]:
    store = FileLogStore(new_env(), LogDirectory(directory, 0))
    owner_ids, lines = await store.list_owners(), []
    for log in await store.list_logs(owner_ids):
        if log.origin.service_name == service_name:
            with contextlib.closing(await store.open(log.origin.task_id, LogFilter())) as reader:
                texts: list[bytes] = []
                while not (chunk := await reader.read()).is_end:
                    texts += (line.text for line in chunk.lines)
            lines.append(texts[0].decode().strip())
    losses = await store.list_losses(owner_ids)
    return lines, {loss.reason for loss in losses if loss.service_name == service_name}


def _check_releases(site: Site, more: dict[str, object]) -> None:
    """Release a service with these keys repeatedly, and then take it down with its volume."""
    lines = [f"release {number}" for number in range(RELEASES)]
    for line in lines:
        site.deploy(app=(f"echo {line}; exec sleep 999", more), silent=("exec sleep 999", {}))
    # The task history has five, and one is running.
    site.wait_for("app", lines[:2])
    assert site.show("app") == lines
    site.cluster.skep("down", "-p", "shop", "--volumes", "--yes", within_s=WITHIN_S)
    site.wait_for("app", lines)
    assert site.read("silent") == ([], set())


def _check_volume_removal(site: Site, volume: dict[str, object]) -> None:
    """Remove a volume, and with it the container of a task that is still in the history."""
    site.deploy(old=("echo before; exec sleep 999", volume))
    site.deploy("--accept-new-storage", old=("echo after; exec sleep 999", {}))
    site.cluster.skep("volume", "rm", "--force", "shop_data", within_s=WITHIN_S)
    site.wait_for("old", ["before"])
    assert site.show("old") == ["before", "after"]


def _check_crash_loop(site: Site, marker_directory: str, more: dict[str, object]) -> None:
    cluster = site.cluster
    assert "up to 1.0 MiB" in cluster.skep("cluster", "update", "--log-max-size", "1M")
    site.deploy("--detach", crash=(CRASH.format(marker_directory), more))

    def has_evicted() -> bool:
        tasks = cluster.sdk.tasks.list(service="shop_crash", all=True)
        if any(task.is_wanted and task.attempt > 2 for task in tasks):
            # This resets the backoff.
            cluster.sdk.tasks.restart("shop_crash.1")
        return LossReason.SIZE_LIMIT in site.read("crash")[1]

    eventually(has_evicted, WITHIN_S, "the crash loop exceeds the size limit")
    eventually(lambda: site.read("crash")[0][:2] == ["root cause", "symptom"], WITHIN_S)
    assert len(site.read("app")[0]) == RELEASES


def _check_removal(site: Site) -> None:
    site.cluster.kill("w1.agent")
    site.cluster.skep("stack", "rm", "--detach", "--force", "shop")
    site.cluster.start("w1.agent")
    for service in ("app", "crash"):
        site.wait_for(service, [])


def test_processes(tmp_path: Path) -> None:
    with (
        tempfile.TemporaryDirectory() as markers,
        local_cluster(tmp_path / "home", *FLAGS, stack=None) as cluster,
    ):
        Path(markers).chmod(0o777)
        site = Site(cluster, tmp_path, {})
        _check_releases(site, {})
        _check_crash_loop(site, markers, {})
        _check_removal(site)
    assert not site.logs.exists()


def test_containers(tmp_path: Path) -> None:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    with dockerd() as engine:
        engine.make_image(IMAGE, busybox_files(), "ENV PATH=/bin")
        with cluster_on({"w1": engine}, tmp_path / "home", *FLAGS) as cluster:
            site = Site(cluster, tmp_path, {"image": IMAGE})
            volume: dict[str, object] = {"volumes": ["data:/data"]}
            _check_releases(site, volume)
            _check_volume_removal(site, volume)
            _check_crash_loop(site, "/data", volume)
            _check_removal(site)
