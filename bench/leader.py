"""One manager's store and reconcilers, which schedule the tasks of new services.

`bench.schedule` runs this file in one process per manager. To compare with an earlier commit, it
runs that commit's copy, so the command line and the JSON output must stay compatible.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from bench import managers
from skep.domain.base import ClusterId, NodeId, StackId
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.messages.control import CreateServiceRequest
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole, NodeState
from skep.domain.rows.objects import Cluster, Task
from skep.domain.rows.stacks import Stack
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import DOCKER, Placement, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.manager.api.control.core.services import add_service, create_service
from skep.manager.database.raft.core.members import sorted_members
from skep.manager.database.raft.core.model import Settings
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.orchestration.allocator.actor import Allocator
from skep.manager.orchestration.orchestrator.actor import Orchestrator, Reaper
from skep.manager.orchestration.scheduler.actor import Scheduler
from skep.manager.workloads.stacks.core.releases.progress import handle_failure
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Env, real_env

CPU_NANO, MEMORY_BYTES = 16 * 10**9, 64 << 30
NODES_PER_TRANSACTION = 200
NOWHERE = ("node.labels.there == nowhere",)
RECONCILERS: dict[str, Callable[..., Any]] = {
    "Orchestrator": partial(Orchestrator, on_failure=handle_failure),
    "Reaper": Reaper,
    "Allocator": Allocator,
    "Scheduler": Scheduler,
}


def main() -> None:
    """Print the results as JSON if this manager becomes the leader. Otherwise, run until killed."""
    logging.basicConfig(level=logging.ERROR)
    asyncio.run(_run(Path(sys.argv[1]), json.loads(sys.argv[2])))


async def _run(directory: Path, params: dict[str, Any]) -> None:
    members = sorted_members(
        msgspec.structs.replace(managers.member(number), address=address)
        for number, address in enumerate(params["addresses"], start=1)
    )
    me = members.members[params["number"]]
    manager = await managers.start(directory, me, members, Settings())
    try:
        # If leadership moves to another manager, that manager takes the measurement.
        result = None
        while result is None:
            await managers.until(lambda: manager.raft.is_leader)
            result = await _measure(manager, params)
        print(json.dumps(result), flush=True)
    finally:
        await manager.stop()


async def _measure(manager: managers.Manager, params: dict[str, int]) -> dict[str, float] | None:
    """Return the results, or None if this manager loses leadership before timing starts."""
    store, term = manager.store, manager.raft.term
    await store.update(_create_cluster)
    for begin in range(0, params["nodes"], NODES_PER_TRANSACTION):
        numbers = range(begin, min(begin + NODES_PER_TRANSACTION, params["nodes"]))
        await store.update(partial(_create_nodes, numbers))
    env = real_env("bench", GrpcTransport(), manager.disk)
    actors = _start_reconcilers(manager, env)
    await managers.until(
        lambda: (
            all(node.ingress_address for node in store.tables.all(Node))
            or manager.raft.term != term
        )
    )
    if manager.raft.term != term:
        await _stop(actors)
        return None
    count = params["services"] * params["replicas"]
    are_decided = _all_decided(store, count, bool(params["is_waiting"]))
    # Managers do the same at startup.
    gc.collect()
    gc.freeze()
    began_s, computed_s = time.perf_counter(), time.process_time()
    placement = Placement(constraints=NOWHERE if params["is_waiting"] else ())
    task = TaskSpec(run=RunSpec(command=("serve", "--port", "8080")), placement=placement)
    specs = (
        ServiceSpec(name=f"web{number}", task=task, replicas=params["replicas"])
        for number in range(params["services"])
    )
    if stack_size := params.get("stack_size"):
        stacks = (_build_stack(n, params) for n in range(params["services"] // stack_size))
        writes = (partial(_create_stack, stack, env.ids.new_id) for stack in stacks)
        await asyncio.gather(*map(store.update, writes))
    else:
        await asyncio.gather(*(_create_service(store, env.ids.new_id, spec) for spec in specs))
    await asyncio.wait_for(are_decided.wait(), managers.DEADLINE_S)
    clock_s, cpu_s = time.perf_counter() - began_s, time.process_time() - computed_s
    await _stop(actors)
    return {"clock_s": clock_s, "cpu_s": cpu_s}


async def _stop(actors: list[asyncio.Task[None]]) -> None:
    for actor in actors:
        actor.cancel()
    await asyncio.gather(*actors, return_exceptions=True)


def _create_cluster(tx: Any) -> None:
    if tx.get(Cluster, "bench") is None:
        tx.create(Cluster(id=ClusterId("bench"), block=64, feature_level=FEATURE_LEVEL))


def _all_decided(store: Any, count: int, is_waiting: bool) -> asyncio.Event:
    """Return an event that is set once `count` tasks are assigned or unschedulable."""
    decided: set[str] = set()
    are_decided = asyncio.Event()

    def follow(changes: list[Any]) -> None:
        for change in changes:
            task = change.row
            if type(task) is Task and (task.status.error if is_waiting else task.node_id):
                decided.add(task.id)
        if len(decided) >= count:
            are_decided.set()

    store.subscribe(follow)
    return are_decided


def _create_nodes(numbers: range, tx: Any) -> None:
    for number in numbers:
        name = f"w{number}"
        described = NodeDescription(
            hostname=name,
            address="192.0.2.1",
            plane="kernel",
            cpu_nano=CPU_NANO,
            memory_bytes=MEMORY_BYTES,
            engines=("process", DOCKER),
        )
        row = Node(
            id=NodeId(f"node-{number:05}"),
            name=name,
            role=NodeRole.WORKER,
            description=described,
            state=NodeState.READY,
        )
        if tx.get(Node, row.id) is None:
            tx.create(row)


async def _create_service(store: Any, new_id: Callable[[], str], spec: ServiceSpec) -> None:
    request = CreateServiceRequest(request_id=spec.name, spec=spec)
    await store.update(lambda tx: create_service(tx, request, new_id))


def _build_stack(number: int, params: dict[str, int]) -> StackSpec:
    """Return a stack of containers. In a group, all join the network of the first one."""
    name = f"stack{number}"
    joined = ContainerSpec(network_mode=f"service:{name}_web0" if params["is_grouped"] else "")
    runs = (
        RunSpec(image="web:1", container=joined if index else ContainerSpec())
        for index in range(params["stack_size"])
    )
    services = (
        ServiceSpec(
            name=f"{name}_web{index}",
            task=TaskSpec(run=run, engine=DOCKER),
            replicas=params["replicas"],
        )
        for index, run in enumerate(runs)
    )
    return StackSpec(name=name, services=tuple(services))


def _create_stack(spec: StackSpec, new_id: Callable[[], str], tx: Any) -> None:
    """Write a stack's rows without the checks of a deploy, which would dominate the time."""
    stack = Stack(id=StackId(new_id()), name=spec.name, spec=spec)
    tx.create(stack)
    for service in spec.services:
        add_service(tx, service, new_id, stack.id, "spec")


def _start_reconcilers(manager: managers.Manager, env: Env) -> list[asyncio.Task[None]]:
    started = []
    for name, reconciler in RECONCILERS.items():
        actor = reconciler(env, key_queue(name), manager.store, manager.raft.term)
        started.append(asyncio.create_task(actor.run(), name=name))
    return started


if __name__ == "__main__":
    main()
