"""Ends a node's tasks when no agent is running any more: `python -m skep.worker.purge`.

Agents leave tasks running when they stop. So this runs when a whole node is stopped or removed.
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
from skep.worker.adapters.engines import Engines, EngineSettings
from skep.worker.agent.state_store import StateStore
from skep.worker.core.stopping import policy_of, retained_volumes
from skep.worker.engine.protocol import Engine, ExistingTask

log = logging.getLogger(__name__)

Assignments = Mapping[TaskId, Assignment]


def main() -> None:
    """Stop and remove all tasks of a node, by the newest stop policies that its agent has saved."""
    parser = argparse.ArgumentParser(prog="skep-purge", description=__doc__)
    parser.add_argument("tasks", type=Path, help="the node's folder of tasks")
    parser.add_argument("node_id", help="the node's id")
    parser.add_argument("cluster_id", help="the cluster's id")
    parser.add_argument("agent", type=Path, help="the folder of the node's agent")
    parser.add_argument("--docker", default="", help="its Docker engine: unix:///run/docker.sock")
    parser.add_argument("--containers", default="", help="the folder of its containers' files")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr, format="%(message)s")
    if not arguments.tasks.is_dir():
        return
    try:
        # Its lock excludes agents and other purges.
        disk = RealDisk(arguments.agent)
        assignments = saved_assignments(disk, arguments.cluster_id, arguments.node_id)
        settings = EngineSettings(
            node_id=arguments.node_id,
            cluster_id=arguments.cluster_id,
            tasks=str(arguments.tasks),
            containers=arguments.containers,
            docker=arguments.docker,
        )
        asyncio.run(_purge(real_env("purge", GrpcTransport(), disk), settings, assignments))
    except (Rejected, Retryable) as error:
        sys.exit(f"skep-purge: {error}")
    disk.close()


def saved_assignments(disk: Disk, cluster_id: str, node_id: str) -> Assignments:
    """The saved assignments. Without them, tasks are stopped as they were prepared to be."""
    try:
        return StateStore.open(disk, ClusterId(cluster_id), NodeId(node_id)).state.assignments
    except Rejected as error:
        log.warning("assignments=unknown why=%s", error)
        return {}


async def _purge(env: Env, settings: EngineSettings, assignments: Assignments) -> None:
    engines = Engines(env, settings)
    try:
        await end_tasks(engines, assignments)
    finally:
        # Warnings about open connections would hide the error.
        await engines.close()


async def end_tasks(engines: Engines, assignments: Assignments) -> None:
    """Stop and remove all tasks, with their secrets. No agent may work with these engines."""
    every = engines.equipment.engines.values()
    await asyncio.gather(*(_purge_engine(engine, assignments) for engine in every))
    if engines.docker is not None:
        engines.docker.let_go_of_memory()


async def _purge_engine(engine: Engine, assignments: Assignments) -> None:
    async def end(task: ExistingTask) -> None:
        known = assignments.get(task.task_id)
        await engine.stop(task.task_id, None if known is None else policy_of(known))
        await engine.remove(task.task_id, *retained_volumes(known, task.volumes))

    await asyncio.gather(*map(end, await engine.existing()))


if __name__ == "__main__":
    main()
