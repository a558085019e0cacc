"""Helpers for generating nftables scripts: table names, and commands for map and set elements.

Protocols are written and read as numbers. To resolve protocol names, libnftables calls libc
functions that share a buffer across threads, and many namespaces are updated in parallel.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping

TCP, UDP = 6, 17
PROTOCOL_NUMBERS: Mapping[str, int] = {"tcp": TCP, "udp": UDP}
PROTOCOL_NAMES: Mapping[int, str] = {number: name for name, number in PROTOCOL_NUMBERS.items()}

STRAYS = "strays"
# Targets of the guard maps: `stray` drops untranslated packets, and `refuse` rejects connections.
GUARD_CHAINS = f"""\
  counter {STRAYS} {{ }}
  chain stray {{
    counter name {STRAYS} drop
  }}
  chain refuse {{
    meta l4proto {TCP} reject with tcp reset
    reject with icmp type port-unreachable
  }}
"""


def table_name(kind: str, node: str) -> str:
    """Return the name of one of a node's tables.

    `kind` distinguishes the node's tables within a namespace. Characters that nftables does not
    allow are hex-escaped.
    """
    assert node, "node must not be empty"
    safe = "".join(
        c if c.isascii() and (c.isalnum() or c in "-.") else f"_{ord(c):x}_" for c in node
    )
    return f"{kind}_{safe}"


def layout_mark(body: str) -> str:
    """Return the name of an empty chain that encodes a hash of the table definition.

    It lets Skep detect a table from another release and replace it entirely.
    """
    return f"layout_{hashlib.sha256(body.encode()).hexdigest()[:12]}"


def new_table(table: str, body: str) -> list[str]:
    """Return the commands that create a table, replacing any existing one."""
    return [
        f"table ip {table} {{ }}",
        f"delete table ip {table}",
        f"table ip {table} {{",
        body.rstrip("\n"),
        f"  chain {layout_mark(body)} {{ }}",
        "}",
    ]


def add_elements(table: str, name: str, elements: Iterable[str]) -> list[str]:
    """Return the commands that add elements to a map or set, if there are any."""
    text = ", ".join(elements)
    return [f"add element ip {table} {name} {{ {text} }}"] if text else []


def delete_elements(table: str, name: str, keys: Iterable[str]) -> list[str]:
    """Return the commands that delete elements from a map or set, if there are any."""
    text = ", ".join(keys)
    return [f"delete element ip {table} {name} {{ {text} }}"] if text else []


def verdict_lines(
    table: str, name: str, current: Mapping[str, str], desired: Mapping[str, str]
) -> list[str]:
    """Return the commands that update a verdict map. Both mappings are from key to chain."""
    old = [key for key in sorted(current) if desired.get(key) != current[key]]
    new = [key for key in sorted(desired) if current.get(key) != desired[key]]
    lines = delete_elements(table, name, old)
    return lines + add_elements(table, name, (f"{key} : goto {desired[key]}" for key in new))
