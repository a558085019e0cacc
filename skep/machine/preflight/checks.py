"""Runs the preflight checks for a new cluster or a joining machine. They write nothing."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from skep.client.adapters.join import call, fetch_join_credentials
from skep.discovery.layout import Addresses, Layout
from skep.domain.address import format_address, is_plain_ip
from skep.domain.base import replace
from skep.domain.host_networks import format_routes, parse_networks
from skep.domain.messages.preflight import (
    CheckJoinRequest,
    CheckJoinResponse,
    ProbeExchange,
)
from skep.domain.rows.nodes import OverlayPorts
from skep.errors import CallError, Code, OperationError
from skep.identity import certificates
from skep.machine import pools
from skep.machine.mesh import with_own_public_address
from skep.machine.preflight import local
from skep.machine.preflight.local import NodePlan
from skep.machine.target import JoinTarget, connecting
from skep.manager.api.preflight.core import verdict
from skep.netproxy.kernel.adapters.requirements import find_mtu
from skep.netproxy.linux.exchange import PERIOD_S, Prober
from skep.runtime.routes import is_local_address

Warn = Callable[[str], None]
# A manager admits eight machines per second.
BUSY_DEADLINE_S, BUSY_DELAY_S = 120.0, 1.0
ATTEMPTS = 3
# Paths with a larger MTU are common within one network, but TCP adapts to the smaller end.
FULL_SIZE_LIMIT_BYTES = 1500


def check_init(paths: Layout, node: NodePlan, warn: Warn) -> None:
    """Check that this machine can create a cluster. Raises OperationError if it cannot."""
    if paths.is_real:
        _report(local.check_machine(paths, node), warn)


class JoinPlan(NamedTuple):
    """The settings with which a machine has passed the checks."""

    addresses: Addresses
    ports: OverlayPorts
    egress_subnet: str


def check_join(
    paths: Layout, target: JoinTarget, name: str, addresses: Addresses, warn: Warn
) -> JoinPlan:
    """Check that this machine can join a cluster.

    In a mesh, a machine with a public address joins as a public node if its peers can reach it.

    Raises:
        OperationError: The manager is unreachable, or this machine would be unusable as a node.
        CallError: The cluster would reject the machine.
        Rejected: The token is invalid.
    """
    check = partial(_check_join, paths, _Manager(target), name, warn=warn)
    public = with_own_public_address(addresses)
    if public == addresses:
        return check(addresses)
    try:
        return check(public)
    except CallError as error:
        # A cluster without a mesh rejects public addresses. Any other reason will recur.
        if error.code is not Code.FAILED_PRECONDITION:
            raise
        return check(addresses)
    except OperationError as error:
        try:
            plan = check(addresses)
        except CallError:
            # Shared storage requires a public node.
            raise error from None
    warn(
        f"other nodes cannot reach {addresses.data} on UDP port {plan.ports.wireguard}, so this "
        "node joins as if it were behind NAT, and a manager relays some of its traffic; to avoid "
        "that, open the port, run 'skep leave', and join again"
    )
    return plan


def _check_join(
    paths: Layout, manager: _Manager, name: str, addresses: Addresses, warn: Warn
) -> JoinPlan:
    key_path = paths.agent_identity / "key.pem"
    # After an interrupted join, the cluster may already know this machine by its key.
    key = key_path.read_bytes() if key_path.exists() else certificates.new_key()
    used = pools.read_used_networks() if paths.is_real else {}
    request = CheckJoinRequest(
        public_key=certificates.public_key(key),
        name=name,
        address=addresses.data,
        advertised_address=addresses.advertised,
        mesh=addresses.location,
        routes=format_routes(used),
    )
    plan = asyncio.run(manager.check(request))
    ports = OverlayPorts(plan.vxlan_port, plan.wireguard_port)
    pools.check_ingress(plan.ingress_subnets, used, pools.describe_join_remedy(plan.spare_subnet))
    egress_subnet = pools.select_egress_subnet(used, parse_networks(plan.cluster_ranges))
    if paths.is_real:
        node = NodePlan(addresses, plan.is_manager, mesh_mtu=plan.mesh_mtu, ports=ports)
        findings = local.check_machine(paths, node)
        findings.raise_errors()
        connectivity = asyncio.run(check_connectivity(manager.check, request, plan, node))
        connectivity.warnings += findings.warnings
        _report(connectivity, warn)
    return JoinPlan(addresses, ports, egress_subnet)


class _Manager:
    """The manager that this machine joins through."""

    def __init__(self, target: JoinTarget) -> None:
        self._address = format_address((target.host, target.port))
        with connecting(target):
            self._credentials = fetch_join_credentials(*target)

    async def check(self, request: CheckJoinRequest) -> CheckJoinResponse:
        deadline = time.monotonic() + BUSY_DEADLINE_S
        while True:
            try:
                return await call(
                    (self._address,), self._credentials, "CheckJoin", request, CheckJoinResponse
                )
            except CallError as error:
                if error.code is not Code.RESOURCE_EXHAUSTED or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(BUSY_DELAY_S)


async def check_connectivity(
    call_manager: Callable[[CheckJoinRequest], Awaitable[CheckJoinResponse]],
    request: CheckJoinRequest,
    plan: CheckJoinResponse,
    node: NodePlan,
    attempts: int = ATTEMPTS,
) -> verdict.Findings:
    """Exchange probes with the peers in `plan`, and evaluate the results."""
    addresses = node.addresses
    full_size_bytes = local.tunnel_packet_bytes(node) or min(
        find_mtu(addresses.data), FULL_SIZE_LIMIT_BYTES
    )
    exchange = ProbeExchange(
        token=secrets.token_hex(16),
        checks=plan.checks,
        is_candidate=True,
        address=addresses.data,
        listen_address=addresses.listening,
        full_size_bytes=full_size_bytes,
    )
    with Prober(exchange) as prober:
        response = await call_manager(replace(request, token=exchange.token))
        # Without peers, the call returns before any connection has been established.
        await asyncio.sleep(PERIOD_S if response.peers else 8 * PERIOD_S)
        own = prober.result
    if response.checks != plan.checks and attempts > 1:
        # A node has joined or failed since the plan was made.
        return await check_connectivity(call_manager, request, response, node, attempts - 1)
    source = plan.source_address
    nat_address = source if is_plain_ip(source) and not is_local_address(source) else ""
    subject = verdict.Subject(
        "this machine",
        addresses.data,
        is_mesh=bool(node.mesh_mtu),
        is_manager=node.is_manager,
        nat_address=nat_address,
        full_size_bytes=full_size_bytes,
    )
    checks = [check for check in plan.checks if check in response.checks]
    findings = verdict.evaluate(subject, checks, own, response.peers)
    if len(checks) < len(response.checks):
        findings.warnings.append(
            "skipped some connectivity checks, because the nodes keep changing"
        )
    if response.down_nodes:
        findings.warnings.append(verdict.describe_down_nodes(response.down_nodes))
    if node.mesh_mtu and nat_address and not addresses.public:
        findings.warnings.append(
            "this machine is behind NAT; if its connection drops for longer than the node timeout "
            "(by default 6 s), its tasks are replaced. To allow more time, run this on a manager: "
            f"skep node update {request.name} --node-timeout 2m"
        )
    return findings


def _report(findings: verdict.Findings, warn: Warn) -> None:
    findings.raise_errors()
    for warning in findings.warnings:
        warn(warning)
