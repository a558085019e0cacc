"""Lifecycle of a task on a network. A machine's attachments must always match its running tasks."""

from __future__ import annotations

import asyncio

from skep.client import Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    NetworkSpec,
    NetworkUse,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.storms import list_netproxy_problems
from tests.sim.scenarios.updates import replace_only_task, start_cluster, wait_for_services

# An agent retries an unanswered netproxy request after five seconds.
WITHIN_S = 8.0
POLL_INTERVAL_S = 0.1


async def attachments(world: World) -> None:
    """Update, restart and stop a task on a network, and check the attachments after each step."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        await client.networks.create(NetworkSpec(name="net"))
        run = RunSpec(command=("web",), stop_grace_ns=SECOND_NS)
        task = TaskSpec(
            run=run, networks=(NetworkUse(network="net"),), restart=RestartPolicy(delay_ns=0)
        )
        spec = ServiceSpec(name="web", task=task, update=UpdatePolicy(monitor_ns=0))
        await client.services.create(with_release(spec, "first", Bad.STOP))
        await wait_for_networks(cluster)
        await _update_twice(cluster, client, spec)
        await replace_only_task(cluster, client, "web")
        await wait_for_networks(cluster)
        await _restart_netproxy(cluster)
        await _stop_without_netproxy(cluster, client)


async def _update_twice(cluster: SimCluster, client: Cluster, spec: ServiceSpec) -> None:
    """Supersede a task that was prepared while its predecessor was stopping slowly."""
    await client.services.update("web", with_release(spec, "second"))

    def is_ready() -> bool:
        leader = cluster.leader()
        tasks = leader.store.tables.all(Task) if leader is not None else ()
        return any(task.status.state is TaskState.READY for task in tasks)

    await cluster.world.eventually("a task is ready", is_ready, within_s=WITHIN_S)
    await client.services.update("web", with_release(spec, "third"))
    await wait_for_networks(cluster)


async def _restart_netproxy(cluster: SimCluster) -> None:
    """Restart a netproxy while a task is running on its machine."""
    worker = _machine(cluster)
    before = worker.progress
    worker.proxy.crash()
    worker.proxy.boot()

    def has_applied() -> bool:
        return worker.progress is not before and worker.progress.applied_version > 0

    await cluster.world.eventually(
        "the netproxy has applied a version", has_applied, within_s=WITHIN_S
    )
    await wait_for_networks(cluster)


async def _stop_without_netproxy(cluster: SimCluster, client: Cluster) -> None:
    """Stop a task while its machine's netproxy is down."""
    proxy = _machine(cluster).proxy
    proxy.crash()
    await client.services.change("web", lambda spec: replace(spec, replicas=0))
    await wait_for_services(cluster)
    proxy.boot()
    await wait_for_networks(cluster)


def _machine(cluster: SimCluster) -> Worker:
    """Return the worker that runs the task."""
    return next(worker for worker in cluster.workers if worker.host.assignments())


async def wait_for_networks(cluster: SimCluster) -> None:
    """Wait until every machine's network state is correct. Raises `Violation` on timeout."""
    await wait_for_services(cluster)
    world = cluster.world
    started_at = world.now()
    while True:
        leader = cluster.leader()
        problems = (
            list_netproxy_problems(cluster, leader.store) if leader is not None else ["no leader"]
        )
        if not problems:
            return
        if world.now() - started_at > WITHIN_S:
            raise Violation("; ".join(problems))
        await asyncio.sleep(POLL_INTERVAL_S)
