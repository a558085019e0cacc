"""A caller of every kind, and an authorizer whose store knows them."""

from __future__ import annotations

import time
from typing import Any, cast

from skep.domain.base import SECOND_NS, ClusterId, replace
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.rows.authority import Certificate, Revocation, identity_id
from skep.domain.rows.objects import Cluster, Object
from skep.domain.rows.users import FIRST_ADMIN, User, UserRole
from skep.errors import CallError, Code
from skep.identity import authority
from skep.identity.certificates import read_caller
from skep.manager.database.store.core.command import WireChange, encode_command, encode_row
from skep.manager.database.store.core.tables import KINDS
from skep.manager.database.store.store import Store
from skep.manager.orchestration.identity.authorizer import Authorizer
from skep.runtime.env import real_env

CLUSTER = ClusterId("c1")
USERS = tuple(
    User(id=name, role=role, serials=("a1",))
    for name, role in (
        ("vera", UserRole.VIEWER),
        ("dora", UserRole.DEPLOYER),
        ("adam", UserRole.ADMIN),
    )
)
AUTHORITY = authority.create_authority(
    CLUSTER, time.time_ns(), real_env("x", cast(Any, None), cast(Any, None)).ids
)


def caller(role: Role, name: str, **fields: Any) -> Caller:
    cluster_id = fields.pop("cluster_id", CLUSTER)
    identity = Identity(cluster_id=cluster_id, role=role, name=name)
    in_an_hour = time.time_ns() + 3600 * SECOND_NS
    default = Caller(identity=identity, serial="a1", expires_at_ns=in_an_hour, key=f"{name}'s")
    return replace(default, **fields)


def recorded(role: Role, name: str, serial: int = 1) -> Certificate:
    """Return the row for the latest certificate of `caller(role, name)`."""
    return Certificate(
        id=identity_id(role, name),
        key=f"{name}'s",
        expires_at_ns=1,
        authority_serial=serial,
    )


MANAGER = caller(Role.MANAGER, "m1")
ROWS: tuple[Object, ...] = (
    Cluster(id=CLUSTER),
    AUTHORITY,
    *USERS,
    User(id=FIRST_ADMIN, role=UserRole.ADMIN),
    *(recorded(user.role.certificate_role, user.id) for user in USERS),
    *(recorded(Role.WORKER, name) for name in ("w1", "w2")),
    *(recorded(Role.MANAGER, name) for name in ("m1", "m2")),
    Revocation(id=identity_id(Role.WORKER, "w9"), expires_at_ns=1 << 62, reason="it was removed"),
)


VALID_CALLERS: dict[str, Caller] = {
    "worker": caller(Role.WORKER, "w1"),
    "manager": MANAGER,
    "viewer": caller(Role.VIEWER, "vera"),
    "deployer": caller(Role.DEPLOYER, "dora"),
    "admin": caller(Role.ADMIN, "adam"),
    "worker's token": read_caller(AUTHORITY.worker_join.certificate),
    "manager's token": read_caller(AUTHORITY.manager_join.certificate),
    "a worker's renewal": caller(Role.RENEW_WORKER, "w1"),
}


class Manager:
    """An authorizer and its store."""

    def __init__(self, *rows: Object) -> None:
        env = real_env("m1", cast(Any, None), cast(Any, None))
        self.store = Store(env)
        self.authorizer = Authorizer(env, self.store, CLUSTER)
        self.denials: list[tuple[str, str]] = []
        self.authorizer.on_denied = lambda denied_caller, method, _, reason: self.denials.append(
            (method, reason)
        )
        self.write(*rows)

    def write(self, *rows: Object, removed: tuple[Object, ...] = ()) -> None:
        changes = [encode_row(row) for row in rows]
        changes += [WireChange(kind=KINDS[type(row)], id=row.id) for row in removed]
        command = encode_command(time.time_ns(), changes)
        self.store.apply(self.store.version + 1, command)

    def denial_reason(self, who: Caller | None, method: str) -> str:
        """Return why the call is denied, or an empty string if it is allowed."""
        token = current_caller.set(who)
        try:
            self.authorizer.authorize(method)
        except CallError as error:
            return error.message if error.code is Code.PERMISSION_DENIED else repr(error)
        finally:
            current_caller.reset(token)
        return ""
