"""Preserves other processes' port reservations across restarts; see `core.reserved_ports`."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
from collections.abc import Iterable

from skep.domain.base import NodeId, Struct, decoder, encode
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.linux.port_holders import port_holders
from skep.netproxy.relay.core.protocol import Key
from skep.netproxy.relay.core.reserved_ports import ANY_HOST, ANY_HOST_6, HeldPort, ReservedPorts
from skep.runtime import quarantine
from skep.runtime.env import Env

log = logging.getLogger(__name__)

FILE, FORMAT = "reserved-ports", 1
# After this delay, the previous netproxy's sockets are closed, even if it was killed.
REPLACED_S = 10.0
PORT_IN_USE = "Address already in use"
PORT_KEPT = "kept free for a program of this node that had it before"


class SavedPorts(Struct, frozen=True, kw_only=True):
    """The on-disk format of the reserved ports."""

    format: int
    ports: tuple[HeldPort, ...] = ()


_decode = decoder(SavedPorts)


class PortReserver:
    """Detects ports in use by other processes, and persists the reservations.

    Create it at netproxy startup. The relay's sockets are owned by `owner_uid` if netproxy has
    permission to change their owner.
    """

    def __init__(self, env: Env, owner_uid: int, file: str = FILE) -> None:
        self._env = env
        self._file = file
        self._started_at = env.now()
        self._owner_uid = owner_uid if _can_chown_socket(owner_uid) else None
        # If the file is unreadable, processes that currently hold ports are detected again.
        saved = quarantine.load(env.disk, file, _decode)
        self._reserved = ReservedPorts(() if saved is None else saved.ports)

    def update(self, snapshot: ClusterSnapshot, node_id: NodeId) -> None:
        self._reserved.update(snapshot, node_id)

    def retain(self, used: Iterable[int], granted: Iterable[int]) -> None:
        self._reserved.retain(used, granted)

    def check(self, key: Key) -> str:
        """Update the reservations for an address, and return any conflict; see `conflict`.

        Call this before listening on the address.
        """
        self._reserved.add(key, self._foreign_hosts(key))
        return self.conflict(key)

    def conflict(self, key: Key) -> str:
        """Return an error message if an address is reserved, or "" if it is available."""
        if not self._reserved.is_reserved(key):
            return ""
        return PORT_IN_USE if self._foreign_hosts(key) else PORT_KEPT

    def record_failure(self, key: Key, error: OSError) -> str:
        """Record a failure to listen on an address, and return a human-readable reason."""
        if error.errno == errno.EADDRINUSE:
            self._reserved.add(key, self._foreign_hosts(key))
        return self.conflict(key) or error.strerror or str(error)

    async def save(self) -> None:
        """Write the reserved ports to disk if they changed."""
        if self._reserved.is_saved:
            return
        saved = SavedPorts(format=FORMAT, ports=self._reserved.ports)
        try:
            await self._env.disk.replace(self._file, encode(saved))
        except OSError as error:
            log.error("held_ports=unsaved why=%r", str(error))
        else:
            self._reserved.is_saved = True

    def _foreign_hosts(self, key: Key) -> list[str]:
        """Return the local addresses of other processes' sockets that conflict with `key`."""
        try:
            holders = port_holders(key.port, key.protocol)
        except (OSError, ValueError) as error:
            log.error("port=%d holder=unknown why=%r", key.port, str(error))
            return []
        own_uid = self._owner_uid
        if own_uid is None and self._env.now() < self._started_at + REPLACED_S:
            own_uid = os.geteuid()
        hosts = [holder.host for holder in holders if holder.uid != own_uid]
        anywhere = (ANY_HOST, ANY_HOST_6)
        return [host for host in hosts if key.host in anywhere or host in (key.host, *anywhere)]


def _can_chown_socket(uid: int) -> bool:
    with socket.socket() as sock, contextlib.suppress(OSError):
        os.fchown(sock.fileno(), uid, -1)
        return True
    return False
