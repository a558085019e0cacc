"""State files that are corrupted while the agent and netproxy are down.

This can happen after a bad upgrade or a power loss. Both processes must still start, and the tasks
must keep running.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from skep.domain.base import SECOND_NS
from skep.domain.spec.service import (
    NetworkSpec,
    NetworkUse,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.netproxy.endpoint_watcher.actor import Progress
from skep.worker.agent.actor import AgentView
from tests.sim.cluster.cluster import WORKERS, SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.attachments import wait_for_networks
from tests.sim.scenarios.updates import start_cluster

AGENT_FILES = ("state", "managers")
NETPROXY_FILES = ("attachments", "endpoints")
CORRUPTIONS: tuple[Callable[[bytes], bytes], ...] = (
    lambda data: b"",
    lambda data: b"\0" * len(data),
    lambda data: data[len(data) // 2 :],
    lambda data: b"{" + data,
)
ROUNDS = 3
BACK_WITHIN_S = 10.0


async def damaged_records(world: World) -> None:
    """Repeatedly corrupt every worker's state files, and check that no task is replaced."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        await client.networks.create(NetworkSpec(name="net"))
        run = RunSpec(command=("web",), stop_grace_ns=SECOND_NS)
        networks, restart = (NetworkUse(network="net"),), RestartPolicy(delay_ns=0)
        task = TaskSpec(run=run, networks=networks, restart=restart)
        update = UpdatePolicy(monitor_ns=0)
        await client.services.create(
            ServiceSpec(name="web", task=task, replicas=WORKERS, update=update)
        )
        await wait_for_networks(cluster)
        rng = world.rng("damage")
        for _ in range(ROUNDS):
            for worker in cluster.workers:
                for process, names in ((worker.agent, AGENT_FILES), (worker.proxy, NETPROXY_FILES)):
                    process.crash()
                    for name in names:
                        process.disk.damage(name, rng.choice(CORRUPTIONS))
            before = [(worker.view, worker.progress) for worker in cluster.workers]
            for worker in cluster.workers:
                worker.proxy.boot()
                worker.agent.boot()
            for worker, previous in zip(cluster.workers, before, strict=True):
                is_back = partial(_is_back, worker, previous)
                await world.eventually(
                    f"{worker.name} has recovered", is_back, within_s=BACK_WITHIN_S
                )
            await wait_for_networks(cluster)
        if any(count > 1 for count in cluster.starts.values()):
            raise Violation(f"tasks were replaced: {cluster.starts}")


def _is_back(worker: Worker, before: tuple[AgentView | None, Progress]) -> bool:
    """Return whether the new agent has a session and the new netproxy has applied a version."""
    view, progress = worker.view, worker.progress
    if view is None or view.core is None or view is before[0] or progress is before[1]:
        return False
    return view.core.session_id is not None and progress.applied_version > 0
