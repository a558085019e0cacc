"""Disk pressure on a node whose Docker engine has a 200 MiB disk."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import podman
from tests.support.dockerd import BUSYBOX, Dockerd, busybox_files, dockerd
from tests.support.images import make_image
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.netcluster import CONVERGED_S, PLANES, unavailable_reason
from tests.support.registry import Registry, served

pytestmark = [
    pytest.mark.skipif(podman.IS_ENABLED, reason="Podman cannot remove containers on a full disk"),
]

MIB = 1 << 20
DISK_BYTES = 200 * MIB
DATABASE = "while dd if=/dev/zero bs=4096 count=1 >>/data/wal; do sleep 0.2; done; exit 1"
WRITER = "dd if=/dev/zero of=/cache bs=1M count=45"


@dataclass
class SmallNode:
    cluster: LocalCluster
    docker: Dockerd
    stack_file: Path

    def deploy(self, release: int, image: str = BUSYBOX, command: str = WRITER) -> str:
        """Deploy a database and a web service, and return the command's stderr."""
        common = {
            "image": BUSYBOX,
            "network_mode": "none",
            "stop_grace_period": "0s",
            "deploy": {"update_config": {"monitor": "0s"}, "restart_policy": {"delay": "0s"}},
        }
        services = {
            "db": common | {"command": ["sh", "-c", DATABASE], "volumes": ["data:/data"]},
            "web": common
            | {
                "image": image,
                "command": ["sh", "-c", f"{command} && mkdir /ready && exec sleep 10000"],
                "healthcheck": {"test": "test -e /ready", "interval": "200ms", "retries": 300},
                "environment": [f"N={release}"],
            },
        }
        stack = {"name": "shop", "services": services, "volumes": {"data": {}}}
        self.stack_file.write_text(json.dumps(stack))
        resolve = "never" if image == BUSYBOX else "always"
        result = self.cluster.run("deploy", "-c", str(self.stack_file), "--resolve-image", resolve)
        assert result.returncode == 0, result.stderr
        return result.stderr

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.docker.data).free

    @property
    def volume(self) -> Path:
        return Path(self.docker.get("/volumes/shop_data")["Mountpoint"])

    def fill_volume(self, percent: int) -> None:
        """Grow a file in the database's volume until the disk is this full."""
        size = self.free_bytes - DISK_BYTES * (100 - percent) // 100
        with (self.volume / "table").open("ab") as file:
            file.write(bytes(max(size, 0)))

    def container(self, service: str) -> str:
        """Return the name of the service's running container, or "" if it has none."""
        return next((f"{service}.1.{task['id']}" for task in self.cluster.running(service)), "")

    def has_image(self, image_id: str) -> bool:
        return any(image["Id"] == image_id for image in self.docker.get("/images/json"))


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SmallNode]:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("disk")
    with dockerd(disk_bytes=DISK_BYTES) as docker:
        flags = (*PLANES["containers"], "--docker-host", docker.url)
        sizes = ("--managers", "1", "--workers", "1")
        with local_cluster(directory / "skep", *flags, *sizes, stack=None) as cluster:
            yield SmallNode(cluster, docker, directory / "stack.yaml")


@pytest.fixture
def node(shared_node: SmallNode) -> Iterator[SmallNode]:
    yield shared_node
    (shared_node.volume / "table").unlink(missing_ok=True)


def test_repeated_deploys_do_not_fill_the_disk(node: SmallNode) -> None:
    body = {"Image": BUSYBOX, "Cmd": ["true"], "HostConfig": {"NetworkMode": "none"}}
    foreign = node.docker.call("POST", "/containers/create", body)["Id"]
    node.docker.call("POST", f"/containers/{foreign}/start")
    node.deploy(0)
    database = node.container("shop_db")
    for release in range(1, 6):
        node.deploy(release)
    eventually(lambda: node.free_bytes >= DISK_BYTES // 2, CONVERGED_S, "half of the disk is free")
    assert node.container("shop_db") == database
    assert node.docker.inspect(foreign)["State"]["Status"] == "exited"
    logs = node.cluster.run("logs", "shop_web")
    assert logs.returncode == 0
    # The logs of reclaimed containers are retained if there is room, and otherwise reported.
    assert logs.stderr.count("records out") == 6 or "disk space" in logs.stderr, logs.stderr


def test_the_database_recovers_from_a_disk_that_filled_while_the_agent_was_down(
    node: SmallNode,
) -> None:
    node.deploy(0)
    (node.volume / "table").write_text("rows")
    database, web = node.container("shop_db"), node.container("shop_web")
    node.cluster.kill("w1.agent")
    layer = Path(node.docker.inspect(web)["GraphDriver"]["Data"]["UpperDir"])

    def has_database_crashed() -> bool:
        # A removal that the agent had started may still free space.
        with contextlib.suppress(OSError), (layer / "fill").open("ab", buffering=0) as file:
            while True:
                file.write(bytes(MIB))
        return not node.docker.inspect(database)["State"]["Running"]

    try:
        eventually(has_database_crashed, CONVERGED_S, "the database crashes")
        node.docker.call("POST", f"/containers/{web}/kill")
    finally:
        node.cluster.start("w1.agent")
    eventually(
        lambda: node.container("shop_db") not in ("", database),
        CONVERGED_S,
        "the database is running again",
    )
    assert (node.volume / "table").read_text() == "rows"


def test_growing_volume_triggers_warnings_and_evicts_only_pullable_images(
    node: SmallNode,
) -> None:
    lost, fetchable = (make_image({"v": os.urandom(MIB)}) for _ in range(2))
    idle = "true"
    with served(Registry()) as registry:
        with served(Registry()) as gone:
            node.deploy(0, gone.put("web", "1", lost), idle)
        node.deploy(0, registry.put("web", "2", fetchable), idle)
        node.deploy(0, command=idle)

        def is_image_removed() -> bool:
            # Finished tasks are removed first, which frees space again.
            node.fill_volume(87)
            return not node.has_image(fetchable.id)

        eventually(is_image_removed, CONVERGED_S, "the image of a live registry is removed")
    node.fill_volume(87)
    warning = f"the disk containing {node.docker.data} is over 85% full"
    eventually(
        lambda: warning in node.cluster.run("node", "ls").stderr, CONVERGED_S, "the warning appears"
    )
    assert warning in node.cluster.skep("why", "shop_db")
    assert warning in node.deploy(0, command=idle)
    assert node.has_image(lost.id), "a rollback needs this image, and its registry is gone"


def test_an_anonymous_volume_survives_the_removal_of_its_container(node: SmallNode) -> None:
    node.deploy(0, command="true")
    node.docker.make_image("skep-test/volume:1", busybox_files(), "ENV PATH=/bin", "VOLUME /data")
    flags = ("--name", "notes", "--no-resolve-image", "--stop-grace-period", "0s")
    script = "echo line >>/data/notes; exec sleep 10000"
    node.cluster.skep("service", "create", *flags, "skep-test/volume:1", "sh", "-c", script)
    container = node.container("notes")
    (mount,) = node.docker.inspect(container)["Mounts"]
    node.cluster.skep("service", "update", "--force", "notes")

    def is_removed() -> bool:
        node.fill_volume(87)
        return all(f"/{container}" not in entry["Names"] for entry in node.docker.containers())

    eventually(is_removed, CONVERGED_S, "the container is removed")
    notes = Path(mount["Source"], "notes")
    eventually(lambda: notes.read_text() == "line\nline\n", CONVERGED_S, "both tasks have written")


def test_scratch_volumes_of_replaced_tasks_are_removed(node: SmallNode) -> None:
    node.deploy(0, command="true")
    flags = ("--name", "cache", "--no-resolve-image", "--stop-grace-period", "0s")
    scratch = ("--replicas", "2", "--update-monitor", "0s", "--mount", "type=volume,dst=/scratch")

    def list_volumes() -> set[str]:
        return {volume["Name"] for volume in node.docker.get("/volumes")["Volumes"]}

    preexisting = list_volumes()
    node.cluster.skep("service", "create", *flags, *scratch, BUSYBOX, "sleep", "10000")
    replaced = list_volumes() - preexisting
    node.cluster.skep("service", "update", "--force", "cache")
    retained = list_volumes() - replaced
    assert len(replaced) == len(retained - preexisting) == 2

    def are_removed() -> bool:
        node.fill_volume(87)
        return list_volumes().isdisjoint(replaced)

    eventually(are_removed, CONVERGED_S, "the scratch volumes are removed")
    assert list_volumes() == retained


def test_a_running_container_keeps_only_its_current_log_file(node: SmallNode) -> None:
    node.deploy(0, command="true")
    flags = ("--name", "chatty", "--no-resolve-image", "--stop-grace-period", "0s")
    limits = ("--log-opt", "max-size=100k", "--log-opt", "max-file=5")
    script = "seq 5000; exec sleep 10000"
    node.cluster.skep("service", "create", *flags, *limits, BUSYBOX, "sh", "-c", script)
    log = Path(node.docker.inspect(node.container("chatty"))["LogPath"])
    eventually(
        lambda: log.exists() and '"5000' in log.read_text(), CONVERGED_S, "the log is written"
    )

    def are_rotated_files_removed() -> bool:
        node.fill_volume(87)
        return not list(log.parent.glob("*.log.*"))

    eventually(are_rotated_files_removed, CONVERGED_S, "only the current file is left")
    lines: list[str] = []

    def is_read_completely() -> bool:
        # The agent reconnects when the state of its disk changes, which interrupts a read.
        done = node.cluster.run("logs", "--no-log-prefix", "chatty")
        lines[:] = done.stdout.split()
        return done.returncode == 0

    eventually(is_read_completely, CONVERGED_S, "the log is read without an error")
    assert lines[0] != "1"
    assert lines[-1] == "5000"
