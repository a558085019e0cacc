"""A global service that is updated repeatedly while its nodes change.

Nodes join, leave, are drained, paused, relabeled and isolated. No machine may run two of the
service's tasks, except during a start-first update. No eligible machine may be without a task for
longer than a replicated service takes to replace a lost node's task.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

from skep.client.calls import Caller
from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import (
    CreateServiceRequest,
    RemoveRequest,
    RemoveResponse,
    UpdateNodeRequest,
    UpdateServiceRequest,
)
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.spec.service import (
    Placement,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.manager.orchestration.dispatcher.core.liveness import GRACE_S
from tests.sim.cluster.cluster import MANAGERS, SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker, is_troubled
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import (
    all_converged,
    call_until_definite,
    disconnect_random_worker,
)

DURATION_S = 90.0
CALL_DEADLINE_S = 8.0
CONVERGED_WITHIN_S = 60.0
NAME = "each"
LABEL = "pool"
# Time until a lost node's task runs elsewhere: the grace period, a stop, and a start.
MAX_GAP_S = GRACE_S + 4.0
CHECK_INTERVAL_S = 0.25


def _change(**changes: Any) -> UpdateNodeRequest:
    return UpdateNodeRequest(request_id="", ref="", **changes)


ACTIVE = _change(availability=Availability.ACTIVE)
# Pairs of changes that make a node ineligible and eligible again. None means that a down node is
# removed and rejoins.
CHANGES = (
    (_change(availability=Availability.DRAIN), ACTIVE),
    (_change(availability=Availability.PAUSE), ACTIVE),
    (_change(labels_set=((LABEL, "off"),)), _change(labels_removed=(LABEL,))),
    None,
)


async def everywhere(world: World) -> None:
    """Update a global service while nodes change, and check that each node ends up with one
    task.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.boot()
        admin = world.node("people").boot()
        caller = Caller(cluster.control_addresses, admin, CALL_DEADLINE_S)
        spec = _spec(world.rng("spec"))
        await call_until_definite(
            caller, "CreateService", CreateServiceRequest(request_id="new", spec=spec)
        )
        await world.eventually(
            "all services converge", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
        )
        world.always(_GlobalTaskChecker(world, cluster).check)
        deadline = world.now() + DURATION_S
        busy = [
            admin.spawn("releases", _release(world, caller, spec, deadline)),
            admin.spawn("nodes", _change_nodes(world, caller, cluster, deadline)),
        ]
        rng = world.rng("silence")
        while world.now() < deadline:
            await asyncio.sleep(rng.uniform(2.0, 10.0))
            await disconnect_random_worker(world, cluster, rng)
        await asyncio.gather(*busy)

        def is_everywhere() -> bool:
            return all_converged(cluster) and all(
                len(_tasks(worker)) == 1 for worker in cluster.workers
            )

        await world.eventually(
            "every node has one task", is_everywhere, within_s=CONVERGED_WITHIN_S
        )
        await caller.close()


def _spec(rng: Random) -> ServiceSpec:
    task = TaskSpec(
        run=RunSpec(command=(NAME,), stop_grace_ns=SECOND_NS),
        placement=Placement(constraints=(f"node.labels.{LABEL} != off",)),
        restart=RestartPolicy(delay_ns=0),
    )
    policy = UpdatePolicy(
        parallelism=rng.choice((0, 1, 2)),
        monitor_ns=rng.choice((0, SECOND_NS)),
        order=rng.choice(tuple(UpdateOrder)),
    )
    return ServiceSpec(name=NAME, mode=ServiceMode.GLOBAL, task=task, update=policy)


async def _release(world: World, caller: Caller, spec: ServiceSpec, until: float) -> None:
    rng, number = world.rng("releases"), 0
    while world.now() < until:
        await asyncio.sleep(rng.uniform(5.0, 30.0))
        number += 1
        request = UpdateServiceRequest(
            request_id=f"release-{number}", ref=NAME, spec=with_release(spec, str(number))
        )
        await call_until_definite(caller, "UpdateService", request)


async def _change_nodes(world: World, caller: Caller, cluster: SimCluster, until: float) -> None:
    """Repeatedly make a random node ineligible, and then eligible again."""
    rng = world.rng("nodes")
    while world.now() < until:
        await asyncio.sleep(rng.uniform(0.5, 5.0))
        name = rng.choice(cluster.workers).name
        change = rng.choice(CHANGES)
        if change is None:
            # Only a node that is down can be removed. It then rejoins.
            with suppress(ClientError):
                removal = RemoveRequest(request_id=caller.ids.new_id(), ref=name)
                await caller.call("RemoveNode", removal, RemoveResponse)
                world.trace.fault("remove", name)
            continue
        for step in change:
            # The node may have been removed while it was down, and rejoined as a new node.
            with suppress(ClientError):
                request = replace(step, request_id=caller.ids.new_id(), ref=name)
                await call_until_definite(caller, "UpdateNode", request, Node)
            await asyncio.sleep(rng.uniform(0.5, 10.0))


def _tasks(worker: Worker) -> list[str]:
    """Return the names of the service's tasks with a live process on a machine."""
    running = worker.host.assignments()
    return [assignment.task.name for assignment in running if assignment.task.service_name == NAME]


class _GlobalTaskChecker:
    """Checks invariants on each machine."""

    def __init__(self, world: World, cluster: SimCluster) -> None:
        self._world = world
        self._cluster = cluster
        self._checked_at = 0.0
        self._well_at = {worker.name: world.now() for worker in cluster.workers}

    def check(self) -> None:
        """Check all machines. Raises Violation."""
        now = self._world.now()
        if now - self._checked_at < CHECK_INTERVAL_S:
            return
        self._checked_at = now
        for worker in self._cluster.workers:
            tasks = _tasks(worker)
            if len(set(tasks)) > 1:
                raise Violation(f"{worker.name} runs {tasks} concurrently")
            if tasks or not self._fits(worker):
                self._well_at[worker.name] = now
            elif now - self._well_at[worker.name] > MAX_GAP_S:
                raise Violation(
                    f"{worker.name} is eligible but has had no task for {MAX_GAP_S:g} s"
                )

    def _fits(self, worker: Worker) -> bool:
        leader = self._cluster.leader()
        managers = self._cluster.processes[:MANAGERS]
        if leader is None or is_troubled(self._world, [*managers, worker.agent]):
            return False
        node = leader.store.tables.get(Node, worker.name)
        if node is None or node.state is not NodeState.READY:
            return False
        return node.availability is Availability.ACTIVE and not node.labels
