"""Manage a cluster from Python: create, watch, scale and remove a service.

skep local up examples/timecheck.yaml
python examples/sdk.py 127.32.0.1:7410   # the control address printed by `skep local up`
"""

import asyncio
import sys
from contextlib import suppress

from skep import client
from skep.client import Cluster
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec

SPEC = ServiceSpec(
    name="sdk-example",
    replicas=1,
    task=TaskSpec(run=RunSpec(command=("sleep", "3600"))),
)


async def follow(cluster: Cluster) -> None:
    """Print the service's task events until canceled."""
    async for event in cluster.watch(kinds=["task"]):
        if event.task and event.task.service_name == SPEC.name:
            print(f"  {event.task.name} is {event.task.status.state.value}")


async def deploy_scale_remove(cluster: Cluster, timeout_s: float = 60) -> None:
    """Create, watch, scale and remove a service."""
    service = await cluster.services.create(SPEC)
    print(f"created {service.name} ({service.id})")
    watcher = asyncio.create_task(follow(cluster))
    try:
        await cluster.wait_converged([service.id], timeout_s=timeout_s)

        # A read-modify-write that is retried if another client updates the service first.
        await cluster.services.scale(service.id, 3)
        (view,) = await cluster.wait_converged([service.id], timeout_s=timeout_s)
        print(f"scaled to {view.running}/{view.desired}")

        nodes = {node.id: node.name for node in await cluster.nodes.list()}
        for task in await cluster.tasks.list(service=service.id):
            node_name = nodes.get(task.node_id, "nowhere") if task.node_id else "nowhere"
            print(f"  {task.name} on {node_name} at {task.address}")
    finally:
        await cluster.services.remove(service.id)
        await cluster.wait_removed([service.id], timeout_s=timeout_s)
        watcher.cancel()
        with suppress(asyncio.CancelledError):
            await watcher
    print("removed")


async def main(addresses: list[str]) -> None:
    """Connect to the cluster and run the example."""
    async with client.connect(addresses) as cluster:
        try:
            await deploy_scale_remove(cluster)
        except client.AlreadyExists as error:
            sys.exit(f"{error}: another run may be in progress")
        except client.Unavailable as error:
            sys.exit(f"{error}: is the cluster up? See `skep local ls`")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: python examples/sdk.py ADDRESS [ADDRESS ...]")
    asyncio.run(main(sys.argv[1:]))
