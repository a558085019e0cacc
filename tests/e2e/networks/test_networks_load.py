"""No connection fails while the tasks behind an address change under continuous load.

SKEP_TEST_LONG=1 makes 200 changes and at least 10,000 connections in each case.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.spec.service import Placement, UpdateOrder, UpdatePolicy
from tests.support import netpeer
from tests.support.local_cluster import eventually
from tests.support.netcluster import SHARED_PLANES, TARGET, Net, ingress
from tests.support.settings import IS_LONG

CHANGES, CONNECTIONS = (200, 10_000) if IS_LONG else (24, 600)
VERSIONS = 10 if IS_LONG else 3
IDLE_S = 20 * 60.0 if IS_LONG else 60.0
PER_S = 400.0 if IS_LONG else 100.0
FEW, MANY = 2, 5
PLANES = [*SHARED_PLANES, "kernel-nft"] if IS_LONG else ["relay"]
ENOUGH_S = 300.0


def churn(net: Net, name: str) -> int:
    """Scale down and up repeatedly, and return the number of tasks that were added or removed.

    All replicas are running at the end, so that each one receives connections.
    """
    changes = 0
    while changes < CHANGES:
        for replicas in (FEW, MANY):
            net.scale(name, replicas, settle=False)
            changes += MANY - FEW
    return changes


def check(what: str, report: dict[str, Any], changes: int) -> None:
    """Check that nothing failed."""
    output = f"{what}: {report['total']} connections, {report['failed']} failed, {changes} changes"
    print(output)
    assert report["failed"] == 0, (output, report["failures"])


@pytest.mark.parametrize("net_of_plane", PLANES, indirect=True)
def test_no_connection_fails_while_backends_change(net: Net) -> None:
    port, front = net.port(), net.network()
    echo = net.peers("echo", on=[front], replicas=MANY, publish=[ingress(port)])
    agent = net.agent(front, node="w1")
    agent.do("load", host=echo, port=TARGET, per_s=PER_S)
    outside = netpeer.Load([(net.addresses[n], port) for n in net.workers], PER_S)
    try:
        changes = churn(net, echo)
        wait_for_connections(outside.report)
        wait_for_connections(lambda: agent.do("report"))
    finally:
        by_ingress = outside.stop()
        by_name = agent.do("stop")
    check(f"{net.plane}, by ingress", by_ingress, changes)
    check(f"{net.plane}, by name", by_name, changes)


def test_no_request_fails_during_updates(net: Net) -> None:
    port = net.port()
    spec = net.spec("echo", replicas=2, publish=[ingress(port)])
    elsewhere = Placement(constraints=("node.hostname != w3",))
    spec = replace(spec, task=replace(spec.task, placement=elsewhere))
    policy = UpdatePolicy(parallelism=1, order=UpdateOrder.START_FIRST, monitor_ns=SECOND_NS // 10)
    (echo,) = net.start(replace(spec, update=policy))
    load = netpeer.Load([(net.addresses["w3"], port)], PER_S)
    try:
        for version in range(1, VERSIONS + 1):
            env = pairs({**dict(spec.task.run.env), "VERSION": str(version)})
            run = replace(spec.task.run, env=env)
            task = replace(spec.task, run=run)
            service = net.sdk.services.change(
                echo,
                lambda old, task=task: replace(old, task=task),  # type: ignore[misc]
            )
            net.sdk.wait_converged({service.id: service.revision}, timeout_s=120.0)
        wait_for_connections(load.report, names=2)
    finally:
        report = load.stop()
    output = f"{net.plane}: {report['total']} connections, {report['failed']} failed"
    print(f"{output}, {VERSIONS} updates")
    assert report["failed"] == 0, (output, report["failures"])


@pytest.mark.timeout(IDLE_S + 600)
def test_idle_connections_stay_open(net: Net) -> None:
    idle = net.idle
    assert idle is not None
    eventually(
        lambda: idle.age_s > IDLE_S, IDLE_S + 1.0, "the connections have been idle long enough"
    )
    idle.check()


def wait_for_connections(report: Callable[[], dict[str, Any]], names: int = MANY) -> None:
    """Wait until enough connections have reached at least `names` tasks."""

    def is_enough() -> bool:
        counts = report()
        return counts["total"] >= CONNECTIONS and len(counts["by_name"]) >= names

    eventually(is_enough, ENOUGH_S, f"{CONNECTIONS} connections, to {names} tasks")
