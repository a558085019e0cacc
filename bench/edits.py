r"""Measure the time from a source edit to a running release. Compares `skep deploy` to three nodes,
each with a separate engine, with `docker compose up --build --wait` on a single engine. Then does
the same for the deploys of a project with eight services.

    python -m tests.support.suite sid docker.io containerd runc docker-cli docker-buildx \
        docker-compose -- .venv/bin/python -m bench.edits

Requires root. After an edit, both replace all three containers at once, which have the same health
check. For the larger project, see `bench.project`.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.project import measure_project
from bench.report import Effort, Row, paired, run, skipped, with_max_ratio
from skep.domain.rows.states import TaskState
from tests.support.dockerd import Dockerd, dockerd
from tests.support.imageshop import WITHIN_S, cluster_on
from tests.support.local_cluster import LocalCluster, eventually, get
from tests.support.netcluster import unavailable_reason
from tests.support.netns import lab, run_in

NODES = ("w1", "w2", "w3")
PORT = 8087
LIMIT = 1.3
DOCKERFILE = """
FROM scratch
COPY busybox /bin/busybox
COPY data /data
COPY page /www/index.html
CMD ["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/www"]
"""
DATA_BYTES = 20_000_000
# A single engine can't publish one port for three containers.
PORTS = {"skep": [f"{PORT}:80"], "compose": []}


class Project:
    """The project directory that is edited and built."""

    def __init__(self, directory: Path) -> None:
        self.folder = directory
        app = directory / "app"
        app.mkdir(parents=True)
        busybox = shutil.which("busybox")
        assert busybox is not None
        shutil.copy(busybox, app / "busybox")
        (app / "data").write_bytes(os.urandom(DATA_BYTES))
        (app / "Dockerfile").write_text(DOCKERFILE)
        test = ["CMD", "/bin/busybox", "wget", "-q", "-O-", "http://127.0.0.1/"]
        # Check frequently only at startup, so that one side's health checks do not slow down the
        # other.
        health = {"interval": "60s", "start_interval": "1s", "start_period": "60s"}
        for name, ports in PORTS.items():
            web = {
                "build": "app",
                "ports": ports,
                "healthcheck": {"test": test, **health},
                "stop_signal": "SIGKILL",
                "deploy": {"replicas": len(NODES), "update_config": {"parallelism": 0}},
            }
            self.file(name).write_text(json.dumps({"name": "shop", "services": {"web": web}}))

    def file(self, name: str) -> Path:
        """Return the path of the stack file for `skep` or `compose`."""
        return self.folder / f"{name}.json"

    def edit(self, page: str) -> None:
        """Replace the content of the served page."""
        (self.folder / "app/page").write_text(page)


def measure(effort: Effort) -> Iterator[Row]:
    """Release a series of edits, alternating between Skep and Compose."""
    if reason := unavailable_reason("containers") or _compose_skip_reason():
        yield skipped("edit until three nodes serve it", reason)
        return
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        directory = Path(name)
        project, testbed = Project(directory / "shop"), stack.enter_context(lab(1))
        namespace = testbed.path("n1")
        compose_engine = stack.enter_context(dockerd(namespace=namespace))
        builder, *engines = (stack.enter_context(dockerd()) for _ in range(4))
        node_engines = dict(zip(NODES, engines, strict=True))
        cluster = stack.enter_context(
            cluster_on(node_engines, directory / "skep", "--managers", "1")
        )
        ours, exit_times, theirs = list[float](), list[float](), list[float]()
        for number in range(-1, effort.select(9, 3, 1)):
            project.edit(f"skep {number}")
            serving_s, exited_s = _deploy_with_skep(cluster, builder, project, f"skep {number}")
            project.edit(f"compose {number}")
            compose_s = _deploy_with_compose(
                compose_engine, namespace, project, f"compose {number}"
            )
            # Skip the first release, which is not an update.
            if number >= 0:
                ours.append(serving_s)
                exit_times.append(exited_s)
                theirs.append(compose_s)
        row = Row("edit until three nodes serve it", "s", 0.0, "compose up")
        yield with_max_ratio(paired(row, ours, theirs), LIMIT)
        row = Row("edit until the command exits", "s", 0.0, "compose up")
        yield paired(row, exit_times, theirs)
        file = directory / "store.json"
        yield from measure_project(effort, cluster, compose_engine, namespace, file)


def _compose_skip_reason() -> str:
    result = subprocess.run(("docker", "compose", "version"), capture_output=True, check=False)
    return "docker compose is not installed" if result.returncode else ""


def _deploy_with_skep(
    cluster: LocalCluster, builder: Dockerd, project: Project, page: str
) -> tuple[float, float]:
    """Return the seconds until all nodes serve the page, and until the command exits."""
    environ = {**cluster.environ, **builder.environ}
    command = (sys.executable, "-m", "skep.cli.main", "deploy", "-c", str(project.file("skep")))
    addresses = [str(row["address"]) for row in cluster.workers()]
    before = {task.id for task in cluster.sdk.tasks.list()}

    def is_new() -> bool:
        # A node can route a request to any of the three tasks.
        tasks = (task for task in cluster.sdk.tasks.list() if task.id not in before)
        if sum(task.status.state is TaskState.RUNNING for task in tasks) < len(NODES):
            return False
        with contextlib.suppress(OSError):
            return all(get(address, PORT)[1] == page for address in addresses)
        return False

    start_time = time.perf_counter()
    with subprocess.Popen(
        command, env=environ, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as deploying:
        eventually(is_new, WITHIN_S)
        serving_s = time.perf_counter() - start_time
        _, errors = deploying.communicate()
    assert deploying.returncode == 0, errors
    return serving_s, time.perf_counter() - start_time


def _deploy_with_compose(engine: Dockerd, namespace: Path, project: Project, page: str) -> float:
    """Return the seconds until `docker compose up` exits."""
    command = ("docker", "compose", "-f", str(project.file("compose")), "up", "--build", "--wait")
    start_time = time.perf_counter()
    environ = {**os.environ, **engine.environ}
    subprocess.run((*command, "--detach"), env=environ, capture_output=True, check=True)
    took_s = time.perf_counter() - start_time
    for container in engine.containers():
        (network,) = container["NetworkSettings"]["Networks"].values()
        assert run_in(namespace, get, network["IPAddress"], 80)[1] == page
    return took_s


if __name__ == "__main__":
    run("edits", (__doc__ or "").split("\n\n")[0], measure)
