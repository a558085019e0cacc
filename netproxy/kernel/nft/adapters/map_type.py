"""Finds out how this machine's libnftables must be given the map of backends, which has numbers as
keys.

The kernel draws numbers in the machine's byte order. libnftables 1.1.7 writes the keys of a map
declared by `typeof numgen` in network order, without an error, and only the number 0 is ever found;
1.0.6 refuses the other declaration. So one element is written in a new namespace, and read back
from the kernel.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterator

from skep.errors import Rejected
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.nft.core.reader import Unfamiliar
from skep.netproxy.kernel.nft.core.round_robin import MAP_TYPES, Drawn, map_of, read_backends
from skep.netproxy.linux.netlink import (
    HEADER_BYTES,
    NETLINK_NETFILTER,
    Netlink,
    attribute,
    attributes,
    message,
)
from skep.netproxy.linux.netns import run_in_new

_GET_ELEMENTS = 10 << 8 | 13  # NFNL_SUBSYS_NFTABLES, NFT_MSG_GETSETELEM
_FAMILY = struct.pack("=BBH", 2, 0, 0)  # IPv4
_TABLE, _SET, _ELEMENTS = 1, 2, 3  # NFTA_SET_ELEM_LIST_*
_KEY, _VALUE = 1, 1  # NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE

_PROBE = "skep-probe"
_NUMBER, _ADDRESS = 8193, "192.0.2.1"


@functools.cache
def map_type() -> str:
    """The one of `MAP_TYPES` that works here. Blocks for some 50 ms, the first time.

    Raises OSError, and Rejected if libnftables is missing or none works.
    """
    nft = Nft()
    for declared in MAP_TYPES:
        if run_in_new(functools.partial(_works, nft, declared)):
            return declared
    raise Rejected("this version of libnftables stores maps of numbers in no way that works")


def _works(nft: Nft, declared: str) -> bool:
    """Whether a number is stored as the kernel draws it, and listed as it was written."""
    lines = (
        f"table ip {_PROBE} {{",
        f"{map_of(declared)}  chain drawing {{ }}",
        "}",
        f"add element ip {_PROBE} backends {{ {_NUMBER} : {_ADDRESS} }}",
        f"add rule ip {_PROBE} drawing {Drawn(_NUMBER, 1).rule()}",
    )
    try:
        nft.run("\n".join(lines) + "\n")
        listing = nft.read(_PROBE)
        assert listing is not None, "it was made just now"
        is_listed = read_backends(listing.elements["backends"]) == {_NUMBER: _ADDRESS}
    except (NftFailed, Unfamiliar):
        return False
    return is_listed and list(_stored_keys()) == [struct.pack("=I", _NUMBER)]


def _stored_keys() -> Iterator[bytes]:
    """The keys of the map, as the kernel compares them."""
    texts = ((_TABLE, _PROBE), (_SET, "backends"))
    asked = b"".join(attribute(number, text.encode() + b"\0") for number, text in texts)
    netlink = Netlink(NETLINK_NETFILTER)
    try:
        answers = netlink.dump(message(_GET_ELEMENTS, 0, _FAMILY, asked))
    finally:
        netlink.close()
    for answer in answers:
        listed = dict(attributes(answer[HEADER_BYTES + len(_FAMILY) :]))[_ELEMENTS]
        for _, element in attributes(listed):
            yield dict(attributes(dict(attributes(element))[_KEY]))[_VALUE]
