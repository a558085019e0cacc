"""Validates the path reports of netproxies before they are forwarded to the leader."""

from __future__ import annotations

import ipaddress

from skep.domain.base import replace
from skep.domain.rows.datapaths import PathReport, PathResult
from skep.domain.rows.nodes import Node
from skep.manager.database.store.core.tables import View

RTT_LIMIT_MS = 10_000
# RFC 1918, and carrier-grade NAT.
_PRIVATE = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10")
_PRIVATE_NETWORKS = tuple(map(ipaddress.ip_network, _PRIVATE))


def sanitize_report(view: View, report: PathReport) -> PathReport:
    """Return a report without the entries that cannot be true."""

    def sanitize(results: tuple[PathResult, ...]) -> tuple[PathResult, ...]:
        return tuple(
            replace(
                result,
                port=result.port if 0 < result.port < 65536 else 0,
                loss_percent=min(max(result.loss_percent, 0), 100),
                rtt_ms=min(max(result.rtt_ms, 0), RTT_LIMIT_MS),
            )
            for result in results
            if view.get(Node, result.peer_id) is not None
        )

    return PathReport(
        failures=tuple(item for item in sanitize(report.failures) if item.state.is_impaired),
        unlisted=min(max(report.unlisted, 0), view.count(Node)),
        relays=sanitize(report.relays),
    )


def is_behind_nat(advertised: str, source: str) -> bool:
    """Return whether a node that advertises a private address connects from a public address."""
    if advertised == source:
        return False
    try:
        addresses = ipaddress.IPv4Address(advertised), ipaddress.IPv4Address(source)
    except ValueError:
        return False
    is_private = [any(ip in network for network in _PRIVATE_NETWORKS) for ip in addresses]
    return is_private == [True, False] and not addresses[1].is_loopback
