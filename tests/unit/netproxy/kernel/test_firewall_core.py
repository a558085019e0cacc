"""Tests for detecting third-party firewall rules that must see every connection."""

from __future__ import annotations

import json

import pytest

from skep.netproxy.kernel.nft.core.firewall import find_nonuniform_rule, foreign_tables

FROM = {"match": {"op": "==", "left": {"payload": {"field": "saddr"}}, "right": "192.0.2.1"}}


def nft_listing(hook: str, *statements: object) -> str:
    table = {"family": "ip", "table": "filter"}
    chain = {"chain": {**table, "name": "C", "hook": hook}}
    return json.dumps({"nftables": [chain, {"rule": {**table, "chain": "C", "expr": statements}}]})


def test_rules_that_treat_all_connections_of_a_client_alike_are_ignored() -> None:
    state = {"xt": {"type": "match", "name": "conntrack"}}
    assert (
        find_nonuniform_rule(nft_listing("forward", FROM, state, {"counter": {}}, {"drop": None}))
        == ""
    )


@pytest.mark.parametrize(
    ("statement", "word"),
    [
        ({"limit": {"rate": 5}}, "limit"),
        ({"ct count": {"val": 5}}, "ct count"),
        ({"log": None}, "log"),
        ({"of a later release": None}, "of a later release"),
        ({"xt": {"type": "match", "name": "hashlimit"}}, "hashlimit"),
        ({"xt": None}, "xt"),
        ({"match": {"op": "<", "left": {"numgen": {"mod": 2}}, "right": 1}}, "numgen"),
        ({"match": {"left": {"payload": {"protocol": "tcp", "field": "sport"}}}}, "sport"),
        ({"vmap": {"key": {"concat": [{"meta": {"key": "random"}}]}}}, "random"),
    ],
)
def test_per_connection_rules_are_detected_except_in_input_chains(
    statement: object, word: str
) -> None:
    reason = find_nonuniform_rule(nft_listing("forward", FROM, statement))
    assert reason == f"table ip filter, chain C uses {word}"
    assert find_nonuniform_rule(nft_listing("input", FROM, statement)) == ""


def test_only_third_party_ipv4_tables_are_considered() -> None:
    names = ("ip filter", "inet firewalld", "netdev early", "ip6 filter", "ip skep_n1")
    tables = [{"table": dict(zip(("family", "name"), n.split(), strict=True))} for n in names]
    assert foreign_tables(json.dumps({"nftables": tables})) == [*names[:3]]
