"""Implements the `skep.v1.Identity` service, which runs on the leader.

Certificates are signed before the transaction that records them, because a transaction may depend
only on the database.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from skep.api import codec
from skep.domain.address import is_plain_ip, parse_address
from skep.domain.base import SECOND_NS, ClusterId, NodeId, Struct, replace
from skep.domain.identity import Caller, Identity, IssuedIdentity, Role, current_caller
from skep.domain.messages.joining import (
    AuthorityView,
    BecomeManagerRequest,
    BecomeManagerResponse,
    GetAuthorityRequest,
    GetJoinTokenRequest,
    GetJoinTokenResponse,
    GetOwnNodeRequest,
    JoinRequest,
    JoinResponse,
    JoinToken,
    LeaveRequest,
    LeaveResponse,
    RenewRequest,
    RotateRootRequest,
    SetNodeRoleRequest,
)
from skep.domain.rows.authority import Authority, JoinKey
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Cluster
from skep.errors import CallError, Code, Rejected
from skep.identity import authority as authorities
from skep.identity import certificates
from skep.identity.certificates import Lifetime
from skep.manager.api.control.core.notices import announce
from skep.manager.api.control.managers import CHANGE_DEADLINE_S, change_members
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.raft.core.members import Member
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.features import get_level
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import NotLeading, Store
from skep.manager.orchestration.dispatcher.core.machines import check_is_node
from skep.manager.orchestration.dispatcher.core.nodes import remove_manager_role
from skep.manager.orchestration.identity.core import joining, rotation
from skep.manager.orchestration.identity.core.authentication import check_not_revoked
from skep.manager.orchestration.mesh import list_manager_addresses, read_mesh_mtu
from skep.manager.workloads.authorization.core.audit import RecordCall, subject_of
from skep.manager.workloads.nodes.core.nodes import (
    check_budgets,
    check_data_loss,
    check_jobs,
    delete_node,
)
from skep.manager.workloads.resources.core.find import find
from skep.runtime.env import CallHandler, Env

log = logging.getLogger(__name__)

SERVICE = "skep.v1.Identity"
# Enough time to log in to a machine and paste the join command.
MIN_TOKEN_TTL_S = 60
# A token that is about to expire is replaced instead of returned, so that there is time to use it.
MAX_TOKEN_MARGIN_S = 15 * 60

Q = TypeVar("Q", bound=Struct)


# These calls are frequent and change nothing relevant to an audit.
_UNAUDITED = frozenset(("Renew", "GetOwnNode", "GetAuthority", "CheckLeave"))


@dataclass(eq=False)
class IdentityService:
    """Handlers for the Identity service (see proto/skep/v1/identity.proto)."""

    env: Env
    store: Store
    leader: LeaderClient
    raft: RaftNode
    cluster_id: ClusterId
    note: RecordCall
    check_promotion: Callable[[Node], Awaitable[object]]
    """Raises CallError if a node cannot work as a manager."""

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handlers for all methods and their forwarded variants."""
        return {
            **self._method("Join", JoinRequest, self._join),
            **self._method("BecomeManager", BecomeManagerRequest, self._become_manager),
            **self._method("Renew", RenewRequest, self._renew),
            **self._method("GetOwnNode", GetOwnNodeRequest, self._own_node),
            **self._method("Leave", LeaveRequest, self._leave),
            **self._method("CheckLeave", LeaveRequest, self._check_leave),
            **self._method("GetJoinToken", GetJoinTokenRequest, self._join_token),
            **self._method("SetNodeRole", SetNodeRoleRequest, self._set_role),
            **self._method("GetAuthority", GetAuthorityRequest, self._get_authority),
            **self._method("RotateRoot", RotateRootRequest, self._rotate_root),
        }

    def _method(
        self, name: str, kind: type[Q], handler: Callable[[Q, Caller], Awaitable[Struct]]
    ) -> dict[str, CallHandler]:
        method = f"{SERVICE}/{name}"

        async def handle(data: bytes) -> bytes:
            caller = current_caller.get()
            if caller is None:
                raise CallError(
                    Code.PERMISSION_DENIED,
                    "a client certificate issued by this cluster is required",
                )
            try:
                request = codec.decode(kind, data)
                await catch_up(self.store)
                check_not_revoked(self.store.tables, caller)
                response = await handler(request, caller)
                if name not in _UNAUDITED:
                    self.note(method, subject_of(request), "")
                return codec.encode(response)
            except NotLeading:
                raise CallError(Code.UNAVAILABLE, "leadership has just changed") from None

        return self.leader.call_handlers(method, handle)

    # --------------------------------------------------------------------------------- nodes

    async def _join(self, request: JoinRequest, caller: Caller) -> JoinResponse:
        if len(request.address) > joining.ADDRESS_LIMIT or not is_plain_ip(request.address):
            raise Rejected("address: invalid node IP address", field="address")
        key = certificates.key_digest(request.public_key)
        node_id = joining.node_id_of(key)
        joining.validate_new_node(self.store.tables, node_id, request.name)
        joining.check_machine(self.store.tables, request.address)
        if self.store.tables.get(Node, node_id) is None:
            joining.check_node_limit(self.store.tables)
        issued = self._issue(request.public_key, Role.WORKER, node_id)
        is_manager = caller.identity.role is Role.JOIN_MANAGER

        def write(tx: Transaction) -> None:
            check_not_revoked(tx, caller)
            if tx.get(Node, node_id) is None:
                title = f"{'Manager' if is_manager else 'Worker'} {request.name} has joined"
                announce(tx, node_id, title, f"Address: {request.address}. Details: skep node ls")
            joining.join(tx, request, issued, key)
            if is_manager:
                joining.set_desired_role(tx, node_id, NodeRole.MANAGER)

        await self.store.update(write)
        log.info("node=%s name=%s joined as=%s", node_id, request.name, caller.identity.role.value)
        return JoinResponse(
            cluster_id=self.cluster_id,
            node_id=node_id,
            identity=issued,
            managers=list_manager_addresses(
                self.store.tables, node_id, self.leader.addresses_by_id.items()
            ),
            is_manager=is_manager,
            mesh_mtu=read_mesh_mtu(self.store.tables),
        )

    async def _become_manager(
        self, request: BecomeManagerRequest, caller: Caller
    ) -> BecomeManagerResponse:
        for field in ("control_address", "raft_address"):
            parse_address(getattr(request, field))
        node = self._node_of(caller)
        if node.desired_role is not NodeRole.MANAGER:
            raise failed_precondition(
                f"node {node.name} has not been promoted; run this on a manager: skep node "
                f"promote {node.name}"
            )
        # Such a manager could store the log and become a voter, and then exit as it applies it.
        if request.feature_level < get_level(self.store.tables):
            raise failed_precondition(
                f"node {node.name} cannot become a manager, because it runs an earlier release "
                "than the cluster; upgrade Skep on it"
            )
        key = certificates.key_digest(request.public_key)
        raft_id = joining.raft_id_of(key)
        await self._remove_stale(node.id, raft_id)
        issued = self._issue(request.public_key, Role.MANAGER, node.id)
        await self.store.update(lambda tx: joining.admit_manager(tx, issued, key))
        member = Member(
            raft_id,
            request.raft_address,
            False,
            node.id,
            node.name,
            request.control_address,
        )
        await change_members(self.raft.add_member(member, deadline_s=CHANGE_DEADLINE_S))
        await self._check_still_promoted(node.id, raft_id)
        cluster = self.store.tables.get(Cluster, self.cluster_id)
        assert cluster is not None
        return BecomeManagerResponse(
            cluster_id=self.cluster_id,
            node_id=node.id,
            name=node.name,
            raft_id=raft_id,
            block=cluster.block,
            identity=issued,
        )

    async def _check_still_promoted(self, node_id: NodeId, raft_id: int) -> None:
        """Roll back a promotion if the node was demoted or removed in the meantime.

        Removes the new Raft member and raises CallError in that case.
        """
        node = self.store.tables.get(Node, node_id)
        is_revoked = joining.is_revoked(self.store.tables, Role.MANAGER, node_id)
        if node is None or node.desired_role is not NodeRole.MANAGER or is_revoked:
            await self._remove_member(raft_id)
            raise failed_precondition(
                "this node was demoted or removed while it was being promoted"
            )

    async def _renew(self, request: RenewRequest, caller: Caller) -> IssuedIdentity:
        key = certificates.key_digest(request.public_key)
        if caller.key != key:
            raise CallError(
                Code.INVALID_ARGUMENT, "public_key: does not match the client certificate"
            )
        role = caller.identity.role.renews or caller.identity.role
        if role.is_node:
            self._node_of(caller)
        issued = self._issue(request.public_key, role, caller.identity.name)
        if role.is_node and request.storage_key:
            name = caller.identity.name
            return replace(
                issued,
                storage=authorities.issue_storage(self._authority(), request.storage_key, name),
            )
        if role.is_node:
            await self.store.update(lambda tx: joining.renew(tx, issued, key))
        log.info("identity=%s renewed", issued.identity.uri)
        return issued

    async def _own_node(self, request: GetOwnNodeRequest, caller: Caller) -> Node:
        """Return the calling node with its current role, according to Raft membership."""
        node = self._node_of(caller)
        member = next(
            (candidate for candidate in self.raft.members.members if candidate.node_id == node.id),
            None,
        )
        if member is None:
            return replace(node, role=NodeRole.WORKER, control_address="")
        return replace(node, role=NodeRole.MANAGER, control_address=member.control_address)

    async def _check_leave(self, request: LeaveRequest, caller: Caller) -> LeaveResponse:
        node = self._node_of(caller)
        check_is_node(node, request.machine, self.store.wall_ns)
        check_budgets(self.store.tables, node, self.store.wall_ns, force=request.force)
        check_data_loss(self.store.tables, node, force=request.force)
        check_jobs(self.store.tables, node, force=request.force)
        return LeaveResponse()

    async def _leave(self, request: LeaveRequest, caller: Caller) -> LeaveResponse:
        node = self.store.tables.get(Node, caller.identity.name)
        if node is not None and node.id in self._managers():
            raise failed_precondition(
                f"node {node.name} is a manager; demote it first: skep node demote {node.name}"
            )

        def write(tx: Transaction) -> None:
            if (current := tx.get(Node, caller.identity.name)) is not None:
                check_is_node(current, request.machine, tx.now_ns)
                check_data_loss(tx, current, force=request.force)
                delete_node(tx, current, "has left the cluster")
            joining.revoke(tx, NodeId(caller.identity.name), (Role.WORKER,), "it left the cluster")

        await self.store.update(write)
        return LeaveResponse()

    def _node_of(self, caller: Caller) -> Node:
        """Return the calling node. Raise CallError if it has been removed."""
        node = self.store.tables.get(Node, caller.identity.name)
        role = caller.identity.role.renews or caller.identity.role
        if node is None or (role is Role.MANAGER and node.id not in self._managers()):
            raise joining.node_removed_error(
                f"{role.value} {caller.identity.name} was removed from this cluster"
            )
        return node

    def _managers(self) -> set[str]:
        """Return the node IDs of the current Raft members. The node rows may lag behind."""
        return {member.node_id for member in self.raft.members.members}

    # -------------------------------------------------------------------------------- admins

    async def _join_token(
        self, request: GetJoinTokenRequest, caller: Caller
    ) -> GetJoinTokenResponse:
        role = Role.MANAGER if request.role is NodeRole.MANAGER else Role.WORKER
        current_key = self._authority().join_key(role)
        lifetime_s = current_key.lifetime_s if request.lifetime_s is None else request.lifetime_s
        if not request.rotate and lifetime_s != current_key.lifetime_s:
            raise Rejected(
                "lifetime_s: the lifetime can be changed only when rotating the token",
                field="lifetime_s",
            )
        if lifetime_s and lifetime_s < MIN_TOKEN_TTL_S:
            raise Rejected(
                f"lifetime_s: the token lifetime must be at least {MIN_TOKEN_TTL_S} seconds",
                field="lifetime_s",
            )
        margin_ns = min(current_key.lifetime_s // 10, MAX_TOKEN_MARGIN_S) * SECOND_NS
        if request.rotate or _expires_at_ns(current_key) - margin_ns <= self.env.wall():
            lifetime, ids = Lifetime(self.store.wall_ns, lifetime_s), self.env.ids
            await self._change_authority(
                lambda authority: authorities.with_new_join_key(authority, role, lifetime, ids)
            )
        check_not_revoked(self.store.tables, caller)
        authority = self._authority()
        key = authority.join_key(role)
        token = JoinToken(root=certificates.digest(authority.certificate), secret=key.secret)
        return GetJoinTokenResponse(
            token=token.text,
            managers=self.leader.list_managers(),
            expires_at_ns=_expires_at_ns(key) if key.lifetime_s else None,
            mesh_mtu=read_mesh_mtu(self.store.tables),
        )

    async def _set_role(self, request: SetNodeRoleRequest, caller: Caller) -> Node:
        node = find(self.store.tables, Node, request.ref)
        if request.role is NodeRole.WORKER:
            await self._remove_members(node.id)
        else:
            await self.check_promotion(node)

        def write(tx: Transaction) -> Node:
            check_not_revoked(tx, caller)
            changed = joining.set_desired_role(tx, node.id, request.role)
            if request.role is NodeRole.MANAGER and node.desired_role is not NodeRole.MANAGER:
                author = f"By {caller.identity.role.value} {caller.identity.name}."
                announce(tx, node.id, f"Node {node.name} was promoted to manager", author)
            if request.role is NodeRole.WORKER:
                joining.revoke(tx, node.id, (Role.MANAGER,), "it is no longer a manager")
                # The node's next step, such as leaving the cluster, may follow immediately.
                remove_manager_role(tx, node.id)
            return tx.get(Node, node.id) or changed

        changed = await self.store.update(write)
        if request.role is NodeRole.WORKER:
            # The node may have requested Raft membership just before the write.
            await self._remove_members(node.id)
        return changed

    async def _remove_members(self, node_id: NodeId) -> None:
        for member in self.raft.members.members:
            if member.node_id == node_id:
                await self._remove_member(member.raft_id)

    async def _remove_member(self, raft_id: int) -> None:
        await change_members(self.raft.remove_member(raft_id, deadline_s=CHANGE_DEADLINE_S))

    async def _get_authority(self, request: GetAuthorityRequest, caller: Caller) -> AuthorityView:
        authority = self._authority()
        is_rotating = rotation.is_rotating(authority)
        return AuthorityView(
            serial=authority.serial,
            root=certificates.digest(authority.certificate).hex(),
            expires_at_ns=certificates.read_expires_at_ns(authority.certificate),
            is_rotating=is_rotating,
            nodes=self.store.tables.count(Node),
            waiting=rotation.outdated_node_names(self.store.tables, authority)
            if is_rotating
            else (),
        )

    async def _rotate_root(self, request: RotateRootRequest, caller: Caller) -> AuthorityView:
        if request.force:
            await self.store.update(rotation.force_finish)
            return await self._get_authority(GetAuthorityRequest(), caller)
        before = self._authority()
        is_repeated = request.count != 0 and request.count == before.rotation_count
        if not is_repeated and not rotation.is_rotating(before):
            wall_ns, ids = self.store.wall_ns, self.env.ids
            count = request.count or before.rotation_count
            await self._change_authority(
                lambda authority: replace(
                    authorities.with_new_root(authority, wall_ns, ids), rotation_count=count
                )
            )
        return await self._get_authority(GetAuthorityRequest(), caller)

    # -------------------------------------------------------------------------------- helpers

    def _authority(self) -> Authority:
        authority = self.store.tables.get(Authority, self.cluster_id)
        if authority is None:
            raise CallError(Code.UNAVAILABLE, "the cluster is still being initialized")
        return authority

    def _issue(self, public: bytes, role: Role, name: str) -> IssuedIdentity:
        identity = Identity(cluster_id=self.cluster_id, role=role, name=name)
        return authorities.issue(self._authority(), public, identity, self.store.wall_ns)

    async def _change_authority(self, change: Callable[[Authority], Authority]) -> None:
        before = self._authority()
        changed = change(before)

        def write(tx: Transaction) -> None:
            if tx.get(Authority, before.id) != before:
                raise CallError(
                    Code.UNAVAILABLE,
                    "the certificate authority was modified concurrently",
                )
            tx.update(changed)

        await self.store.update(write)

    async def _remove_stale(self, node_id: NodeId, raft_id: int) -> None:
        """Remove stale Raft members of a node that never finished its promotion or lost its key."""
        for member in self.raft.members.members:
            if member.node_id == node_id and member.raft_id != raft_id:
                if member.is_voter:
                    raise failed_precondition(
                        f"{member.name} is already a manager with a different key; if its disk "
                        f"was lost, run 'skep node demote {member.name}', then promote it again"
                    )
                await self._remove_member(member.raft_id)


def _expires_at_ns(key: JoinKey) -> int:
    """Return the wall-clock time at which a join token expires."""
    return certificates.read_expires_at_ns(key.certificate)
