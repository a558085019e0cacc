"""Serves the checks that precede a join or a promotion. They change nothing in the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from skep.api import codec
from skep.domain.address import is_loopback, is_plain_ip, parse_address, peer_host
from skep.domain.base import replace
from skep.domain.identity import Role, current_caller
from skep.domain.messages.endpoints import NetworkQuery
from skep.domain.messages.preflight import (
    EXCHANGE_S,
    CheckJoinRequest,
    CheckJoinResponse,
    CheckPromotionRequest,
    CheckPromotionResponse,
    NodeExchange,
    NodeExchanges,
    ProbeExchange,
)
from skep.domain.rows.nodes import Node, NodeRole
from skep.errors import CallError, Code, Rejected
from skep.identity import certificates
from skep.manager.api.preflight.core import plan, ranges, verdict
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.store import Store
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.manager.orchestration.identity.core import joining
from skep.manager.orchestration.mesh import read_mesh_mtu
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.storage import check_storage_site
from skep.runtime.env import CallHandler, Env

CHECK_JOIN = "skep.v1.Identity/CheckJoin"
CHECK_PROMOTION = "skep.v1.Identity/CheckPromotion"
EXCHANGE = "skep.v1.Managers/ExchangeProbes"
NETPROXY_TIMEOUT_S = EXCHANGE_S + 2.0
MANAGER_DEADLINE_S = NETPROXY_TIMEOUT_S + 1.0
# Each exchange takes `EXCHANGE_S`, so a manager admits eight joining machines per second.
CONCURRENT_LIMIT = 16
# The manager of a node that was just demoted holds its ports until the agent has stopped it.
DEMOTED_ATTEMPTS = 4


@dataclass(eq=False)
class Preflight:
    """Handlers for the preflight checks. Any manager serves them."""

    env: Env
    store: Store
    raft: RaftNode
    endpoints: EndpointServer
    leader: LeaderClient
    own_address: str
    _running: int = 0

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handlers for the client-facing and manager-to-manager calls."""
        return {
            CHECK_JOIN: self._serve_join,
            CHECK_PROMOTION: self._serve_promotion,
            EXCHANGE: self._serve_exchange,
        }

    async def _catch_up(self) -> None:
        """Catch up on the leader. A follower may lag, because the leader validates the write."""
        if self.leader.is_leader:
            await catch_up(self.store)

    async def _serve_join(self, data: bytes) -> bytes:
        request, caller = codec.decode(CheckJoinRequest, data), current_caller.get()
        await self._catch_up()
        view, members = self.store.tables, self.raft.members.members
        is_manager = caller is not None and caller.identity.role is Role.JOIN_MANAGER
        candidate = self._validate_join(request, is_manager=is_manager)
        checks = () if candidate is None else plan.plan_checks(view, members, candidate)
        ports = plan.read_overlay_ports(view, members)
        response = CheckJoinResponse(
            is_manager=is_manager,
            mesh_mtu=read_mesh_mtu(view),
            vxlan_port=ports.vxlan,
            wireguard_port=ports.wireguard,
            source_address=peer_host(caller.address) if caller else "",
            checks=checks,
            down_nodes=self._list_down_nodes(request.name),
        )
        if not request.token:
            return codec.encode(ranges.with_ranges(response, view, request.routes))
        if self._running >= CONCURRENT_LIMIT:
            raise CallError(Code.RESOURCE_EXHAUSTED, "too many machines are joining")
        self._running += 1
        try:
            peers = await self._exchange(plan.assign_peers(view, checks, request.token))
        finally:
            self._running -= 1
        return codec.encode(replace(response, peers=peers))

    def _validate_join(
        self, request: CheckJoinRequest, *, is_manager: bool
    ) -> plan.Candidate | None:
        """Return the candidate, or None if it shares this machine and has no ports to check."""
        view = self.store.tables
        if not is_plain_ip(request.address):
            raise Rejected("address: invalid node IP address", field="address")
        node_id = joining.node_id_of(certificates.key_digest(request.public_key))
        joining.validate_new_node(view, node_id, request.name)
        joining.check_machine(view, request.address)
        location = joining.validate_location(view, request.mesh)
        if location is not None:
            check_storage_site(view, request.address, location)
        if is_loopback(request.address) and is_loopback(parse_address(self.own_address)[0]):
            return None
        plan.check_target(request.address, "address")
        advertised = request.advertised_address if is_manager else ""
        if is_manager:
            plan.check_target(advertised, "advertised_address")
            if request.mesh.listen_address not in ("", "0.0.0.0", "::"):
                plan.check_target(request.mesh.listen_address, "mesh.listen_address")
        return plan.Candidate(node_id, request.address, advertised, location)

    def _list_down_nodes(self, own_name: str) -> tuple[str, ...]:
        nodes = self.store.tables.all(Node)
        return tuple(sorted(n.name for n in nodes if not n.is_responsive and n.name != own_name))

    async def _serve_promotion(self, data: bytes) -> bytes:
        request = codec.decode(CheckPromotionRequest, data)
        await self._catch_up()
        warnings = await self.check_promotion(find(self.store.tables, Node, request.ref))
        return codec.encode(CheckPromotionResponse(warnings=warnings))

    async def check_promotion(self, node: Node) -> tuple[str, ...]:
        """Check the ports that a worker needs as a manager, and return any warnings.

        Raises:
            CallError: The node cannot work as a manager.
        """
        view, members = self.store.tables, self.raft.members.members
        is_promoted = NodeRole.MANAGER in (node.role, node.desired_role)
        if is_promoted or node.description.plane != plan.KERNEL_PLANE:
            return ()
        address, location = node.description.ip_address, node.description.mesh
        skipped = f"skipped the connectivity checks, because {node.name}"
        if not node.is_responsive or not address:
            return (f"{skipped} is down; it becomes a manager when it reconnects",)
        advertised = (location and location.public_host(ipv6=":" in address)) or address
        candidate = plan.Candidate(node.id, address, advertised, location, is_node=True)
        checks, token = plan.plan_checks(view, members, candidate), self.env.ids.new_id()
        exchange = ProbeExchange(
            token=token,
            checks=checks,
            is_candidate=True,
            address=address,
            listen_address=(location and location.listen_address) or address,
        )
        own_part = NodeExchange(node_id=node.id, exchange=exchange)
        parts = (own_part, *plan.assign_peers(view, checks, token))
        for _ in range(DEMOTED_ATTEMPTS if node.desired_role is NodeRole.WORKER else 1):
            results = await self._exchange(parts)
            own = next((part.result for part in results if part.node_id == node.id), None)
            if own is None or not own.taken_ports:
                break
        if own is None:
            return (f"{skipped} has no responding netproxy",)
        subject = verdict.Subject(node.name, address, location is not None, is_manager=True)
        findings = verdict.evaluate(subject, checks, own, results)
        taken = [
            f"TCP port {port} is in use on {node.name}; stop the process that uses it"
            for port in own.taken_ports
        ]
        if errors := (*taken, *findings.errors):
            raise failed_precondition(f"cannot promote {node.name}: " + "; also, ".join(errors))
        if down := self._list_down_nodes(node.name):
            findings.warnings.append(verdict.describe_down_nodes(down))
        return tuple(findings.warnings)

    async def _exchange(self, parts: Sequence[NodeExchange]) -> tuple[NodeExchange, ...]:
        """Run an exchange. Each netproxy is connected to one manager, so all managers take part."""
        if not parts:
            return ()
        request = codec.encode(NodeExchanges(nodes=tuple(parts)))
        addresses = {member.control_address for member in self.raft.members.members}
        calls = [
            self.env.spawn("preflight", self._call_manager(address, request))
            for address in sorted(addresses | {self.own_address})
        ]
        await asyncio.wait(calls)
        return tuple(part for call in calls for part in call.result())

    async def _call_manager(self, address: str, request: bytes) -> tuple[NodeExchange, ...]:
        try:
            if address == self.own_address:
                response = await self._serve_exchange(request)
            else:
                response = await self.leader.call(
                    address, EXCHANGE, request, deadline_s=MANAGER_DEADLINE_S
                )
        except CallError:
            return ()  # The manager is down.
        return codec.decode(NodeExchanges, response).nodes

    async def _serve_exchange(self, data: bytes) -> bytes:
        parts = codec.decode(NodeExchanges, data).nodes
        queries = [self.env.spawn("preflight", self._query_netproxy(part)) for part in parts]
        if queries:
            await asyncio.wait(queries)
        return codec.encode(NodeExchanges(nodes=tuple(filter(None, (q.result() for q in queries)))))

    async def _query_netproxy(self, part: NodeExchange) -> NodeExchange | None:
        # The ping gets a response even if there is no exchange.
        query = NetworkQuery(id=self.env.ids.new_id(), is_ping=True, exchange=part.exchange)
        diagnoses, _ = await self.endpoints.query(query, part.node_id, NETPROXY_TIMEOUT_S)
        if not diagnoses:
            return None
        result = diagnoses[0].exchange
        if result is None or part.exchange is None:
            return NodeExchange(node_id=part.node_id)
        # An oversized result would fail the call, and with it every join that has this peer.
        result = plan.sanitize_result(result, part.exchange)
        return NodeExchange(node_id=part.node_id, result=result)
