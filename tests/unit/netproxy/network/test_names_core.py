"""Tests for the addresses that names resolve to, by service, network and data plane."""

from __future__ import annotations

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import NetworkId, NodeId, TaskId, replace
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import Endpoint, NetworkAttachment, ServiceEndpoints
from skep.domain.rows.objects import Attachment
from skep.domain.spec.service import EndpointMode
from skep.netproxy.core.addressing import KernelAddressing, RelayAddressing
from skep.netproxy.core.deltamap import DeltaMap
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.dns.core.protocol import full_change, network_changes
from skep.netproxy.dns.core.zones import NetworkZone, Scope
from skep.netproxy.dns.core.zones import ZoneStore as ZoneNames
from skep.netproxy.network.core.name_owners import owners
from skep.netproxy.network.core.names import ZoneBuilder, lookup, lookup_order, stack_zone
from skep.netproxy.network.core.own_names import OwnZones
from tests.unit.netproxy.network.snapshots import BACK, FRONT, INGRESS, service, snapshot


def task(service: str, number: int, **by_network: str) -> Endpoint:
    return Endpoint(
        task_id=TaskId(f"{service}{number}"),
        node_id=NodeId("n1"),
        address=f"127.32.16.{number}",
        attachments=tuple(
            Attachment(network_id=NetworkId(network), address=address)
            for network, address in by_network.items()
        ),
        name=f"{service}.{number}",
    )


WEB = service(
    "web",
    1,
    task("web", 1, front="10.0.1.11", ingress="10.255.0.9"),
    task("web", 2, front="10.0.1.12"),
    front=("www",),
)
DB = service("db", 2, task("db", 1, back="10.0.1.21"), back=(), front=("store",))


def resolve(
    snapshot: ClusterSnapshot, networks: str, name: str, *, in_kernel: bool = True, stack: str = ""
) -> tuple[str, ...] | None:
    """Return the addresses of a name, as seen by a task of `stack` on these networks."""
    addressing = KernelAddressing() if in_kernel else RelayAddressing(32, 4)
    ids = [NetworkId(network) for network in networks.split()]
    stacks = [(network, stack) for network in ids if stack]
    match = lookup(ZoneBuilder(addressing).zones(snapshot, stacks), lookup_order(ids, stack), name)
    return None if match is None else match[1].addresses


def test_service_name_resolves_to_the_vip_and_tasks_name_to_the_tasks() -> None:
    state = snapshot(WEB, DB)
    assert resolve(state, "front", "web") == ("10.0.1.101",)
    assert resolve(state, "front", "WEB") == ("10.0.1.101",)
    assert resolve(state, "front", "www") == ("10.0.1.101",)
    assert resolve(state, "front", "tasks.web") == ("10.0.1.11", "10.0.1.12")
    assert resolve(state, "front", "tasks.www") == ("10.0.1.11", "10.0.1.12")
    assert resolve(state, "front", "web.2") == ("10.0.1.12",)


def test_names_are_scoped_to_their_network() -> None:
    state = snapshot(WEB, DB)
    assert resolve(state, "back", "web") is None
    assert resolve(state, "back", "store") is None
    assert resolve(state, "front", "store") == ("10.0.1.102",)
    assert resolve(state, "back", "db") == ("10.0.1.102",)
    # None of its tasks is on that network, but the name exists there.
    assert resolve(state, "front", "tasks.db") == ()
    assert NetworkId("ingress") not in ZoneBuilder(KernelAddressing()).zones(state)


def test_relay_plane_resolves_names_to_addresses_of_this_node() -> None:
    state = snapshot(WEB)
    assert resolve(state, "front", "web", in_kernel=False) == ("127.36.0.1",)
    assert resolve(state, "front", "tasks.web", in_kernel=False) == ("127.32.16.1", "127.32.16.2")


def test_without_a_vip_a_name_resolves_to_the_tasks() -> None:
    direct = replace(WEB, endpoint_mode=EndpointMode.DNSRR, vips=())
    assert resolve(snapshot(direct), "front", "web") == ("10.0.1.11", "10.0.1.12")
    assert resolve(snapshot(replace(direct, endpoints=())), "front", "web") == ()
    # A name without addresses exists as well, so that it isn't forwarded.
    assert resolve(snapshot(replace(WEB, vips=())), "front", "web") == ()


def test_services_share_an_alias_but_a_service_name_takes_precedence() -> None:
    api = service("api", 3, front=("www", "web"))
    state = snapshot(WEB, api)
    assert set(resolve(state, "front", "www") or ()) == {"10.0.1.101", "10.0.1.103"}
    assert resolve(state, "front", "web") == ("10.0.1.101",)


def stack_db(stack: str, index: int, **by_network: tuple[str, ...]) -> ServiceEndpoints:
    """Return a stack's database service. Its only task is at 10.0.1.(10 * index) on each
    network.
    """
    name = f"{stack}_db"
    endpoint = task(name, index, **dict.fromkeys(by_network, f"10.0.1.{10 * index}"))
    return replace(service(name, index, endpoint, **by_network), stack=stack)


# Like `db: {networks: [default, front]}` in two stack files. Zeta's own network comes last.
ALPHA = stack_db("alpha", 1, front=("db",))
ZETA = stack_db("zeta", 2, front=("db",), ingress=(), zeta_default=("db",))
TWO_STACKS = snapshot(ALPHA, ZETA)


def test_name_resolves_to_own_stacks_service_first() -> None:
    for stack, index in (("alpha", 1), ("zeta", 2)):
        assert resolve(TWO_STACKS, "front", "db", stack=stack) == (f"10.0.1.10{index}",)
        assert resolve(TWO_STACKS, "front", "tasks.db", stack=stack) == (f"10.0.1.{index}0",)
        assert resolve(TWO_STACKS, "front", "DB.front.", stack=stack) == (f"10.0.1.10{index}",)
        assert resolve(TWO_STACKS, "front", "db", stack=stack, in_kernel=False) == (
            f"127.36.0.{index}",
        )
    # The other stack's service is reachable by its full name, and by aliases that this stack does
    # not use.
    assert resolve(TWO_STACKS, "front", "alpha_db", stack="zeta") == ("10.0.1.101",)
    named = replace(
        ALPHA, networks=(NetworkAttachment(network_id=FRONT.network_id, aliases=("sql",)),)
    )
    assert resolve(snapshot(named, ZETA), "front", "sql", stack="zeta") == ("10.0.1.101",)
    # Tasks in neither stack get both services.
    assert resolve(TWO_STACKS, "front", "db") == ("10.0.1.101", "10.0.1.102")
    assert resolve(TWO_STACKS, "front", "db", stack="other") == ("10.0.1.101", "10.0.1.102")


def test_own_stacks_service_comes_first_on_any_network() -> None:
    inside = stack_db("zeta", 2, front=("db",))
    foreign = stack_db("alpha", 1, back=("db",))
    assert resolve(snapshot(foreign, inside), "back front", "db", stack="zeta") == ("10.0.1.102",)
    # Even a service with exactly that name does not take precedence.
    named = replace(service("db", 3, back=()), stack="")
    assert resolve(snapshot(named, inside), "back front", "db", stack="zeta") == ("10.0.1.102",)


def test_own_stacks_service_comes_first_even_without_healthy_tasks() -> None:
    unhealthy = replace(ZETA, endpoints=(), endpoint_mode=EndpointMode.DNSRR, vips=())
    state = snapshot(ALPHA, unhealthy)
    assert resolve(state, "front", "db", stack="zeta") == resolve(
        state, "front", "tasks.db", stack="zeta"
    )
    assert resolve(state, "front", "db", stack="zeta") == ()


def test_last_tasks_of_removed_stack_never_resolve_to_another_stack() -> None:
    names, front = ZoneBuilder(KernelAddressing()), FRONT.network_id
    stacks = [(front, "zeta")]

    def resolve_db(state: ClusterSnapshot) -> tuple[str, ...]:
        record = lookup(names.zones(state, stacks), lookup_order([front], "zeta"), "db")
        names.check_invariants()
        return record[1].addresses if record else ("none",)

    assert resolve_db(TWO_STACKS) == ("10.0.1.102",)
    terminating = ServiceEndpoints(
        service_id=ZETA.service_id, name=ZETA.name, inactive_endpoints=ZETA.endpoints
    )
    assert resolve_db(snapshot(ALPHA, terminating)) == resolve_db(snapshot(ALPHA)) == ()
    # The stack is deployed again in the meantime.
    assert resolve_db(TWO_STACKS) == ("10.0.1.102",)
    assert stack_zone(front, "zeta") not in names.zones(TWO_STACKS)


def test_hostname_and_full_name_resolve_to_the_task() -> None:
    first = task("web", 1, front="10.0.1.11")
    second = replace(task("web", 2, front="10.0.1.12"), hostname="Rabbit-2")
    state = snapshot(replace(WEB, endpoints=(first, second)))
    assert resolve(state, "front", "rabbit-2") == ("10.0.1.12",)
    assert resolve(state, "front", "web.2.web2") == ("10.0.1.12",)
    # If the service sets no hostname, a container is named after a prefix of its task ID.
    assert resolve(state, "front", "web1") == ("10.0.1.11",)
    assert resolve(state, "back", "rabbit-2") is None
    assert resolve(state, "front", "rabbit-2", in_kernel=False) == ("127.32.16.2",)


def test_hostname_never_hides_a_service_or_an_alias() -> None:
    named = [
        replace(task("db", n, front=f"10.0.1.2{n}"), hostname=name)
        for n, name in enumerate(("web", "www", "tasks.web", "both", "both"))
    ]
    state = snapshot(WEB, replace(service("db", 2, front=()), endpoints=tuple(named)))
    assert resolve(state, "front", "web") == resolve(state, "front", "www") == ("10.0.1.101",)
    assert resolve(state, "front", "tasks.web") == ("10.0.1.11", "10.0.1.12")
    assert resolve(state, "front", "both") == ("10.0.1.23", "10.0.1.24")


def test_unchanged_zones_keep_their_identity() -> None:
    names = ZoneBuilder(KernelAddressing())
    before = names.zones(snapshot(WEB, DB))
    after = names.zones(snapshot(WEB, replace(DB, endpoints=())))
    assert after[NetworkId("front")] is before[NetworkId("front")]
    old, new = before[NetworkId("back")], after[NetworkId("back")]
    assert new.records["db"] is old.records["db"]
    assert isinstance(new.records, DeltaMap)
    assert new.records.touched == {"tasks.db", "members.db", "db.1", "db1", "db.1.db1"}


# For each service: its networks, its aliases there, and its healthy tasks.
SERVICE_SPECS = st.dictionaries(
    st.sampled_from(["web", "Db", "api"]),
    st.tuples(
        st.sets(st.sampled_from(["front", "back"])),
        st.sets(st.sampled_from(["web", "WWW", "tasks.api", "api.1"])),
        st.dictionaries(st.integers(1, 3), st.sampled_from(["", "db", "www", "host"])),
        st.booleans(),
    ),
)
STACKS = ((BACK.network_id, "shop"), (FRONT.network_id, "shop"))
ServiceSpecs = dict[str, tuple[set[str], set[str], dict[int, str], bool]]


@pytest.mark.slow
@given(st.lists(st.tuples(st.booleans(), SERVICE_SPECS), max_size=8))
def test_incrementally_built_names_equal_freshly_built_names(
    steps: list[tuple[bool, ServiceSpecs]],
) -> None:
    names, store = ZoneBuilder(KernelAddressing()), ZoneNames()
    previous: dict[str, ServiceEndpoints] = {}
    sent: dict[str, NetworkZone] = {}
    for is_on_back, specs in steps:
        services = []
        for name, (by_network, aliases, tasks, is_direct) in sorted(specs.items()):
            current = service(
                name,
                len(name),
                *(
                    replace(task(name, n, front=f"10.0.1.{n}", back=f"10.0.2.{n}"), hostname=host)
                    for n, host in sorted(tasks.items())
                ),
                **{network: tuple(sorted(aliases)) for network in sorted(by_network)},
            )
            stack = "shop" if name != "api" else ""
            current = replace(current, stack=stack)
            current = replace(current, endpoint_mode=EndpointMode.DNSRR) if is_direct else current
            services.append(previous[name] if previous.get(name) == current else current)
        previous = {svc.name: svc for svc in services}
        state = snapshot(*services)
        if not is_on_back:
            networks = {FRONT.network_id: FRONT, INGRESS.network_id: INGRESS}
            state = dataclasses.replace(state, networks=networks)
        zones = names.zones(state, STACKS)
        names.check_invariants()
        fresh = ZoneBuilder(KernelAddressing()).zones(state, STACKS)
        assert zones.keys() == fresh.keys()
        for key, zone in zones.items():
            # The names of a removed stack are kept, without addresses.
            resolvable = {name: record for name, record in zone.records.items() if record.addresses}
            is_gone = not fresh[key].records
            assert (resolvable if is_gone else zone.records) == fresh[key].records
        # Applying only the changes gives the same zones.
        zones_by_id = {str(key): zone for key, zone in zones.items()}
        changed, removed = network_changes(sent, zones_by_id)
        store.change_networks(1, changed, removed, is_complete=False)
        for key, zone in zones.items():
            entries = store.zones[key].entries
            assert {name: entry.record for name, entry in entries.items()} == zone.records
        sent = zones_by_id


def test_owners_of_a_name_are_listed() -> None:
    state = snapshot(WEB, DB)
    front = NetworkId("front")
    assert owners(state, front, "www") == [(WEB, True)]
    assert owners(state, front, "tasks.web") == [(WEB, False)]
    assert owners(state, front, "web.1") == [(WEB, False)]
    assert owners(state, front, "web.1.web1") == owners(state, front, "web1") == [(WEB, False)]
    assert owners(state, NetworkId("back"), "web") == []
    impostor = service("a", 9, front=("web",))
    assert owners(snapshot(impostor, WEB), front, "web") == [(WEB, True)]
    assert owners(TWO_STACKS, front, "db") == [(ALPHA, True), (ZETA, True)]
    assert owners(TWO_STACKS, front, "db", "zeta") == [(ZETA, True)]


def test_starting_tasks_are_reachable_only_while_no_task_is_healthy() -> None:
    starting = replace(task("db", 2, back="10.0.1.2"), is_starting=True)
    db = replace(
        service("db", 1, back=()), inactive_endpoints=(starting, task("db", 3, back="10.0.1.3"))
    )
    assert db.reachable == (starting,)
    healthy = task("db", 1, back="10.0.1.1")
    assert replace(db, endpoints=(healthy,)).reachable == (healthy,)


def test_checked_dnsrr_task_always_finds_itself_before_its_peers() -> None:
    db = service("db", 1, task("db", 1, back="10.0.1.1"), back=())
    state = snapshot(replace(db, endpoint_mode=EndpointMode.DNSRR, vips=()))
    request = AttachRequest(
        task_id=TaskId("db2"),
        service_id=db.service_id,
        service_name="db",
        attachments=task("db", 2, back="10.0.1.2").attachments,
        has_health_check=True,
    )
    zones = ZoneBuilder(KernelAddressing()).zones(state)
    (own,) = OwnZones().build([request], state.services, zones)[request.task_id]
    store = ZoneNames()
    store.change_networks(1, [full_change(own)], (), is_complete=True)
    view = store.put_scope(Scope(scope_id="db2", networks=(own.network_id,)))
    _, entry = store.find(view, "db")
    assert entry is not None
    assert entry.record.addresses == ("10.0.1.2", "10.0.1.1")
    assert {store.next_rotation(view, entry, is_udp=True) for _ in range(2)} == {entry.rotated(0)}


def test_only_replicas_find_their_peers_that_are_not_listening_yet() -> None:
    starting = replace(task("db", 2, back="10.0.1.2"), is_starting=True, name_rank=1)
    db = service("db", 1, task("db", 1, back="10.0.1.1"), back=())
    state = snapshot(replace(db, inactive_endpoints=(starting,)))
    request = AttachRequest(
        task_id=starting.task_id,
        service_id=db.service_id,
        service_name="db",
        attachments=starting.attachments,
    )
    zones = ZoneBuilder(KernelAddressing()).zones(state)
    (own,) = OwnZones().build([request], state.services, zones)[request.task_id]
    assert {key: record.addresses for key, record in own.records.items()} == {
        "tasks.db": ("10.0.1.1", "10.0.1.2")
    }
    assert zones[NetworkId("back")].records["tasks.db"].addresses == ("10.0.1.1",)
