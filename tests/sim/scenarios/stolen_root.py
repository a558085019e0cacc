"""The root CA's key is stolen, and the root is rotated.

Intruders present certificates for existing and nonexistent nodes, and must never be served. The
watch of a user who does not renew is closed when the old root is retired, while workers keep their
sessions.
"""

from __future__ import annotations

import asyncio

from skep.api import codec
from skep.domain.base import NodeId, SessionId, replace
from skep.domain.identity import Role
from skep.domain.messages.control import GetClusterRequest, WatchRequest
from skep.domain.messages.joining import GetOwnNodeRequest
from skep.domain.rows.authority import NODE_LIFETIME_S, Authority, Certificate
from skep.errors import CallError, Code, StreamBroken
from skep.manager.orchestration.identity.core import rotation
from skep.runtime.env import Env
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.identities import new_authority
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.certificates import fake_certificates, rotate, start_renewals

WITHIN_S = 60.0
CALL_DEADLINE_S = 8.0
ENDED_WITHIN_S = 10.0


async def stolen_root(world: World) -> None:
    """Check that intruders are rejected before and after a root rotation."""
    with errors_are_problems(world), fake_certificates():
        await _Scene(world).play()


class _Scene:
    def __init__(self, world: World) -> None:
        self._world = world
        self._cluster = SimCluster(world, is_calm=True, authority=new_authority(NODE_LIFETIME_S))
        start_renewals(world, self._cluster)

    async def play(self) -> None:
        """Run the scenario."""
        world, cluster = self._world, self._cluster
        cluster.boot()
        await world.eventually("all nodes are registered", self._are_known, within_s=WITHIN_S)
        # Impersonate managers that never joined, and an existing worker.
        intruders = [self._intruder(name, Role.MANAGER, name) for name in ("m8", "m9")]
        intruders.append(self._intruder("w9", Role.WORKER, cluster.workers[0].name))
        await self._try_all(intruders)
        late = world.node("late").boot()
        world.network.identity("late").key = "late"
        watches = [
            asyncio.ensure_future(self._watch(late, address))
            for address in cluster.control_addresses
        ]
        sessions = self._sessions()
        await rotate(world.node("people").boot(), cluster)
        await world.eventually("the old root is retired", self._is_over, within_s=WITHIN_S)
        await asyncio.sleep(ENDED_WITHIN_S)
        if not all(watch.done() for watch in watches):
            raise Violation("a watch is still open after its root was retired")
        if self._sessions() != sessions:
            raise Violation("a worker has lost its session")
        await self._try_all([*intruders, late])

    def _intruder(self, machine: str, role: Role, name: str) -> Env:
        """Start a process with a certificate for this name, but a different key."""
        identity = self._world.network.identity(machine)
        identity.identity = replace(identity.identity, role=role, name=name)
        return self._world.node(machine).boot()

    async def _try_all(self, callers: list[Env]) -> None:
        """Call every manager as every caller, and check that all calls are denied."""
        for env in callers:
            identity = self._world.network.identity(env.node).identity
            method, request = (
                ("skep.v1.Identity/GetOwnNode", codec.encode(GetOwnNodeRequest()))
                if identity.role is Role.WORKER
                else ("skep.v1.Control/GetCluster", codec.encode(GetClusterRequest()))
            )
            for address in self._cluster.control_addresses:
                if not await self._is_refused(env, address, method, request):
                    raise Violation(f"{env.node} was admitted at {address} as {identity.uri}")

    async def _is_refused(self, env: Env, address: str, method: str, request: bytes) -> bool:
        channel = env.transport.channel(address)
        while True:
            try:
                await channel.call(method, request, deadline_s=CALL_DEADLINE_S)
                return False
            except CallError as error:
                # Retry other errors, because connections may break before the response.
                if error.code is Code.PERMISSION_DENIED:
                    return True

    async def _watch(self, env: Env, address: str) -> None:
        channel = env.transport.channel(address)
        stream = await channel.open("skep.v1.Control/Watch", deadline_s=CALL_DEADLINE_S)
        try:
            await stream.send(codec.encode(WatchRequest()))
            while await stream.receive() is not None:
                pass
        except (CallError, StreamBroken):
            pass
        finally:
            await channel.close()

    def _are_known(self) -> bool:
        """Return whether all nodes and their keys are registered."""
        leader = self._cluster.leader()
        count = len(self._cluster.control_addresses) + len(self._cluster.workers)
        return leader is not None and leader.store.tables.count(Certificate) == count

    def _is_over(self) -> bool:
        leader = self._cluster.leader()
        if leader is None:
            return False
        (authority,) = leader.store.tables.all(Authority)
        return authority.serial > rotation.FIRST_SERIAL and not rotation.is_rotating(authority)

    def _sessions(self) -> list[SessionId | None]:
        leader = self._cluster.leader()
        dispatcher = None if leader is None else leader.leader.dispatcher
        assert dispatcher is not None
        return [dispatcher.session_of(NodeId(worker.name)) for worker in self._cluster.workers]
