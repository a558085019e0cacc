"""Pools of numbers, addresses and subnets: no duplicates, least recently used first."""

from __future__ import annotations

import ipaddress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.domain.base import replace
from skep.domain.rows.states import TaskState
from skep.manager.orchestration.allocator.core.numbers import (
    BLOCKS,
    SubnetPool,
    address_number,
    address_text,
    host_pool,
    number_pool,
    relay_pool,
    span_of,
    subnets_overlap,
)
from skep.manager.orchestration.allocator.core.tasks import blocks_for, next_number
from tests.unit.manager.build import node, task


@pytest.mark.slow
@given(st.integers(0, 2**32 - 1))
def test_address_converts_to_and_from_number(number: int) -> None:
    assert address_text(number) == str(ipaddress.IPv4Address(number))
    assert address_number(address_text(number)) == number


@given(st.integers(0, 2**32 - 1), st.integers(8, 29), st.integers(0, 2**32 - 1))
def test_subnet_span_and_overlap_match_ipaddress(number: int, prefix: int, other: int) -> None:
    net = ipaddress.IPv4Network((number, prefix), strict=False)
    assert span_of(str(net)) == (int(net[0]), int(net[-1]))
    other_net = ipaddress.IPv4Network((other, 12), strict=False)
    assert subnets_overlap(str(net), str(other_net)) == net.overlaps(other_net)


def test_number_pool_wraps_around_and_is_exhausted() -> None:
    numbers = number_pool(5, 7)
    assert [numbers.take("t") for _ in range(4)] == [5, 6, 7, None]
    resumed = number_pool(5, 7, numbers.cursor)
    resumed.hold(6, "a")
    assert [resumed.take("t") for _ in range(3)] == [5, 7, None]
    with pytest.raises(AssertionError, match="6 is allocated to both a and b"):
        resumed.hold(6, "b")


def test_pool_without_cursor_resumes_after_highest_held_number() -> None:
    numbers = number_pool(1, 100)
    numbers.hold(50, "a")
    assert numbers.take("t") == 51
    pool = number_pool(1, 100, 7)
    pool.hold(50, "a")
    assert pool.take("t") == 7


def test_host_pool_skips_network_broadcast_and_gateway_addresses() -> None:
    hosts = host_pool(("10.0.0.0/29",), "10.0.0.3")
    allocated = []
    while not hosts.is_full:
        allocated.append(hosts.take("t"))
    assert allocated == [f"10.0.0.{n}" for n in (1, 2, 4, 5, 6)]


def test_released_host_address_is_reused_last() -> None:
    hosts = host_pool(("10.0.0.0/24",), "10.0.0.1")
    first = hosts.take("t1")
    resumed = host_pool(("10.0.0.0/24",), "10.0.0.1", hosts.cursor)
    addresses = [resumed.take(f"x{n}") for n in range(252)]
    assert first not in addresses
    assert (resumed.take("t2"), resumed.is_full) == (first, True)


def test_holding_address_for_two_owners_is_an_internal_error() -> None:
    hosts = host_pool(("10.0.0.0/24",), "10.0.0.1")
    hosts.hold("10.0.0.9", "a")
    hosts.hold("10.0.0.9", "a")
    with pytest.raises(AssertionError, match=r"10\.0\.0\.9 is allocated to both a and b"):
        hosts.hold("10.0.0.9", "b")
    assert hosts.take("c") == "10.0.0.10"


def test_relay_addresses_start_above_node_range_and_skip_0_and_255() -> None:
    pool = relay_pool(64)
    allocated = [pool.take(f"t{n}") for n in range(255)]
    assert allocated[0] == "127.64.16.1"
    assert allocated[253] == "127.64.16.254"
    assert allocated[254] == "127.64.17.1"


def test_multi_machine_cluster_has_more_relay_blocks() -> None:
    pool = relay_pool(32, cursor=240 * 254 - 1, blocks=2)
    pool.hold("127.32.16.1", "t0")
    descriptions = [
        replace(node().description, address=address) for address in ("", "127.32.0.1", "10.0.0.1")
    ]
    nodes = [node(description=description) for description in descriptions]
    assert (blocks_for(nodes[:2]), blocks_for(nodes)) == (1, BLOCKS)
    assert [pool.take("t1"), pool.take("t2")] == ["127.32.255.254", "127.33.16.1"]
    latest = [task("t2", address="127.33.16.1", created_at_ns=9)]
    assert relay_pool(32, next_number(32, latest), blocks=2).take("t3") == "127.33.16.2"
    assert relay_pool(32, next_number(32, latest)).take("t3") == "127.32.16.1"


def test_relay_pool_resumes_after_held_address_or_at_cursor() -> None:
    pool = relay_pool(0)
    pool.hold("127.0.16.9", "t1")
    assert pool.take("t2") == "127.0.16.10"
    resumed = relay_pool(0, pool.cursor)
    resumed.hold("127.0.16.200", "t3")
    assert resumed.take("t4") == "127.0.16.11"


@pytest.mark.slow
def test_released_relay_address_is_reused_last() -> None:
    pool = relay_pool(0)
    first = pool.take("t1")
    assert first is not None
    pool = relay_pool(0, pool.cursor)
    addresses = [pool.take(f"x{n}") for n in range(240 * 254 - 1)]
    assert first not in addresses
    assert pool.take("t2") == first
    assert pool.take("t3") is None


def test_new_leader_resumes_after_latest_task_even_if_terminal() -> None:
    latest = [
        task(f"t{n}", TaskState.FAILED, address=f"127.0.20.{n}", created_at_ns=9) for n in (7, 8)
    ]
    older = task("t9", TaskState.RUNNING, address="127.0.30.9", created_at_ns=8)
    unplaced = task("t10", created_at_ns=10)
    assert relay_pool(0, next_number(0, [older, *latest, unplaced])).take("t11") == "127.0.20.9"
    assert next_number(0, [unplaced]) == 0


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(st.sampled_from(("take", "release", "next pass")), max_size=40))
def test_no_address_is_ever_shared(steps: list[str]) -> None:
    held: dict[str, str] = {}
    pool = relay_pool(0)
    for number, step in enumerate(steps):
        if step == "take":
            address = pool.take(f"t{number}")
            assert address is not None
            assert address not in held.values()
            held[f"t{number}"] = address
        else:
            if step == "release" and held:
                held.pop(next(iter(held)))
            pool = relay_pool(0, pool.cursor)
            for owner, address in held.items():
                pool.hold(address, owner)
        assert len(pool) == len(held)


def test_subnets_are_allocated_from_pools_in_order() -> None:
    subnets = SubnetPool(("10.0.0.0/30", "10.8.0.0/23", "192.168.0.0/24"))
    assert [subnets.take(24) for _ in range(4)] == [
        "10.8.0.0/24",
        "10.8.1.0/24",
        "192.168.0.0/24",
        None,
    ]


def test_held_subnets_are_skipped() -> None:
    subnets = SubnetPool(("10.0.0.0/8",))
    subnets.hold("10.0.0.0/9", explicit=True)
    subnets.hold("10.128.0.64/26", explicit=True)
    assert subnets.take(24) == "10.128.1.0/24"
    assert subnets.take(16) == "10.129.0.0/16"


def test_released_subnet_is_reused_last() -> None:
    subnets = SubnetPool(("10.0.0.0/22",))
    first = subnets.take(24)
    assert first == "10.0.0.0/24"
    resumed = SubnetPool(("10.0.0.0/22",), subnets.cursor)
    assert [resumed.take(24) for _ in range(5)] == [
        "10.0.1.0/24",
        "10.0.2.0/24",
        "10.0.3.0/24",
        first,
        None,
    ]


def test_new_leader_resumes_after_last_allocated_subnet() -> None:
    subnets = SubnetPool(("10.0.0.0/8",))
    subnets.hold("10.0.4.0/24", explicit=False)
    subnets.hold("10.200.0.0/16", explicit=True)
    assert subnets.take(24) == "10.0.5.0/24"


def test_subnet_is_free_if_in_a_pool_and_unused() -> None:
    subnets = SubnetPool(("10.0.0.0/8",))
    assert subnets.is_free("10.255.0.0/16")
    assert not subnets.is_free("11.0.0.0/16")
    subnets.hold("10.255.7.0/24", explicit=True)
    assert not subnets.is_free("10.255.0.0/16")


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(0, 15), st.integers(24, 28)), max_size=12),
    st.integers(22, 28),
)
def test_allocated_subnets_never_overlap(held: list[tuple[int, int]], prefix: int) -> None:
    subnets = SubnetPool(("10.0.0.0/22",))
    nets = []
    for index, width in held:
        net = ipaddress.IPv4Network((address_number("10.0.0.0") + index * 64, width), strict=False)
        subnets.hold(str(net), explicit=bool(index % 2))
        nets.append(net)
    while (text := subnets.take(prefix)) is not None:
        allocated = ipaddress.IPv4Network(text)
        assert allocated.subnet_of(ipaddress.IPv4Network("10.0.0.0/22"))
        assert not any(allocated.overlaps(net) for net in nets)
        nets.append(allocated)
    free = [
        net
        for net in ipaddress.IPv4Network("10.0.0.0/22").subnets(new_prefix=prefix)
        if not any(net.overlaps(other) for other in nets)
    ]
    assert not free
