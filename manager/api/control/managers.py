"""Handles calls that list managers, report their status, and change Raft membership.

The leader has the most accurate view of the managers, but the list is most useful when there is no
leader. In that case, the manager that receives the call reports its own view.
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
from skep.domain.identity import FORWARDED, Role, current_caller
from skep.domain.messages.checklist import ClusterStatus, GetClusterStatusRequest
from skep.domain.messages.managers import (
    AddManagerRequest,
    ChangeManagersResponse,
    GetManagerMetricsRequest,
    ListManagersRequest,
    ListManagersResponse,
    ManagerElection,
    ManagerMetrics,
    RemoveManagerRequest,
    TransferLeadershipRequest,
)
from skep.domain.rows.authority import Authority, Revocation, identity_id
from skep.domain.rows.nodes import Node
from skep.errors import CallError, Code, Rejected
from skep.manager.api.control.core.managers import manager_views, percentile_ns
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.raft.core.members import Member
from skep.manager.database.raft.core.model import ProposalUnknown
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.nodes import remove_manager_role
from skep.manager.orchestration.identity.core.joining import demote, unrevoke_manager
from skep.manager.workloads.authorization.core.audit import RecordCall, discard
from skep.manager.workloads.authorization.core.permissions import limited_user
from skep.runtime.env import CallHandler, Env

CONTROL = "skep.v1.Control"
METRICS_METHOD = "skep.v1.Managers/GetManagerMetrics"
# A healthy manager responds within milliseconds. An unresponsive one must not delay the list.
METRICS_DEADLINE_S = 1.0
FORWARD_DEADLINE_S = 3.0
# How long a follower waits for the leader before it also checks on the managers itself.
FALLBACK_DELAY_S = 0.5
# With a quorum, a change completes within a second. Clients can retry for as long as they like.
CHANGE_DEADLINE_S = 2.5
# A busy cluster syncs a few hundred times per second, an idle one every few seconds.
FSYNC_SAMPLES = 1000

Q = TypeVar("Q", bound=Struct)

Sizes = Callable[[], tuple[int, int]]
"""Callback that returns the on-disk sizes of the Raft log and the snapshot, in bytes."""


class Managers:
    """Handlers for the manager-related calls (see proto/skep/v1/control.proto)."""

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        env: Env,
        store: Store,
        leader: LeaderClient,
        raft: RaftNode,
        sizes: Sizes,
        note: RecordCall = discard,
        *,
        release: str = "",
        is_local: bool = False,
        has_public_address: bool = False,
    ) -> None:
        self._has_public_address = has_public_address
        self._is_local = is_local
        self._note = note
        self._release = release
        self._env = env
        self._store = store
        self._leader = leader
        self._raft = raft
        self._sizes = sizes
        self._syncs: deque[float] = deque(maxlen=FSYNC_SAMPLES)
        raft.stats.on_fsync_s = self._syncs.append

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handlers for client calls, their forwarded variants, and the metrics call."""
        handlers: dict[str, CallHandler] = {
            **self._read("ListManagers", ListManagersRequest, lambda raft: raft),
            **self._read("GetClusterStatus", GetClusterStatusRequest, self._build_status),
            METRICS_METHOD: self._report_metrics,
            **self._change("AddManager", AddManagerRequest, self._add),
            **self._change("RemoveManager", RemoveManagerRequest, self._remove),
            **self._change("TransferLeadership", TransferLeadershipRequest, self._transfer),
        }
        return handlers

    # --------------------------------------------------------------------------------- reads

    def _read(
        self, name: str, kind: type[Struct], build: Callable[[ListManagersResponse], Struct]
    ) -> dict[str, CallHandler]:
        method = f"{CONTROL}/{name}"

        async def handle_locally(data: bytes) -> bytes:
            codec.decode(kind, data)
            return codec.encode(build(await self._list()))

        async def handle(data: bytes) -> bytes:
            if self._leader.is_leader:
                return await handle_locally(data)
            codec.decode(kind, data)
            response = await self._forward_or_list(method, data)
            return response if isinstance(response, bytes) else codec.encode(build(response))

        return {method: handle, FORWARDED + method: handle_locally}

    async def _forward_or_list(self, method: str, data: bytes) -> bytes | ListManagersResponse:
        """Return the leader's response or, if the leader does not respond, this manager's list.

        Waiting for a silent leader and then for the peers would outlast the client's attempt.
        """
        caller = current_caller.get()

        async def forward() -> bytes | None:
            # A spawned task need not inherit the caller. Without one, it acts as this manager.
            current_caller.set(caller)
            with suppress(CallError):
                return await self._leader.forward(method, data, deadline_s=FORWARD_DEADLINE_S)
            return None

        forwarding = self._env.spawn("forward", forward())
        delay = self._env.spawn("delay", self._env.clock.sleep(FALLBACK_DELAY_S))
        try:
            await asyncio.wait((forwarding, delay), return_when=asyncio.FIRST_COMPLETED)
            if forwarding.done() and (response := forwarding.result()) is not None:
                return response
            local = await self._list()
            if local.leader_id is None and not forwarding.done():
                return local
            return await forwarding or local
        finally:
            forwarding.cancel()
            delay.cancel()

    def _build_status(self, raft: ListManagersResponse) -> ClusterStatus:
        # The checks import the code of optional features.
        from skep.manager.api.control.core.checklist import (
            Evidence,
            add_failover,
            evaluate_checklist,
        )

        view = self._store.tables
        is_admin = limited_user(view, current_caller.get()) is None
        evidence = Evidence(view, raft, self._env.wall(), self._leader.is_leader, is_admin)
        evidence = add_failover(evidence)
        return ClusterStatus(
            raft=raft,
            checklist=evaluate_checklist(evidence),
            is_local=self._is_local,
            failover=evidence.failover,
        )

    async def _list(self) -> ListManagersResponse:
        raft, members = self._raft, self._raft.members
        peers = [member for member in members.members if member.raft_id != raft.me]
        tasks = [self._env.spawn("figures", self._fetch_metrics(peer)) for peer in peers]
        if tasks:
            await asyncio.wait(tasks)
        metrics = {raft.me: self._collect_metrics()}
        for member, task in zip(peers, tasks, strict=True):
            if (response := task.result()) is not None:
                metrics[member.raft_id] = response
        progress = raft.progress() if raft.is_leader else None
        # An unresponsive manager is not shown as the leader.
        leader = raft.leader if raft.leader in metrics else None
        return ListManagersResponse(
            managers=manager_views(members, leader, metrics, progress),
            leader_id=None if leader is None else self._leader.node_id,
            term=raft.term,
        )

    async def _fetch_metrics(self, member: Member) -> ManagerMetrics | None:
        request = codec.encode(GetManagerMetricsRequest())
        try:
            response = await self._leader.call(
                member.control_address, METRICS_METHOD, request, deadline_s=METRICS_DEADLINE_S
            )
            return codec.decode(ManagerMetrics, response)
        except (CallError, Rejected):
            return None

    async def _report_metrics(self, data: bytes) -> bytes:
        codec.decode(GetManagerMetricsRequest, data)
        return codec.encode(self._collect_metrics())

    def _collect_metrics(self) -> ManagerMetrics:
        raft, syncs = self._raft, self._syncs
        log_bytes, snapshot_bytes = self._sizes()
        last, election = raft.stats.last_election, None
        if last is not None:
            election = ManagerElection(term=last.term, at_ns=last.wall_ns, reason=last.reason)
        return ManagerMetrics(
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
            has_public_address=self._has_public_address,
        )

    # ------------------------------------------------------------------------------- changes

    def _change(
        self, name: str, kind: type[Q], apply: Callable[[Q], Awaitable[None]]
    ) -> dict[str, CallHandler]:
        method = f"{CONTROL}/{name}"

        async def handle(data: bytes) -> bytes:
            request = codec.decode(kind, data)
            await change_members(apply(request))
            self._note(method, getattr(request, "name", ""), "")
            return codec.encode(ChangeManagersResponse())

        return self._leader.call_handlers(method, handle, deadline_s=FORWARD_DEADLINE_S)

    async def _add(self, request: AddManagerRequest) -> None:
        for field in ("control_address", "raft_address"):
            try:
                parse_address(getattr(request, field))
            except Rejected as error:
                text = f"{field}: {error}"
                raise CallError(Code.INVALID_ARGUMENT, text, {"field": field}) from None
        if not request.name or request.raft_id <= 0:
            raise CallError(Code.INVALID_ARGUMENT, "name, raft_id: both are required")
        existing = self._store.tables.named(Node, request.name)
        if existing is not None and existing.id != request.node_id:
            if not self._is_former_manager(existing):
                raise already_exists(
                    f"a node named {request.name!r} already exists; choose another name"
                )
            former = existing.id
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
            await self._store.update(lambda tx: unrevoke_manager(tx, node_id))

    def _is_former_manager(self, node: Node) -> bool:
        """Return whether the row is left over from a manager that is no longer a Raft member.

        This happens after `cluster force-new`, until the leader removes the row.
        """
        members = {member.node_id for member in self._raft.members.members}
        return bool(node.control_address) and not node.runs_tasks and node.id not in members

    async def _remove(self, request: RemoveManagerRequest) -> None:
        member = self._raft.members.get(request.raft_id)
        await self._raft.remove_member(request.raft_id, deadline_s=CHANGE_DEADLINE_S)
        if member is None:
            return
        node_id = NodeId(member.node_id)

        def write(tx: Transaction) -> None:
            # Do this right away, so that the name can be reused immediately.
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
            raise Rejected(
                f"cannot transfer leadership to {member.name}: the manager is unreachable"
            )
        await self._raft.transfer_leadership(to, deadline_s=CHANGE_DEADLINE_S)


async def change_members(change: Awaitable[None]) -> None:
    """Wait for a Raft membership or leadership change.

    Raises:
        CallError: The change was rejected, or its outcome is unknown.
    """
    try:
        await change
    except Rejected as error:
        # The request is valid, but not for the current set of managers.
        raise failed_precondition(str(error)) from None
    except ProposalUnknown as error:
        raise CallError(Code.UNKNOWN, str(error)) from None
