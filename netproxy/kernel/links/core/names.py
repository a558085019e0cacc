"""Names and tags of the kernel resources that Skep creates.

An interface's alias serves as its tag. It records the owning node and the interface's purpose, so
everything can be discovered without a state file. Interface names are opaque because they are too
short to hold IDs.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import ipaddress
import re

from skep.errors import Rejected

NAME_LIMIT = 15  # IFNAMSIZ minus the terminating NUL
OWNER = "skep"
# Matches IDs that are safe to use in tags and paths, because they contain no tag or path separator.
_PLAIN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")

# Name prefixes in a sandbox. The WireGuard device's name is derived from the node ID, because
# wireguard-go names its control socket after the device and that path is shared by all namespaces.
BRIDGE, VXLAN, TASK, EGRESS, INGRESS = "skb-", "skx-", "skt-", "ske-", "ski-"
WIREGUARD = "skw-"
# Names in the node's namespace. Only one node can use a namespace.
HOST_INGRESS, HOST_GATEWAY = "skep-ing", "skep-gw"
# The egress network, the only network that is local to the node.
GATEWAY_BRIDGE = "skg-gateway"
TASK_GATEWAY = "gw0"
# A MAC on an overlay network is this prefix followed by the IPv4 address.
MAC_PREFIX = b"\x02\x42"


def check_id(text: str, what: str) -> str:
    """Return `text` if it is safe to use in tags and paths. Raises Rejected otherwise."""
    if not _PLAIN.fullmatch(text):
        raise Rejected(
            f"invalid {what} {text!r} for the kernel data plane: must be 1 to 64 letters, digits, "
            "'_', '.' or '-', and must start with a letter, a digit or '_'"
        )
    return text


def interface_name(kind: str, *ids: str) -> str:
    """Return a deterministic interface name for the IDs that fits the kernel's length limit."""
    digest = hashlib.sha256("/".join(ids).encode()).digest()
    text = base64.b32encode(digest).decode().lower()
    return f"{kind}{text}"[:NAME_LIMIT]


def mac_of(address: str) -> str:
    """Return the MAC for an IPv4 address on any network. Raises Rejected.

    The MAC is derived from the address so that nodes do not need to exchange it.
    """
    try:
        packed = ipaddress.IPv4Address(address).packed
    except ValueError:
        raise Rejected(
            f"{address!r} is not an IPv4 address; overlay networks require IPv4"
        ) from None
    return (MAC_PREFIX + packed).hex(":")


def address_of(mac: str) -> str:
    """Return the IPv4 address that a MAC was derived from, or "" for any other MAC."""
    if not mac.startswith(f"{MAC_PREFIX.hex(':')}:"):
        return ""
    return str(ipaddress.IPv4Address(bytes.fromhex(mac[6:].replace(":", ""))))


# Cached because all peers of a network are revalidated whenever one changes.
@functools.lru_cache(maxsize=1 << 16)
def is_address(text: str) -> bool:
    """Return whether `text` is an IPv4 address in canonical form."""
    try:
        return str(ipaddress.IPv4Address(text)) == text
    except ValueError:
        return False


def check_address(address: str, subject: str) -> None:
    """Raise Rejected unless `address` is an IPv4 address."""
    if not is_address(address):
        raise Rejected(f"{subject}: {address!r} is not an IPv4 address")


def tag(node: str, **fields: str) -> str:
    """Return the alias that tags an interface as belonging to a node."""
    return ":".join((OWNER, node, *(f"{key}={value}" for key, value in fields.items())))


def parse_tag(alias: str, node: str) -> dict[str, str] | None:
    """Return the fields of a tag, or None if it does not belong to the node."""
    owner, _, rest = alias.partition(":")
    tag_node, *fields = rest.split(":")
    if (owner, tag_node) != (OWNER, node):
        return None
    return {key: value for key, _, value in (field.partition("=") for field in fields)}
