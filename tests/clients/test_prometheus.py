"""Tests of Prometheus service discovery for nodes, services and tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.clients.daemons import fetch, run_daemon
from tests.clients.dockercli import IDLE, PLAIN, Docker
from tests.clients.programs import install_debian_program
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.ports import find_free_port
from tests.support.suite import Unavailable

SETTLED_S = 60.0
JOB = """
- job_name: {role}
  dockerswarm_sd_configs: [{{host: "{host}", role: {role}, port: 9323, refresh_interval: 1s}}]
"""
META = "__meta_dockerswarm_"
Targets = Callable[[str], list[dict[str, str]]]


@pytest.fixture(params=["bookworm", "sid"])
def targets(request: pytest.FixtureRequest, docker: Docker, tmp_path: Path) -> Iterator[Targets]:
    """A function that returns the labels of the targets that Prometheus discovered for a role."""
    try:
        program, _ = install_debian_program(request.param, "prometheus", "prometheus")
    except Unavailable as error:
        pytest.skip(str(error))
    jobs = (
        JOB.format(role=role, host=docker.server.host) for role in ("nodes", "services", "tasks")
    )
    config = tmp_path / "prometheus.yml"
    config.write_text("scrape_configs:" + "".join(jobs))
    port = find_free_port()
    options = (
        f"--config.file={config}",
        f"--web.listen-address=127.0.0.1:{port}",
        f"--storage.tsdb.path={tmp_path / 'data'}",
    )

    def list_targets(role: str) -> list[dict[str, str]]:
        response: Any = fetch(port, f"/api/v1/targets?scrapePool={role}") or {}
        listed = response.get("data", {}).get("activeTargets", ())
        return [target["discoveredLabels"] for target in listed if target["scrapePool"] == role]

    with run_daemon([*program, *options], tmp_path / "prometheus.log", docker.server.environ):
        yield list_targets


def test_targets(docker: Docker, targets: Targets) -> None:
    docker("network", "create", "-d", "overlay", "--label", "net=a", "front")
    options = (
        *PLAIN,
        "--replicas",
        "2",
        "--network",
        "front",
        "--label",
        "tier=a",
    )
    docker("service", "create", "-d", "--name", "web", *options, BUSYBOX, *IDLE)
    nodes = {row["Hostname"]: row for row in docker.rows("node", "ls")}
    found = eventually(lambda: targets("nodes"), SETTLED_S)
    assert {each[f"{META}node_hostname"] for each in found} == set(nodes)
    assert all(each["__address__"].endswith(":9323") for each in found)
    assert {each[f"{META}node_status"] for each in found} == {"ready"}

    service = docker.inspect("service", "web")
    (found_service,) = eventually(lambda: targets("services"), SETTLED_S)
    address = service["Endpoint"]["VirtualIPs"][0]["Addr"].partition("/")[0]
    expected = {
        "__address__": f"{address}:9323",
        f"{META}service_name": "web",
        f"{META}service_mode": "replicated",
        f"{META}service_label_tier": "a",
        f"{META}service_task_container_image": BUSYBOX,
        f"{META}network_name": "front",
        f"{META}network_label_net": "a",
    }
    assert expected.items() <= found_service.items()

    def running() -> list[dict[str, str]]:
        tasks = [task for task in targets("tasks") if task[f"{META}task_state"] == "running"]
        return tasks if len(tasks) == 2 else []

    found = eventually(running, SETTLED_S)
    assert {each[f"{META}task_slot"] for each in found} == {"1", "2"}
    assert {each[f"{META}service_name"] for each in found} == {"web"}
    assert {each[f"{META}node_hostname"] for each in found} <= set(nodes)
    assert all(each[f"{META}task_desired_state"] == "running" for each in found)
