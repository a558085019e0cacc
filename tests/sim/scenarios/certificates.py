"""Nodes with certificates that last only seconds, during root rotations and node removals.

Machines are isolated for longer than their certificates are valid, and rejoin by renewing them. A
removed node keeps calling and must be rejected everywhere. If it registered again, it would run
tasks alongside their replacements.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from typing import Any

import pytest

from skep.api import codec
from skep.client.calls import Caller
from skep.client.errors import ClientError, OutcomeUnknown, Unavailable
from skep.domain.base import NodeId
from skep.domain.identity import IssuedIdentity
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    RemoveNodeRequest,
    RemoveResponse,
)
from skep.domain.messages.joining import RenewRequest, RotateRootRequest
from skep.domain.messages.session import NodeDirective
from skep.domain.rows.authority import Authority
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Network
from skep.domain.spec.service import NetworkSpec, NetworkUse, RunSpec, ServiceSpec, TaskSpec
from skep.errors import CallError
from skep.identity.adapters import renewal
from skep.manager.api.control import identity as service
from skep.manager.orchestration.identity.core import rotation
from skep.runtime.env import Env
from tests.sim.checkers.connectivity import list_connectivity_problems
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.environment.identities import (
    CLUSTER,
    RENEW,
    FakeAuthorities,
    FakeCertificates,
    SimIdentity,
    new_authority,
)
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import (
    all_converged,
    call_until_definite,
    disconnect_random_worker,
)

DURATION_S = 90.0
LIFE_S = 20
CONVERGED_WITHIN_S = 60.0
CALL_DEADLINE_S = 8.0
RENEW_DEADLINE_S = 5.0
MAX_REMOVED = 2
# Time for one commit and for a stream to close.
SHUT_OUT_WITHIN_S = 2.0
LAN = NetworkSpec(name="lan")
SPEC = ServiceSpec(
    name="web",
    replicas=6,
    task=TaskSpec(run=RunSpec(command=("web",)), networks=(NetworkUse(network=LAN.name),)),
)


async def memberships(world: World) -> None:
    """Randomly isolate nodes, remove nodes and rotate the root, then check convergence."""
    with errors_are_problems(world), fake_certificates():
        await _Scene(world).play()


@contextlib.contextmanager
def fake_certificates() -> Iterator[None]:
    """Replace certificate signing with fakes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service, "authorities", FakeAuthorities)
        patch.setattr(service, "certificates", FakeCertificates)
        patch.setattr(renewal, "write_identity", SimIdentity.take)
        yield


class _Scene:
    def __init__(self, world: World) -> None:
        self._world = world
        self._cluster = SimCluster(world, authority=new_authority(LIFE_S))
        self._rng = world.rng("memberships")
        self._removed: dict[NodeId, float] = {}
        start_renewals(world, self._cluster)
        world.always(self._check)

    async def play(self) -> None:
        """Run the scenario."""
        world, cluster = self._world, self._cluster
        cluster.boot()
        admin = world.node("people").boot()
        caller = Caller(cluster.control_addresses, admin, CALL_DEADLINE_S)
        lan = CreateNetworkRequest(request_id="lan", spec=LAN)
        await call_until_definite(caller, "CreateNetwork", lan, Network)
        await call_until_definite(
            caller, "CreateService", CreateServiceRequest(request_id="web", spec=SPEC)
        )
        await world.eventually(
            "all services converge", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
        )
        deadline = world.now() + DURATION_S
        while world.now() < deadline:
            await asyncio.sleep(self._rng.uniform(1.0, 8.0))
            await self._act(admin, caller, self._rng)
        await world.eventually(
            "all services converge", lambda: all_converged(cluster), within_s=CONVERGED_WITHIN_S
        )
        await world.eventually("all nodes are ready", self._is_whole, within_s=CONVERGED_WITHIN_S)
        await world.eventually("all names resolve", self._is_named, within_s=CONVERGED_WITHIN_S)
        await caller.close()

    async def _act(self, admin: Env, caller: Caller, rng: Random) -> None:
        match rng.choice(("silence", "silence", "rotate", "remove")):
            case "rotate":
                self._world.trace.fault("rotate", "another root")
                await rotate(admin, self._cluster)
            case "remove" if len(self._removed) < MAX_REMOVED:
                await self._remove(caller, rng)
            case _:
                await disconnect_random_worker(self._world, self._cluster, rng)

    async def _remove(self, caller: Caller, rng: Random) -> None:
        remaining = [w for w in self._cluster.workers if NodeId(w.name) not in self._removed]
        worker = rng.choice(remaining)
        self._world.trace.fault("remove", worker.name)
        request = RemoveNodeRequest(request_id=f"remove-{worker.name}", ref=worker.name, force=True)
        while True:
            try:
                await caller.call("RemoveNode", request, RemoveResponse)
                break
            except (Unavailable, OutcomeUnknown):
                continue
            except ClientError as error:
                raise Violation(f"cannot remove {worker.name}: {error}") from None
        self._removed[NodeId(worker.name)] = self._world.now()

    def _check(self) -> None:
        """Check that removed nodes have neither a row nor a session."""
        for worker in self._cluster.workers:
            if NodeId(worker.name) in self._removed:
                # A removed node no longer receives updates.
                worker.quiet_since = worker.reachable_since = self._world.now()
        leader = self._cluster.leader()
        if leader is None or not self._removed:
            return
        for node_id, at in self._removed.items():
            if self._world.now() < at + SHUT_OUT_WITHIN_S:
                continue
            dispatcher = leader.leader.dispatcher
            has_session = dispatcher is not None and dispatcher.session_of(node_id) is not None
            if has_session or leader.store.tables.get(Node, node_id) is not None:
                raise Violation(f"{node_id} was removed but has registered again")

    def _is_named(self) -> bool:
        """Return whether all nodes resolve all service names, including nodes that were
        isolated.
        """
        leader = self._cluster.leader()
        if leader is None:
            return False
        tables = leader.store.tables
        return not any(
            list_connectivity_problems(tables, node, worker.kernel, worker.host.running())
            for worker in self._cluster.workers
            if (node := tables.get(Node, worker.name)) is not None
        )

    def _is_whole(self) -> bool:
        leader = self._cluster.leader()
        if leader is None:
            return False
        tables = leader.store.tables
        authority = next(iter(tables.all(Authority)))
        ready = {n.id for n in tables.all(Node) if n.runs_tasks and n.state is NodeState.READY}
        expected = {NodeId(worker.name) for worker in self._cluster.workers} - self._removed.keys()
        return ready == expected and not rotation.is_rotating(authority)


async def rotate(admin: Env, cluster: SimCluster) -> None:
    """Start a root rotation through any manager."""
    for address in cluster.control_addresses:
        channel = admin.transport.channel(address)
        try:
            data = codec.encode(RotateRootRequest())
            await channel.call("skep.v1.Identity/RotateRoot", data, deadline_s=CALL_DEADLINE_S)
            return
        except CallError:
            continue
        finally:
            await channel.close()


def start_renewals(world: World, cluster: SimCluster) -> None:
    """Start renewing the certificates of all nodes."""

    def serial_at(manager: str) -> int:
        node = cluster.managers.get(manager)
        authority = None if node is None else node.store.tables.get(Authority, CLUSTER)
        return 0 if authority is None else authority.serial

    managers = cluster.control_addresses
    for worker in cluster.workers:
        _start_renewer(world, worker.name, managers, _follow(worker))
    for address in managers:
        name = address.partition(":")[0]
        _start_renewer(world, name, managers, partial(serial_at, name))


def _start_renewer(
    world: World, machine: str, managers: Sequence[str], serial: Callable[[], int]
) -> None:
    """Start a separate process that renews a machine's certificate on behalf of its agent or
    manager.
    """
    identity = world.network.identity(machine)

    async def main(env: Env) -> None:
        async def renew() -> IssuedIdentity:
            data = codec.encode(RenewRequest(public_key=machine.encode()))
            channel = env.transport.channel(env.rng.choice(managers))
            try:
                response = await channel.call(RENEW, data, deadline_s=RENEW_DEADLINE_S)
                return codec.decode(IssuedIdentity, response)
            finally:
                await channel.close()

        # The initial certificate never expires, because a node must be registered before it can
        # renew.
        while not identity.renewals:
            await env.clock.sleep(0.5)
            with contextlib.suppress(CallError):
                identity.take(await renew())
        stand_in: Any = identity
        try:
            await renewal.run_renewal_loop(env, stand_in, renew, serial)
        except CallError as error:
            world.trace.note("identity", f"{machine} gives up: {error.message}")
            await asyncio.Event().wait()

    world.node(f"{machine}-id", main, machine=machine).boot()


def _follow(worker: Worker) -> Callable[[], int]:
    """Return a function that reads the CA serial number from a worker's session."""
    serial = 0

    def on_directive(directive: NodeDirective) -> None:
        nonlocal serial
        serial = directive.authority_serial

    worker.directed = on_directive
    return lambda: serial
