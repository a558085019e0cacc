"""Keeps the ports of other programs free while these are away; see `core.reserved_ports`."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
from collections.abc import Iterable

from skep.domain.base import NodeId, Struct, decoder, encode
from skep.domain.wire_text import PORT_IN_USE, PORT_KEPT
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.linux.portholders import port_holders
from skep.netproxy.relay.core.protocol import Key
from skep.netproxy.relay.core.reserved_ports import ANY_HOST, ANY_HOST_6, HeldPort, HeldPorts
from skep.runtime import quarantine
from skep.runtime.env import Env

log = logging.getLogger(__name__)

FILE, FORMAT = "held-ports", 1
# The netproxy that this one replaces has closed its sockets by then, even if it was killed.
REPLACED_S = 10.0


class SavedPorts(Struct, frozen=True, kw_only=True):
    """The file."""

    format: int
    ports: tuple[HeldPort, ...] = ()


_decode = decoder(SavedPorts)


class PortKeeper:
    """Must be created at the start of a netproxy. Its sockets belong to `owner_uid`, if it may
    give them away."""

    def __init__(self, env: Env, owner_uid: int, file: str = FILE) -> None:
        self._env = env
        self._file = file
        self._began_at = env.now()
        self._owner_uid = owner_uid if _may_give(owner_uid) else None
        # Without a readable record, programs that hold their ports now are noticed again.
        saved = quarantine.load(env.disk, file, _decode)
        self._held = HeldPorts(() if saved is None else saved.ports)

    def update(self, snapshot: ClusterSnapshot, node_id: NodeId) -> None:
        self._held.update(snapshot, node_id)

    def keep(self, used: Iterable[int], given: Iterable[int]) -> None:
        self._held.keep(used, given)

    def look(self, key: Key) -> str:
        """Like `obstacle`, for an address at which a program of Skep is about to listen."""
        self._held.add(key, self._others(key))
        return self.obstacle(key)

    def obstacle(self, key: Key) -> str:
        """Why an address is left to another program; "" if it may be listened on."""
        if not self._held.is_held(key):
            return ""
        return PORT_IN_USE if self._others(key) else PORT_KEPT

    def failed(self, key: Key, error: OSError) -> str:
        """An address could not be listened on; returns why, for a person."""
        if error.errno == errno.EADDRINUSE:
            self._held.add(key, self._others(key))
        return self.obstacle(key) or error.strerror or str(error)

    async def save(self) -> None:
        """Write the ports to disk, if they have changed."""
        if self._held.is_saved:
            return
        saved = SavedPorts(format=FORMAT, ports=self._held.ports)
        try:
            await self._env.disk.replace(self._file, encode(saved))
        except OSError as error:
            log.error("held_ports=unsaved why=%r", str(error))
        else:
            self._held.is_saved = True

    def _others(self, key: Key) -> list[str]:
        """Where programs but netproxy listen that may keep others from an address."""
        try:
            holders = port_holders(key.port, key.protocol)
        except (OSError, ValueError) as error:
            log.error("port=%d holder=unknown why=%r", key.port, str(error))
            return []
        own_uid = self._owner_uid
        if own_uid is None and self._env.now() < self._began_at + REPLACED_S:
            own_uid = os.geteuid()
        hosts = [each.host for each in holders if each.uid != own_uid]
        anywhere = (ANY_HOST, ANY_HOST_6)
        return [host for host in hosts if key.host in anywhere or host in (key.host, *anywhere)]


def _may_give(uid: int) -> bool:
    with socket.socket() as tried, contextlib.suppress(OSError):
        os.fchown(tried.fileno(), uid, -1)
        return True
    return False
