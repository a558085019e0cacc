"""A simulated netproxy, which follows the endpoint stream but holds no endpoints.

Path reports are sent only when a path fails, so a healthy netproxy never sends one.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import Any

import msgspec

from skep.api import codec
from skep.domain.address import KnownManagers
from skep.domain.base import ClusterId, NodeId, Struct
from skep.domain.messages.endpoints import (
    ENDPOINT_FORMAT,
    Diagnosis,
    FollowRequest,
    NetproxyApplied,
    NetproxyMessage,
    NetworkQuery,
)
from skep.domain.rows.positions import StatePosition
from skep.errors import CallError, StreamBroken
from skep.netproxy.endpoint_watcher.actor import FOLLOW_METHOD
from skep.netproxy.endpoint_watcher.core import selector
from skep.runtime.env import Env, Stream, Timer


class _Router(Struct, frozen=True, kw_only=True):
    is_local: bool = True


class _Skipped(Struct, frozen=True, kw_only=True):
    """A message of which only the presence matters."""


class Envelope(Struct, frozen=True, kw_only=True):
    """The fields of an `EndpointUpdate` that determine a netproxy's response."""

    from_version: int
    version: int
    is_complete: bool = False
    is_partial: bool = False
    query: NetworkQuery | None = None
    managers: tuple[str, ...] = ()
    router: _Router | None = None
    lost: _Skipped | None = None
    suspects: _Skipped | None = None
    position: StatePosition | None = None
    is_keepalive: bool = False


_DECODER = msgspec.msgpack.Decoder(Envelope)


@dataclass
class Traffic:
    """What the endpoint streams of all simulated netproxies have received."""

    frames: int = 0
    size_bytes: int = 0
    streams: int = 0
    """Number of streams that were opened."""


class SimulatedNetproxy:
    """Selects managers like a real netproxy, and applies every update instantly."""

    def __init__(
        self, env: Env, ids: tuple[ClusterId, NodeId], address: str, managers: tuple[str, ...]
    ) -> None:
        self.traffic = Traffic()
        self.is_synced = False
        """Whether the current stream has delivered an update."""
        self._env = env
        self._cluster_id, self._node_id = ids
        self._address = address
        self._instance_id = env.ids.new_id()
        self._selector = selector.ManagerSelector(KnownManagers(managers), env.fork_rng("netproxy"))
        self._version, self._position = 0, StatePosition()
        self._needs_full_sync = self._has_router = False
        self._receiver: asyncio.Task[None] | None = None
        self._timer: Timer | None = None

    def start(self) -> None:
        """Connect to a manager."""
        self._on_deadline()

    def stop(self) -> None:
        """Stop following the managers."""
        for work in (self._receiver, self._timer):
            if work is not None:
                work.cancel()

    def _follow_request(self) -> FollowRequest:
        fields: dict[str, Any] = {
            "format": ENDPOINT_FORMAT,
            "cluster_id": self._cluster_id,
            "node_id": self._node_id,
            "applied_version": 0 if self._needs_full_sync else self._version,
            "instance_id": self._instance_id,
            "address": self._address,
            "position": self._position,
            "has_labels": self._has_router,
            "obeys_port_access": True,
            "accepts_changes": True,
        }
        # An earlier build also runs this file, and does not have every field.
        known = fields.keys() & FollowRequest.__struct_fields__
        return FollowRequest(**{name: fields[name] for name in known})

    def _on_deadline(self) -> None:
        self._step(selector.DeadlineReached(self._env.now()))

    def _step(self, event: selector.Event) -> None:
        for effect in self._selector.step(event):
            match effect:
                case selector.Dial(number, address):
                    self._receiver = self._env.spawn("netproxy", self._follow(number, address))
                case selector.CloseStream():
                    self.is_synced = False
                    self.stop()
                case selector.SetDeadline(at):
                    self._timer = self._env.clock.call_at(at, self._on_deadline)

    async def _follow(self, number: int, address: str) -> None:
        channel = self._env.transport.channel(address)
        try:
            with contextlib.suppress(CallError, StreamBroken):
                stream = await channel.open(
                    FOLLOW_METHOD, deadline_s=self._selector.dial_deadline_s
                )
                try:
                    await self._receive(number, stream)
                finally:
                    await stream.close()
        finally:
            await channel.close()
        self._step(selector.StreamFailed(self._env.now(), number, "closed"))

    async def _receive(self, number: int, stream: Stream) -> None:
        """Handle frames until the stream ends, or an update does not fit the current version."""
        self.traffic.streams += 1
        request = self._follow_request()
        acknowledged = request.applied_version
        await stream.send(codec.encode(NetproxyMessage(follow=request)))
        while (frame := await stream.receive()) is not None:
            self.traffic.frames += 1
            self.traffic.size_bytes += len(frame)
            update = _DECODER.decode(frame)
            # Otherwise, every netproxy would retain its last frame.
            del frame
            if update.query is not None:
                await stream.send(codec.encode(self._diagnose(update.query)))
            elif update.router is not None:
                self._has_router = update.router.is_local
            elif not (update.managers or update.lost or update.suspects or update.is_partial):
                if not self._apply(update):
                    return
                if self._version != acknowledged and not update.is_keepalive:
                    acknowledged = self._version
                    applied = NetproxyApplied(version=acknowledged)
                    await stream.send(codec.encode(NetproxyMessage(applied=applied)))
            self._step(selector.FrameReceived(self._env.now(), number, update.managers))

    def _apply(self, update: Envelope) -> bool:
        """Advance to an update's version, and return whether that is possible."""
        if not update.is_complete and update.from_version != self._version:
            self._needs_full_sync = True
            return False
        if update.version < self._version:
            return False
        self._version, self._position = update.version, update.position or self._position
        self._needs_full_sync, self.is_synced = False, True
        return True

    def _diagnose(self, query: NetworkQuery) -> NetproxyMessage:
        diagnosis = Diagnosis(
            query_id=query.id,
            node_id=self._node_id,
            held_version=self._version,
            applied_version=self._version,
        )
        return NetproxyMessage(diagnosis=diagnosis)
