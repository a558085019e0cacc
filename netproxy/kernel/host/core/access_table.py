"""The nftables table that limits who may connect to published ports, over IPv4 and IPv6.

It precedes address translation, so one rule covers the ports that the kernel forwards, those that
the relay serves, and those of sleeping services. It checks every packet of a client. The BPF fast
path depends on some of them passing, so a new limit also interrupts the connections that it caches.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.spec.service import WILDCARDS
from skep.netproxy.kernel.links.core.names import HOST_GATEWAY, HOST_INGRESS
from skep.netproxy.kernel.nft.core import writer
from skep.netproxy.relay.core.protocol import Key

FAMILY = "inet"
DROPPED = "dropped"
# Tasks with `network_mode: bridge` are on their engine's default bridge.
_TRUSTED = ", ".join(
    f'"{name}"' for name in ("lo", HOST_GATEWAY, HOST_INGRESS, "docker0", "podman0")
)
_PORT = "meta l4proto . th dport"
_PORT_SETS = ("any_4", "any_6", "single_4", "single_6")

_BODY = f"""\
  counter {DROPPED} {{ }}
  set sources_4 {{ type ipv4_addr; flags interval; }}
  set sources_6 {{ type ipv6_addr; flags interval; }}
  set any_4 {{ type inet_proto . inet_service; }}
  set any_6 {{ type inet_proto . inet_service; }}
  set single_4 {{ type ipv4_addr . inet_proto . inet_service; }}
  set single_6 {{ type ipv6_addr . inet_proto . inet_service; }}
  chain limited {{
    iifname {{ {_TRUSTED} }} accept
    ip saddr @sources_4 accept
    ip6 saddr @sources_6 accept
    ct direction reply accept
    fib daddr type unicast accept
    counter name {DROPPED} drop
  }}
  chain prerouting {{
    type filter hook prerouting priority -110
    meta nfproto ipv4 {_PORT} @any_4 goto limited
    meta nfproto ipv6 {_PORT} @any_6 goto limited
    ip daddr . {_PORT} @single_4 goto limited
    ip6 daddr . {_PORT} @single_6 goto limited
  }}
"""


def table_of(node: str) -> str:
    """Return the name of a node's table."""
    return writer.table_name("skep_access", node)


def table_lines(table: str, sources: Iterable[str]) -> Iterator[str]:
    """Yield the commands that replace the table with one that has no ports.

    The `sources` are networks that do not overlap.
    """
    yield f"table {FAMILY} {table} {{ }}"
    yield f"delete table {FAMILY} {table}"
    yield f"table {FAMILY} {table} {{\n{_BODY}}}"
    yield from _add_elements(table, ((f"sources_{_version(text)}", text) for text in sources))


def port_lines(table: str, keys: Iterable[Key]) -> Iterator[str]:
    """Yield the commands that replace the limited ports."""
    yield from (f"flush set {FAMILY} {table} {name}" for name in _PORT_SETS)
    yield from _add_elements(table, map(_element_of, sorted(keys)))


def _element_of(key: Key) -> tuple[str, str]:
    port = f"{writer.PROTOCOL_NUMBERS[key.protocol]} . {key.port}"
    if key.host in WILDCARDS:
        return f"any_{_version(key.host)}", port
    host = key.host.partition("%")[0]
    return f"single_{_version(host)}", f"{host} . {port}"


def _add_elements(table: str, elements: Iterable[tuple[str, str]]) -> Iterator[str]:
    by_set: dict[str, list[str]] = {}
    for name, element in elements:
        by_set.setdefault(name, []).append(element)
    for name, texts in by_set.items():
        yield f"add element {FAMILY} {table} {name} {{ {', '.join(texts)} }}"


def _version(address: str) -> int:
    return 6 if ":" in address else 4
