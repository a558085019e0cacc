"""Calls about managers: who they are, how each one is, and changes of the membership.

The leader knows best how managers are; but people ask most urgently when there is none. Then the
manager that is asked reports what it finds itself.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from skep.api import codec
from skep.domain.address import parse_address
from skep.domain.base import NodeId, Struct
from skep.domain.identity import FORWARDED, Role
from skep.domain.messages.managers import (
    AddManagerRequest,
    FiguresRequest,
    ListManagersRequest,
    ListManagersResponse,
    ManagerElection,
    ManagerFigures,
    ManagersChanged,
    RemoveManagerRequest,
    TransferLeadershipRequest,
)
from skep.domain.rows.authority import Authority, Revocation, identity_id
from skep.domain.rows.nodes import Node
from skep.errors import CallError, Code, Rejected
from skep.manager.authorization.core.audit import Note, discard
from skep.manager.control.core.managers import manager_views, percentile_ns
from skep.manager.dispatcher.core.nodes import remove_manager_role
from skep.manager.identity.core.joining import demote, welcome_back
from skep.manager.leader.client import LeaderClient
from skep.manager.raft.core.members import Member
from skep.manager.raft.core.model import ProposalUnknown
from skep.manager.raft.node import RaftNode
from skep.manager.rpc.errors import already_exists, failed_precondition
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from skep.runtime.env import CallHandler, Env

CONTROL = "skep.v1.Control"
FIGURES = "skep.v1.Managers/Figures"
# A manager that lives answers within milliseconds; one that doesn't must not hold the others' up.
FIGURES_DEADLINE_S = 1.0
FORWARD_DEADLINE_S = 3.0
# Each is done within a second where a majority answers. Clients ask again for as long as they like.
CHANGE_DEADLINE_S = 2.5
# A busy cluster syncs some hundred times a second, an idle one every few seconds.
SYNCS_KEPT = 1000

Q = TypeVar("Q", bound=Struct)

Sizes = Callable[[], tuple[int, int]]
"""Bytes of the log and of the snapshot, on disk."""


class Managers:
    """Handlers by method name; see proto/skep/v1/control.proto."""

    def __init__(  # noqa: PLR0913 - what it shows and changes is in as many places
        self,
        env: Env,
        store: Store,
        leader: LeaderClient,
        raft: RaftNode,
        sizes: Sizes,
        note: Note = discard,
        *,
        release: str = "",
    ) -> None:
        self._note = note
        self._release = release
        self._env = env
        self._store = store
        self._leader = leader
        self._raft = raft
        self._sizes = sizes
        self._syncs: deque[float] = deque(maxlen=SYNCS_KEPT)
        raft.stats.on_fsync_s = self._syncs.append

    def handlers(self) -> dict[str, CallHandler]:
        """The clients' calls, each with its forwarded twin, and the one between managers."""
        found: dict[str, CallHandler] = {
            f"{CONTROL}/ListManagers": self._list,
            f"{FORWARDED}{CONTROL}/ListManagers": self._list_own,
            FIGURES: self._report_figures,
            **self._change("AddManager", AddManagerRequest, self._add),
            **self._change("RemoveManager", RemoveManagerRequest, self._remove),
            **self._change("TransferLeadership", TransferLeadershipRequest, self._transfer),
        }
        return found

    # ------------------------------------------------------------------------------- looking

    async def _list(self, data: bytes) -> bytes:
        if not self._leader.is_here:
            with suppress(CallError):
                return await self._leader.forward(
                    f"{CONTROL}/ListManagers", data, deadline_s=FORWARD_DEADLINE_S
                )
        return await self._list_own(data)

    async def _list_own(self, data: bytes) -> bytes:
        codec.decode(ListManagersRequest, data)
        raft, members = self._raft, self._raft.members
        others = [member for member in members.members if member.raft_id != raft.me]
        work = [self._env.spawn("figures", self._ask_figures(each)) for each in others]
        if work:
            await asyncio.wait(work)
        figures = {raft.me: self._figures()}
        for member, done in zip(others, work, strict=True):
            if (answer := done.result()) is not None:
                figures[member.raft_id] = answer
        progress = raft.progress() if raft.is_leader else None
        # A manager that doesn't answer isn't shown as the leader.
        leader = raft.leader if raft.leader in figures else None
        return codec.encode(
            ListManagersResponse(
                managers=manager_views(members, leader, figures, progress),
                leader_id=None if leader is None else self._leader.node_id,
                term=raft.term,
            )
        )

    async def _ask_figures(self, member: Member) -> ManagerFigures | None:
        request = codec.encode(FiguresRequest())
        try:
            answer = await self._leader.call(
                member.control_address, FIGURES, request, deadline_s=FIGURES_DEADLINE_S
            )
            return codec.decode(ManagerFigures, answer)
        except (CallError, Rejected):
            return None

    async def _report_figures(self, data: bytes) -> bytes:
        codec.decode(FiguresRequest, data)
        return codec.encode(self._figures())

    def _figures(self) -> ManagerFigures:
        raft, syncs = self._raft, self._syncs
        log_bytes, snapshot_bytes = self._sizes()
        last, election = raft.stats.last_election, None
        if last is not None:
            election = ManagerElection(term=last.term, at_ns=last.wall_ns, why=last.why)
        return ManagerFigures(
            term=raft.term,
            last_index=raft.last_index,
            commit_index=raft.commit_index,
            log_entries=raft.entries,
            log_bytes=log_bytes,
            snapshot_bytes=snapshot_bytes,
            syncs=len(syncs),
            sync_median_ns=percentile_ns(syncs, 0.5),
            sync_p99_ns=percentile_ns(syncs, 0.99),
            sync_max_ns=percentile_ns(syncs, 1.0),
            election=election,
            release=self._release,
            disk_problem=raft.stats.disk_problem,
        )

    # ------------------------------------------------------------------------------ changing

    def _change(
        self, name: str, kind: type[Q], do: Callable[[Q], Awaitable[None]]
    ) -> dict[str, CallHandler]:
        method = f"{CONTROL}/{name}"

        async def handle(data: bytes) -> bytes:
            request = codec.decode(kind, data)
            await change_members(do(request))
            self._note(method, getattr(request, "name", ""), "")
            return codec.encode(ManagersChanged())

        return self._leader.calls(method, handle, deadline_s=FORWARD_DEADLINE_S)

    async def _add(self, request: AddManagerRequest) -> None:
        for field in ("control_address", "raft_address"):
            try:
                parse_address(getattr(request, field))
            except Rejected as error:
                text = f"{field}: {error}"
                raise CallError(Code.INVALID_ARGUMENT, text, {"field": field}) from None
        if not request.name or request.raft_id <= 0:
            raise CallError(Code.INVALID_ARGUMENT, "name, raft_id: both are required")
        twin = self._store.tables.named(Node, request.name)
        if twin is not None and twin.id != request.node_id:
            if not self._is_former_manager(twin):
                raise already_exists(
                    f"a node named {request.name!r} exists already; choose another name"
                )
            former = twin.id
            await self._store.update(lambda tx: remove_manager_role(tx, former))
        member = Member(
            request.raft_id,
            request.raft_address,
            False,
            request.node_id,
            request.name,
            request.control_address,
        )
        node_id = NodeId(request.node_id)
        await self._raft.add_member(member, deadline_s=CHANGE_DEADLINE_S)
        if self._store.tables.get(Revocation, identity_id(Role.MANAGER, node_id)) is not None:
            await self._store.update(lambda tx: welcome_back(tx, node_id))

    def _is_former_manager(self, node: Node) -> bool:
        """Whether the row is only that of a manager which is no longer a member, as after `cluster
        recover`, and which the leader has yet to remove."""
        members = {member.node_id for member in self._raft.members.members}
        return bool(node.control_address) and not node.runs_tasks and node.id not in members

    async def _remove(self, request: RemoveManagerRequest) -> None:
        member = self._raft.members.get(request.raft_id)
        await self._raft.remove_member(request.raft_id, deadline_s=CHANGE_DEADLINE_S)
        if member is None:
            return
        node_id = NodeId(member.node_id)

        def write(tx: Transaction) -> None:
            # At once: its name is free for another one from now on.
            remove_manager_role(tx, node_id)
            if any(tx.all(Authority)):
                demote(tx, node_id, "it was removed from this cluster")

        await self._store.update(write)

    async def _transfer(self, request: TransferLeadershipRequest) -> None:
        to = request.raft_id
        if to == self._raft.me:
            return
        member = None if to is None else self._raft.members.get(to)
        if member is not None and not self._raft.progress()[member.raft_id].is_reachable:
            raise Rejected(f"{member.name} can't be reached, and so can't lead")
        await self._raft.transfer_leadership(to, deadline_s=CHANGE_DEADLINE_S)


async def change_members(change: Awaitable[None]) -> None:
    """Wait for a change of Raft's members or leader. Raises CallError."""
    try:
        await change
    except Rejected as error:
        # The request is valid, but not with the managers that there are.
        raise failed_precondition(str(error)) from None
    except ProposalUnknown as error:
        raise CallError(Code.UNKNOWN, str(error)) from None
