"""Machines are checked for a join or a promotion, through any manager, while another node fails.

A candidate must be rejected exactly if its own defect makes it unusable. Any other defect, and any
fault of another node, must only cause a warning. The first three workers share their machines and
node IDs with the managers.
"""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from skep.api import codec
from skep.discovery.layout import Addresses
from skep.domain.address import (
    CONTROL_PORT,
    IMAGES_PORT,
    RAFT_PORT,
    VXLAN_PORT,
    WIREGUARD_PORT,
    parse_address,
)
from skep.domain.base import NodeId, replace
from skep.domain.identity import Role
from skep.domain.messages.preflight import (
    CheckJoinRequest,
    CheckJoinResponse,
    CheckPromotionRequest,
    CheckPromotionResponse,
)
from skep.domain.rows.authority import NODE_LIFETIME_S
from skep.errors import CallError, Code
from skep.machine.preflight import checks
from skep.machine.preflight.local import NodePlan
from skep.manager.api.preflight import service
from skep.manager.api.preflight.core import plan
from skep.manager.api.preflight.core.verdict import Findings
from skep.netproxy.linux import exchange
from skep.runtime.env import Channel
from tests.sim.cluster.cluster import MANAGERS, SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.underlay import SimProber, Underlay
from tests.sim.environment.identities import FakeCertificates, new_authority
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster

NEW_ADDRESS, NAT_ADDRESS = "192.0.2.100", "203.0.113.1"
DEADLINE_S = 20.0
# The time for agents and netproxies to reconnect after a partition.
RECOVERY_S = 8.0
FAULTS = ("none", "down", "firewall", "paused", "no prober")


class Case(NamedTuple):
    """A candidate and its defect. The role is that of the caller, so an admin promotes a node."""

    role: Role
    is_usable: bool
    blocked_port: int = 0
    is_behind_nat: bool = False


CASES = (
    Case(Role.JOIN_WORKER, True),
    Case(Role.JOIN_WORKER, True, WIREGUARD_PORT),
    Case(Role.JOIN_WORKER, False, VXLAN_PORT),
    Case(Role.JOIN_WORKER, False, is_behind_nat=True),
    Case(Role.JOIN_MANAGER, True),
    Case(Role.JOIN_MANAGER, True, IMAGES_PORT),
    Case(Role.JOIN_MANAGER, False, RAFT_PORT),
    Case(Role.ADMIN, True),
    Case(Role.ADMIN, False, CONTROL_PORT),
    Case(Role.ADMIN, False, RAFT_PORT),
)


async def preflight(world: World) -> None:
    """Check each case once, with a random fault on another node."""
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        run, rng = _Run(world, patch), world.rng("cases")
        await start_cluster(run.cluster)
        await asyncio.sleep(2.0)
        for number, case in enumerate(rng.sample(CASES, len(CASES))):
            await run.check(case, FAULTS[number % len(FAULTS)])


class _Run:
    def __init__(self, world: World, patch: pytest.MonkeyPatch) -> None:
        self.world, self.rng = world, world.rng("preflight")
        self.cluster = SimCluster(world, authority=new_authority(NODE_LIFETIME_S))
        self.underlay = Underlay()
        self.env = world.node("candidate").boot()
        for number, worker in enumerate(self.cluster.workers, start=1):
            worker.address = f"192.0.2.{number}"
            if number <= MANAGERS:
                worker.node_id = NodeId(f"m{number}")
                identity = world.network.identity(worker.name)
                identity.identity = replace(identity.identity, name=worker.node_id)
        for module in (checks, exchange):
            patch.setattr(module, "Prober", partial(SimProber, self.underlay))
        patch.setattr(checks, "find_mtu", lambda address: 1500)
        patch.setattr(checks, "secrets", SimpleNamespace(token_hex=lambda _: self.env.ids.new_id()))
        patch.setattr(plan, "parse_address", _resolve_manager)
        patch.setattr(service, "certificates", FakeCertificates)

    async def check(self, case: Case, fault: str) -> None:
        *others, promoted = self.cluster.workers
        victim = self.rng.choice(others)
        manager = self.rng.choice([w.node_id for w in others[:MANAGERS] if w is not victim])
        address = promoted.address if case.role is Role.ADMIN else NEW_ADDRESS
        # A candidate that could not connect to the control port would not be checked at all.
        is_inbound = case.blocked_port == CONTROL_PORT or self.rng.random() < 0.5
        self.underlay.blocked.add((address, case.blocked_port, is_inbound))
        if case.is_behind_nat:
            self.underlay.nat[address] = NAT_ADDRESS
        await self._inject(fault, victim)
        env = self.world.nodes["operator"].env if case.role is Role.ADMIN else self.env
        channel = env.transport.channel(f"{manager}:7100")
        try:
            if case.role is Role.ADMIN:
                findings = await _check_promotion(channel, promoted.name)
            else:
                identity = self.world.network.identity("candidate")
                identity.identity = replace(identity.identity, role=case.role, name="")
                findings = await _check_join(channel)
        except CallError as error:
            raise Violation(f"{manager} does not serve the checks: {error}") from error
        self.world.trace.note("preflight", f"{case} via {manager}, {victim.name}: {fault}")
        if problem := _find_problem(case, fault, victim, findings):
            raise Violation(f"{problem}: {findings}")
        self.underlay.heal()
        self.world.network.heal_all()
        victim.proxy.resume()
        await asyncio.sleep(RECOVERY_S if fault in ("down", "paused") else 0.0)

    async def _inject(self, fault: str, victim: Worker) -> None:
        for worker in self.cluster.workers:
            assert worker.network is not None
            is_silent = worker is victim and fault == "no prober"
            worker.network.network.run_exchange = (
                None if is_silent else exchange.ExchangeRunner().run
            )
        if fault in ("down", "firewall"):
            self.underlay.unreachable.add(victim.address)
        if fault == "paused":
            victim.proxy.pause()
        if fault == "down":
            for machine in (victim.name, victim.node_id):
                self.cluster.isolate(machine)
            # The managers notice before, during or after the checks.
            await asyncio.sleep(self.rng.uniform(0.0, 8.0))


def _resolve_manager(address: str) -> tuple[str, int]:
    """Parse an address, and map a simulated manager's name and ports to their real equivalents."""
    host, port = parse_address(address.replace("m", "192.0.2."))
    return host, {7000: RAFT_PORT, 7100: CONTROL_PORT}.get(port, port)


def _find_problem(case: Case, fault: str, victim: Worker, findings: Findings) -> str:
    errors, warnings = " ".join(findings.errors), " ".join(findings.warnings)
    defect = NAT_ADDRESS if case.is_behind_nat else f"port {case.blocked_port}"
    if case.is_usable and errors:
        return "a usable machine is rejected"
    # The netproxies of a failed manager cannot take part until they have reconnected.
    has_lost_manager = fault == "down" and victim.node_id != victim.name
    is_silent = "netproxy is not responding" in warnings or "no responding netproxy" in warnings
    if has_lost_manager and not errors and is_silent:
        return ""
    if not case.is_usable:
        return "" if defect in errors else "an unusable machine is not rejected for its defect"
    if case.blocked_port and defect not in warnings:
        return "no warning names the blocked port"
    if fault != "none" and victim.name not in warnings:
        return "no warning names the faulty node"
    return "needless warning" if warnings and fault == "none" and not case.blocked_port else ""


async def _check_join(channel: Channel) -> Findings:
    async def call(request: CheckJoinRequest) -> CheckJoinResponse:
        data = await channel.call(service.CHECK_JOIN, codec.encode(request), deadline_s=DEADLINE_S)
        return codec.decode(CheckJoinResponse, data)

    request = CheckJoinRequest(
        public_key=b"abcdef", name="new", address=NEW_ADDRESS, advertised_address=NEW_ADDRESS
    )
    response = await call(request)
    node = NodePlan(Addresses(NEW_ADDRESS, NEW_ADDRESS, NEW_ADDRESS), response.is_manager)
    return await checks.check_connectivity(call, request, response, node)


async def _check_promotion(channel: Channel, name: str) -> Findings:
    request = codec.encode(CheckPromotionRequest(ref=name))
    try:
        data = await channel.call(service.CHECK_PROMOTION, request, deadline_s=DEADLINE_S)
    except CallError as error:
        if error.code is not Code.FAILED_PRECONDITION or "cannot promote" not in str(error):
            raise
        return Findings(errors=[str(error)])
    return Findings(warnings=list(codec.decode(CheckPromotionResponse, data).warnings))
