"""The scenarios that every recipe must survive without losing an acknowledged write.

A recipe's test module inherits them. Each one starts and ends with all members working, so that
`-k` can select any of them.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.recipes.deployment import DEADLINE_S, Deployment
from tests.support.local_cluster import eventually
from tests.support.servers import DockerMachine

# Several seconds of writes, during which a stop that was wrongly allowed would take effect.
BLOCKED_WRITES = 30


class Scenarios:
    """Updates and failures under continuous writes."""

    @pytest.fixture(autouse=True)
    def _report_pause(self, deployment: Deployment) -> Iterator[None]:
        deployment.wait_for_writes(1)
        started_at = time.monotonic()
        yield
        pause_s, took_s = deployment.measure_pause_s(started_at), time.monotonic() - started_at
        print(f" took {took_s:.0f} s; the longest pause in writes was {pause_s:.1f} s")

    def test_first_start(self, deployment: Deployment) -> None:
        deployment.check_recovered()
        for node in deployment.nodes:
            assert deployment.list_containers(node)
        details = deployment.project.skep("node", "inspect", "--pretty", deployment.nodes[0].name)
        assert re.search(r"Data plane: +kernel", details), details

    def test_rolling_update(self, deployment: Deployment) -> None:
        before = deployment.list_containers()
        deployment.change()
        output = deployment.deploy()
        assert "killed" not in output, output
        assert not before.keys() & deployment.list_containers()
        deployment.check_recovered()

    def test_drain(self, deployment: Deployment) -> None:
        node = deployment.find_leader_node()
        try:
            deployment.set_availability(node, "drain", "--wait")
            assert not deployment.list_containers(node)
            deployment.check_writes()
        finally:
            deployment.set_availability(node, "active")
        deployment.check_recovered()

    def test_node_loss(self, deployment: Deployment) -> None:
        node = deployment.find_leader_node()
        with deployment.lose(node):
            deployment.wait_for_status(node, "down")
            deployment.check_writes()
        deployment.check_recovered()

    def test_update_and_drain_wait_for_lost_node(self, deployment: Deployment) -> None:
        lost = deployment.find_leader_node()
        drained, other = (node for node in deployment.nodes if node is not lost)
        before = deployment.list_containers()
        survivors = deployment.list_containers(drained, other)
        try:
            with deployment.lose(lost):
                deployment.wait_for_status(lost, "down")
                deployment.check_writes()
                deployment.change()
                deployment.project.skep("stack", "deploy", "--detach")
                _wait_until_blocked(deployment, lost)
                deployment.set_availability(drained, "drain")
                deployment.wait_for_writes(BLOCKED_WRITES)
                _wait_until_blocked(deployment, lost)
                assert deployment.list_containers(drained, other) == survivors
            eventually(lambda: not deployment.list_containers(drained), DEADLINE_S, "the drain")
            deployment.check_writes()
        finally:
            deployment.set_availability(drained, "active")
        eventually(
            lambda: not before.keys() & deployment.list_containers(), DEADLINE_S, "the update"
        )
        deployment.check_recovered()

    def test_all_members_killed(self, deployment: Deployment) -> None:
        containers = {node: deployment.list_containers(node) for node in deployment.nodes}
        with ThreadPoolExecutor() as pool:
            list(
                pool.map(lambda node: node.execute("docker", "kill", *containers[node]), containers)
            )
        deployment.check_recovered()


class ScenariosWithPowerCut(Scenarios):
    """The scenarios, followed by the simultaneous loss of all nodes that have members."""

    @pytest.mark.long
    def test_power_cut(self, deployment: Deployment) -> None:
        with deployment.lose(*deployment.nodes):
            deployment.wait_for_status(deployment.nodes[0], "down")
        deployment.check_recovered()


def _wait_until_blocked(deployment: Deployment, lost: DockerMachine) -> None:
    """Wait until the first service's status names the member on the lost node as the obstacle."""
    service = deployment.services[0]
    rows = deployment.project.rows("service", "ps", service)
    members = {row["name"] for row in rows if row["node"] == lost.name}

    def is_blocked() -> bool:
        output = deployment.project.run("why", service).stdout
        reasons = re.findall(r"waiting to stop \S+: (.*)", output)
        return any(member in reason for reason in reasons for member in members)

    eventually(is_blocked, DEADLINE_S, f"the disruption budget waits for one of {members}")
