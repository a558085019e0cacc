"""Stop and remove a node's tasks while no agent is running: `python -m skep.worker.purge`.

Agents leave tasks running when they exit, so this command is used when a whole node is stopped or
removed.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
from collections.abc import Mapping
from pathlib import Path

from skep.domain.base import ClusterId, NodeId, TaskId
from skep.domain.messages.session import Assignment
from skep.errors import Rejected, Retryable
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import Disk, Env, real_env
from skep.worker.adapters.engines import LOGS_DIRECTORY, Engines, EngineSettings
from skep.worker.agent.state_store import StateStore
from skep.worker.core.stopping import policy_of, retained_volumes
from skep.worker.engine.protocol import Engine, ExistingTask

log = logging.getLogger(__name__)

Assignments = Mapping[TaskId, Assignment]


def main() -> None:
    """Stop and remove all of a node's tasks, using their last saved stop policies."""
    parser = argparse.ArgumentParser(prog="skep-purge", description=__doc__)
    parser.add_argument("tasks", type=Path, help="node task directory")
    parser.add_argument("node_id", help="node ID")
    parser.add_argument("cluster_id", help="cluster ID")
    parser.add_argument("agent", type=Path, help="agent state directory")
    parser.add_argument(
        "--docker", default="", help="Docker engine address, such as unix:///run/docker.sock"
    )
    parser.add_argument("--containers", default="", help="directory for container files")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr, format="%(message)s")
    if not arguments.tasks.is_dir():
        return
    try:
        # Opening the disk takes a lock that excludes agents and other purges.
        disk = RealDisk(arguments.agent)
        settings = EngineSettings(
            node_id=arguments.node_id,
            cluster_id=arguments.cluster_id,
            tasks=str(arguments.tasks),
            containers=arguments.containers,
            docker=arguments.docker,
        )
        asyncio.run(_purge(real_env("purge", GrpcTransport(), disk), settings))
    except (Rejected, Retryable) as error:
        sys.exit(f"skep-purge: {error}")
    disk.close()


def saved_assignments(disk: Disk, cluster_id: str, node_id: str) -> Assignments:
    """Return the saved assignments, or {} if they cannot be loaded.

    A task without an assignment is stopped with the policy it was prepared with.
    """
    try:
        return StateStore.open(disk, ClusterId(cluster_id), NodeId(node_id)).state.assignments
    except Rejected as error:
        log.warning("assignments=unknown why=%s", error)
        return {}


async def _purge(env: Env, settings: EngineSettings) -> None:
    engines = Engines(env, settings)
    try:
        await purge_node(engines, env.disk, settings.cluster_id, settings.node_id)
    finally:
        # Otherwise, warnings about open connections would obscure the error.
        await engines.close()


async def purge_node(engines: Engines, disk: Disk, cluster_id: str, node_id: str) -> None:
    """Remove a node's retained logs and its tasks. No agent may be using them."""
    disk.remove(LOGS_DIRECTORY)
    await purge_tasks(engines, saved_assignments(disk, cluster_id, node_id))


async def purge_tasks(engines: Engines, assignments: Assignments) -> None:
    """Stop and remove all tasks and their secrets. No agent may be using these engines."""
    all_engines = engines.runtime.engines.values()
    await asyncio.gather(*(_purge_engine(engine, assignments) for engine in all_engines))
    engines.runtime.dependencies.variables.adopt(())
    if engines.docker is not None:
        engines.docker.unmount_secrets()


async def _purge_engine(engine: Engine, assignments: Assignments) -> None:
    tasks = await engine.existing()
    purged = {task.task_id: asyncio.Event() for task in tasks}

    async def purge_task(task: ExistingTask) -> None:
        # An owner may remove its firewall rules when it is stopped.
        for dependent in tasks:
            if task.task_id in dependent.owner_task_ids:
                await purged[dependent.task_id].wait()
        known = assignments.get(task.task_id)
        await engine.stop(task.task_id, None if known is None else policy_of(known))
        await engine.remove(task.task_id, *retained_volumes(known, task.volumes))
        purged[task.task_id].set()

    await asyncio.gather(*map(purge_task, tasks))


if __name__ == "__main__":
    main()
