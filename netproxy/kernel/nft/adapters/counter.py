"""Reads named nftables counters and the names of tables directly over netlink.

libnftables would first load all rules and elements in the namespace, which takes 17 ms of CPU with
a thousand virtual IPs, and every update starts by reading a counter. The netlink message is small
and has a fixed format (linux/netfilter/nf_tables.h).
"""

from __future__ import annotations

import struct

from skep.netproxy.linux.netlink import (
    HEADER_BYTES,
    NETLINK_NETFILTER,
    Netlink,
    attribute,
    attributes,
    message,
)

_GET_OBJECT = 10 << 8 | 19  # NFNL_SUBSYS_NFTABLES, NFT_MSG_GETOBJ
_GET_TABLE, _TABLE_NAME = 10 << 8 | 1, 1  # NFT_MSG_GETTABLE, NFTA_TABLE_NAME
INET, _IPV4 = (struct.pack("=BBH", family, 0, 0) for family in (1, 2))  # NFPROTO_*
_COUNTER = struct.pack("!I", 1)  # NFT_OBJECT_COUNTER
_TABLE, _NAME, _TYPE, _DATA = 1, 2, 3, 4  # NFTA_OBJ_*
_PACKETS = 2  # NFTA_COUNTER_PACKETS


def packets(table: str, counter: str) -> int:
    """Return a counter's packet count, or 0 if the counter does not exist.

    Operates on the calling thread's namespace. Raises OSError.
    """
    response = _get(table, counter)
    if response is None:
        return 0
    data = dict(attributes(response[HEADER_BYTES + len(_IPV4) :])).get(_DATA, b"")
    return int.from_bytes(dict(attributes(data)).get(_PACKETS, b""), "big")


def exists(table: str, counter: str, family: bytes = _IPV4) -> bool:
    """Return whether a counter exists in the calling thread's namespace. Raises OSError."""
    return _get(table, counter, family) is not None


def list_tables() -> frozenset[bytes]:
    """Return the names of the IPv4 tables in the calling thread's namespace. Raises OSError."""
    with Netlink(NETLINK_NETFILTER) as netlink:
        responses = netlink.dump(message(_GET_TABLE, 0, _IPV4))
    tables = (dict(attributes(response[HEADER_BYTES + len(_IPV4) :])) for response in responses)
    return frozenset(table[_TABLE_NAME].rstrip(b"\0") for table in tables)


def _get(table: str, counter: str, family: bytes = _IPV4) -> bytes | None:
    texts = ((_TABLE, table), (_NAME, counter))
    query = b"".join(attribute(number, text.encode() + b"\0") for number, text in texts)
    with Netlink(NETLINK_NETFILTER) as netlink:
        return netlink.get(message(_GET_OBJECT, 0, family, query + attribute(_TYPE, _COUNTER)))
