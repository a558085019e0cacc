"""The nftables table that delays new connections until the ingress router has its routes.

Traefik listens before it has loaded its configuration, and responds with 404 until then. The table
drops the SYN-ACK packets from its ports, so TCP retries the handshake. Dropping SYN packets instead
would hide that the ports are closed if the router cannot start, and keep clients from trying
another node.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.netproxy.kernel.nft.core import writer

FAMILY = "inet"
# The kernel releases the ports after this time, in case netproxy has exited.
LIMIT_S = 60


def table_of(node: str) -> str:
    """Return the name of a node's table."""
    return writer.table_name("skep_router", node)


def build_script(node: str, ports: Iterable[int]) -> str:
    """Return the script that creates the table, replacing any existing one."""
    table = f"table {FAMILY} {table_of(node)}"
    elements = ", ".join(f"{port} timeout {LIMIT_S}s" for port in ports)
    return f"""\
{table} {{ }}
delete {table}
{table} {{
  set ports {{ type inet_service; flags timeout; elements = {{ {elements} }} }}
  chain output {{
    type filter hook output priority -10;
    tcp sport @ports tcp flags & (syn | ack) == syn | ack drop
  }}
}}
"""
