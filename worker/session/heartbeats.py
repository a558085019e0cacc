"""Sends the worker's heartbeats as datagrams; see `skep.domain.messages.heartbeats`.

Between sessions, heartbeats go to all managers. The next leader therefore knows that this worker is
alive even while it is busy registering other workers, and responds when it is ready to register
this one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial

from skep.domain.base import NodeId, SessionId
from skep.domain.messages.heartbeats import (
    HeartbeatDatagram,
    Sender,
    is_authentic,
    read_datagram,
    write_datagram,
)
from skep.runtime.env import DatagramSocket, Env

log = logging.getLogger(__name__)


class DatagramHeartbeats:
    """Sends heartbeats as datagrams.

    `on_ack` is called with the number of each acknowledged heartbeat, `on_invited` with the address
    of a leader that is ready for this worker, and `on_queued` while that leader is still busy.
    """

    def __init__(
        self,
        env: Env,
        node_id: NodeId,
        on_ack: Callable[[int], None],
        on_invited: Callable[[str], None],
        on_queued: Callable[[], None],
    ) -> None:
        self._env = env
        self._node_id = node_id
        self._on_ack = on_ack
        self._on_invited = on_invited
        self._on_queued = on_queued
        self._session_id = SessionId("")
        self._key = b""
        self._number = 0
        self._sender = Sender.WORKER
        self._is_queued = False
        self._sockets: dict[str, DatagramSocket] = {}
        self._task: asyncio.Task[None] | None = None

    def open(self, session_id: SessionId, key: bytes, address: str) -> None:
        """Start using datagrams for a session, if the leader supports them."""
        existing = self._sockets.pop(address, None) if key else None
        self.close()
        self._session_id, self._key, self._sender = session_id, key, Sender.WORKER
        if existing is not None:
            self._sockets[address] = existing
        elif key and self._env.datagrams is not None:
            self._task = self._env.spawn("heartbeats/open", self._connect((address,)))

    def send(self, number: int) -> None:
        """Send a heartbeat, unless the socket is not open yet."""
        self._number = number
        heartbeat = HeartbeatDatagram(
            sender=self._sender,
            session_id=self._session_id,
            node_id=self._node_id,
            number=number,
        )
        data = write_datagram(self._key, heartbeat) if self._sockets else b""
        for sock in self._sockets.values():
            sock.send(data)

    def seek(self, addresses: Iterable[str], period_s: float) -> None:
        """Send heartbeats to all managers until the next session starts."""
        self.close()
        self._sender, self._is_queued = Sender.SEEKER, False
        if self._key and self._env.datagrams is not None:
            self._task = self._env.spawn("heartbeats/seek", self._seek(tuple(addresses), period_s))

    def close(self) -> None:
        """Stop sending heartbeats and close the sockets."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        for sock in self._sockets.values():
            sock.close()
        self._sockets = {}

    async def _seek(self, addresses: tuple[str, ...], period_s: float) -> None:
        await self._connect(addresses)
        while True:
            self.send(self._number + 1)
            # Send more often than in a session until the next leader has queued this worker.
            await self._env.clock.sleep(period_s if self._is_queued else period_s / 2.0)

    async def _connect(self, addresses: tuple[str, ...]) -> None:
        assert self._env.datagrams is not None
        for address in addresses:
            try:
                receive = partial(self._received, address)
                self._sockets[address] = await self._env.datagrams.connect(address, receive)
            except OSError as error:
                log.info("heartbeats to=%s datagrams unavailable why=%s", address, error)

    def _received(self, address: str, data: bytes) -> None:
        response = read_datagram(data)
        if (
            response is None
            or response.session_id != self._session_id
            or not is_authentic(self._key, data)
        ):
            return
        match self._sender, response.sender:
            case Sender.SEEKER, Sender.LEADER:
                self._on_invited(address)
            case Sender.SEEKER, Sender.BUSY_LEADER:
                self._is_queued = True
                self._on_queued()
            case Sender.WORKER, Sender.LEADER:
                self._on_ack(response.number)
