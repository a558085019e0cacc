"""Read-only network diagnostics for `network doctor`.

The manager that receives the call queries every manager, and each manager queries the netproxies
connected to it. Netproxies that do not respond in time are reported as silent.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.control import DiagnoseNetworkRequest, DiagnoseNetworkResponse
from skep.domain.messages.endpoints import NetworkQuery
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.errors import CallError, Code
from skep.manager.api.diagnose.core.compare import compare_nodes, merge_responses
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.manager.orchestration.services.shared_networks import list_network_owners
from skep.manager.workloads.resources.core.find import find
from skep.runtime.env import CallHandler, Env

METHOD = "skep.v1.Control/DiagnoseNetwork"
PART_METHOD = "skep.v1.Managers/DiagnoseNetproxies"
# Long enough to read the kernel's tables and probe a dozen endpoints, but short enough that a hung
# netproxy does not stall the call.
NETPROXY_TIMEOUT_S = 4.0
# The netproxy timeout, plus time for the response to travel back.
PART_DEADLINE_S = 5.0


@dataclass(eq=False)
class DiagnoseHandler:
    """Serves Control/DiagnoseNetwork."""

    env: Env
    store: Store
    endpoints: EndpointServer
    leader: LeaderClient
    own_address: str

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handlers for the client-facing and manager-to-manager calls."""
        return {METHOD: self._diagnose_cluster, PART_METHOD: self._diagnose_local}

    async def _diagnose_cluster(self, data: bytes) -> bytes:
        request = codec.decode(DiagnoseNetworkRequest, data)
        nodes = {node.id: node for node in self.store.tables.all(Node)}
        source_node_id = self._source_node(request)
        peer_addresses = sorted(
            {node.control_address for node in nodes.values() if node.control_address}
            - {self.own_address}
        )
        queries = [
            self.env.spawn("diagnose", self._query_netproxies(request)),
            *(self.env.spawn("diagnose", self._query_manager(a, data)) for a in peer_addresses),
        ]
        await asyncio.wait(queries)
        response = merge_responses(query.result() for query in queries)
        expected = (
            nodes
            if source_node_id is None
            else {i: n for i, n in nodes.items() if i == source_node_id}
        )
        result = compare_nodes(response, expected, self.endpoints.feed.last_change)
        return codec.encode(result)

    async def _diagnose_local(self, data: bytes) -> bytes:
        return codec.encode(
            await self._query_netproxies(codec.decode(DiagnoseNetworkRequest, data))
        )

    async def _query_netproxies(self, request: DiagnoseNetworkRequest) -> DiagnoseNetworkResponse:
        task = self._task(request)
        if task is not None:
            # netproxy knows a shared network namespace only by the task that created it.
            task = (task, *list_network_owners(self.store.tables, task))[-1]
        question = NetworkQuery(
            id=self.env.ids.new_id(),
            name=request.name,
            task_id=None if task is None else task.id,
        )
        node_id = None if task is None else task.node_id
        diagnoses, silent = await self.endpoints.query(question, node_id, NETPROXY_TIMEOUT_S)
        names = (node_name(self.store.tables, silent_id) for silent_id in silent)
        return DiagnoseNetworkResponse(
            version=self.store.version,
            diagnoses=diagnoses,
            unresponsive=tuple(
                (name, f"did not respond within {NETPROXY_TIMEOUT_S:g} s") for name in names
            ),
        )

    async def _query_manager(self, address: str, data: bytes) -> DiagnoseNetworkResponse:
        try:
            response = await self.leader.call(
                address, PART_METHOD, data, deadline_s=PART_DEADLINE_S
            )
        except CallError:
            # That manager's netproxies have either reconnected elsewhere or are reported as silent.
            return DiagnoseNetworkResponse(version=0)
        return codec.decode(DiagnoseNetworkResponse, response)

    def _source_node(self, request: DiagnoseNetworkRequest) -> NodeId | None:
        """Return the node of the task that resolves the name, or None to diagnose all nodes.

        Raises:
            CallError: Only one of `name` and `from_task` is set, or the task is not found or has no
                network.
        """
        if bool(request.name) != bool(request.from_task):
            missing = "from_task" if request.name else "name"
            raise CallError(
                Code.INVALID_ARGUMENT,
                f"{missing}: required, because name resolution depends on the task that makes the "
                "query",
                {"field": missing},
            )
        task = self._task(request)
        if task is None:
            return None
        if task.node_id is None or task.is_terminal:
            raise failed_precondition(
                f"task {task.name} is {task.status.state.value} and has no network to query from"
            )
        return task.node_id

    def _task(self, request: DiagnoseNetworkRequest) -> Task | None:
        return find(self.store.tables, Task, request.from_task) if request.from_task else None
