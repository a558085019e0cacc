"""Tests for creating, using, listing and removing networks."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NetworkId, StackId, pairs, replace
from skep.domain.messages.control import (
    CreateNetworkRequest,
    DeployStackRequest,
    DeployStackResponse,
    RollbackServiceRequest,
)
from skep.domain.rows.nodes import as_unavailable
from skep.domain.rows.objects import Attachment, Network, Service
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import NetworkSpec, NetworkUse, Port, ServiceSpec, StackSpec
from skep.errors import CallError, Code, Rejected
from skep.manager.api.control.core.services import remove_service, rollback_service
from skep.manager.api.control.core.stacks import deploy_stack, remove_stack
from skep.manager.workloads.resources.core.networks import (
    create_network,
    network_views,
    remove_network,
)
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service_spec, task


def make(store: MemoryStore, name: str = "back", **changes: Any) -> Network:
    request = CreateNetworkRequest(request_id="r", spec=NetworkSpec(name=name, **changes))
    return store.transact(lambda tx: create_network(tx, request, store.new_id))


def service_on(*names: str, **changes: Any) -> ServiceSpec:
    base = service_spec(**changes)
    uses = tuple(NetworkUse(network=name) for name in names)
    return replace(base, task=replace(base.task, networks=uses))


def deploy(
    store: MemoryStore,
    *networks: NetworkSpec,
    services: tuple[ServiceSpec, ...] = (),
    **fields: Any,
) -> DeployStackResponse:
    spec = StackSpec(name="shop", services=services, networks=networks)
    request = DeployStackRequest(request_id="r", spec=spec, **fields)
    return store.transact(lambda tx: deploy_stack(tx, request, store.new_id))


def names(store: MemoryStore, *, is_removing: bool) -> list[str]:
    rows = store.tables.all(Network)
    return sorted(row.name for row in rows if row.is_removing is is_removing)


def add_ingress(store: MemoryStore) -> None:
    row = Network(
        id=NetworkId("ingress"),
        name="ingress",
        spec=NetworkSpec(name="ingress"),
        is_ingress=True,
        vni=4097,
        subnet="10.255.0.0/16",
        gateway="10.255.0.1",
    )
    store.transact(lambda tx: tx.create(row))


# ---------------------------------------------------------------------------------- creating


def test_network_name_must_be_unique() -> None:
    store = MemoryStore()
    network = make(store, subnet="10.1.0.0/24")
    assert (network.id, network.name, network.vni, network.subnet, network.stack_id) == (
        "id1",
        "back",
        None,
        "",
        None,
    )
    with pytest.raises(CallError, match="a network named 'back' already exists; choose") as e:
        make(store)
    assert (e.value.code, e.value.details) == (Code.ALREADY_EXISTS, {"field": "spec.name"})
    make(store, "other", subnet="10.1.0.0/24")


ENCRYPTION: list[tuple[list[str | None], str]] = [
    ([], "no node has joined yet"),
    ([None], "no node reports support for encryption"),
    (["none: no such key type in this kernel"], "n0: no such key type in this kernel"),
    (["none: a", "none: b"], r"n0: a; n1: b\); remove this option"),
    (["none"], "n0: unknown reason"),
    ([None, "none: a", "wireguard"], ""),
]


@pytest.mark.parametrize(("reports", "refusal"), ENCRYPTION)
def test_encryption_requires_a_node_that_supports_it(
    reports: list[str | None], refusal: str
) -> None:
    store = MemoryStore()
    for number, report in enumerate(reports):
        base = node(f"n{number}")
        attributes = {} if report is None else {"network.encryption": report}
        if report is not None and report.startswith("none: "):
            attributes = dict(as_unavailable("network.encryption", report.removeprefix("none: ")))
        described = replace(base.description, attributes=pairs(attributes))
        host = replace(base, description=described)
        store.transact(lambda tx, row=host: tx.create(row))
    if not refusal:
        assert make(store, is_encrypted=True).spec.is_encrypted
        return
    with pytest.raises(CallError, match=refusal) as caught:
        make(store, is_encrypted=True)
    assert caught.value.code is Code.FAILED_PRECONDITION
    assert caught.value.details == {"field": "spec.is_encrypted"}


# ------------------------------------------------------------------------------------- using


def test_service_networks_must_exist() -> None:
    store = MemoryStore()
    make(store, "front")
    with pytest.raises(CallError, match="network 'back' not found; create it first") as caught:
        store.create(service_on("front", "back"))
    assert caught.value.code is Code.FAILED_PRECONDITION
    assert caught.value.details == {"field": "spec.task.networks[1].network"}
    make(store, "back")
    store.create(service_on("front", "back"))
    with pytest.raises(
        CallError, match=r"spec\.task\.networks\[0\]\.network: network .* not found"
    ):
        store.update(service_on("far"))


def test_service_cannot_attach_to_ingress_network() -> None:
    store = MemoryStore()
    add_ingress(store)
    with pytest.raises(Rejected, match="cannot attach to the built-in 'ingress' network"):
        store.create(service_on("ingress"))


def test_networks_of_a_task_must_not_overlap() -> None:
    store = MemoryStore()
    add_ingress(store)
    make(store, "a", subnet="10.1.0.0/16")
    make(store, "b", subnet="10.1.7.0/24")
    make(store, "c", subnet="10.2.0.0/16")
    make(store, "d", subnet="10.255.3.0/24")
    make(store, "e")
    store.create(service_on("a", "c", "e"))
    with pytest.raises(CallError, match=r"'b' \(10\.1\.7\.0/24\) overlaps with 'a'") as caught:
        store.update(service_on("a", "b"))
    assert caught.value.details == {"field": "spec.task.networks[1].network"}
    store.update(service_on("b", "d"))
    with pytest.raises(CallError, match=r"'d' .* overlaps with 'ingress'"):
        store.update(service_on("d", ports=(Port(target=80),)))


# -------------------------------------------------------------------------------------- views


def test_view_counts_tasks_that_have_an_address() -> None:
    store = MemoryStore()
    add_ingress(store)
    back = make(store)
    store.create(service_on("back"))
    store.create(replace(service_on("back", ports=(Port(target=80),)), name="shop"))
    attachments = (Attachment(network_id=back.id, address="10.0.0.2"),)
    for id_, state in (("t1", TaskState.RUNNING), ("t2", TaskState.FAILED), ("t3", TaskState.NEW)):
        row = task(id_, state, attachments=attachments)
        store.transact(lambda tx, row=row: tx.create(row))
    views = network_views(store.tables, store.tables.all(Network))
    assert [(view.network.name, view.services, view.tasks) for view in views] == [
        ("ingress", ("shop",), 0),
        ("back", ("shop", "web"), 2),
    ]


# ----------------------------------------------------------------------------------- removing


def test_removing_network_in_use_fails_and_lists_services() -> None:
    store = MemoryStore()
    make(store)
    for name in ("a", "b", "c", "d", "e", "f"):
        store.create(replace(service_on("back"), name=name))
    with pytest.raises(
        CallError, match=r"is used by services a, b, c, d, e, \.\.\.; remove"
    ) as caught:
        store.remove(remove_network, "back")
    assert caught.value.code is Code.FAILED_PRECONDITION
    for name in ("a", "b", "c", "d", "e", "f"):
        store.remove(remove_service, name)
    store.remove(remove_network, "back")
    assert names(store, is_removing=True) == ["back"]
    store.remove(remove_network, "back")


def test_ingress_network_cannot_be_removed() -> None:
    store = MemoryStore()
    add_ingress(store)
    with pytest.raises(
        CallError, match=r"cannot remove network .*: it is required for published ports"
    ):
        store.remove(remove_network, "ingress")


def test_network_needed_for_rollback_is_protected_until_update_completes() -> None:
    store = MemoryStore()
    make(store)
    store.create(service_on("back"))
    store.update(service_spec())
    with pytest.raises(CallError, match="needed by an earlier spec of service web; wait"):
        store.remove(remove_network, "back")
    store.settle_update()
    store.remove(remove_network, "back")
    # A manual rollback is an explicit request, so it can be rejected.
    request = RollbackServiceRequest(request_id="r", ref="web")
    with pytest.raises(CallError, match="network 'back' is being removed"):
        store.transact(lambda tx: rollback_service(tx, request))


def test_network_of_tasks_from_aborted_update_cannot_be_removed() -> None:
    store = MemoryStore()
    make(store)
    store.create(service_spec())
    store.abort_update(service_on("back"))
    with pytest.raises(CallError, match="needed by an earlier spec of service web; wait"):
        store.remove(remove_network, "back")
    store.stop_tasks()
    store.remove(remove_network, "back")


# -------------------------------------------------------------------------------------- stacks


def test_deploy_creates_and_owns_stack_networks() -> None:
    store = MemoryStore()
    back = NetworkSpec(name="shop_back")
    response = deploy(store, back, services=(service_on("shop_back"),))
    assert response.networks_created == ("shop_back",)
    row = store.tables.named(Network, "shop_back")
    assert row is not None
    assert row.stack_id == response.stack.id
    assert deploy(store, back, services=(service_on("shop_back"),)).networks_created == ()
    assert store.tables.named(Network, "shop_back") == row
    labeled = replace(back, labels=pairs({"a": "b"}))
    deploy(store, labeled, services=(service_on("shop_back"),))
    row = store.tables.named(Network, "shop_back")
    assert row is not None
    assert row.spec == labeled


def test_deploy_with_missing_network_changes_nothing() -> None:
    store = MemoryStore()
    with pytest.raises(CallError, match="network 'far' not found") as caught:
        deploy(store, NetworkSpec(name="shop_back"), services=(service_on("shop_back", "far"),))
    assert caught.value.details == {"field": "spec.services[0].task.networks[1].network"}
    assert not store.content()
    assert not tuple(store.tables.all(Network))


def test_deploy_cannot_change_or_adopt_existing_network() -> None:
    store = MemoryStore()
    deploy(store, NetworkSpec(name="shop_back", subnet="10.1.0.0/24"))
    changed = NetworkSpec(name="shop_back", subnet="10.2.0.0/24", is_internal=True)
    with pytest.raises(
        CallError, match=r"a different subnet \(currently 10\.1.*'internal' \(currently false\)"
    ):
        deploy(store, changed)
    make(store, "other")
    with pytest.raises(
        CallError, match="is not part of this stack; choose another name, or declare"
    ):
        deploy(store, NetworkSpec(name="other"))
    store.remove(remove_network, "shop_back")
    with pytest.raises(CallError, match="still being removed; try again shortly"):
        deploy(store, NetworkSpec(name="shop_back"))


def test_prune_removes_unused_networks() -> None:
    store = MemoryStore()
    one, two, three = (NetworkSpec(name=f"shop_{n}") for n in ("one", "two", "three"))
    deploy(store, one, two, three, services=(service_on("shop_one"),))
    deploy(store, services=(service_spec(),))
    assert names(store, is_removing=True) == []
    deploy(store, three, services=(service_spec(),), prune=True)
    store.complete()
    # The update can still roll back to the spec that uses the first network.
    assert names(store, is_removing=True) == ["shop_two"]
    store.settle_update()
    deploy(store, three, services=(service_spec(),), prune=True)
    store.complete()
    assert names(store, is_removing=True) == ["shop_one", "shop_two"]


def test_stack_and_its_networks_are_removed_atomically() -> None:
    store = MemoryStore()
    deploy(store, NetworkSpec(name="shop_back"), services=(service_on("shop_back"),))
    store.create(replace(service_on("shop_back"), name="guest"))
    with pytest.raises(CallError, match="stack 'shop': network 'shop_back' is used by service gu"):
        store.remove(remove_stack, "shop")
    assert not store.service("web").is_removing
    store.remove(remove_service, "guest")
    store.remove(remove_stack, "shop")
    assert names(store, is_removing=True) == ["shop_back"]
    assert all(row.is_removing for row in store.tables.all(Service))


def test_transaction_sees_its_own_network_writes() -> None:
    store = MemoryStore()
    row = Network(id=NetworkId("x"), name="x", spec=NetworkSpec(name="x"), stack_id=StackId("s"))

    def write(tx: Any) -> None:
        tx.create(row)
        assert tx.named(Network, "x").id == "x"
        tx.remove(Network, "x")
        assert tx.named(Network, "x") is None

    store.transact(write)
