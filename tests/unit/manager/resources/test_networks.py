"""Networks by the control API: created, used, shown and removed, and what is refused."""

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
from skep.domain.rows.objects import Attachment, Network, Service
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import NetworkSpec, NetworkUse, Port, ServiceSpec, StackSpec
from skep.errors import CallError, Code, Rejected
from skep.manager.control.core.services import remove_service, rollback_service
from skep.manager.control.core.stacks import deploy_stack, remove_stack
from skep.manager.resources.core.networks import create_network, network_views, remove_network
from tests.unit.manager.build import node, service_spec, task
from tests.unit.manager.control.memorystore import MemoryStore


def make(store: MemoryStore, name: str = "back", **changes: Any) -> Network:
    request = CreateNetworkRequest(request_id="r", spec=NetworkSpec(name=name, **changes))
    return store.do(lambda tx: create_network(tx, request, store.new_id))


def on(*names: str, **changes: Any) -> ServiceSpec:
    of = service_spec(**changes)
    uses = tuple(NetworkUse(network=name) for name in names)
    return replace(of, task=replace(of.task, networks=uses))


def deploy(
    store: MemoryStore, *networks: NetworkSpec, services: tuple[ServiceSpec, ...] = (), **more: Any
) -> DeployStackResponse:
    spec = StackSpec(name="shop", services=services, networks=networks)
    request = DeployStackRequest(request_id="r", spec=spec, **more)
    return store.do(lambda tx: deploy_stack(tx, request, store.new_id))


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
    store.do(lambda tx: tx.create(row))


# ---------------------------------------------------------------------------------- creating


def test_a_network_is_created_once() -> None:
    store = MemoryStore()
    of = make(store, subnet="10.1.0.0/24")
    assert (of.id, of.name, of.vni, of.subnet, of.stack_id) == ("id1", "back", None, "", None)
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


@pytest.mark.parametrize(("notes", "refusal"), ENCRYPTION)
def test_only_what_some_node_can_encrypt_is_taken(notes: list[str | None], refusal: str) -> None:
    store = MemoryStore()
    for number, note in enumerate(notes):
        of = node(f"n{number}")
        said = {} if note is None else {"network.encryption": note}
        described = replace(of.description, attributes=pairs(said))
        noting = replace(of, description=described)
        store.do(lambda tx, row=noting: tx.create(row))
    if not refusal:
        assert make(store, encrypt=True).spec.is_encrypted
        return
    with pytest.raises(CallError, match=refusal) as caught:
        make(store, encrypt=True)
    assert caught.value.code is Code.FAILED_PRECONDITION
    assert caught.value.details == {"field": "spec.is_encrypted"}


# ------------------------------------------------------------------------------------- using


def test_services_are_on_networks_that_are_there() -> None:
    store = MemoryStore()
    make(store, "front")
    with pytest.raises(CallError, match="network 'back' not found; create it first") as caught:
        store.create(on("front", "back"))
    assert caught.value.code is Code.FAILED_PRECONDITION
    assert caught.value.details == {"field": "spec.task.networks[1].network"}
    make(store, "back")
    store.create(on("front", "back"))
    with pytest.raises(
        CallError, match=r"spec\.task\.networks\[0\]\.network: network .* not found"
    ):
        store.update(on("far"))


def test_no_service_can_name_the_ingress_network() -> None:
    store = MemoryStore()
    add_ingress(store)
    with pytest.raises(Rejected, match="cannot attach to the built-in 'ingress' network"):
        store.create(on("ingress"))


def test_the_networks_of_a_task_must_not_overlap() -> None:
    store = MemoryStore()
    add_ingress(store)
    make(store, "a", subnet="10.1.0.0/16")
    make(store, "b", subnet="10.1.7.0/24")
    make(store, "c", subnet="10.2.0.0/16")
    make(store, "d", subnet="10.255.3.0/24")
    make(store, "e")
    store.create(on("a", "c", "e"))
    with pytest.raises(CallError, match=r"'b' \(10\.1\.7\.0/24\) overlaps with 'a'") as caught:
        store.update(on("a", "b"))
    assert caught.value.details == {"field": "spec.task.networks[1].network"}
    store.update(on("b", "d"))
    with pytest.raises(CallError, match=r"'d' .* overlaps with 'ingress'"):
        store.update(on("d", ports=(Port(target=80),)))


# ------------------------------------------------------------------------------------ showing


def test_a_view_counts_the_tasks_that_have_an_address() -> None:
    store = MemoryStore()
    add_ingress(store)
    back = make(store)
    store.create(on("back"))
    store.create(replace(on("back", ports=(Port(target=80),)), name="shop"))
    at = (Attachment(network_id=back.id, address="10.0.0.2"),)
    for id_, state in (("t1", TaskState.RUNNING), ("t2", TaskState.FAILED), ("t3", TaskState.NEW)):
        row = task(id_, state, attachments=at)
        store.do(lambda tx, row=row: tx.create(row))
    found = network_views(store.tables, store.tables.all(Network))
    assert [(view.network.name, view.services, view.tasks) for view in found] == [
        ("ingress", ("shop",), 0),
        ("back", ("shop", "web"), 2),
    ]


# ----------------------------------------------------------------------------------- removing


def test_a_network_in_use_stays_and_it_is_said_by_whom() -> None:
    store = MemoryStore()
    make(store)
    for name in ("a", "b", "c", "d", "e", "f"):
        store.create(replace(on("back"), name=name))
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


def test_the_ingress_network_stays() -> None:
    store = MemoryStore()
    add_ingress(store)
    with pytest.raises(
        CallError, match=r"cannot remove network .*: it is required for published ports"
    ):
        store.remove(remove_network, "ingress")


def test_a_spec_that_an_update_may_go_back_to_keeps_its_networks_until_it_is_over() -> None:
    store = MemoryStore()
    make(store)
    store.create(on("back"))
    store.update(service_spec())
    with pytest.raises(CallError, match="needed by an earlier spec of service web; wait"):
        store.remove(remove_network, "back")
    store.settle_update()
    store.remove(remove_network, "back")
    # Going back by hand is asked for, and can be refused.
    request = RollbackServiceRequest(request_id="r", ref="web")
    with pytest.raises(CallError, match="network 'back' is being removed"):
        store.do(lambda tx: rollback_service(tx, request))


def test_tasks_of_a_release_that_was_given_up_keep_their_network() -> None:
    store = MemoryStore()
    make(store)
    store.create(service_spec())
    store.give_up_release(on("back"))
    with pytest.raises(CallError, match="needed by an earlier spec of service web; wait"):
        store.remove(remove_network, "back")
    store.stop_tasks()
    store.remove(remove_network, "back")


# -------------------------------------------------------------------------------------- stacks


def test_a_stacks_networks_come_before_its_services_and_are_its_own() -> None:
    store = MemoryStore()
    back = NetworkSpec(name="shop_back")
    found = deploy(store, back, services=(on("shop_back"),))
    assert found.networks_created == ("shop_back",)
    row = store.tables.named(Network, "shop_back")
    assert row is not None
    assert row.stack_id == found.stack.id
    assert deploy(store, back, services=(on("shop_back"),)).networks_created == ()
    assert store.tables.named(Network, "shop_back") == row
    labelled = replace(back, labels=pairs({"a": "b"}))
    deploy(store, labelled, services=(on("shop_back"),))
    row = store.tables.named(Network, "shop_back")
    assert row is not None
    assert row.spec == labelled


def test_nothing_is_deployed_when_a_network_of_it_is_missing() -> None:
    store = MemoryStore()
    with pytest.raises(CallError, match="network 'far' not found") as caught:
        deploy(store, NetworkSpec(name="shop_back"), services=(on("shop_back", "far"),))
    assert caught.value.details == {"field": "spec.services[0].task.networks[1].network"}
    assert not store.content()
    assert not tuple(store.tables.all(Network))


def test_a_network_of_a_stack_is_never_changed_or_taken_over() -> None:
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


def test_pruning_removes_what_nothing_needs() -> None:
    store = MemoryStore()
    one, two, three = (NetworkSpec(name=f"shop_{n}") for n in ("one", "two", "three"))
    deploy(store, one, two, three, services=(on("shop_one"),))
    deploy(store, services=(service_spec(),))
    assert names(store, is_removing=True) == []
    deploy(store, three, services=(service_spec(),), prune=True)
    store.complete()
    # The update may still go back to the spec with the first one.
    assert names(store, is_removing=True) == ["shop_two"]
    store.settle_update()
    deploy(store, three, services=(service_spec(),), prune=True)
    store.complete()
    assert names(store, is_removing=True) == ["shop_one", "shop_two"]


def test_a_stack_goes_with_its_networks_or_not_at_all() -> None:
    store = MemoryStore()
    deploy(store, NetworkSpec(name="shop_back"), services=(on("shop_back"),))
    store.create(replace(on("shop_back"), name="guest"))
    with pytest.raises(CallError, match="stack 'shop': network 'shop_back' is used by service gu"):
        store.remove(remove_stack, "shop")
    assert not store.service("web").is_removing
    store.remove(remove_service, "guest")
    store.remove(remove_stack, "shop")
    assert names(store, is_removing=True) == ["shop_back"]
    assert all(row.is_removing for row in store.tables.all(Service))


def test_a_transaction_finds_a_network_that_it_wrote() -> None:
    store = MemoryStore()
    row = Network(id=NetworkId("x"), name="x", spec=NetworkSpec(name="x"), stack_id=StackId("s"))

    def write(tx: Any) -> None:
        tx.create(row)
        assert tx.named(Network, "x").id == "x"
        tx.remove(Network, "x")
        assert tx.named(Network, "x") is None

    store.do(write)
