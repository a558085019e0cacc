"""Tests for the names of individual tasks, from the store's rows to the DNS server's responses."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NetworkId, NodeId, ServiceId, StackId, TaskId, replace
from skep.domain.messages.endpoints import NetworkAttachment, ServiceEndpoints
from skep.domain.rows.objects import Attachment, Service, Task, TaskStatus, Vip
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import DOCKER, EndpointMode, RunSpec, ServiceSpec, TaskSpec
from skep.manager.orchestration.endpoints.core.projection import ServiceContext, project_service
from skep.netproxy.core.addressing import KernelAddressing, RelayAddressing
from skep.netproxy.dns.core.protocol import full_change
from skep.netproxy.dns.core.zones import Scope, ZoneStore
from skep.netproxy.network.core.name_owners import owners
from skep.netproxy.network.core.names import ZoneBuilder, lookup, lookup_order
from tests.unit.netproxy.network.snapshots import BACK, FRONT, service, snapshot

VIP = "10.0.1.100"
DOWN = NodeId("down")
HEALTHY = TaskStatus(state=TaskState.RUNNING)
LEADER = replace(HEALTHY, is_leader=True)
# A task's fields in each phase of its life.
PHASES: dict[str, dict[str, Any]] = {
    "serving": {},
    "waiting": {"status": TaskStatus(state=TaskState.READY), "desired_state": DesiredState.READY},
    "assigned": {"status": TaskStatus(state=TaskState.ASSIGNED)},
    "starting": {"status": TaskStatus(state=TaskState.STARTING)},
    "never ready": {"status": TaskStatus(state=TaskState.STARTING, is_ready=False)},
    "unhealthy": {"status": replace(HEALTHY, is_healthy=False)},
    "stopping": {"desired_state": DesiredState.SHUTDOWN},
    "lost": {"lost_at_ns": 1},
    "stopping on a down node": {"desired_state": DesiredState.SHUTDOWN, "node_id": DOWN},
    "exited": {"status": TaskStatus(state=TaskState.FAILED)},
}


def at(*numbers: int) -> tuple[str, ...]:
    return tuple(f"10.0.1.{number}" for number in numbers)


def task(number: int, phase: str = "serving", slot: int = 0, **changes: Any) -> Task:
    """Return a task at 10.0.1.`number`. Higher numbers are newer."""
    row = Task(
        id=TaskId(f"t{number}"),
        service_id=ServiceId(""),
        service_name="",
        revision=1,
        slot=slot or number,
        node_id=NodeId("n1"),
        address=f"127.32.16.{number}",
        attachments=(Attachment(network_id=BACK.network_id, address=at(number)[0]),),
        status=HEALTHY,
        created_at_ns=number,
    )
    return replace(row, **{**PHASES[phase], **changes})


def db(
    *tasks: Task, stack: str = "shop", key: str = "db", hostname: str = "db-{}", **changes: Any
) -> ServiceEndpoints:
    """Return the endpoints of a stack's service, which has the alias `db`."""
    name = f"{stack}_{key}"
    row = Service(
        id=ServiceId(name),
        name=name,
        stack_id=StackId(stack),
        spec=ServiceSpec(name=name, task=TaskSpec(run=RunSpec(), engine=DOCKER)),
        vips=(Vip(network_id=BACK.network_id, index=1, address=VIP),),
    )
    endpoints = project_service(
        replace(row, **changes),
        [replace(item, service_id=row.id, service_name=name) for item in tasks],
        [NetworkAttachment(network_id=BACK.network_id, aliases=("db", "example.com"))],
        ServiceContext(
            stack=stack, hostname_of=lambda item: hostname.format(item.slot), down_nodes={DOWN}
        ),
    )
    assert endpoints is not None
    return endpoints


class Client:
    """A task of `stack` that queries the DNS server's records."""

    def __init__(self, *services: ServiceEndpoints, stack: str = "shop", on: str = "back") -> None:
        networks = [NetworkId(name) for name in on.split()]
        builder = ZoneBuilder(KernelAddressing())
        self._zones = builder.zones(snapshot(*services), [(n, stack) for n in networks if stack])
        builder.check_invariants()
        self._order, self._store = lookup_order(networks, stack), ZoneStore()
        self._store.change_networks(1, map(full_change, self._zones.values()), (), is_complete=True)
        self._view = self._store.put_scope(Scope(scope_id="client", networks=self._order))

    def resolve(self, name: str) -> tuple[str, ...] | None:
        _, entry = self._store.find(self._view, name)
        # `skep network doctor` must see what the server responds.
        match = lookup(self._zones, self._order, name)
        assert (entry and entry.record) == (match and match[1])
        return None if entry is None else entry.record.addresses

    def reverse(self, number: int) -> str | None:
        return self._store.find_address(self._view, at(number)[0])[1]


@pytest.mark.parametrize("phase", [phase for phase in PHASES if phase != "exited"])
def test_own_names_resolve_in_every_phase(phase: str) -> None:
    endpoints = db(task(1, phase), task(2))
    client = Client(endpoints)
    for name in ("db-1", "db-1.back", "shop_db.1", "shop_db.1.t1", "shop-db-1", "shop_db_1"):
        assert client.resolve(name) == at(1)
    assert client.reverse(1) == "db-1"
    assert client.resolve("tasks.db") == (at(1, 2) if phase == "serving" else at(2))
    is_member = phase not in ("waiting", "lost", "stopping on a down node")
    for name in ("members.db", "members.shop_db", "members.db.back"):
        assert client.resolve(name) == (at(1, 2) if is_member else at(2))
    assert owners(snapshot(endpoints), BACK.network_id, "db-1") == [(endpoints, False)]


def test_names_end_when_the_task_exits() -> None:
    client = Client(db(task(1, "exited")))
    assert client.resolve("db-1") is client.resolve("shop_db.1") is None
    assert client.reverse(1) is None
    assert client.resolve("members.db") == ()


@pytest.mark.parametrize(
    ("old", "new", "owner"),
    [
        ("serving", "starting", 1),
        ("stopping", "waiting", 1),
        ("stopping", "starting", 1),
        ("stopping", "serving", 2),
        ("stopping", "stopping", 2),
        ("unhealthy", "waiting", 1),
        ("unhealthy", "starting", 2),
        ("exited", "waiting", 2),
        ("lost", "waiting", 1),
        ("lost", "assigned", 2),
        ("stopping on a down node", "starting", 2),
        ("starting", "lost", 1),
    ],
)
def test_one_task_of_a_slot_has_its_names(old: str, new: str, owner: int) -> None:
    client = Client(db(task(1, old), task(2, new, slot=1)))
    assert client.resolve("db-1") == client.resolve("shop_db.1") == at(owner)
    assert client.resolve("shop_db.1.t2") == at(2)
    assert client.reverse(2) == "db-1"


def test_shared_hostname_resolves_only_to_tasks_that_accept_traffic() -> None:
    client = Client(db(task(1), task(2, "starting"), task(3, "stopping"), hostname="all"))
    assert client.resolve("all") == at(1)
    assert client.reverse(2) == "shop_db.2.back"
    nobody = Client(db(task(1, "unhealthy"), task(2, "stopping"), hostname="all"))
    assert nobody.resolve("all") is None
    stacks = db(task(1, "stopping")), db(task(2, slot=1), stack="blog")
    assert Client(*stacks, stack="").resolve("db-1") == at(2)
    assert Client(*stacks).resolve("db-1") == at(1)


def test_hostname_that_equals_the_service_name_resolves_like_the_service() -> None:
    endpoints = db(task(1, "unhealthy"), hostname="db")
    assert Client(endpoints).resolve("db") == (VIP,)
    assert Client(endpoints).reverse(1) == "shop_db.1.back"
    direct = Client(replace(endpoints, endpoint_mode=EndpointMode.DNSRR, vips=()))
    assert direct.resolve("db") == ()
    assert direct.resolve("members.db") == direct.resolve("shop_db.1") == at(1)


def test_task_that_has_never_been_ready_gets_no_traffic() -> None:
    assert Client(db(task(1, "starting"))).resolve("tasks.db") == at(1)
    assert db(task(1, "never ready")).reachable == ()


def test_jobs_and_removed_services_yield_a_hostname() -> None:
    member = db(task(1, "unhealthy"))
    job = replace(db(task(2, slot=1), key="init"), is_job=True)
    removed = db(task(3, "stopping", slot=1), key="old", is_removing=True)
    assert Client(member, job, removed).resolve("db-1") == at(1)


def test_tasks_of_a_removed_stack_keep_their_own_names() -> None:
    builder, stacks = ZoneBuilder(KernelAddressing()), [(BACK.network_id, "shop")]
    other = db(task(2, slot=1, status=LEADER), stack="blog")
    builder.zones(snapshot(db(task(1)), other), stacks)
    for removed, own in (([db(task(1, "stopping"), is_removing=True)], at(1)), ([], ())):
        records = builder.zones(snapshot(*removed, other), stacks)[NetworkId("back/shop")].records
        builder.check_invariants()
        assert records["db-1"].addresses == records["shop_db.1"].addresses == own
        assert records["db"].addresses == records["leader.db"].addresses == ()


@pytest.mark.parametrize(
    ("phase", "addresses"),
    [("serving", at(1)), ("stopping", at(1)), ("lost", ()), ("stopping on a down node", ())],
)
def test_leader_resolves_unless_its_node_is_lost(phase: str, addresses: tuple[str, ...]) -> None:
    endpoints = db(task(1, phase, status=LEADER), task(2))
    client = Client(endpoints)
    assert client.resolve("leader.db") == client.resolve("leader.shop_db") == addresses
    assert owners(snapshot(endpoints), BACK.network_id, "leader.db") == [(endpoints, False)]


def test_leader_is_never_ambiguous_or_from_another_stack() -> None:
    blog = db(task(2, status=LEADER), stack="blog")
    assert Client(db(task(1)), blog).resolve("leader.db") == ()
    assert Client(db(task(1)), blog, stack="").resolve("leader.db") == ()
    assert Client(db(task(1)), blog).resolve("leader.blog_db") == at(2)
    # One service per member, with a common alias.
    second = db(task(2, status=LEADER), key="second")
    assert Client(db(task(1)), second).resolve("leader.db") == at(2)
    assert Client(db(task(1)), second).resolve("members.db") == at(1, 2)
    assert Client(db(task(1, status=LEADER)), second).resolve("leader.db") == ()


def test_existing_names_take_precedence_over_members_and_leader() -> None:
    cluster = db(task(1, status=LEADER))
    named = service("members.db", 5, front=("leader.db",))
    for client in (
        Client(cluster, named, on="back front", stack=""),
        Client(cluster, replace(named, stack="shop"), on="back front"),
    ):
        assert client.resolve("members.db") == client.resolve("leader.db") == at(105)
    # `leader.front` is the service `leader` on the network `front`.
    client = Client(service("leader", 6, front=()), service("front", 7, front=()), on="front")
    assert client.resolve("leader.front") == client.resolve("leader") == at(106)
    assert Client(cluster).resolve("members.example.com") is None


@pytest.mark.parametrize("prefix", ["leader.", "members."])
@pytest.mark.parametrize(("base", "stack"), [("db", "shop"), ("shop_db", "shop"), ("shop_db", "")])
def test_another_stack_cannot_take_the_names(prefix: str, base: str, stack: str) -> None:
    name, cluster = prefix + base, db(task(1, status=LEADER))
    by_hostname = db(task(2), stack="blog", key="web", hostname=name)
    attachment = NetworkAttachment(network_id=BACK.network_id, aliases=(name,))
    by_alias = replace(db(task(2), stack="blog", key="web"), networks=(attachment,))
    for other in (by_hostname, by_alias):
        assert Client(cluster, other, stack=stack).resolve(name) == at(1)
        assert owners(snapshot(cluster, other), BACK.network_id, name, stack) == [(cluster, False)]


def test_names_are_scoped_to_their_network_on_both_data_planes() -> None:
    cluster = db(task(1, "stopping", status=LEADER))
    zones = ZoneBuilder(RelayAddressing(32, 4)).zones(snapshot(cluster))
    for name in ("db-1", "members.db", "leader.db"):
        assert zones[BACK.network_id].records[name].addresses == ("127.32.16.1",)
    assert not zones[FRONT.network_id].records


def test_tasks_without_a_rank_have_names_only_while_healthy() -> None:
    endpoints = db(task(1), task(2, "stopping"))
    others = tuple(replace(item, name_rank=0, hostname="") for item in endpoints.inactive_endpoints)
    client = Client(replace(endpoints, inactive_endpoints=others))
    assert client.resolve("shop_db.2") is None
    assert client.resolve("members.db") == client.resolve("db-1") == at(1)
