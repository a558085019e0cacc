"""Keeps the VXLAN filter up to date, and sends the challenges; see `core.senders`."""

from __future__ import annotations

import contextlib
import logging
import secrets
import socket
from collections.abc import Collection

from skep.domain.base import NodeId
from skep.domain.messages.endpoints import NodeEntry
from skep.netproxy.kernel.host.core import vxlan_table
from skep.netproxy.kernel.host.core.senders import Senders
from skep.netproxy.kernel.host.core.vxlan_table import REJECTED, TOKEN_BYTES, VxlanFilter
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.kernel.nft.adapters import counter
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.nft.core.reader import UnexpectedRuleset

log = logging.getLogger(__name__)


class FilterManager:
    """Reconciler for the VXLAN filter of one node, which stays in effect when netproxy exits.

    Methods block, use the calling thread's namespace, and must not be called concurrently. They
    raise NftFailed or OSError. `has_networks` is whether an earlier process has set up the node's
    networks.
    """

    def __init__(self, nft: Nft, node: str, port: int, *, has_networks: bool) -> None:
        self._nft = nft
        self._port = port
        self.table = vxlan_table.table_of(node)
        listing = nft.read(self.table)
        verified: dict[str, str] = {}
        if listing is not None:
            with contextlib.suppress(UnexpectedRuleset, ValueError):
                verified.update(vxlan_table.read_pairs(listing, "verified"))
        # The previous process may have exited before it had verified the other nodes.
        is_open = listing is None or vxlan_table.is_open(listing)
        self._senders = Senders(verified, is_open=has_networks and is_open)
        self._is_inherited = listing is not None
        self._vnis: frozenset[int] = frozenset()
        self._current: VxlanFilter | None = None
        self._challenged: list[str] = []
        self.rejected = 0
        """The number of packets that were rejected since the table was last replaced."""

    @property
    def is_active(self) -> bool:
        """Whether this process has written the table."""
        return self._current is not None

    @property
    def open_reason(self) -> str:
        """Why the filter accepts packets from every address, or ""."""
        return self._senders.open_reason() if self._vnis else ""

    def apply(self, vnis: frozenset[int], nodes: Collection[NodeEntry] | None) -> None:
        """Accept packets with these VXLAN IDs only from `nodes`.

        `nodes` is None if they are unknown. The previous process's table is then left unchanged.
        """
        if nodes is not None:
            self._senders.set_nodes(nodes)
        elif self._is_inherited:
            return
        if not vnis and (self._vnis or self._is_inherited):
            self._nft.delete(self.table)
            self.forget()
        self._vnis, self._is_inherited = vnis, False
        self._write()

    def set_lost(self, node_ids: frozenset[NodeId]) -> None:
        """Set the nodes that the managers have lost, which are challenged when they return."""
        self._senders.set_lost(node_ids)

    def step(self, now: float) -> None:
        """Evaluate the previous challenges, and send the challenges that are due."""
        if not self._vnis:
            return
        before, self.rejected = self.rejected, counter.packets(self.table, REJECTED)
        if self.rejected > before:
            self._senders.request_recheck()
        finished, self._challenged = self._challenged, []
        if finished and (listing := self._nft.read(self.table)) is not None:
            sources = vxlan_table.read_pairs(listing, "responses")
            self._senders.record(now, {n: sources.get(str(i), "") for i, n in enumerate(finished)})
        due = self._senders.select_due(now)
        if finished or due:
            tokens = [secrets.token_bytes(TOKEN_BYTES) for _ in due]
            self._write(vxlan_table.challenge_lines(self.table, tokens))
            _send_challenges(dict(zip(due, tokens, strict=True)))
            self._challenged = due

    def exists(self) -> bool:
        """Return whether the table exists, if it is needed. This is cheaper than `differences`."""
        return not self._vnis or counter.exists(self.table, REJECTED)

    def differences(self) -> list[str]:
        """Describe how the table differs from the desired state."""
        if not self._vnis:
            return []
        listing = self._nft.read(self.table)
        if listing is not None and self._current and vxlan_table.matches(listing, self._current):
            return []
        self.forget()
        return [f"the VXLAN filter (table ip {self.table}) is missing or has been modified"]

    def forget(self) -> None:
        """Replace the whole table with the next change."""
        self._current, self._challenged = None, []

    def _write(self, extra_lines: Collection[str] = ()) -> None:
        if not self._vnis:
            return
        senders, reason = self._senders, self._senders.open_reason()
        verified = frozenset(senders.verified.items())
        desired = VxlanFilter(self._port, self._vnis, senders.addresses(), verified, bool(reason))
        before, self._current = self._current, None
        try:
            self._run(*vxlan_table.change(self.table, before, desired), *extra_lines)
        except NftFailed:
            if before is None:
                raise
            # Another process may have changed the table.
            self._run(*vxlan_table.change(self.table, None, desired), *extra_lines)
        self._current = desired
        if before is None or before.is_open != desired.is_open:
            log.info("vxlan=%s why=%r", "open" if reason else "filtered", reason)

    def _run(self, *lines: str) -> None:
        if lines:
            self._nft.run("\n".join(lines) + "\n")


def _send_challenges(tokens: dict[str, bytes]) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as sender:
        sender.setblocking(False)
        for address, token in tokens.items():
            # A challenge that cannot be sent counts as missed.
            with contextlib.suppress(OSError):
                # Binding keeps a token from following the default route.
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, HOST_INGRESS.encode())
                sender.sendto(vxlan_table.echo_request(token), (address, 0))
