"""Updates, drained nodes and killed leaders lose no requests.

Each request uses a new connection to the published port of one of the nodes, and is not retried.
`SKEP_TEST_LONG=1` (or `make test SUITE=long`) sends at least 10,000 requests in each case.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from skep import client
from skep.client import Cluster
from skep.domain.base import replace
from skep.domain.rows.nodes import Availability
from skep.domain.spec.service import UpdateOrder
from tests.e2e.steady_service import (
    PORT,
    REPLICAS,
    UPDATED_S,
    release,
    run_scenario,
    running_service,
    start_update,
    wait_for_first_new_task,
    wait_for_update,
    web,
    with_version,
)
from tests.support.load import Load, Report
from tests.support.local_cluster import LocalCluster
from tests.support.settings import IS_LONG

AT_LEAST = 10_000 if IS_LONG else 100
# Some requests are always in flight, because every third client is slow.
PER_S = 300.0 if IS_LONG else 40.0
VERSIONS = 10 if IS_LONG else 2


def every_node(local: LocalCluster) -> list[str]:
    return [f"{node['address']}:{PORT}" for node in local.workers()]


def rounds(load: Load, least: int = 1) -> Iterator[int]:
    """Yield 1, 2, ... at least `least` times, and until enough requests have been sent."""
    number = 0
    while number < least or load.report.total < AT_LEAST:
        number += 1
        yield number


def check(report: Report, addresses: list[str], versions: int) -> None:
    """Check that enough requests were sent and none was lost."""
    print(f"{versions} updates under load: {report}")
    assert report.failures == [], str(report)
    assert report.total >= AT_LEAST
    assert report.served_by.total() == report.total
    assert set(report.requests) == set(addresses)
    assert report.versions() == {str(version) for version in range(versions + 1)}


@pytest.mark.parametrize("order", list(UpdateOrder), ids=lambda order: str(order.value))
def test_rolling_updates_through_many_versions(cluster: LocalCluster, order: UpdateOrder) -> None:
    async def scenario() -> None:
        addresses = every_node(cluster)
        async with running_service(cluster, web(order)) as skep:
            async with Load(addresses, per_s=PER_S) as load:
                for version in rounds(load, VERSIONS):
                    await release(skep, version)
            check(load.report, addresses, version)

    run_scenario(scenario())


def test_single_replica_updates_with_default_order(cluster: LocalCluster) -> None:
    """Deploy a good release, then a bad one that is rolled back."""

    async def scenario() -> None:
        spec = replace(web(None), replicas=1)
        async with running_service(cluster, spec) as skep:
            async with Load(every_node(cluster), per_s=PER_S) as load:
                good = with_version(spec, 1)
                service = await skep.services.update("steady", good)
                await skep.wait_converged({service.id: service.revision}, timeout_s=UPDATED_S)
                run = replace(good.task.run, args=("{{.Task.Address}}:no-port",))
                await skep.services.update(
                    "steady", replace(good, task=replace(good.task, run=run))
                )
                with pytest.raises(client.RolledBack):
                    await skep.wait_converged(["steady"], timeout_s=UPDATED_S)
            print(load.report)
            assert load.report.failures == [], str(load.report)
            assert load.report.versions() == {"0", "1"}

    run_scenario(scenario())


def test_each_node_is_drained_and_reactivated(cluster: LocalCluster) -> None:
    async def scenario() -> None:
        addresses = every_node(cluster)
        names = [str(node["name"]) for node in cluster.workers()]
        async with running_service(cluster, web(UpdateOrder.START_FIRST)) as skep:
            async with Load(addresses, per_s=PER_S) as load:
                for number in rounds(load, len(names)):
                    name = names[number % len(names)]
                    await drain_node(cluster, skep, name)
                    await skep.nodes.update(name, availability=Availability.ACTIVE)
            check(load.report, addresses, 0)
            assert load.report.nodes() == set(names)

    run_scenario(scenario())


def test_leader_is_killed_during_update(cluster: LocalCluster) -> None:
    async def scenario() -> None:
        addresses = every_node(cluster)
        async with running_service(cluster, web(UpdateOrder.START_FIRST)) as skep:
            async with Load(addresses, per_s=PER_S) as load:
                for version in rounds(load):
                    leader = await asyncio.to_thread(cluster.leader)
                    await wait_for_first_new_task(skep, await start_update(skep, version))
                    await asyncio.to_thread(cluster.kill, leader)
                    await wait_for_update(skep)
                    assert await asyncio.to_thread(cluster.leader) != leader
                    await asyncio.to_thread(cluster.start, leader)
            check(load.report, addresses, version)

    run_scenario(scenario())


def test_netproxy_is_restarted_during_update(cluster: LocalCluster) -> None:
    """That node's port is closed during the restart. The other nodes keep serving, and avoid its
    tasks.
    """

    async def scenario() -> None:
        name, *_ = (str(node["name"]) for node in cluster.workers())
        _, *addresses = every_node(cluster)
        async with running_service(cluster, web(UpdateOrder.START_FIRST)) as skep:
            async with Load(addresses, per_s=PER_S) as load:
                for version in rounds(load):
                    await wait_for_first_new_task(skep, await start_update(skep, version))
                    for step in ("stop", "start"):
                        words = ("local", step, f"{name}.netproxy")
                        await asyncio.to_thread(cluster.skep, *words)
                    await wait_for_update(skep)
            check(load.report, addresses, version)

    run_scenario(scenario())


async def drain_node(local: LocalCluster, skep: Cluster, name: str) -> None:
    """Drain a node, and wait until all of its tasks are running elsewhere."""
    words = ("node", "update", "--availability", "drain", "--wait", name)
    await asyncio.to_thread(local.skep, *words)
    assert await skep.tasks.list(node=name) == ()
    (view,) = await skep.wait_converged(["steady"], timeout_s=UPDATED_S)
    assert view.running == REPLICAS
