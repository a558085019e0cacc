"""Users of a control API in memory: the managers' own rules, and an authority that signs."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import TypeVar

from skep.domain.base import ClusterId
from skep.domain.identity import Caller, Identity, Role
from skep.domain.messages import control as c
from skep.domain.rows import people as p
from skep.identity import authority
from skep.manager.authorization.core import audit
from skep.manager.control.core import users
from skep.manager.leader.bootstrap import found_users
from skep.manager.store.core.command import Database, encode_command
from skep.manager.store.core.transaction import Transaction
from skep.runtime.env import RandomIds

T = TypeVar("T")
CLUSTER = ClusterId("c1")


class FakePeople:
    """`on_...` are the methods of the API, as in `FakeControl`. `caller` makes the calls, and has
    the `rights`."""

    def __init__(self) -> None:
        self.database = Database()
        # An admin's, for services with few revisions.
        every = tuple(range(1, 10))
        self.rights = p.Rights(can_read_output=True, revisions=every, program_revisions=every)
        identity = Identity(cluster_id=CLUSTER, role=Role.ADMIN, name="admin")
        self.caller = Caller(identity=identity, serial="1", expires_ns=1 << 62, address="here")

    def do(self, fn: Callable[[Transaction], T]) -> T:
        if not self.database.version:
            self._write(lambda tx: tx.create(authority.found(CLUSTER, time.time_ns(), IDS)))
            self._write(found_users)
        return self._write(fn)

    def _write(self, fn: Callable[[Transaction], T]) -> T:
        now_ns = max(time.time_ns(), self.database.wall_ns + 1)
        tx = Transaction(self.database.tables, now_ns)
        tx.caller = self.caller
        answer = fn(tx)
        self.database.apply(self.database.version + 1, encode_command(now_ns, tx.changes()))
        return answer

    def on_CreateUser(self, q: p.CreateUserRequest) -> p.UserCertificate:  # noqa: N802
        return self.do(lambda tx: users.create_user(tx, q))

    def on_RotateUser(self, q: p.RotateUserRequest) -> p.UserCertificate:  # noqa: N802
        return self.do(lambda tx: users.rotate_user(tx, q))

    def on_SetQuota(self, q: p.SetQuotaRequest) -> p.User:  # noqa: N802
        return self.do(lambda tx: users.set_quota(tx, q))

    def on_RenewUser(self, q: p.RenewUserRequest) -> p.UserCertificate:  # noqa: N802
        return self.do(lambda tx: users.renew_user(tx, q))

    def on_RemoveUser(self, q: c.RemoveRequest) -> c.RemoveResponse:  # noqa: N802
        return self.do(lambda tx: users.remove_user(tx, q))

    def on_ListUsers(self, q: p.ListUsersRequest) -> p.ListUsersResponse:  # noqa: N802
        self.do(lambda tx: None)
        return p.ListUsersResponse(users=tuple(self.database.tables.all(p.User)))

    def on_GetRights(self, q: p.GetRightsRequest) -> p.Rights:  # noqa: N802
        return self.rights

    def on_ListAudit(self, q: p.ListAuditRequest) -> p.ListAuditResponse:  # noqa: N802
        return audit.listed(self.database.tables, q, self.database.version)


IDS = RandomIds(random.Random("people"))
