"""Tests for the transactions that join, promote and remove nodes, and rotate the root CA."""

from __future__ import annotations

import random

import pytest

from skep.domain.base import SECOND_NS, ClusterId, NodeId, replace
from skep.domain.identity import Identity, IssuedIdentity, Role
from skep.domain.messages.control import RemoveNodeRequest
from skep.domain.messages.joining import REMOVED, JoinRequest
from skep.domain.messages.session import RegisterRequest
from skep.domain.rows.authority import Authority, Certificate, Revocation, identity_id
from skep.domain.rows.nodes import Availability, Node, NodeDescription, NodeRole, NodeState
from skep.domain.rows.objects import Object
from skep.errors import CallError, Code, Rejected
from skep.identity import authority, certificates
from skep.manager.orchestration.dispatcher.core.nodes import directive_for, register
from skep.manager.orchestration.identity.core import joining, rotation
from skep.manager.workloads.nodes.core.nodes import remove_node
from skep.runtime.env import RandomIds
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node

CLUSTER = ClusterId("c1")
IDS = RandomIds(random.Random("identity"))
WALL_NS = 1_800_000_000 * SECOND_NS
KEY = certificates.key_digest(certificates.public_key(certificates.new_key()))
OTHER_KEY = "f" * 64


def issued(role: Role, name: str, serial: int = 1) -> IssuedIdentity:
    """Return an issued identity with an empty certificate."""
    return IssuedIdentity(
        uri=Identity(cluster_id=CLUSTER, role=role, name=name).uri,
        starts_at_ns=0,
        expires_at_ns=WALL_NS,
        certificate=b"",
        roots=b"",
        authority_serial=serial,
    )


def bootstrapped_store(*rows: Object) -> MemoryStore:
    return MemoryStore(authority.create_authority(CLUSTER, WALL_NS, IDS), *rows)


def join(store: MemoryStore, key: str, name: str) -> Node:
    request = JoinRequest(
        public_key=b"", name=name, address="10.0.0.9", availability=Availability.DRAIN
    )
    identity = issued(Role.WORKER, joining.node_id_of(key))
    return store.transact(lambda tx: joining.join(tx, request, identity, key))


def test_ids_are_derived_from_keys() -> None:
    node_id = joining.node_id_of(KEY)
    assert len(node_id) == 25
    assert node_id != joining.node_id_of(OTHER_KEY)
    assert 0 < joining.raft_id_of(KEY) < 1 << 62
    assert joining.raft_id_of("0" * 64) > 0


def test_join_is_idempotent() -> None:
    store = bootstrapped_store()
    first = join(store, KEY, "w1")
    assert (first.availability, first.role) == (Availability.DRAIN, NodeRole.WORKER)
    assert join(store, KEY, "w1").id == first.id
    assert [row.id for row in store.tables.all(Node)] == [first.id]


def test_join_with_the_name_of_a_manager_suggests_demoting_it() -> None:
    store = bootstrapped_store(node("m2", state=NodeState.DOWN, role=NodeRole.MANAGER))
    with pytest.raises(CallError, match="run 'skep node demote m2 && skep node rm m2' first"):
        join(store, KEY, "m2")


def test_join_rejects_duplicate_node_name() -> None:
    store = bootstrapped_store(node("w1", state=NodeState.DOWN))
    with pytest.raises(CallError, match="join with --name OTHER, or run 'skep node rm") as caught:
        join(store, KEY, "w1")
    assert caught.value.code is Code.ALREADY_EXISTS
    assert not list(store.tables.all(Certificate))


def test_removed_node_cannot_rejoin_with_same_key() -> None:
    store = bootstrapped_store()
    row = join(store, KEY, "w1")
    request = RemoveNodeRequest(request_id="r", ref="w1", force=True)
    store.transact(lambda tx: remove_node(tx, request))
    revocation = store.tables.get(Revocation, identity_id(Role.WORKER, row.id))
    assert revocation is not None
    assert revocation.expires_at_ns == WALL_NS
    with pytest.raises(CallError, match="join with a new key") as caught:
        join(store, KEY, "w1")
    assert REMOVED in caught.value.details
    assert join(store, OTHER_KEY, "w1").id != row.id


def test_demoted_manager_can_return_with_new_key() -> None:
    store = bootstrapped_store(node("n1"))
    node_id = NodeId("n1")
    store.transact(lambda tx: joining.admit_manager(tx, issued(Role.MANAGER, "n1"), KEY))
    store.transact(lambda tx: joining.revoke(tx, node_id, (Role.MANAGER,), "demoted"))
    assert store.tables.get(Revocation, "manager/n1") is not None
    store.transact(lambda tx: joining.admit_manager(tx, issued(Role.MANAGER, "n1"), OTHER_KEY))
    assert store.tables.get(Revocation, "manager/n1") is None
    latest = store.tables.get(Certificate, "manager/n1")
    assert latest is not None
    assert latest.key == OTHER_KEY


def test_certificate_expired_only_by_store_time_is_still_revoked() -> None:
    """The store's time stays ahead after a leader's clock was ahead."""
    store = bootstrapped_store(node("n1"))
    expired = replace(issued(Role.MANAGER, "n1"), expires_at_ns=0)
    store.transact(lambda tx: joining.admit_manager(tx, expired, KEY))
    store.transact(lambda tx: joining.revoke(tx, NodeId("n1"), (Role.MANAGER,), "demoted"))
    revocation = store.tables.get(Revocation, "manager/n1")
    assert revocation is not None
    assert revocation.expires_at_ns > joining.MAX_LIFETIME_NS


def test_revocations_are_pruned_after_certificates_expire() -> None:
    # In these tests, the store's clock is only a few nanoseconds past zero.
    store = bootstrapped_store(
        node("n1"), Revocation(id="worker/old", expires_at_ns=1, reason="gone")
    )
    store.transact(lambda tx: joining.revoke(tx, NodeId("n1"), (Role.WORKER,), "gone"))
    assert [row.id for row in store.tables.all(Revocation)] == ["worker/n1"]


def test_old_root_is_dropped_once_all_nodes_have_renewed() -> None:
    ca = authority.create_authority(CLUSTER, WALL_NS, IDS)
    rotating = authority.with_new_root(ca, WALL_NS, IDS)
    store = MemoryStore(rotating, node("n1"), node("n2", control_address="10.0.0.2:7410"))

    def current_ca() -> Authority:
        (row,) = store.tables.all(Authority)
        return row

    def renew(role: Role, name: str) -> None:
        identity = issued(role, name, current_ca().serial)
        store.transact(lambda tx: joining.record_certificate(tx, identity, KEY))

    directive = directive_for(store.tables, NodeId("n1"))
    assert directive is not None
    assert directive.authority_serial == 2
    assert rotation.outdated_node_names(store.tables, current_ca()) == ("n1", "n2")
    renew(Role.WORKER, "n1")
    renew(Role.WORKER, "n2")
    assert rotation.outdated_node_names(store.tables, current_ca()) == ("n2",)
    assert current_ca().roots == ca.certificate + rotating.certificate
    renew(Role.MANAGER, "n2")
    assert not rotation.is_rotating(current_ca())
    assert current_ca().roots == rotating.certificate
    # All nodes renew once more, to stop trusting the old root.
    assert current_ca().serial == 3


def test_down_node_blocks_rotation_until_removed() -> None:
    ca = authority.with_new_root(authority.create_authority(CLUSTER, WALL_NS, IDS), WALL_NS, IDS)
    store = MemoryStore(ca, node("n1", state=NodeState.DOWN))
    store.remove(remove_node, "n1", kind=RemoveNodeRequest)
    (after,) = store.tables.all(Authority)
    assert not rotation.is_rotating(after)


def test_admin_can_force_rotation_to_finish_without_down_node() -> None:
    ca = authority.create_authority(CLUSTER, WALL_NS, IDS)
    store = MemoryStore(ca, node("n1", state=NodeState.DOWN), node("n2"))
    with pytest.raises(CallError, match="no root CA rotation is in progress"):
        store.transact(rotation.force_finish)
    rotating = authority.with_new_root(ca, WALL_NS, IDS)
    store.transact(lambda tx: tx.update(rotating))
    with pytest.raises(CallError, match="n2 would have to rejoin"):
        store.transact(rotation.force_finish)
    identity = issued(Role.WORKER, "n2", rotating.serial)
    store.transact(lambda tx: joining.record_certificate(tx, identity, KEY))
    (current,) = store.tables.all(Authority)
    assert rotation.outdated_node_names(store.tables, current) == ("n1",)
    store.transact(rotation.force_finish)
    (current,) = store.tables.all(Authority)
    assert current.roots == rotating.certificate


@pytest.mark.parametrize("name", ["", "a b", "w1\n", "\x1b[31mw1", "-w", "w" * 254])
def test_invalid_node_name_is_rejected(name: str) -> None:
    store = bootstrapped_store()
    with pytest.raises(Rejected, match="invalid node name"):
        join(store, KEY, name)
    hello = RegisterRequest(
        format=1,
        cluster_id=CLUSTER,
        node_id=NodeId("n1"),
        name=name,
        role=NodeRole.WORKER,
        description=NodeDescription(hostname="n1", address="10.0.0.9"),
    )
    with pytest.raises(Rejected, match="invalid node name"):
        store.transact(lambda tx: register(tx, hello))


def test_in_flight_requests_do_not_resurrect_removed_node() -> None:
    store = bootstrapped_store()
    row = join(store, KEY, "w1")
    hello = RegisterRequest(
        format=1,
        cluster_id=CLUSTER,
        node_id=row.id,
        name="w1",
        role=NodeRole.MANAGER,
        description=row.description,
    )
    request = RemoveNodeRequest(request_id="r", ref="w1", force=True)
    store.transact(lambda tx: remove_node(tx, request))
    with pytest.raises(CallError, match="was removed"):
        store.transact(lambda tx: joining.renew(tx, issued(Role.WORKER, row.id), KEY))
    with pytest.raises(CallError, match="was removed"):
        store.transact(lambda tx: register(tx, hello))
    assert not list(store.tables.all(Node))
    assert not list(store.tables.all(Certificate))


def test_removed_manager_is_not_promoted_again_automatically() -> None:
    store = bootstrapped_store()
    node_id = join(store, KEY, "w1").id
    store.transact(lambda tx: joining.set_desired_role(tx, node_id, NodeRole.MANAGER))
    store.transact(lambda tx: joining.demote(tx, node_id, "it was removed"))
    row = store.tables.get(Node, node_id)
    assert row is not None
    assert row.desired_role is NodeRole.WORKER
    assert joining.is_revoked(store.tables, Role.MANAGER, node_id)


def test_node_limit_stops_join_token_from_filling_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "NODES_LIMIT", 2)
    store = bootstrapped_store(node("n1"))
    joining.check_node_limit(store.tables)
    store.transact(lambda tx: joining.revoke(tx, NodeId("n2"), (Role.WORKER,), "it has left"))
    with pytest.raises(CallError, match="join-token worker --rotate") as caught:
        joining.check_node_limit(store.tables)
    assert caught.value.code is Code.RESOURCE_EXHAUSTED
