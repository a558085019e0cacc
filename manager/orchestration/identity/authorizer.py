"""Authorizes every call by its client certificate, and terminates streams that lose access.

The TLS handshake is not sufficient: an open connection keeps accepting calls after its certificate
expires, its node is removed, or its root CA is no longer trusted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator

from skep.domain.address import peer_host
from skep.domain.base import SECOND_NS, ClusterId, NodeId
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.joining import REMOVED
from skep.domain.rows.authority import Authority, Certificate, Revocation, identity_id
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster
from skep.domain.rows.positions import UnknownNode
from skep.domain.rows.users import Quota, User
from skep.errors import CallError, Code
from skep.manager.database.raft.core.members import Members
from skep.manager.database.rpc.errors import duplicate_error
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store
from skep.manager.orchestration.identity import permissions
from skep.manager.orchestration.identity.core.authentication import (
    authentication_error,
    delegation_error,
)
from skep.manager.orchestration.identity.core.joining import raft_id_of
from skep.runtime.env import Env, Stream, StreamHandler

_ACCESS_ROWS = (Revocation, Certificate, Authority, User, Cluster)
# Each connection has its own caller object, and there is no notification when a connection closes.
# The cache is therefore cleared when it is full, or this old.
CALLER_CACHE_LIMIT = 10_000
CALLER_CACHE_AGE_NS = 600 * SECOND_NS
# Delay before a user is told that there are too many streams. Clients retry immediately, which
# costs a manager more than serving most streams.
REJECTION_DELAY_S = 5.0
# Exempt from the duplicate check: the dispatcher uses stronger evidence than the address, and the
# node may have taken over a duplicate's address.
SESSION = "skep.v1.Workers/Session"

DenialCallback = Callable[[Caller, str, bytes, str], None]
"""Called for each denied call with the caller, method, request, and reason."""


class Authorizer:
    """Authorizes the calls to one manager against its local copy of the database.

    Attributes:
        members: Returns the current Raft members.
        has_leader: Returns whether this manager knows the leader.
        sync_with_leader: Waits until this manager has caught up with the leader.
        on_denied: Called for each denied call.
        on_unknown_node: Called if a worker is denied a session only because it is not listed.
    """

    def __init__(
        self, env: Env, store: Store, cluster_id: ClusterId, *, is_local: bool = False
    ) -> None:
        """Initialize the authorizer. `is_local` has the same meaning as in `ManagerConfig`."""
        self.members: Callable[[], Members] = Members
        self.has_leader: Callable[[], bool] = lambda: False
        self.sync_with_leader: Callable[[], Awaitable[None]] = _no_sync
        self._is_local = is_local
        self._env = env
        self._store = store
        self._cluster_id = cluster_id
        self._open: dict[asyncio.Task[object], Caller] = {}
        # Cache of accepted callers and their expiry (wall time). A client makes thousands of calls
        # between two changes that could revoke its access.
        self._valid_until: dict[Caller, int] = {}
        self._clear_at_ns = 0
        self.on_denied: DenialCallback = lambda caller, method, request, reason: None
        self.on_unknown_node: Callable[[UnknownNode], None] = lambda node: None
        store.subscribe(self._on_commit, _ACCESS_ROWS)

    async def recognize(self) -> None:
        """Catch up with the leader if the current caller would otherwise be denied.

        A node that has just joined is initially known only to the leader. Implements
        `skep.runtime.env.Service.recognize`.

        Raises:
            CallError: This manager has not had a leader yet.
        """
        caller = current_caller.get()
        if caller is None or caller in self._valid_until or not self._stream_denial_reason(caller):
            return
        # Call the leader as this manager, not on behalf of the caller.
        token = current_caller.set(None)
        try:
            await self.sync_with_leader()
        finally:
            current_caller.reset(token)

    def authorize(self, method: str, request: bytes = b"") -> None:
        """Verify that the current caller may make a call.

        Implements `skep.runtime.env.Service.authorize`.

        Raises:
            CallError: The call is denied, or the request is too large.
        """
        caller = current_caller.get()
        if caller is None:
            raise CallError(
                Code.PERMISSION_DENIED, "a certificate issued by this cluster is required"
            )
        try:
            if caller.forwarder is not None:
                self.check_valid(caller.forwarder)
            self.check_valid(caller)
            permissions.check(method, caller)
        except CallError as error:
            self.on_denied(caller, method, request, error.message)
            if method == SESSION and self._is_unknown_node(caller):
                node_id = NodeId(caller.identity.name)
                self.on_unknown_node(UnknownNode(id=node_id, address=peer_host(caller.address)))
            raise
        if caller.identity.role not in permissions.ADMINS:
            permissions.check_request(method, request)
        if (caller.identity.role.renews or caller.identity.role) is Role.WORKER:
            self._reject_duplicate(caller, method)

    def _is_unknown_node(self, caller: Caller) -> bool:
        identity = caller.identity
        return (
            (identity.role, identity.cluster_id) == (Role.WORKER, self._cluster_id)
            and caller.expires_at_ns > self._env.wall()
            and self._revocation(caller) is None
            and self._store.tables.get(Node, identity.name) is None
        )

    def _reject_duplicate(self, caller: Caller, method: str) -> None:
        """Raise CallError if a worker calls from a known duplicate's address."""
        node = self._store.tables.get(Node, caller.identity.name)
        if node is None or not node.duplicates or method == SESSION:
            return
        if node.is_duplicate_address(peer_host(caller.address)):
            raise duplicate_error(node)

    def guard(self, handler: StreamHandler) -> StreamHandler:
        """Wrap a handler to enforce the stream quota and stop when access is revoked."""

        async def guarded(stream: Stream) -> None:
            try:
                await self.run_while_authorized(handler(stream))
            except CallError as error:
                if error.code is Code.RESOURCE_EXHAUSTED and _is_limited(current_caller.get()):
                    await self._env.clock.sleep(REJECTION_DELAY_S)
                raise

        return guarded

    async def run_while_authorized(self, work: Awaitable[None]) -> None:
        """Await `work`, and cancel it if the current caller loses access.

        Raises:
            CallError: The caller lost access or has too many open streams.
        """
        task, caller = asyncio.current_task(), current_caller.get()
        assert task is not None
        if caller is None:
            await work
            return
        if reason := self._stream_quota_error(caller):
            if isinstance(work, Coroutine):
                work.close()
            raise CallError(Code.RESOURCE_EXHAUSTED, reason)
        self._open[task] = caller
        try:
            await work
        except asyncio.CancelledError:
            reason = self._stream_denial_reason(caller)
            if not reason:
                raise
            task.uncancel()
            raise self._denial_error(caller, reason) from None
        finally:
            del self._open[task]
            # Break a reference cycle: the cancellation error references this frame, and the task
            # references the error.
            del task

    def _stream_quota_error(self, caller: Caller) -> str:
        """Return why a user cannot open another stream on this manager, or "" if within quota."""
        if not caller.identity.role.is_limited:
            return ""
        user = self._store.tables.get(User, caller.identity.name)
        limit = Quota().streams if user is None else user.quota.streams
        count = sum(open_caller.identity == caller.identity for open_caller in self._open.values())
        if count < limit:
            return ""
        return (
            f"{_describe_identity(caller.identity)} has {count} open streams on this manager "
            f"(limit: {limit}); an admin can raise the limit with: skep user limit "
            f"{caller.identity.name} --streams N"
        )

    def check_valid(self, caller: Caller) -> None:
        """Raise CallError if a caller's certificate is not accepted."""
        now_ns = self._env.wall()
        if self._valid_until.get(caller, 0) > now_ns:
            return
        if caller.delegation is not None:
            if reason := self._denial_reason(caller):
                raise CallError(Code.PERMISSION_DENIED, reason)
            return
        expires_at_ns = self._expires_ns(caller)
        reason = self._denial_reason(caller)
        if expires_at_ns <= now_ns:
            reason = f"the certificate of {_describe_identity(caller.identity)} has expired"
        if reason:
            raise self._denial_error(caller, reason)
        if len(self._valid_until) >= CALLER_CACHE_LIMIT or now_ns >= self._clear_at_ns:
            self._valid_until.clear()
            self._clear_at_ns = now_ns + CALLER_CACHE_AGE_NS
        self._valid_until[caller] = expires_at_ns

    def _denial_error(self, caller: Caller, reason: str) -> CallError:
        """Return the error for a denied caller, flagged if its identity was revoked."""
        details = {REMOVED: "1"} if self._revocation(caller) is not None else {}
        return CallError(Code.PERMISSION_DENIED, reason, details)

    def _revocation(self, caller: Caller) -> Revocation | None:
        return self._store.tables.get(Revocation, _row_id(caller.identity))

    def _expires_ns(self, caller: Caller) -> int:
        """Return the wall time at which a caller's latest certificate expires."""
        latest = self._store.tables.get(Certificate, _row_id(caller.identity))
        if latest is not None and caller.key == latest.key:
            # A connection only knows the certificate it was opened with, and can outlive it.
            return max(caller.expires_at_ns, latest.expires_at_ns)
        return caller.expires_at_ns

    def _stream_denial_reason(self, caller: Caller) -> str:
        """Return why the caller or forwarding manager has lost access, or "" if neither has."""
        forwarder = caller.forwarder
        reason = "" if forwarder is None else self._denial_reason(forwarder)
        return reason or self._denial_reason(caller)

    def _denial_reason(self, caller: Caller) -> str:
        """Return why a caller has lost access, or "" if it has not.

        Expiry is not checked: streams outlive the certificate they were opened with, because nodes
        renew certificates without reconnecting.
        """
        if caller.delegation is not None:
            return delegation_error(self._store.tables, caller)
        identity = caller.identity
        subject = _describe_identity(identity)
        if identity.cluster_id != self._cluster_id:
            return (
                f"{subject} belongs to cluster {identity.cluster_id}, but this is cluster "
                f"{self._cluster_id}"
            )
        revocation = self._revocation(caller)
        if revocation is not None:
            return f"{subject} is denied: {revocation.reason}"
        tables = self._store.tables
        if tables.get(Cluster, self._cluster_id) is None:
            # This manager has no database yet, so it knows no callers and has no data to expose.
            return ""
        return authentication_error(tables, caller, self.members(), is_local=self._is_local)

    def peer_denial_reason(self, caller: Caller, raft_id: int, *, is_member: bool) -> str:
        """Return why a manager's certificate is rejected for Raft, or "" if it is accepted.

        An unknown peer is accepted only because it may be a new leader, which will replicate the
        missing state. A member is accepted even if its certificate has expired or is revoked in the
        local database, which may be stale and cannot be updated without a quorum. Raft IDs are
        derived from keys, so an old key does not match the current ID.
        """
        identity, tables = caller.identity, self._store.tables
        if is_member and raft_id_of(caller.key) == raft_id:
            return ""
        latest = tables.get(Certificate, _row_id(identity))
        if latest is not None and latest.key != caller.key:
            return f"{_describe_identity(identity)} has a newer key"
        if is_member:
            is_known = latest is not None or self._is_local
            return "" if is_known else f"{_describe_identity(identity)} has a different key"
        revocation = self._revocation(caller)
        if revocation is not None and revocation.key in ("", caller.key):
            return f"{_describe_identity(identity)} is denied: {revocation.reason}"
        if caller.expires_at_ns <= self._env.wall():
            return (
                f"the certificate of {_describe_identity(identity)} has expired, and it is not a "
                "Raft member"
            )
        if latest is None and self.has_leader():
            # The peer may have just joined and will retry. If no leader is known, the peer may be
            # the leader.
            return f"{_describe_identity(identity)} is unknown to this manager"
        return ""

    def _on_commit(self, changes: list[Change]) -> None:
        """Clear the caller cache, and cancel the streams of callers that have lost access.

        For a new certificate, only its owner's streams are checked, because a root rotation makes
        up to thousands of nodes renew.
        """
        self._valid_until.clear()
        rows = [change.row for change in changes if isinstance(change.row, _ACCESS_ROWS)]
        owners = {row.id for row in rows if isinstance(row, Certificate)}
        affects_all = len(owners) < len(rows) or not rows
        for task, caller in list(self._open.items()):
            if (
                affects_all or not owners.isdisjoint(_row_ids(caller))
            ) and self._stream_denial_reason(caller):
                task.cancel()


async def _no_sync() -> None:
    """Do nothing: a standalone manager has no leader to catch up with."""


def _is_limited(caller: Caller | None) -> bool:
    """Return whether the caller is subject to a quota and is calling this manager directly."""
    return caller is not None and caller.identity.role.is_limited and caller.forwarder is None


def _describe_identity(identity: Identity) -> str:
    return f"{identity.role.value} {identity.name}"


def _row_id(identity: Identity) -> str:
    """Return the row ID of an identity.

    Renewal-only certificates use the ID of the role they renew.
    """
    return identity_id(identity.role.renews or identity.role, identity.name)


def _row_ids(caller: Caller) -> Iterator[str]:
    """Yield the row IDs of a caller and of the manager that forwarded its call, if any."""
    yield _row_id(caller.identity)
    if caller.forwarder is not None:
        yield _row_id(caller.forwarder.identity)
