"""A node's Docker engine restarts, stops or hangs, as seen by a user and by a client."""

from __future__ import annotations

import contextlib
import os
import signal
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.dockerd import BUSYBOX, Dockerd, dockerd
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.netcluster import unavailable_reason

WITHIN_S = 120.0
PORT = 18080
STACK = f"""
services:
  web:
    image: {BUSYBOX}
    command: [sh, -c, "mkdir -p /www; hostname >/www/index.html; exec httpd -f -p 80 -h /www"]
    hostname: "{{{{.Task.ID}}}}"
    ports: ["{PORT}:80"]
    stop_grace_period: 0s
    healthcheck: {{test: [CMD, "true"], interval: 1s, timeout: 5s}}
    deploy: {{replicas: 2, update_config: {{monitor: 100ms}}}}
  db:
    image: {BUSYBOX}
    command: [sleep, "10000"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: {{placement: {{constraints: [node.hostname == w2]}}}}
volumes: {{data: {{}}}}
"""


@dataclass
class Site:
    cluster: LocalCluster
    engines: Mapping[str, Dockerd]

    def read(self, *words: str) -> str:
        result = self.cluster.run(*words, within_s=WITHIN_S)
        return result.stdout + result.stderr

    def web(self) -> dict[str, Any]:
        """Return the node of each running task of the web service."""
        return {task["id"]: task["node"] for task in self.cluster.running("shop_web")}

    def backends(self) -> set[str]:
        """Return the tasks that respond to requests to the node with the failing engine."""
        address = next(row["address"] for row in self.cluster.nodes() if row["name"] == "w2")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        responses = set()
        for _ in range(12):
            with opener.open(f"http://{address}:{PORT}/", timeout=WITHIN_S) as response:
                responses.add(response.read().decode().strip())
        return responses

    def wait_until_converged(self) -> None:
        eventually(lambda: "navailable" not in self.read("node", "ls"), WITHIN_S, "it recovers")
        self.cluster.skep("service", "wait", "-p", "shop", within_s=WITHIN_S)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("outages")
    with contextlib.ExitStack() as stack:
        engines = {node: stack.enter_context(dockerd()) for node in ("w1", "w2")}
        flags = ("--managers", "1", "--workers", "2")
        cluster = stack.enter_context(cluster_on(engines, directory / "skep", *flags))
        (file := directory / "shop.yml").write_text(STACK)
        cluster.skep("stack", "deploy", "-c", str(file), "shop", within_s=WITHIN_S)
        yield Site(cluster, engines)


def test_restart_of_the_engine_disturbs_nothing(site: Site) -> None:
    before = site.web()
    site.engines["w2"].kill(signal.SIGTERM)
    assert site.backends() == set(before)
    site.engines["w2"].start()
    site.wait_until_converged()
    assert site.web() == before
    assert site.backends() == set(before)


def test_lasting_outage_degrades_and_then_replaces_stateless_tasks(site: Site) -> None:
    before, database = site.web(), site.cluster.running("shop_db")
    healthy = {task_id for task_id, node in before.items() if node == "w1"}
    assert len(healthy) == 1
    site.engines["w2"].kill(signal.SIGTERM)
    try:
        eventually(lambda: "Engine unavailable" in site.read("node", "ls"), WITHIN_S, "node ls")
        eventually(lambda: "Degraded" in site.read("service", "ls"), WITHIN_S, "service ls")
        assert "(health unknown)" in site.read("service", "ps", "shop_web")
        # A shorter wait also fails for a converged stack, which must first stay stable.
        waited = site.cluster.run(
            "service", "wait", "-p", "shop", "--timeout", "8s", within_s=WITHIN_S
        )
        assert waited.returncode != 0
        eventually(lambda: site.backends() == healthy, WITHIN_S, "healthy tasks are preferred")
        eventually(lambda: len(site.backends() - set(before)) == 1, WITHIN_S, "the replacement")
        assert "its data is on that node" in site.read("service", "ls")
        assert [row["id"] for row in site.cluster.running("shop_db")] == [database[0]["id"]]
    finally:
        site.engines["w2"].start()
    site.wait_until_converged()


def test_new_tasks_leave_a_suspended_engine(site: Site) -> None:
    before = set(site.web())
    site.engines["w2"].pause()
    try:
        site.cluster.skep("service", "scale", "shop_web=4", within_s=WITHIN_S)
        assert [node for id_, node in site.web().items() if id_ not in before] == ["w1", "w1"]
    finally:
        site.engines["w2"].resume()
    site.wait_until_converged()
    names = [
        row["Names"][0] for row in site.engines["w2"].containers() if row["State"] == "running"
    ]
    assert all(name.rpartition(".")[2] in before for name in names if "shop_web" in name)


def test_suspended_netproxy_is_a_node_condition(site: Site) -> None:
    pid = site.cluster.pid_of("w2.netproxy")
    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: "Netproxy unavailable" in site.read("node", "ls"), WITHIN_S, "node ls")
        assert "shop_db.1: may be unreachable" in site.read("service", "ls")
    finally:
        os.kill(pid, signal.SIGCONT)
    site.wait_until_converged()
