"""Checks every call against its caller's certificate, and ends the streams of callers who lose
access.

A TLS handshake isn't enough: an open connection takes calls after its certificate has expired, and
doesn't know of nodes that were removed since, or of roots that are no longer trusted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator

from skep.domain.address import peer_host
from skep.domain.base import ClusterId
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.joining import REMOVED
from skep.domain.rows.authority import Authority, Certificate, Revocation, identity_id
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster
from skep.domain.rows.people import Quota, User
from skep.errors import CallError, Code
from skep.manager.identity import permissions
from skep.manager.identity.core.authentication import why_unknown
from skep.manager.identity.core.joining import raft_id_of
from skep.manager.raft.core.members import Members
from skep.manager.rpc.errors import duplicate_error
from skep.manager.store.core.command import Change
from skep.manager.store.store import Store
from skep.runtime.env import Env, Stream, StreamHandler

_SHUTTING_OUT = (Revocation, Certificate, Authority, User, Cluster)
# Each connection has a caller of its own, and none says when it ends.
KNOWN_LIMIT = 10_000
# How long a user waits for the answer that there are too many streams. Clients try again at once,
# which takes a manager longer than to serve most streams.
REFUSAL_S = 5.0
# Open to duplicates: the dispatcher has better evidence than the address, which the node may take.
SESSION = "skep.v1.Workers/Session"

Refused = Callable[[Caller, str, bytes, str], None]
"""Called with each refused call: its caller, its method, its request, and why."""


class Authorizer:
    """Checks the calls of one manager, by its own copy of the database. `members` are Raft's at
    this time. `has_leader`: whether this manager knows the leader. `get_news` waits until it knows
    all that the leader does."""

    def __init__(
        self, env: Env, store: Store, cluster_id: ClusterId, *, is_local: bool = False
    ) -> None:
        """`is_local`: see `ManagerConfig`."""
        self.members: Callable[[], Members] = Members
        self.has_leader: Callable[[], bool] = lambda: False
        self.get_news: Callable[[], Awaitable[None]] = _no_news
        self._is_local = is_local
        self._env = env
        self._store = store
        self._cluster_id = cluster_id
        self._open: dict[asyncio.Task[object], Caller] = {}
        # Callers that may call, until these wall times. A client makes thousands of calls between
        # two changes that could shut it out.
        self._valid_until: dict[Caller, int] = {}
        self.on_refused: Refused = lambda caller, method, request, why: None
        store.subscribe(self._changed, _SHUTTING_OUT)

    async def recognize(self) -> None:
        """See `skep.runtime.env.Service.recognize`. At first, only the leader knows a node that
        joins. Raises CallError without any leader so far."""
        caller = current_caller.get()
        if caller is None or caller in self._valid_until or not self._why_ended(caller):
            return
        # The question to the leader is this manager's own.
        own = current_caller.set(None)
        try:
            await self.get_news()
        finally:
            current_caller.reset(own)

    def authorize(self, method: str, request: bytes = b"") -> None:
        """See `skep.runtime.env.Service.authorize`."""
        caller = current_caller.get()
        if caller is None:
            raise CallError(Code.PERMISSION_DENIED, "a certificate of this cluster is needed")
        try:
            if caller.forwarder is not None:
                self.check_valid(caller.forwarder)
            self.check_valid(caller)
            permissions.check(method, caller)
        except CallError as error:
            self.on_refused(caller, method, request, error.message)
            raise
        if caller.identity.role not in permissions.ADMINS:
            permissions.check_request(method, request)
        if (caller.identity.role.renews or caller.identity.role) is Role.WORKER:
            self._reject_duplicate(caller, method)

    def _reject_duplicate(self, caller: Caller, method: str) -> None:
        """Raise CallError if a worker calls from the address of a duplicate of its node."""
        node = self._store.tables.get(Node, caller.identity.name)
        if node is None or not node.duplicates or method == SESSION:
            return
        if node.is_duplicate_address(peer_host(caller.address)):
            raise duplicate_error(node)

    def guard(self, handler: StreamHandler) -> StreamHandler:
        """The same handler, ended as soon as its caller loses access, and refused beyond a user's
        quota."""

        async def guarded(stream: Stream) -> None:
            try:
                await self.attend(handler(stream))
            except CallError as error:
                if error.code is Code.RESOURCE_EXHAUSTED and _is_limited(current_caller.get()):
                    await self._env.clock.sleep(REFUSAL_S)
                raise

        return guarded

    async def attend(self, work: Awaitable[None]) -> None:
        """Do some work, but only until the present caller loses access. Raises CallError then."""
        task, caller = asyncio.current_task(), current_caller.get()
        assert task is not None
        if caller is None:
            await work
            return
        if why := self._why_too_many(caller):
            if isinstance(work, Coroutine):
                work.close()
            raise CallError(Code.RESOURCE_EXHAUSTED, why)
        self._open[task] = caller
        try:
            await work
        except asyncio.CancelledError:
            why = self._why_ended(caller)
            if not why:
                raise
            task.uncancel()
            raise self._refusal(caller, why) from None
        finally:
            del self._open[task]
            # What cancels a task keeps these variables, and the task keeps that.
            del task

    def _why_too_many(self, caller: Caller) -> str:
        """Why a user may open no more streams here; empty if that is allowed."""
        if not caller.identity.role.is_limited:
            return ""
        user = self._store.tables.get(User, caller.identity.name)
        limit = Quota().streams if user is None else user.quota.streams
        count = sum(each.identity == caller.identity for each in self._open.values())
        if count < limit:
            return ""
        return (
            f"{_who(caller.identity)} has {count} open streams at this manager, and the limit is "
            f"{limit}; an admin can change it: skep user limit {caller.identity.name} --streams N"
        )

    def check_valid(self, caller: Caller) -> None:
        """Refuse a caller whose certificate isn't accepted. Raises CallError."""
        now_ns = self._env.wall()
        if self._valid_until.get(caller, 0) > now_ns:
            return
        expires_ns = self._expires_ns(caller)
        why = self._why_shut_out(caller)
        if expires_ns <= now_ns:
            why = f"the certificate of {_who(caller.identity)} has expired"
        if why:
            raise self._refusal(caller, why)
        if len(self._valid_until) >= KNOWN_LIMIT:
            self._valid_until.clear()
        self._valid_until[caller] = expires_ns

    def _refusal(self, caller: Caller, why: str) -> CallError:
        """The error for a refused caller, with a mark for nodes that were removed."""
        details = {REMOVED: "1"} if self._revocation(caller) is not None else {}
        return CallError(Code.PERMISSION_DENIED, why, details)

    def _revocation(self, caller: Caller) -> Revocation | None:
        return self._store.tables.get(Revocation, _row_id(caller.identity))

    def _expires_ns(self, caller: Caller) -> int:
        """When a caller's newest certificate expires (wall time)."""
        newest = self._store.tables.get(Certificate, _row_id(caller.identity))
        if newest is not None and caller.key == newest.key:
            # A connection knows the certificate that it was made with, and outlives it.
            return max(caller.expires_ns, newest.expires_ns)
        return caller.expires_ns

    def _why_ended(self, caller: Caller) -> str:
        """Why an open stream ends, for its caller or for the manager that forwarded it."""
        forwarder = caller.forwarder
        why = "" if forwarder is None else self._why_shut_out(forwarder)
        return why or self._why_shut_out(caller)

    def _why_shut_out(self, caller: Caller) -> str:
        """Why a caller's open streams end; empty if they go on. They outlive the certificate that
        they were opened with, since nodes renew theirs without reopening them."""
        identity = caller.identity
        who = _who(identity)
        if identity.cluster_id != self._cluster_id:
            return f"{who} is of cluster {identity.cluster_id}, and this is {self._cluster_id}"
        revocation = self._revocation(caller)
        if revocation is not None:
            return f"{who} is refused: {revocation.reason}"
        tables = self._store.tables
        if tables.get(Cluster, self._cluster_id) is None:
            # This manager has no database yet: it knows no callers, and has nothing to show.
            return ""
        return why_unknown(tables, caller, self.members(), is_local=self._is_local)

    def why_no_peer(self, caller: Caller, raft_id: int, *, is_member: bool) -> str:
        """Why a manager's certificate is refused in Raft; empty if it isn't.

        One that this manager doesn't know can only be a new leader, from which it learns the rest.
        A member is accepted with an expired certificate, and whatever this manager's database says
        of revocations: it may be old, and gets no newer without a majority. Raft ids follow from
        keys, so that an earlier key doesn't fit the present id.
        """
        identity, tables = caller.identity, self._store.tables
        if is_member and raft_id_of(caller.key) == raft_id:
            return ""
        newest = tables.get(Certificate, _row_id(identity))
        if newest is not None and newest.key != caller.key:
            return f"{_who(identity)} has a newer key"
        if is_member:
            is_known = newest is not None or self._is_local
            return "" if is_known else f"{_who(identity)} has another key"
        revocation = self._revocation(caller)
        if revocation is not None and revocation.key in ("", caller.key):
            return f"{_who(identity)} is refused: {revocation.reason}"
        if caller.expires_ns <= self._env.wall():
            return f"the certificate of {_who(identity)} has expired, and it is no member"
        if newest is None and self.has_leader():
            # It may have joined just now, and tries again. Without a leader, it may be the leader.
            return f"{_who(identity)} isn't known here"
        return ""

    def _changed(self, changes: list[Change]) -> None:
        """Check all again that call, and end the streams of callers that have lost access. For a
        new certificate, only its owner's are looked at: a thousand nodes renew theirs when the root
        is replaced."""
        self._valid_until.clear()
        rows = [each.row for each in changes if isinstance(each.row, _SHUTTING_OUT)]
        owners = {row.id for row in rows if isinstance(row, Certificate)}
        is_for_all = len(owners) < len(rows) or not rows
        for task, caller in list(self._open.items()):
            if (is_for_all or not owners.isdisjoint(_row_ids(caller))) and self._why_ended(caller):
                task.cancel()


async def _no_news() -> None:
    """For a manager without others."""


def _is_limited(caller: Caller | None) -> bool:
    """Whether a user with a quota calls this manager itself."""
    return caller is not None and caller.identity.role.is_limited and caller.forwarder is None


def _who(identity: Identity) -> str:
    return f"{identity.role.value} {identity.name}"


def _row_id(identity: Identity) -> str:
    """The id of the rows about an identity. A certificate that is only for renewal shares them."""
    return identity_id(identity.role.renews or identity.role, identity.name)


def _row_ids(caller: Caller) -> Iterator[str]:
    """The ids of the rows about a caller, and about the manager that has forwarded its call."""
    yield _row_id(caller.identity)
    if caller.forwarder is not None:
        yield _row_id(caller.forwarder.identity)
