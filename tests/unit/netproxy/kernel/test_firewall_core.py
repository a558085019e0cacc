"""Which rules of other programs must see every connection."""

from __future__ import annotations

import json

import pytest

from skep.netproxy.kernel.nft.core.firewall import foreign_tables, rule_that_needs_all

FROM = {"match": {"op": "==", "left": {"payload": {"field": "saddr"}}, "right": "192.0.2.1"}}


def listed(hook: str, *statements: object) -> str:
    where = {"family": "ip", "table": "filter"}
    chain = {"chain": {**where, "name": "C", "hook": hook}}
    return json.dumps({"nftables": [chain, {"rule": {**where, "chain": "C", "expr": statements}}]})


def test_rules_that_treat_a_clients_connections_alike_need_not() -> None:
    state = {"xt": {"type": "match", "name": "conntrack"}}
    assert (
        rule_that_needs_all(listed("forward", FROM, state, {"counter": {}}, {"drop": None})) == ""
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
def test_others_must_unless_they_are_for_the_machine_itself(statement: object, word: str) -> None:
    found = rule_that_needs_all(listed("forward", FROM, statement))
    assert found == f"table ip filter, chain C uses {word}"
    assert rule_that_needs_all(listed("input", FROM, statement)) == ""


def test_only_other_programs_tables_for_ipv4_count() -> None:
    names = ("ip filter", "inet firewalld", "netdev early", "ip6 filter", "ip skep_n1")
    tables = [{"table": dict(zip(("family", "name"), n.split(), strict=True))} for n in names]
    assert foreign_tables(json.dumps({"nftables": tables})) == [*names[:3]]
