"""The web service "steady", which tests update while it is under load."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from skep import client
from skep.client import Cluster
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    HealthCheck,
    Port,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.support.local_cluster import ROOT, LocalCluster

PORT = 8090
TARGET = 8080
REPLICAS = 3
MS_NS = SECOND_NS // 1000
# Ten times as long as an update takes on an idle machine.
UPDATED_S = 60.0
LIMIT_S = 600.0


def run_scenario(work: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(LIMIT_S):
            await work

    asyncio.run(bounded())


def web(order: UpdateOrder | None, version: int = 0) -> ServiceSpec:
    """Return the spec of the example web server, with a health check."""
    program = ("python3", "-S", "web.py")
    return ServiceSpec(
        name="steady",
        replicas=REPLICAS,
        ports=(Port(target=TARGET, published=PORT),),
        task=TaskSpec(
            run=RunSpec(
                command=program,
                args=(f"{{{{.Task.Address}}}}:{TARGET}",),
                env=(("VERSION", str(version)),),
                working_dir=str(ROOT / "examples"),
                stop_grace_ns=30 * SECOND_NS,
                health=HealthCheck(
                    test=("CMD", *program, "--probe", f"{{{{.Task.Address}}}}:{TARGET}"),
                    interval_ns=5 * SECOND_NS,
                    start_period_ns=10 * SECOND_NS,
                    start_interval_ns=100 * MS_NS,
                ),
            )
        ),
        update=UpdatePolicy(order=order, monitor_ns=200 * MS_NS),
    )


def with_version(spec: ServiceSpec, version: int) -> ServiceSpec:
    env = pairs({**dict(spec.task.run.env), "VERSION": str(version)})
    return replace(spec, task=replace(spec.task, run=replace(spec.task.run, env=env)))


@asynccontextmanager
async def running_service(local: LocalCluster, spec: ServiceSpec) -> AsyncIterator[Cluster]:
    """Run the service, and yield a client of its cluster."""
    control = [str(row["address"]) for row in local.processes() if row["name"][0] == "m"]
    async with client.connect(control, identity=local.identity) as cluster:
        await cluster.services.create(spec)
        try:
            await cluster.wait_converged([spec.name], timeout_s=UPDATED_S)
            yield cluster
        finally:
            await cluster.services.remove(spec.name)
            await cluster.wait_removed([spec.name], timeout_s=UPDATED_S)


async def release(cluster: Cluster, version: int) -> None:
    """Update to a version, and wait until the update completes."""
    await start_update(cluster, version)
    await wait_for_update(cluster)


async def start_update(cluster: Cluster, version: int) -> Service:
    """Start the update to a version."""
    return await cluster.services.change("steady", lambda spec: with_version(spec, version))


async def wait_for_update(cluster: Cluster) -> None:
    """Wait until an update is complete."""
    (view,) = await cluster.wait_converged(["steady"], timeout_s=UPDATED_S)
    assert view.service.update is not None
    assert view.service.update.state is UpdateState.COMPLETED
    assert view.running == REPLICAS


async def wait_for_first_new_task(skep: Cluster, service: Service) -> None:
    """Wait until the first task of the current release is healthy."""
    async with asyncio.timeout(UPDATED_S):
        async for event in skep.watch(from_version=service.version, kinds=["task"]):
            task = event.task
            if task is None or task.healthy_at_ns is None:
                continue
            if (task.service_id, task.revision) == (service.id, service.task_revision):
                return
