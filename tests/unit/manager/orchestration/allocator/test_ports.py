"""Allocation of task addresses and published ports, which are unique and stable."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.objects import Service
from skep.domain.rows.states import IllegalTransition, TaskState
from skep.domain.spec.service import Port, PortMode, Protocol
from skep.manager.orchestration.allocator.core.numbers import (
    DYNAMIC_PORT_FIRST,
    DYNAMIC_PORT_LAST,
    allocate_ports,
)
from skep.manager.orchestration.allocator.core.tasks import with_addresses, with_allocation_error
from tests.unit.manager.build import service, service_spec, task

# ------------------------------------------------------------------------------- addresses


def test_new_task_gets_address_and_becomes_pending() -> None:
    pending = with_allocation_error(task(), "why not")
    assert pending is not None
    allocated = with_addresses(pending, "127.0.16.1", (), 5)
    assert allocated.status.error == ""
    assert (allocated.address, allocated.status.state, allocated.status.since_ns) == (
        "127.0.16.1",
        TaskState.PENDING,
        5,
    )


def test_allocation_error_is_recorded_once() -> None:
    pending = with_allocation_error(task(), "no address")
    assert pending is not None
    assert pending.status.state is TaskState.NEW
    assert pending.status.error == "no address"
    assert with_allocation_error(pending, "no address") is None


def test_only_new_tasks_get_addresses() -> None:
    with pytest.raises(IllegalTransition):
        with_addresses(task(state=TaskState.PENDING), "127.0.16.1", (), 5)


# ----------------------------------------------------------------------------------- ports


def web(*requested: Port, allocated: tuple[Port, ...] | None = None, id_: str = "s1") -> Service:
    return service(id_, id_, spec=service_spec(id_, ports=requested), ports=allocated)


def published_ports(subject: Service, *others: Service) -> list[int | None]:
    return [port.published for port in allocate_ports(subject, [subject, *others])]


def test_explicit_ports_are_kept_and_dynamic_ports_get_lowest_free() -> None:
    assert published_ports(
        web(Port(target=80, published=8080), Port(target=81), Port(target=82))
    ) == [
        8080,
        DYNAMIC_PORT_FIRST,
        DYNAMIC_PORT_FIRST + 1,
    ]


def test_dynamic_port_is_stable_when_ports_are_added() -> None:
    allocated = (Port(target=81, published=30007),)
    assert published_ports(web(Port(target=80), Port(target=81), allocated=allocated)) == [
        DYNAMIC_PORT_FIRST,
        30007,
    ]


def test_dynamic_port_yields_to_explicit_port() -> None:
    allocated = (Port(target=81, published=30000),)
    conflicting = web(Port(target=80, published=30000), Port(target=81), allocated=allocated)
    assert published_ports(conflicting) == [30000, 30001]
    other = web(Port(target=80, published=30000), id_="s2")
    assert published_ports(web(Port(target=81), allocated=allocated), other) == [30001]


def test_ports_requested_by_or_allocated_to_other_services_are_skipped() -> None:
    explicit = web(Port(target=1, published=30000), id_="s2")
    dynamic = web(Port(target=1), allocated=(Port(target=1, published=30001),), id_="s3")
    assert published_ports(web(Port(target=80)), explicit, dynamic) == [30002]


def test_exhausted_port_range_raises() -> None:
    count = DYNAMIC_PORT_LAST - DYNAMIC_PORT_FIRST + 1
    many = tuple(
        Port(target=1, published=DYNAMIC_PORT_FIRST + n, name=str(n)) for n in range(count)
    )
    with pytest.raises(LookupError, match="no port available in the range 30000-32767"):
        published_ports(web(Port(target=80)), web(*many, id_="s2"))


def test_port_allocation_is_idempotent() -> None:
    first = web(Port(target=80), Port(target=81, name="admin"))
    filled = replace(first, ports=allocate_ports(first, [first]))
    assert allocate_ports(filled, [filled]) == filled.ports


@pytest.mark.parametrize("fixed", [(), (Port(target=80, published=30_005),)])
def test_identical_dynamic_ports_each_keep_their_number(fixed: tuple[Port, ...]) -> None:
    identical = web(*fixed, Port(target=80), Port(target=80))
    filled = replace(identical, ports=allocate_ports(identical, [identical]))
    assert published_ports(filled)[len(fixed) :] == [30_000, 30_001]
    assert allocate_ports(filled, [filled]) == filled.ports


def host(published: int | None = None) -> Port:
    return Port(target=80, published=published, mode=PortMode.HOST)


def test_services_may_share_explicit_host_port() -> None:
    first, second = web(host(8080)), web(host(8080), id_="s2")
    assert published_ports(first, second) == published_ports(second, first) == [8080]


def test_a_dynamic_host_port_gets_an_unused_number() -> None:
    fixed = web(host(30_000), id_="s2")
    dynamic = web(host(), allocated=(host(30_001),), id_="s3")
    assert published_ports(web(host()), fixed, dynamic) == [30_002]
    assert published_ports(web(Port(target=80)), fixed, dynamic) == [30_002]


def test_dynamic_host_and_ingress_ports_with_same_target_keep_their_numbers() -> None:
    both = web(host(), Port(target=80))
    filled = replace(both, ports=allocate_ports(both, [both]))
    assert published_ports(filled) == [30_000, 30_001]
    assert published_ports(replace(filled, spec=web(Port(target=80), host()).spec)) == [
        30_001,
        30_000,
    ]


def test_tcp_and_udp_ports_are_allocated_independently() -> None:
    udp = Port(target=53, protocol=Protocol.UDP)
    assert published_ports(web(udp, Port(target=53))) == [30_000, 30_000]
    other = web(Port(target=53), allocated=(Port(target=53, published=30_000),), id_="s2")
    assert published_ports(web(udp, replace(udp, target=54)), other) == [30_000, 30_001]
    both = web(Port(target=53, published=30_000), replace(udp, published=30_000), id_="s2")
    assert published_ports(web(udp), both) == [30_001]
