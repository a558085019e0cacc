"""Numbers, addresses and ranges, each given out once, and the longest at rest first."""

from __future__ import annotations

import ipaddress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.domain.base import replace
from skep.domain.rows.states import TaskState
from skep.manager.allocator.core.numbers import (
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
from skep.manager.allocator.core.tasks import blocks_for, next_number
from tests.unit.manager.build import node, task


@given(st.integers(0, 2**32 - 1))
def test_addresses_are_numbers(number: int) -> None:
    assert address_text(number) == str(ipaddress.IPv4Address(number))
    assert address_number(address_text(number)) == number


@given(st.integers(0, 2**32 - 1), st.integers(8, 29), st.integers(0, 2**32 - 1))
def test_ranges_are_what_python_says_they_are(number: int, prefix: int, other: int) -> None:
    net = ipaddress.IPv4Network((number, prefix), strict=False)
    assert span_of(str(net)) == (int(net[0]), int(net[-1]))
    twin = ipaddress.IPv4Network((other, 12), strict=False)
    assert subnets_overlap(str(net), str(twin)) == net.overlaps(twin)


def test_numbers_go_round_and_end() -> None:
    numbers = number_pool(5, 7)
    assert [numbers.take("t") for _ in range(4)] == [5, 6, 7, None]
    again = number_pool(5, 7, numbers.cursor)
    again.hold(6, "a")
    assert [again.take("t") for _ in range(3)] == [5, 7, None]
    with pytest.raises(AssertionError, match="6 is allocated to both a and b"):
        again.hold(6, "b")


def test_without_a_cursor_numbers_go_on_above_what_is_held() -> None:
    numbers = number_pool(1, 100)
    numbers.hold(50, "a")
    assert numbers.take("t") == 51
    pool = number_pool(1, 100, 7)
    pool.hold(50, "a")
    assert pool.take("t") == 7


def test_a_network_gives_all_but_its_ends_and_its_gateway() -> None:
    hosts = host_pool(("10.0.0.0/29",), "10.0.0.3")
    taken = []
    while not hosts.is_full:
        taken.append(hosts.take("t"))
    assert taken == [f"10.0.0.{n}" for n in (1, 2, 4, 5, 6)]


def test_an_address_given_back_is_the_last_to_be_given_out_again() -> None:
    hosts = host_pool(("10.0.0.0/24",), "10.0.0.1")
    first = hosts.take("t1")
    again = host_pool(("10.0.0.0/24",), "10.0.0.1", hosts.cursor)
    others = [again.take(f"x{n}") for n in range(252)]
    assert first not in others
    assert (again.take("t2"), again.is_full) == (first, True)


def test_two_owners_of_one_address_are_our_own_error() -> None:
    hosts = host_pool(("10.0.0.0/24",), "10.0.0.1")
    hosts.hold("10.0.0.9", "a")
    hosts.hold("10.0.0.9", "a")
    with pytest.raises(AssertionError, match=r"10\.0\.0\.9 is allocated to both a and b"):
        hosts.hold("10.0.0.9", "b")
    assert hosts.take("c") == "10.0.0.10"


def test_addresses_lie_above_those_of_nodes_and_skip_what_looks_like_a_network() -> None:
    pool = relay_pool(64)
    taken = [pool.take(f"t{n}") for n in range(255)]
    assert taken[0] == "127.64.16.1"
    assert taken[253] == "127.64.16.254"
    assert taken[254] == "127.64.17.1"


def test_a_cluster_of_several_machines_has_more_addresses() -> None:
    pool = relay_pool(32, cursor=240 * 254 - 1, blocks=2)
    pool.hold("127.32.16.1", "t0")
    described = [replace(node().description, address=at) for at in ("", "127.32.0.1", "10.0.0.1")]
    nodes = [node(description=each) for each in described]
    assert (blocks_for(nodes[:2]), blocks_for(nodes)) == (1, BLOCKS)
    assert [pool.take("t1"), pool.take("t2")] == ["127.32.255.254", "127.33.16.1"]
    newest = [task("t2", address="127.33.16.1", created_at_ns=9)]
    assert relay_pool(32, next_number(32, newest), blocks=2).take("t3") == "127.33.16.2"
    assert relay_pool(32, next_number(32, newest)).take("t3") == "127.32.16.1"


def test_a_pool_goes_on_above_what_is_held_or_where_the_last_one_stopped() -> None:
    pool = relay_pool(0)
    pool.hold("127.0.16.9", "t1")
    assert pool.take("t2") == "127.0.16.10"
    again = relay_pool(0, pool.cursor)
    again.hold("127.0.16.200", "t3")
    assert again.take("t4") == "127.0.16.11"


def test_a_task_address_given_back_is_the_last_to_be_given_out_again() -> None:
    pool = relay_pool(0)
    first = pool.take("t1")
    assert first is not None
    pool = relay_pool(0, pool.cursor)
    others = [pool.take(f"x{n}") for n in range(240 * 254 - 1)]
    assert first not in others
    assert pool.take("t2") == first
    assert pool.take("t3") is None


def test_a_new_leader_goes_on_after_the_newest_task_even_if_that_has_ended() -> None:
    newest = [
        task(f"t{n}", TaskState.FAILED, address=f"127.0.20.{n}", created_at_ns=9) for n in (7, 8)
    ]
    older = task("t9", TaskState.RUNNING, address="127.0.30.9", created_at_ns=8)
    unplaced = task("t10", created_at_ns=10)
    assert relay_pool(0, next_number(0, [older, *newest, unplaced])).take("t11") == "127.0.20.9"
    assert next_number(0, [unplaced]) == 0


@settings(deadline=None)
@given(st.lists(st.sampled_from(("take", "give back", "next pass")), max_size=40))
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
            if step == "give back" and held:
                held.pop(next(iter(held)))
            pool = relay_pool(0, pool.cursor)
            for owner, address in held.items():
                pool.hold(address, owner)
        assert len(pool) == len(held)


def test_ranges_come_from_one_pool_after_the_other() -> None:
    subnets = SubnetPool(("10.0.0.0/30", "10.8.0.0/23", "192.168.0.0/24"))
    assert [subnets.take(24) for _ in range(4)] == [
        "10.8.0.0/24",
        "10.8.1.0/24",
        "192.168.0.0/24",
        None,
    ]


def test_what_others_have_or_ask_for_is_passed_over() -> None:
    subnets = SubnetPool(("10.0.0.0/8",))
    subnets.hold("10.0.0.0/9", explicit=True)
    subnets.hold("10.128.0.64/26", explicit=True)
    assert subnets.take(24) == "10.128.1.0/24"
    assert subnets.take(16) == "10.129.0.0/16"


def test_a_range_rests_before_it_is_given_again() -> None:
    subnets = SubnetPool(("10.0.0.0/22",))
    first = subnets.take(24)
    assert first == "10.0.0.0/24"
    again = SubnetPool(("10.0.0.0/22",), subnets.cursor)
    assert [again.take(24) for _ in range(5)] == [
        "10.0.1.0/24",
        "10.0.2.0/24",
        "10.0.3.0/24",
        first,
        None,
    ]


def test_a_new_leader_goes_on_above_what_was_given_out() -> None:
    subnets = SubnetPool(("10.0.0.0/8",))
    subnets.hold("10.0.4.0/24", explicit=False)
    subnets.hold("10.200.0.0/16", explicit=True)
    assert subnets.take(24) == "10.0.5.0/24"


def test_a_range_is_free_if_it_is_in_a_pool_and_unused() -> None:
    subnets = SubnetPool(("10.0.0.0/8",))
    assert subnets.is_free("10.255.0.0/16")
    assert not subnets.is_free("11.0.0.0/16")
    subnets.hold("10.255.7.0/24", explicit=True)
    assert not subnets.is_free("10.255.0.0/16")


@given(
    st.lists(st.tuples(st.integers(0, 15), st.integers(24, 28)), max_size=12),
    st.integers(22, 28),
)
def test_what_is_given_overlaps_with_nothing(held: list[tuple[int, int]], prefix: int) -> None:
    subnets = SubnetPool(("10.0.0.0/22",))
    nets = []
    for place, width in held:
        net = ipaddress.IPv4Network((address_number("10.0.0.0") + place * 64, width), strict=False)
        subnets.hold(str(net), explicit=bool(place % 2))
        nets.append(net)
    while (text := subnets.take(prefix)) is not None:
        taken = ipaddress.IPv4Network(text)
        assert taken.subnet_of(ipaddress.IPv4Network("10.0.0.0/22"))
        assert not any(taken.overlaps(net) for net in nets)
        nets.append(taken)
    free = [
        net
        for net in ipaddress.IPv4Network("10.0.0.0/22").subnets(new_prefix=prefix)
        if not any(net.overlaps(other) for other in nets)
    ]
    assert not free
