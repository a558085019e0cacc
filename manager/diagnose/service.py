"""`network doctor` and `network why`: asks the netproxies of all nodes, and changes nothing.

The manager that is called asks every manager, and each asks the netproxies that follow it. Those
that don't answer in time are reported as silent.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.messages.control import DiagnoseNetworkRequest, DiagnoseNetworkResponse
from skep.domain.messages.endpoints import NetworkQuestion
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.errors import CallError, Code
from skep.manager.diagnose.core.compare import compared, merged
from skep.manager.dispatcher.core.nodes import node_name
from skep.manager.endpoints.service import EndpointServer
from skep.manager.leader.client import LeaderClient
from skep.manager.resources.core.find import find
from skep.manager.rpc.errors import failed_precondition
from skep.manager.store.store import Store
from skep.runtime.env import CallHandler, Env

METHOD = "skep.v1.Control/DiagnoseNetwork"
PART_METHOD = "skep.v1.Managers/Diagnose"
# Reading a kernel's tables and trying a dozen endpoints takes less; a hung netproxy isn't waited
# for any longer.
ANSWER_S = 4.0
# Above that, by what an answer takes to come back.
PART_DEADLINE_S = 5.0


@dataclass(eq=False)
class Diagnoses:
    """Serves Control/DiagnoseNetwork."""

    env: Env
    store: Store
    endpoints: EndpointServer
    leader: LeaderClient
    own_address: str

    def handlers(self) -> dict[str, CallHandler]:
        """The client's call, and the one between managers."""
        return {METHOD: self._whole, PART_METHOD: self._part}

    async def _whole(self, data: bytes) -> bytes:
        request = codec.decode(DiagnoseNetworkRequest, data)
        nodes = {node.id: node for node in self.store.tables.all(Node)}
        asked = self._asked(request)
        others = sorted(
            {node.control_address for node in nodes.values() if node.control_address}
            - {self.own_address}
        )
        work = [
            self.env.spawn("diagnose", self._ask(request)),
            *(self.env.spawn("diagnose", self._ask_manager(a, data)) for a in others),
        ]
        await asyncio.wait(work)
        answer = merged(each.result() for each in work)
        wanted = nodes if asked is None else {i: n for i, n in nodes.items() if i == asked}
        whole = compared(answer, wanted, self.endpoints.feed.last_change)
        return codec.encode(whole)

    async def _part(self, data: bytes) -> bytes:
        return codec.encode(await self._ask(codec.decode(DiagnoseNetworkRequest, data)))

    async def _ask(self, request: DiagnoseNetworkRequest) -> DiagnoseNetworkResponse:
        task = self._task(request)
        question = NetworkQuestion(
            id=self.env.ids.new_id(),
            name=request.name,
            task_id=None if task is None else task.id,
        )
        node_id = None if task is None else task.node_id
        diagnoses, silent = await self.endpoints.ask(question, node_id, ANSWER_S)
        names = (node_name(self.store.tables, each) for each in silent)
        return DiagnoseNetworkResponse(
            version=self.store.version,
            diagnoses=diagnoses,
            silent=tuple((name, f"gave no answer in {ANSWER_S:g} s") for name in names),
        )

    async def _ask_manager(self, address: str, data: bytes) -> DiagnoseNetworkResponse:
        try:
            answer = await self.leader.call(address, PART_METHOD, data, deadline_s=PART_DEADLINE_S)
        except CallError:
            # Its netproxies follow another manager by now, or are reported as silent.
            return DiagnoseNetworkResponse(version=0)
        return codec.decode(DiagnoseNetworkResponse, answer)

    def _asked(self, request: DiagnoseNetworkRequest) -> NodeId | None:
        """The node of the task that asks for a name; None for a diagnosis of all nodes. Raises
        CallError."""
        if bool(request.name) != bool(request.from_task):
            missing = "from_task" if request.name else "name"
            raise CallError(
                Code.INVALID_ARGUMENT,
                f"{missing}: required, since what a name leads to depends on who asks",
                {"field": missing},
            )
        task = self._task(request)
        if task is None:
            return None
        if task.node_id is None or task.is_terminal:
            raise failed_precondition(
                f"task {task.name} is {task.status.state.value}: it has no network to ask from"
            )
        return task.node_id

    def _task(self, request: DiagnoseNetworkRequest) -> Task | None:
        return find(self.store.tables, Task, request.from_task) if request.from_task else None
