"""Describes the ports that are open on a public address. No port is ever left out."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.ports import format_ranges
from skep.domain.public_ports import PublicPort
from skep.domain.spec.service import Protocol
from skep.explain.text import join_names


def format_numbers(ports: Iterable[tuple[int, Protocol]]) -> str:
    """Format ports as in "80,8000-8009/tcp 53/udp"."""
    ports = tuple(ports)
    ranges = {kind: format_ranges(n for n, other in ports if other is kind) for kind in Protocol}
    return " ".join(f"{text}/{kind.value}" for kind, text in ranges.items() if text)


def format_public_ports(ports: Iterable[PublicPort]) -> str:
    """Format ports with their services, as in "80,443/tcp (ingress), 5432/tcp (shop_db)"."""
    by_service: dict[str, list[PublicPort]] = {}
    for item in ports:
        by_service.setdefault(item.service, []).append(item)
    return ", ".join(f"{_format_service(by_service[name])} ({name})" for name in sorted(by_service))


def describe_public_ports(ports: Sequence[PublicPort], others: Iterable[str] = ()) -> str:
    """List the ports that are open to everyone, followed by `others`, and the limited ports."""
    unlimited = (format_public_ports(item for item in ports if not item.is_limited), *others)
    lists = {
        "open on a public address": ", ".join(filter(None, unlimited)),
        "open only to the clients in --allow-published": format_public_ports(
            item for item in ports if item.is_limited
        ),
    }
    return "; ".join(f"{title}: {text}" for title, text in lists.items() if text)


def _format_service(items: list[PublicPort]) -> str:
    ports = [item.port for item in items]
    fixed = format_numbers((port.published, port.protocol) for port in ports if port.published)
    dynamic = format_numbers((port.target, port.protocol) for port in ports if not port.published)
    return " and ".join(filter(None, (fixed, dynamic and f"an assigned port for {dynamic}")))


def describe_databases(ports: Sequence[PublicPort]) -> str:
    """Describe the risk in publishing the ports of databases, and how to avoid it."""
    products = join_names(sorted({item.database for item in ports}))
    port = ports[0].port
    mapping = f"{port.published or ''}:{port.target}"
    return (
        f"anyone can connect to {products} at {format_public_ports(ports)}, because a node has a "
        "public address, and rules such as 'ufw deny' do not apply to published ports; services on "
        f"the same network need no published port, so remove it, or publish 127.0.0.1:{mapping} "
        f"for the nodes only, or 0.0.0.0:{mapping} for everyone"
    )
