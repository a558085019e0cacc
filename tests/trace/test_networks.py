"""Traces of networks: how addresses are allocated and released, and how exhaustion is reported."""

from __future__ import annotations

from ipaddress import IPv4Network
from typing import Any, cast

import pytest

from skep.domain.base import NetworkId, TaskId, replace
from skep.domain.host_networks import ROUTES_ATTRIBUTE
from skep.domain.messages.control import UpdateNetworkRequest
from skep.domain.rows.nodes import SUBNETS_LIMIT
from skep.domain.rows.objects import Attachment, Cluster, Network, Service, Task, TaskStatus
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    EndpointMode,
    FailureAction,
    NetworkUse,
    Port,
    Protocol,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.tasktext import reveal
from skep.errors import CallError, Rejected
from skep.explain.state import problems
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.workloads.resources.core.networks import network_views, update_network
from skep.manager.workloads.resources.core.status import service_view
from tests.support.effort import measured
from tests.trace.support.networks import addresses, net, row, stage_with
from tests.trace.support.stage import Stage, spec

FIVE = "10.1.0.0/29"


def on(*names: str, **changes: Any) -> ServiceSpec:
    return spec(networks=tuple(NetworkUse(network=name) for name in names), **changes)


def vips(stage: Stage, service: str = "web") -> list[tuple[str, str, int]]:
    names = {network.id: network.name for network in stage.store.tables.all(Network)}
    allocated = stage.service(service).vips
    return [(names[vip.network_id], vip.address, vip.index) for vip in allocated]


def set_pools(stage: Stage, *pools: str, prefix: int = 24) -> None:
    cluster = next(iter(stage.store.tables.all(Cluster)))
    changed = replace(cluster, address_pools=pools, subnet_prefix=prefix)
    stage.store.commit(lambda tx: tx.update(changed))


# Networks


def test_networks_get_sequential_ids_and_subnets() -> None:
    stage = stage_with(net("a"), net("b", subnet="10.0.1.0/24", gateway="10.0.1.9"), net("c"))
    networks = [(n.name, n.vni, n.subnet, n.gateway) for n in stage.store.tables.all(Network)]
    assert networks == [
        ("ingress", 1_000_001, "10.255.0.0/16", "10.255.0.1"),
        ("a", 1_000_002, "10.0.0.0/24", "10.0.0.1"),
        ("b", 1_000_003, "10.0.1.0/24", "10.0.1.9"),
        ("c", 1_000_004, "10.0.2.0/24", "10.0.2.1"),
    ]


def test_released_ids_and_subnets_are_not_reused_immediately() -> None:
    stage = stage_with(net("a"))
    stage.remove_network("a")
    stage.create_network(net("b"))
    stage.run()
    assert stage.network("a") is None
    assert (row(stage, "b").vni, row(stage, "b").subnet) == (1_000_003, "10.0.1.0/24")


def test_two_networks_can_use_same_explicit_subnet() -> None:
    stage = stage_with(net("a", subnet=FIVE), net("b", subnet=FIVE))
    assert row(stage, "a").subnet == row(stage, "b").subnet == FIVE
    stage.create(on("a"))
    stage.create(on("b", name="db"))
    stage.run()
    assert addresses(stage, "a") == addresses(stage, "b", "db") == ["10.1.0.3"]


def test_network_reports_exhausted_pool_and_gets_next_free_subnet() -> None:
    stage = Stage()
    set_pools(stage, "10.3.0.0/23")
    stage.register("n1")
    # The ingress network may use up to a sixteenth of the pool.
    stage.settle()
    assert row(stage, "ingress").subnet == "10.3.0.0/24"
    stage.create_network(net("a"))
    stage.create_network(net("b"))
    stage.create(on("b"))
    stage.run()
    assert row(stage, "b").vni is None
    assert row(stage, "b").message == (
        "no /24 subnet available in 10.3.0.0/23: remove unused networks, or create the network "
        "with an explicit subnet"
    )
    waiting = stage.task("web.1")
    assert waiting.status.state is TaskState.NEW
    assert reveal(waiting.status.error).startswith("network b has no addresses yet: no /24 subnet")
    stage.remove_network("a")
    stage.run()
    assert (row(stage, "b").subnet, row(stage, "b").message) == ("10.3.1.0/24", "")
    assert stage.task("web.1").status.state is TaskState.RUNNING
    assert stage.task("web.1").status.error == ""


@pytest.mark.parametrize(
    ("pools", "prefix", "subnet"),
    [
        ((), 24, "10.255.0.0/16"),
        (("10.0.0.0/8",), 20, "10.255.0.0/16"),
        (("172.20.0.0/14",), 24, "172.20.0.0/18"),
        (("192.168.0.0/16",), 24, "192.168.0.0/20"),
        (("192.168.7.0/26",), 28, "192.168.7.0/28"),
        (("192.168.7.0/28", "10.8.0.0/13"), 24, "10.8.0.0/17"),
    ],
)
def test_ingress_subnet_comes_from_cluster_pools(
    pools: tuple[str, ...], prefix: int, subnet: str
) -> None:
    stage = Stage()
    stage.lead()
    set_pools(stage, *pools, prefix=prefix)
    stage.register("n1")
    stage.run()
    assert row(stage, "ingress").subnet == subnet
    assert row(stage, "ingress").is_ingress
    assert stage.node("n1").ingress_address


# Services and tasks


def test_service_gets_one_vip_and_task_one_address_per_network() -> None:
    stage = stage_with(net("front"), net("back"))
    stage.create(on("front", "back", replicas=2))
    stage.run()
    assert vips(stage) == [("front", "10.0.0.2", 1), ("back", "10.0.1.2", 2)]
    assert addresses(stage, "front") == ["10.0.0.3", "10.0.0.4"]
    assert addresses(stage, "back") == ["10.0.1.3", "10.0.1.4"]
    view = network_views(stage.store.tables, [row(stage, "back"), row(stage, "ingress")])
    assert [(item.services, item.tasks) for item in view] == [(("web",), 2), ((), 0)]


def test_published_service_joins_ingress_without_vip() -> None:
    stage = stage_with()
    stage.create(spec(ports=(Port(target=53, protocol=Protocol.UDP),)))
    stage.run()
    assert vips(stage) == []
    # The nodes were allocated addresses first.
    assert [stage.node(name).ingress_address for name in ("n1", "n2")] == [
        "10.255.0.2",
        "10.255.0.3",
    ]
    assert addresses(stage, "ingress") == ["10.255.0.4"]


def test_dnsrr_releases_vips_without_replacing_tasks() -> None:
    stage = stage_with(net("front"), net("back"))
    stage.create(on("front"))
    stage.run()
    before = vips(stage)
    task = stage.task("web.1")
    stage.update(on("front", replicas=2))
    stage.update(on("front", replicas=2, endpoint_mode=EndpointMode.DNSRR))
    stage.run()
    assert vips(stage) == []
    assert stage.task("web.1").id == task.id
    stage.update(on("front", "back", replicas=2))
    stage.run()
    assert [name for name, _, _ in vips(stage)] == ["front", "back"]
    assert before != vips(stage)[:1]


def test_vip_is_kept_until_last_task_on_network_exits() -> None:
    stage = stage_with(net("old"), net("new"))
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST)
    stage.create(on("old", update=policy))
    stage.run()
    stage.update(on("new", update=policy))
    stage.settle()
    assert [name for name, _, _ in vips(stage)] == ["new", "old"]
    stage.run()
    stage.advance(60.0)
    stage.run()
    assert [name for name, _, _ in vips(stage)] == ["new"]


def test_rollback_restores_same_vip() -> None:
    stage = stage_with(net("old"), net("new"))
    stage.create(on("old", replicas=2))
    stage.run()
    before = vips(stage)
    stage.update(on("new", replicas=2))
    stage.settle()
    stage.roll_back("web")
    stage.run()
    assert vips(stage) == before


def test_changing_networks_replaces_tasks_but_changing_aliases_does_not() -> None:
    stage = stage_with(net("front"), net("back"))
    stage.create(on("front", "back"))
    stage.run()
    uses = (NetworkUse(network="back", aliases=("db",)), NetworkUse(network="front"))
    stage.update(spec(networks=uses))
    stage.run()
    assert len(stage.tasks()) == 1
    stage.update(on("front"))
    stage.run()
    stage.advance(60.0)
    stage.run()
    assert len(stage.tasks()) == 2
    assert len(stage.task("web.1").attachments) == 1


def test_task_reports_full_network_until_address_is_free() -> None:
    stage = stage_with(net(subnet=FIVE))
    stage.create(on("back", replicas=5))
    stage.run()
    [waiting] = [task for task in stage.tasks() if task.status.state is TaskState.NEW]
    assert waiting.status.error == (
        "network back has no free address: all 5 addresses in 10.1.0.0/29 are in use, and a "
        "network with an explicit subnet is not expanded automatically; run 'skep network update "
        "back --subnet-add CIDR'"
    )
    assert (waiting.address, waiting.attachments) == ("", ())
    stage.update(on("back", replicas=4))
    stage.create(on("back", name="db", replicas=0))
    stage.run()
    # The first service and its four tasks use all addresses, so the second service gets none.
    [problem] = problems(service_view(stage.store.tables, stage.service("db")))
    assert problem == "no virtual IP allocated on network back yet"
    assert not service_view(stage.store.tables, stage.service("db")).is_converged
    stage.update(on("back", replicas=3))
    stage.run()
    assert service_view(stage.store.tables, stage.service("db")).is_converged


def test_a_full_network_grows_and_its_tasks_keep_their_addresses() -> None:
    stage = stage_with(net(), net("other"))
    stage.create(on("back", replicas=252))
    stage.run()
    before = {task.id: task.attachments for task in stage.tasks()}
    assert row(stage).subnets == ("10.0.0.0/24",)
    stage.update(on("back", replicas=300))
    stage.create(on("back", name="db"))
    stage.run()
    assert {task.status.state for task in stage.tasks()} == {TaskState.RUNNING}
    assert stage.task("db.1").status.state is TaskState.RUNNING
    assert before.items() <= {task.id: task.attachments for task in stage.tasks()}.items()
    assert row(stage).subnets == ("10.0.0.0/24", "10.0.16.0/20")
    stage.create_network(net("later"))
    stage.run()
    assert row(stage, "later").subnet == "10.0.32.0/24"


def test_down_node_does_not_block_network_growth() -> None:
    stage = stage_with(net())
    stage.register("n3", attributes=())
    stage.kill_node("n3")
    stage.create(on("back", replicas=253))
    stage.run()
    assert {task.status.state for task in stage.tasks()} == {TaskState.RUNNING}


def test_subnets_avoid_node_addresses() -> None:
    stage = stage_with(nodes=1)
    node = stage.node("n1")
    changed = replace(node, description=replace(node.description, address="10.0.0.7"))
    stage.store.commit(lambda tx: tx.update(changed))
    stage.create_network(net())
    stage.run()
    assert row(stage).subnet == "10.0.1.0/24"


def register_with_routes(stage: Stage, name: str, routes: str) -> None:
    stage.register(name, attributes=((ROUTES_ATTRIBUTE, routes),))


@pytest.mark.parametrize("wide_route", ["", "10.0.0.0/8", "0.0.0.0/0"])
def test_subnets_avoid_the_routes_of_all_nodes(wide_route: str) -> None:
    stage = Stage()
    register_with_routes(stage, "n1", "10.0.0.0/23 10.0.20.0/24")
    register_with_routes(stage, "n2", f"10.0.2.9/32 10.0.32.0/24 {wide_route}")
    stage.create_network(net())
    stage.create(on("back", replicas=260))
    stage.run()
    routes = map(IPv4Network, ("10.0.0.0/23", "10.0.20.0/24", "10.0.2.9/32", "10.0.32.0/24"))
    subnets = [
        IPv4Network(text) for name in ("back", "ingress") for text in row(stage, name).subnets
    ]
    assert len(subnets) == 3
    assert not any(route.overlaps(subnet) for route in routes for subnet in subnets)


def test_networks_share_small_pool() -> None:
    stage = Stage()
    set_pools(stage, "10.3.0.0/24", prefix=28)
    stage.register("n1")
    stage.create_network(net())
    stage.create(on("back", replicas=60))
    # The ingress network grows like any other.
    stage.create(spec(name="site", replicas=14, ports=(Port(target=80),)))
    stage.run()
    tasks = [*stage.tasks(), *stage.tasks("site")]
    assert {task.status.state for task in tasks} == {TaskState.RUNNING}
    assert [len(row(stage, name).subnets) for name in ("back", "ingress")] == [5, 2]
    stage.update(on("back", replicas=210))
    stage.run()
    assert len(row(stage).subnets) == SUBNETS_LIMIT
    errors = {task.status.error for task in stage.tasks() if task.status.error}
    assert [reveal(error).partition(", and ")[2] for error in errors] == [
        "no subnet is available in 10.3.0.0/24: remove unused networks"
    ]


def test_subnet_can_be_added_to_network_with_explicit_subnet() -> None:
    stage = stage_with(net(subnet=FIVE), net("other", subnet="10.2.0.0/24"))
    stage.create(on("back", "other", replicas=5))
    stage.run()
    [waiting] = [task for task in stage.tasks() if task.status.state is TaskState.NEW]

    def add(*subnets: str) -> Network:
        request = UpdateNetworkRequest(request_id="r", ref="back", subnets_added=subnets)
        return stage.store.commit(lambda tx: update_network(tx, request))

    for subnet, message in (
        (
            "10.1.0.0/28",
            r"10\.1\.0\.0/28 overlaps with the network's existing subnet 10\.1\.0\.0/29",
        ),
        ("10.1.0.9/28", "is not in canonical form; use"),
        ("10.2.0.0/28", r"service 'web'.*'other' \(10\.2\.0\.0/24\) overlaps with 'back'"),
    ):
        with pytest.raises((CallError, Rejected), match=message):
            add(subnet)
    assert add("10.1.1.0/29").subnets == (FIVE, "10.1.1.0/29")
    stage.run()
    found = stage.store.tables.get(Task, waiting.id)
    assert found is not None
    assert found.status.state is TaskState.RUNNING
    assert found.attachments[0].address.startswith("10.1.1.")


def test_task_waits_for_service_vip(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("skep.manager.orchestration.allocator.core.networks.RELAY_VIPS", 2)
    stage = stage_with(net())
    stage.create(on("back"))
    stage.create(on("back", name="db"))
    stage.run()
    assert stage.task("db.1").status.state is TaskState.NEW
    assert stage.task("db.1").status.error == (
        "no virtual IPs available: too many services are attached to networks"
    )
    stage.update(on("back", endpoint_mode=EndpointMode.DNSRR))
    stage.run()
    assert stage.task("db.1").status.state is TaskState.RUNNING


def test_a_task_gets_all_of_its_addresses_or_none() -> None:
    stage = stage_with(net("wide"), net("narrow", subnet=FIVE))
    stage.create(on("narrow", replicas=4))
    stage.create(on("wide", "narrow", name="db"))
    stage.run()
    assert stage.task("db.1").attachments == ()
    assert "network narrow has no free address" in stage.task("db.1").status.error
    assert addresses(stage, "wide", "db") == []
    stage.remove("web")
    stage.run()
    assert len(stage.task("db.1").attachments) == 2


def test_task_keeps_addresses_until_it_exits() -> None:
    stage = stage_with(net(subnet="10.1.0.0/29"))
    stage.create(on("back", replicas=4))
    stage.run()
    allocated = set(addresses(stage))
    for task in stage.tasks():
        stage.remove_task(task.id)
    stage.settle()
    # The tasks are stopping, and their replacements are waiting.
    assert set(addresses(stage)) == allocated
    new = [task for task in stage.tasks() if task.status.state is TaskState.NEW]
    assert {reveal(task.status.error).partition(":")[0] for task in new} == {
        "network back has no free address"
    }
    stage.run()
    assert len(set(addresses(stage))) == 4
    assert not any(task.status.error for task in stage.tasks() if task.is_wanted)


def test_terminal_tasks_hold_no_addresses() -> None:
    stage = stage_with(net(subnet=FIVE))
    stage.create(on("back", replicas=2))
    for _ in range(4):
        stage.run()
        stage.fail("web.1")
        stage.advance(10.0)
    stage.run()
    assert len(stage.tasks()) > 5
    assert len(addresses(stage)) == 2


def test_task_is_attached_to_networks_of_its_revision() -> None:
    stage = stage_with(net("old"), net("new"))
    stage.create(on("old", replicas=2))
    stage.run()
    stage.update(on("new", replicas=2))
    stage.settle()
    stage.work()
    stage.settle()
    # One slot is updated at a time. During the first, the other slot's task fails.
    [unchanged] = [t for t in stage.tasks() if t.is_wanted and t.revision == 1]
    stage.report(unchanged, TaskState.FAILED, "exit 1")
    stage.settle()
    names = {
        (task.revision, row_.name)
        for task in stage.tasks()
        for attachment in task.attachments
        if (row_ := stage.store.tables.get(Network, attachment.network_id)) is not None
    }
    assert names <= {(1, "old"), (2, "new")}


def test_new_leader_does_not_allocate_address_twice() -> None:
    stage = stage_with(net())
    stage.create(on("back", replicas=3))
    stage.run()
    before = set(addresses(stage)) | {address for _, address, _ in vips(stage)}
    stage.lead()
    stage.update(on("back", replicas=6))
    stage.run()
    assert len(set(addresses(stage)) | {address for _, address, _ in vips(stage)}) == 7
    assert before < set(addresses(stage)) | {address for _, address, _ in vips(stage)}


def test_removing_node_releases_its_address() -> None:
    stage = Stage()
    set_pools(stage, "192.168.7.0/28", prefix=29)
    for name in ("n1", "n2", "n3", "n4", "n5"):
        stage.register(name)
    stage.run()
    stage.create_network(net(subnet="192.168.7.8/29"))
    stage.register("n6")
    stage.run()
    assert stage.node("n6").ingress_address == ""
    released = stage.node("n1").ingress_address
    stage.kill_node("n1")
    stage.remove_node("n1")
    stage.run()
    assert stage.node("n6").ingress_address == released


# Removal


def test_network_can_be_removed_after_last_task_exits() -> None:
    stage = stage_with(net())
    stage.create(on("back", endpoint_mode=EndpointMode.DNSRR))
    stage.run()
    with pytest.raises(CallError, match="network 'back' is used by service web; remove"):
        stage.remove_network("back")
    stage.update(spec())
    stage.settle()
    with pytest.raises(CallError, match="needed by an earlier spec of service web"):
        stage.remove_network("back")
    stage.run()
    stage.advance(60.0)
    stage.run()
    stage.remove_network("back")
    stage.run()
    assert stage.network("back") is None


def test_network_removal_waits_for_tasks_on_down_node() -> None:
    stage = stage_with(net())
    stage.create(on("back", endpoint_mode=EndpointMode.DNSRR))
    stage.run()
    lost = stage.task("web.1")
    assert lost.node_id is not None
    stage.kill_node(lost.node_id)
    stage.run()
    stage.update(spec())
    for _ in range(3):
        stage.run()
        stage.advance(60.0)
    stage.remove_network("back")
    stage.run()
    assert row(stage).is_removing
    stage.register(lost.node_id)
    stage.run()
    assert stage.network("back") is None


def test_network_removal_waits_for_service_removal() -> None:
    stage = stage_with(net())
    stage.create(on("back"))
    stage.run()
    stage.remove("web")
    stage.remove_network("back")
    stage.settle()
    assert row(stage).is_removing
    with pytest.raises(CallError, match="still being removed"):
        stage.create_network(net())
    with pytest.raises(CallError, match="is being removed; create it first"):
        stage.create(on("back", name="db"))
    stage.run()
    assert stage.network("back") is None
    stage.create_network(net())


def test_rollback_is_rejected_if_network_is_missing() -> None:
    stage = stage_with(net())
    stage.create(on("back"))
    stage.run()
    stage.update(spec())
    for _ in range(3):
        stage.run()
        stage.advance(60.0)
    stage.remove_network("back")
    stage.run()
    with pytest.raises(CallError, match="network 'back' not found") as caught:
        stage.roll_back("web")
    assert caught.value.details == {"field": "revision.task.networks[0].network"}


def test_automatic_rollback_pauses_if_network_is_missing() -> None:
    stage = stage_with(net())
    policy = UpdatePolicy(failure_action=FailureAction.ROLLBACK)
    stage.create(on("back", update=policy))
    stage.run()
    stage.update(spec(update=policy))
    stage.run()
    # The API rejects this while the update is being monitored.
    removing = replace(row(stage), is_removing=True)
    stage.store.commit(lambda tx: tx.update(removing))
    stage.fail("web.1")
    stage.run()
    status = stage.service().update
    assert status is not None
    assert status.state is UpdateState.PAUSED
    assert "because network 'back' is being removed" in status.message


# Performance


def test_allocating_one_task_among_ten_thousand_is_cheap() -> None:
    stage = stage_with(net("front", subnet="10.64.0.0/12"), net("back", subnet="10.96.0.0/12"))
    stage.create(on("front", "back", replicas=0))
    stage.run()
    service, networks = stage.service(), (row(stage, "front").id, row(stage, "back").id)
    for number in range(10_000):
        stage.store.tables.put(_running(service, number, networks))
    # Skip the invariant checks, which other tests cover and which would dominate the run time.
    stage.store.on_commit = lambda changes: None
    LiveIndex.passes_per_check = None
    stage.restart("allocator")

    def longest_pass(number: int) -> int:
        new = replace(_running(service, number, ()), status=TaskStatus(), address="")
        stage.store.commit(lambda tx: tx.create(new))
        calls = []
        is_busy = True
        while is_busy:
            with measured() as effort:
                is_busy = stage.step("allocator")
            calls.append(effort.calls)
        assert len(cast("Task", stage.store.tables.get(Task, new.id)).attachments) == 2
        return max(calls)

    longest_pass(20_000)
    assert longest_pass(20_001) < 10_000


def _running(service: Service, number: int, networks: tuple[NetworkId, ...]) -> Task:
    third, fourth = divmod(number, 250)
    attachments = tuple(
        Attachment(network_id=network_id, address=f"10.{second}.{third}.{fourth + 1}")
        for network_id, second in zip(networks, (65, 97), strict=False)
    )
    return Task(
        id=TaskId(f"t{number}"),
        service_id=service.id,
        service_name=service.name,
        revision=service.task_revision,
        slot=number,
        status=TaskStatus(state=TaskState.RUNNING),
        address=f"127.0.{16 + third}.{fourth + 1}",
        attachments=attachments,
    )
