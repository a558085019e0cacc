"""Tests for the nftables scripts generated for virtual IPs."""

from __future__ import annotations

from skep.netproxy.kernel.nft.core.round_robin import MAP_TYPES
from skep.netproxy.kernel.vips.core import nft_table
from skep.netproxy.kernel.vips.core.nft_table import VipTable

BODY = nft_table.body_of(MAP_TYPES[0])
EMPTY = nft_table.change("n1", BODY, None, {}).after


def test_vips_are_added_changed_emptied_and_removed_in_one_transaction() -> None:
    first = nft_table.change(
        "n1", BODY, EMPTY, {"10.0.1.2": ("10.0.1.11",), "10.0.1.3": ("10.0.1.12",), "10.0.1.4": ()}
    )
    assert first.touched == ("10.0.1.2", "10.0.1.3", "10.0.1.4")
    assert (
        first.script
        == """\
add element ip skepvip_n1 backends { 0 : 10.0.1.11, 8192 : 10.0.1.12 }
add chain ip skepvip_n1 vip_10_0_1_2
add chain ip skepvip_n1 vip_10_0_1_3
add rule ip skepvip_n1 vip_10_0_1_2 counter name flows meta l4proto 17 counter name udp_flows
add rule ip skepvip_n1 vip_10_0_1_2 dnat to numgen inc mod 1 offset 0 map @backends
add rule ip skepvip_n1 vip_10_0_1_3 counter name flows meta l4proto 17 counter name udp_flows
add rule ip skepvip_n1 vip_10_0_1_3 dnat to numgen inc mod 1 offset 8192 map @backends
add element ip skepvip_n1 vips { 10.0.1.2 : goto vip_10_0_1_2, 10.0.1.3 : goto vip_10_0_1_3 }
add element ip skepvip_n1 guard { 10.0.1.2 : goto stray, 10.0.1.3 : goto stray, \
10.0.1.4 : goto refuse }
"""
    )
    second = nft_table.change(
        "n1",
        BODY,
        first.after,
        {"10.0.1.2": ("10.0.1.11", "10.0.1.13"), "10.0.1.3": (), "10.0.1.4": None},
    )
    assert second.touched == ("10.0.1.2", "10.0.1.3", "10.0.1.4")
    assert (
        second.script
        == """\
add element ip skepvip_n1 backends { 4096 : 10.0.1.11, 4097 : 10.0.1.13 }
flush chain ip skepvip_n1 vip_10_0_1_2
add rule ip skepvip_n1 vip_10_0_1_2 counter name flows meta l4proto 17 counter name udp_flows
add rule ip skepvip_n1 vip_10_0_1_2 dnat to numgen inc mod 2 offset 4096 map @backends
delete element ip skepvip_n1 vips { 10.0.1.3 }
delete element ip skepvip_n1 guard { 10.0.1.3, 10.0.1.4 }
add element ip skepvip_n1 guard { 10.0.1.3 : goto refuse }
delete chain ip skepvip_n1 vip_10_0_1_3
"""
    )
    second.after.check_invariants()
    assert second.after.vips() == {"10.0.1.2": ("10.0.1.11", "10.0.1.13"), "10.0.1.3": ()}


def test_unchanged_state_produces_empty_script() -> None:
    desired = {"10.0.1.2": ("10.0.1.11", "10.0.1.12"), "10.0.1.4": ()}
    current = nft_table.change("n1", BODY, EMPTY, desired).after
    other_order = {"10.0.1.4": (), "10.0.1.2": ("10.0.1.12", "10.0.1.11")}
    assert nft_table.change("n1", BODY, current, other_order) == nft_table.Change("", current)


def test_empty_table_has_no_vips() -> None:
    assert VipTable() == EMPTY
    assert EMPTY.vips() == {}
