"""Detects which backend map declaration works with the installed libnftables.

The map has integer keys, which the kernel generates in host byte order. libnftables 1.1.7 silently
writes the keys of a map declared with `typeof numgen` in network byte order, so only key 0 ever
matches. Version 1.0.6 rejects the alternative declaration. To find out which works, this module
writes one element in a new namespace and reads it back from the kernel.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterator

from skep.errors import Rejected
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.nft.core.reader import UnexpectedRuleset
from skep.netproxy.kernel.nft.core.round_robin import MAP_TYPES, NumgenRange, map_of, read_backends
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
    """Return the entry of `MAP_TYPES` that works on this host.

    The first call blocks for about 50 ms.

    Raises:
        Rejected: libnftables is not installed, or no declaration works.
        OSError: A system call failed.
    """
    nft = Nft()
    for declaration in MAP_TYPES:
        if run_in_new(functools.partial(_works, nft, declaration)):
            return declaration
    raise Rejected(
        "unsupported libnftables version: maps with integer keys are not stored correctly"
    )


def _works(nft: Nft, declaration: str) -> bool:
    """Return whether a key is stored in host byte order and listed unchanged."""
    lines = (
        f"table ip {_PROBE} {{",
        f"{map_of(declaration)}  chain drawing {{ }}",
        "}",
        f"add element ip {_PROBE} backends {{ {_NUMBER} : {_ADDRESS} }}",
        f"add rule ip {_PROBE} drawing {NumgenRange(_NUMBER, 1).rule()}",
    )
    try:
        nft.run("\n".join(lines) + "\n")
        listing = nft.read(_PROBE)
        assert listing is not None, "the probe table was just created"
        is_listed = read_backends(listing.elements["backends"]) == {_NUMBER: _ADDRESS}
    except (NftFailed, UnexpectedRuleset):
        return False
    return is_listed and list(_stored_keys()) == [struct.pack("=I", _NUMBER)]


def _stored_keys() -> Iterator[bytes]:
    """Yield the raw keys of the probe map, as stored in the kernel."""
    texts = ((_TABLE, _PROBE), (_SET, "backends"))
    query = b"".join(attribute(number, text.encode() + b"\0") for number, text in texts)
    netlink = Netlink(NETLINK_NETFILTER)
    try:
        responses = netlink.dump(message(_GET_ELEMENTS, 0, _FAMILY, query))
    finally:
        netlink.close()
    for response in responses:
        elements = dict(attributes(response[HEADER_BYTES + len(_FAMILY) :]))[_ELEMENTS]
        for _, element in attributes(elements):
            yield dict(attributes(dict(attributes(element))[_KEY]))[_VALUE]
