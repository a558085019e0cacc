"""Tests for detecting third-party firewall rules that must see every connection."""

from __future__ import annotations

import json

from skep.netproxy.kernel.nft.core.firewall import foreign_tables


def test_only_third_party_ipv4_tables_are_considered() -> None:
    names = ("ip filter", "inet firewalld", "netdev early", "ip6 filter", "ip skep_n1")
    tables = [{"table": dict(zip(("family", "name"), n.split(), strict=True))} for n in names]
    assert foreign_tables(json.dumps({"nftables": tables})) == [*names[:3]]
