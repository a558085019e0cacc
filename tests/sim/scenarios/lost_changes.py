"""Lost messages, which must be resent or have no effect.

In `lost_changes`, a machine is isolated while services are created and removed and every manager
restarts. No manager knows what changed since then, so the machine's netproxy must receive the full
state. In `lost_answers`, the leader dies while a client is waiting for a response, and the client
retries.
"""

from __future__ import annotations

import asyncio

from skep.client.calls import Caller
from skep.domain.base import replace
from skep.domain.messages.control import CreateServiceRequest, RemoveRequest, RemoveResponse
from skep.domain.spec.service import Placement, Port, RunSpec, ServiceSpec, TaskSpec
from skep.manager.database.raft.core.model import Settings
from tests.sim.cluster.cluster import MANAGERS, SimCluster, errors_are_problems
from tests.sim.environment.world import World
from tests.sim.scenarios.returning_nodes import all_converged, call_until_definite, inject_fault
from tests.sim.scenarios.storms import list_netproxy_problems

CALL_DEADLINE_S = 8.0
CONVERGED_WITHIN_S = 60.0
HEALED_WITHIN_S = 30.0
ROUNDS = 12
# Most responses arrive within this time.
RESPONSE_TIME_S = 0.03
# Compact aggressively, so that restarted managers have only a snapshot instead of the changes.
SETTINGS = Settings(snapshot_entries=5, retained_entries=1, chunk_bytes=4096)


async def lost_changes(world: World) -> None:
    """Check that an isolated netproxy converges after all managers have lost the change log."""
    with errors_are_problems(world):
        cluster = SimCluster(world, SETTINGS)
        cluster.boot()
        admin = world.node("people").boot()
        caller = Caller(cluster.control_addresses, admin, CALL_DEADLINE_S)

        def is_converged() -> bool:
            leader = cluster.leader()
            return (
                leader is not None
                and all_converged(cluster)
                and not list_netproxy_problems(cluster, leader.store)
            )

        async def create(name: str, port: int) -> None:
            request = CreateServiceRequest(request_id=name, spec=_spec(name, port))
            await call_until_definite(caller, "CreateService", request)
            await world.eventually(
                f"{name} runs", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
            )

        await create("old", 8080)
        await world.eventually("converged", is_converged, within_s=CONVERGED_WITHIN_S)
        heal = inject_fault(world, cluster.workers[0].agent, "cut")
        removal = RemoveRequest(request_id="removal", ref="old")
        await call_until_definite(caller, "RemoveService", removal, RemoveResponse)
        await create("new", 8081)
        managers = cluster.processes[:MANAGERS]
        for process in managers:
            process.crash()
        for process in managers:
            process.boot()
        heal()
        await world.eventually("converged", is_converged, within_s=HEALED_WITHIN_S)
        await caller.close()


async def lost_answers(world: World) -> None:
    """Kill the leader during requests, and check that retries are idempotent."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.boot()
        admin = world.node("people").boot()
        caller = Caller(cluster.control_addresses, admin, CALL_DEADLINE_S)
        rng = world.rng("deaths")
        for number in range(ROUNDS):
            await world.eventually(
                "a leader", lambda: cluster.leader() is not None, within_s=CONVERGED_WITHIN_S
            )
            leader = cluster.leader()
            assert leader is not None
            process = world.nodes[leader.config.node_id]
            world.after(rng.uniform(0.0, RESPONSE_TIME_S), process.crash)
            spec = replace(_spec(f"s{number}", 8000 + number), replicas=0)
            # Without deduplication, this fails if an earlier attempt created the service.
            request = CreateServiceRequest(request_id=spec.name, spec=spec)
            async with asyncio.timeout(CONVERGED_WITHIN_S):
                await call_until_definite(caller, "CreateService", request)
            # The answer may have been faster than the crash.
            await asyncio.sleep(RESPONSE_TIME_S if process.is_up else 0.0)
            process.boot()
        await caller.close()


def _spec(name: str, port: int) -> ServiceSpec:
    """Return a service with a published port that avoids the isolated machine."""
    elsewhere = Placement(constraints=("node.hostname != w1",))
    task = TaskSpec(run=RunSpec(command=(name,)), placement=elsewhere)
    return ServiceSpec(name=name, task=task, ports=(Port(target=80, published=port),))
