"""Finds the third-party firewall tables in a ruleset."""

from __future__ import annotations

from skep.netproxy.kernel.nft.core.reader import items_of


def foreign_tables(listing: str) -> list[str]:
    """Return the family and name of each third-party table that IPv4 packets can traverse.

    Raises the same errors as `read_listing`.
    """
    return [
        f"{body['family']} {body['name']}"
        for kind, body in items_of(listing)
        if kind == "table"
        and body["family"] in ("ip", "inet", "netdev")
        and not body["name"].startswith("skep_")
    ]
