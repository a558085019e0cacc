"""Tests the authorization of every method in the proto files, for every kind of caller."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from skep.api import methods
from skep.domain.base import ClusterId, NodeId, replace
from skep.domain.identity import FORWARDED, Caller, Role, current_caller
from skep.domain.rows.authority import Certificate, Revocation, identity_id
from skep.domain.rows.nodes import Duplicate, Machine, Node, NodeDescription, NodeRole
from skep.domain.rows.users import FIRST_ADMIN, UserRole
from skep.errors import CallError, Code
from skep.manager.orchestration.identity.core.joining import raft_id_of
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from skep.manager.orchestration.identity.responses import RESPONSES, Shape
from skep.runtime.env import Stream
from tests.unit.manager.orchestration.identity.callers import (
    AUTHORITY,
    MANAGER,
    ROWS,
    USERS,
    VALID_CALLERS,
    Manager,
    caller,
    recorded,
)

# Services that agents serve, or that netproxies serve only on node-local sockets.
ELSEWHERE = ("skep.v1.Netproxy/", "skep.v1.ImageNodes/")
# Prefix of gRPC's built-in services.
GRPC_PREFIX = "grpc."


METHODS = sorted(PERMISSIONS)


INVALID_CALLERS: dict[str, tuple[Caller | None, str]] = {
    "no certificate": (None, "a certificate issued by this cluster is required"),
    "expired": (caller(Role.ADMIN, "adam", expires_at_ns=1), "has expired"),
    "of another cluster": (caller(Role.ADMIN, "adam", cluster_id=ClusterId("c2")), "cluster c2"),
    "a removed node": (caller(Role.WORKER, "w9"), "it was removed"),
    "a removed node that renews": (caller(Role.RENEW_WORKER, "w9"), "it was removed"),
    "a node that never joined": (caller(Role.WORKER, "ghost"), "worker ghost not found"),
    "a manager that never joined": (caller(Role.MANAGER, "ghost"), "manager ghost not found"),
    "a worker as a manager": (caller(Role.MANAGER, "w1"), "manager w1 not found"),
    "a node with another's key": (caller(Role.WORKER, "w1", key="another's"), "newer key"),
    "a manager with another's key": (caller(Role.MANAGER, "m1", key="another's"), "newer key"),
    "a renewal with another's key": (caller(Role.RENEW_WORKER, "w1", key="another's"), "newer key"),
    "the present token's name with another's key": (
        caller(Role.JOIN_MANAGER, AUTHORITY.manager_join.id),
        "no longer valid",
    ),
    "the first admin, who has no certificate": (
        caller(Role.ADMIN, FIRST_ADMIN),
        "has no certificate yet",
    ),
    "an older token": (caller(Role.JOIN_WORKER, "older"), "no longer valid"),
    "a token of the other role": (
        caller(Role.JOIN_MANAGER, AUTHORITY.worker_join.id),
        "no longer valid",
    ),
    "an unknown name": (caller(Role.ADMIN, "eve"), "admin eve not found"),
    "a role that isn't the user's": (caller(Role.ADMIN, "vera"), "admin vera not found"),
    "an older certificate": (caller(Role.ADMIN, "adam", serial="a0"), "newer certificate"),
    "a certificate signed with a stolen root key": (
        caller(Role.ADMIN, "adam", key="another's"),
        "newer certificate",
    ),
    "forwarded by a removed manager": (
        caller(
            Role.ADMIN, "adam", forwarder=caller(Role.MANAGER, "m9", cluster_id=ClusterId("c2"))
        ),
        "cluster c2",
    ),
}


def run(test: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(20):
            await test()

    asyncio.run(bounded())


# ----------------------------------------------------------------------------------- the table


def test_permission_table_matches_api_methods() -> None:
    assert {name for name in PERMISSIONS if not name.startswith(GRPC_PREFIX)} == {
        name for name in methods.METHODS if not name.startswith(ELSEWHERE)
    }


def test_every_method_declares_a_response_bound_that_fits_its_schema() -> None:
    assert RESPONSES.keys() == PERMISSIONS.keys()
    # These have one entry for each manager, user or backup destination, which only admins add.
    short_lists = {"ListManagers", "ListUsers", "ListBackupDestinations"}
    for name in RESPONSES.keys() & methods.METHODS.keys():
        method, bound, short_name = methods.METHODS[name], RESPONSES[name], name.rpartition("/")[2]
        assert (bound.shape is Shape.STREAMED) == bool(method.streamed), name
        is_list = short_name.startswith("List") and short_name not in short_lists
        assert (bound.shape is Shape.PAGED) == is_list, name
        assert ({"paginate", "page_token"} <= {*method.request.__struct_fields__}) == is_list, name
        if is_list:
            assert "next_page_token" in method.response.__struct_fields__, name
            assert bound.queue, name


def test_permission_table_matches_purpose_of_roles() -> None:
    def methods_of(role: Role) -> set[str]:
        return {name for name, roles in PERMISSIONS.items() if role in roles}

    changes = {
        name
        for name in methods_of(Role.VIEWER)
        if not name.startswith(GRPC_PREFIX)
        and not name.rpartition("/")[2].startswith(("Get", "List", "Diagnose"))
    }
    # Each call on a shared stream is authorized separately.
    calls = {f"skep.v1.Control/{name}" for name in ("Watch", "ReadLogs", "StreamCalls")}
    own = {f"skep.v1.Users/{name}" for name in ("RenewUser", "CreateLoginLink")}
    # Resource usage and processes of tasks.
    reads = {"skep.v1.Execution/ObserveTask"}
    # Refreshes what registries say about images, within rate limits.
    reads |= {"skep.v1.Control/CheckImages"}
    # Selects among the volumes that viewers can list.
    reads |= {"skep.v1.Control/PlanTeardown"}
    assert changes == calls | own | reads
    assert methods_of(Role.VIEWER) < methods_of(Role.DEPLOYER) < methods_of(Role.ADMIN)
    assert not any(
        name.startswith(("skep.v1.Control", "skep.v1.P")) for name in methods_of(Role.WORKER)
    )
    assert not methods_of(Role.ADMIN) & methods_of(Role.WORKER) - {
        name for name in methods_of(Role.ADMIN) if GRPC_PREFIX in name
    }
    for role in Role:
        if not role.is_node and not role.is_user:
            assert {name.rpartition("/")[0] for name in methods_of(role)} <= {"skep.v1.Identity"}


# ---------------------------------------------------------------------------------- the matrix


def test_caller_may_call_exactly_the_methods_of_its_role() -> None:
    async def test() -> None:
        manager = Manager(*ROWS)
        for who in VALID_CALLERS.values():
            for method in METHODS:
                is_allowed = who.identity.role in PERMISSIONS[method]
                assert (manager.denial_reason(who, method) == "") is is_allowed, (who, method)
                # Forwarding by a follower makes no difference. A worker cannot forward anything.
                forwarded = replace(who, forwarder=MANAGER)
                assert (manager.denial_reason(forwarded, FORWARDED + method) == "") is is_allowed
                posing = replace(who, forwarder=caller(Role.WORKER, "w1"))
                assert "only managers can forward" in manager.denial_reason(
                    posing, FORWARDED + method
                )
                assert "only managers can forward" in manager.denial_reason(who, FORWARDED + method)
            assert "unknown method" in manager.denial_reason(who, "skep.v1.Control/Unheard")

    run(test)


@pytest.mark.parametrize(
    ("method", "says"),
    [
        (
            "Control/UpdateService",
            "viewer vera: UpdateService is restricted to admins and deployers",
        ),
        ("Control/UpdateNode", "viewer vera: UpdateNode is restricted to admins"),
        ("Workers/Session", "viewer vera: Session is restricted to workers"),
    ],
)
def test_denial_names_the_allowed_roles(method: str, says: str) -> None:
    async def test() -> None:
        assert says in Manager(*ROWS).denial_reason(VALID_CALLERS["viewer"], f"skep.v1.{method}")

    run(test)


def test_denial_lists_three_roles_with_commas() -> None:
    async def test() -> None:
        denial = Manager(*ROWS).denial_reason(
            VALID_CALLERS["worker"], "skep.v1.Users/GetPermissions"
        )
        assert denial.endswith("GetPermissions is restricted to admins, deployers and viewers")

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("kind", INVALID_CALLERS)
def test_invalid_caller_is_denied_every_method(kind: str) -> None:
    who, reason = INVALID_CALLERS[kind]

    async def test() -> None:
        manager = Manager(*ROWS)
        for method in METHODS:
            assert reason in manager.denial_reason(who, method)
            forwarded = None if who is None else replace(who, forwarder=who.forwarder or MANAGER)
            assert reason in manager.denial_reason(forwarded, FORWARDED + method)
        assert len(manager.denials) == (0 if who is None else 2 * len(METHODS))

    run(test)


# ------------------------------------------------------------------------------------- streams


class OpenStream:
    """A stream that a handler keeps open until it is canceled."""

    def __init__(self, manager: Manager, who: Caller) -> None:
        async def handler(stream: Stream) -> None:
            await asyncio.Event().wait()

        async def serve() -> None:
            current_caller.set(who)
            await manager.authorizer.guard(handler)(cast(Any, None))

        self.task = asyncio.ensure_future(serve())

    async def wait_for_denial(self) -> str:
        with pytest.raises(CallError) as caught:
            await self.task
        assert caught.value.code is Code.PERMISSION_DENIED
        return caught.value.message


def changes() -> Iterator[tuple[str, Callable[[Manager], None], str]]:
    adam = USERS[2]
    yield "removed", lambda m: m.write(removed=(adam,)), "admin adam not found"
    yield "rotated", lambda m: m.write(replace(adam, serials=("a2",))), "newer certificate"
    yield "demoted", lambda m: m.write(replace(adam, role=UserRole.VIEWER)), "admin adam not found"


@pytest.mark.parametrize(("change", "why"), [each[1:] for each in changes()])
def test_open_streams_close_when_user_loses_access(
    change: Callable[[Manager], None], why: str
) -> None:
    async def test() -> None:
        manager = Manager(*ROWS)
        adam, vera = (OpenStream(manager, VALID_CALLERS[role]) for role in ("admin", "viewer"))
        await asyncio.sleep(0)
        change(manager)
        assert why in await adam.wait_for_denial()
        assert not vera.task.done()
        vera.task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await vera.task

    run(test)


@pytest.mark.parametrize(("change", "why"), [each[1:] for each in changes()])
def test_calls_are_denied_once_user_loses_access(
    change: Callable[[Manager], None], why: str
) -> None:
    async def test() -> None:
        manager, adam = Manager(*ROWS), VALID_CALLERS["admin"]
        assert manager.denial_reason(adam, "skep.v1.Control/GetCluster") == ""
        change(manager)
        assert why in manager.denial_reason(adam, "skep.v1.Control/GetCluster")

    run(test)


def test_certificate_can_expire_between_calls() -> None:
    async def test() -> None:
        manager, adam = Manager(*ROWS), VALID_CALLERS["admin"]
        env: Any = SimpleNamespace(wall=lambda: adam.expires_at_ns - 1)
        manager.authorizer._env = env
        assert manager.denial_reason(adam, "skep.v1.Control/GetCluster") == ""
        env.wall = lambda: adam.expires_at_ns
        assert "has expired" in manager.denial_reason(adam, "skep.v1.Control/GetCluster")

    run(test)


def test_streams_close_on_node_removal_but_survive_renewal() -> None:
    async def test() -> None:
        manager = Manager(*ROWS)
        # Its certificate has expired since the stream was opened, but it has a newer one.
        renewed = OpenStream(manager, caller(Role.WORKER, "w1", expires_at_ns=1))
        removed = OpenStream(manager, caller(Role.WORKER, "w2"))
        await asyncio.sleep(0)
        id_ = identity_id(Role.WORKER, "w2")
        manager.write(Revocation(id=id_, expires_at_ns=1 << 62, reason="it was removed"))
        assert "it was removed" in await removed.wait_for_denial()
        assert not renewed.task.done()
        renewed.task.cancel()

    run(test)


def test_manager_with_empty_store_admits_users_until_it_syncs() -> None:
    async def test() -> None:
        manager = Manager()
        adam = VALID_CALLERS["admin"]
        assert manager.denial_reason(adam, "skep.v1.Control/GetCluster") == ""
        held = OpenStream(manager, caller(Role.ADMIN, "eve"))
        await asyncio.sleep(0)
        manager.write(*ROWS)
        assert "admin eve not found" in await held.wait_for_denial()
        assert manager.denial_reason(adam, "skep.v1.Control/GetCluster") == ""

    run(test)


def test_lagging_manager_syncs_before_denying_node() -> None:
    async def test() -> None:
        manager, new = Manager(*ROWS), caller(Role.WORKER, "w3")

        async def sync() -> None:
            assert current_caller.get() is None
            manager.write(recorded(Role.WORKER, "w3"))

        manager.authorizer.sync_with_leader = sync
        assert "worker w3 not found" in manager.denial_reason(new, "skep.v1.Workers/Session")
        current_caller.set(new)
        await manager.authorizer.recognize()
        assert manager.denial_reason(new, "skep.v1.Workers/Session") == ""

    run(test)


def test_dropping_old_root_closes_streams_of_unrenewed_callers() -> None:
    async def test() -> None:
        manager = Manager(*ROWS)
        held = {
            role: OpenStream(manager, VALID_CALLERS[role])
            for role in ("admin", "worker", "manager")
        }
        await asyncio.sleep(0)
        rotating = replace(AUTHORITY, cross_signed=b"by the old root", serial=2)
        manager.write(rotating)
        # Both roots are trusted, so that all callers have time to renew.
        assert manager.denial_reason(VALID_CALLERS["admin"], "skep.v1.Control/GetCluster") == ""
        manager.write(recorded(Role.MANAGER, "m1", serial=2))
        manager.write(replace(rotating, cross_signed=b"", serial=3))
        for role in ("admin", "worker"):
            assert "a root CA that is no longer trusted" in await held[role].wait_for_denial()
            reason = manager.denial_reason(VALID_CALLERS[role], "grpc.health.v1.Health/Check")
            assert "a root CA that is no longer trusted" in reason
        # The stream that the manager opened with its previous certificate stays open.
        assert not held["manager"].task.done()
        held["manager"].task.cancel()

    run(test)


def test_forwarded_streams_close_when_forwarder_is_removed() -> None:
    async def test() -> None:
        manager = Manager(*ROWS)
        held = OpenStream(
            manager, replace(VALID_CALLERS["admin"], forwarder=caller(Role.MANAGER, "m2"))
        )
        await asyncio.sleep(0)
        id_ = identity_id(Role.MANAGER, "m2")
        manager.write(Revocation(id=id_, expires_at_ns=1 << 62, reason="it was removed"))
        assert "it was removed" in await held.wait_for_denial()

    run(test)


OLD, NEW = "a" * 64, "b" * 64


def test_raft_peers_must_use_their_current_key() -> None:
    async def test() -> None:
        manager = Manager(*ROWS)
        denial_reason = manager.authorizer.peer_denial_reason
        old, new = (caller(Role.MANAGER, "m3", key=key) for key in (OLD, NEW))
        assert denial_reason(old, raft_id_of(OLD), is_member=True) == ""
        assert "a different key" in denial_reason(old, 7, is_member=True)
        # A manager without a leader may learn about one from an unknown peer.
        assert denial_reason(old, raft_id_of(OLD), is_member=False) == ""
        manager.authorizer.has_leader = lambda: True
        assert "is unknown" in denial_reason(old, raft_id_of(OLD), is_member=False)
        manager.authorizer.has_leader = lambda: False
        id_ = identity_id(Role.MANAGER, "m3")
        revocation = Revocation(id=id_, expires_at_ns=1 << 62, reason="demoted", key=OLD)
        manager.write(revocation)
        assert "demoted" in denial_reason(old, 7, is_member=False)
        # After another promotion, lagging managers accept the new key but never the old one.
        assert denial_reason(new, raft_id_of(NEW), is_member=False) == ""
        row = Certificate(id=id_, key=NEW, expires_at_ns=1 << 62, authority_serial=1)
        manager.write(row, removed=(revocation,))
        assert "newer key" in denial_reason(old, raft_id_of(NEW), is_member=True)
        assert denial_reason(new, raft_id_of(NEW), is_member=True) == ""

    run(test)


def test_expired_certificate_is_accepted_only_from_raft_members() -> None:
    async def test() -> None:
        expired = caller(Role.MANAGER, "m3", key=OLD, expires_at_ns=1)
        denial_reason = Manager(*ROWS).authorizer.peer_denial_reason
        assert denial_reason(expired, raft_id_of(OLD), is_member=True) == ""
        assert "has expired" in denial_reason(expired, 7, is_member=False)

    run(test)


def test_a_worker_may_only_register_from_the_address_of_a_duplicate() -> None:
    async def test() -> None:
        node = Node(
            id=NodeId("w1"),
            name="w1",
            role=NodeRole.WORKER,
            description=NodeDescription(hostname="w1", address="10.0.0.1"),
            duplicates=(Duplicate(id="d", machine=Machine(address="10.0.0.2")),),
        )
        manager = Manager(*ROWS, node)
        original = caller(Role.WORKER, "w1", address="ipv4:10.0.0.1:4000")
        copy = replace(original, address="ipv4:10.0.0.2:4000")
        for method in (name for name in METHODS if Role.WORKER in PERMISSIONS[name]):
            assert manager.denial_reason(original, method) == ""
            is_rejected = "is a duplicate" in manager.denial_reason(copy, method)
            assert is_rejected is (method != "skep.v1.Workers/Session"), method

    run(test)
