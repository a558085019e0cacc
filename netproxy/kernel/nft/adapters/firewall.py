"""Inspects third-party nftables rules whenever the ruleset changes; see `core.firewall`."""

from __future__ import annotations

import socket
import struct

import msgspec

from skep.netproxy.kernel.nft.adapters.legacy import has_legacy_rules
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.nft.core.firewall import find_nonuniform_rule, foreign_tables
from skep.netproxy.linux.netlink import (
    HEADER_BYTES,
    NETLINK_NETFILTER,
    Netlink,
    attributes,
    message,
)

# linux/netfilter/nf_tables.h: NFT_MSG_GETGEN and NFTA_GEN_ID
_GET_GENERATION, _GENERATION = 10 << 8 | 16, 1
_FAMILY = struct.pack("=BBH", socket.AF_UNSPEC, 0, 0)


class Firewall:
    """The firewall of the calling thread's namespace. All calls must use the same namespace."""

    def __init__(self, nft: Nft) -> None:
        self._nft = nft
        self._cached: tuple[bytes, str] | None = None

    def tracking_reason(self) -> str:
        """Return the reason the firewall requires connection tracking, or "" if it does not.

        Tracking is required if a rule must inspect every forwarded connection. This call blocks,
        and raises OSError on failure.
        """
        if has_legacy_rules():
            return "cannot read iptables-legacy rules"
        generation = _generation()
        if self._cached is None or self._cached[0] != generation:
            try:
                self._cached = generation, self._read()
            except (NftFailed, ValueError, LookupError, msgspec.DecodeError) as error:
                self._cached = generation, f"failed to read firewall rules: {error}"
        return self._cached[1]

    def _read(self) -> str:
        tables = foreign_tables(self._nft.run("list tables"))
        listings = (self._nft.run(f"list table {table}", terse=True) for table in tables)
        return next(filter(None, map(find_nonuniform_rule, listings)), "")


def _generation() -> bytes:
    """Return the ruleset generation, which changes with every nftables transaction."""
    with Netlink(NETLINK_NETFILTER) as netlink:
        response = netlink.get(message(_GET_GENERATION, 0, _FAMILY)) or b""
    return dict(attributes(response[HEADER_BYTES + len(_FAMILY) :]))[_GENERATION]
