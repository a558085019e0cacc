"""Names and tags of what Skep makes in the kernel.

An interface's alias is its tag: it says which node made it and what for, so that everything can be
found without a file. Interface names carry no meaning, since they are too short for ids.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import ipaddress
import re

from skep.errors import Rejected

NAME_LIMIT = 15  # the kernel's IFNAMSIZ, less its final zero
OWNER = "skep"
# Tags and paths can contain this: it has no separator of either.
_PLAIN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")

# First characters of names in a sandbox. The WireGuard device's is made of its node's id:
# wireguard-go serves it at a path that has its name, for all namespaces of the machine.
BRIDGE, VXLAN, TASK, EGRESS, INGRESS = "skb-", "skx-", "skt-", "ske-", "ski-"
WIREGUARD = "skw-"
# Names in the node's own namespace, where there is one node.
HOST_INGRESS, HOST_GATEWAY = "skep-ing", "skep-gw"
# The one network that is not the cluster's but the node's: the tasks' way out.
GATEWAY_BRIDGE = "skg-gateway"
TASK_GATEWAY = "gw0"
# A MAC on an overlay network is this, and the address.
MAC_PREFIX = b"\x02\x42"


def check_id(text: str, what: str) -> str:
    """The same text, if tags and paths can contain it; raises Rejected."""
    if not _PLAIN.fullmatch(text):
        raise Rejected(
            f"{text!r} can't name {what} in the kernel data plane: use 1 to 64 letters, digits, "
            f"'_', '.' and '-', the first of them a letter, a digit or '_'"
        )
    return text


def interface_name(kind: str, *ids: str) -> str:
    """A name of the kernel's length that stays the same for the same ids."""
    digest = hashlib.sha256("/".join(ids).encode()).digest()
    text = base64.b32encode(digest).decode().lower()
    return f"{kind}{text}"[:NAME_LIMIT]


def mac_of(address: str) -> str:
    """The MAC of an IPv4 address on every network; raises Rejected.

    It is computed, so that nodes need not exchange it.
    """
    try:
        packed = ipaddress.IPv4Address(address).packed
    except ValueError:
        raise Rejected(f"{address!r} is no IPv4 address, which overlay networks need") from None
    return (MAC_PREFIX + packed).hex(":")


def address_of(mac: str) -> str:
    """The IPv4 address that a MAC was made from; "" for any other MAC."""
    if not mac.startswith(f"{MAC_PREFIX.hex(':')}:"):
        return ""
    return str(ipaddress.IPv4Address(bytes.fromhex(mac[6:].replace(":", ""))))


# All peers of a network are checked again with each change of one of them.
@functools.lru_cache(maxsize=1 << 16)
def is_address(text: str) -> bool:
    """Whether it is an IPv4 address in its one plain form."""
    try:
        return str(ipaddress.IPv4Address(text)) == text
    except ValueError:
        return False


def check_address(address: str, where: str) -> None:
    """Raises Rejected for anything but an IPv4 address."""
    if not is_address(address):
        raise Rejected(f"{where}: {address!r} is no IPv4 address")


def tag(node: str, **fields: str) -> str:
    """The alias of an interface of that node."""
    return ":".join((OWNER, node, *(f"{key}={value}" for key, value in fields.items())))


def parse_tag(alias: str, node: str) -> dict[str, str] | None:
    """The fields of a tag; None if it is not one of that node."""
    owner, _, rest = alias.partition(":")
    whose, *fields = rest.split(":")
    if (owner, whose) != (OWNER, node):
        return None
    return {key: value for key, _, value in (field.partition("=") for field in fields)}
