"""Links between managers: dialing, authentication, keepalives, and flow control.

There is one link per pair of managers, dialed by the one with the lower Raft ID. The other one also
dials after some time without a link, because a manager that has just joined does not know the
addresses yet. An incoming link replaces an existing one, and the old link's remaining frames are
dropped so that a peer's frames stay in order.

Any manager of this cluster may connect even if it is not a member, because membership changes reach
some nodes later than others. Managers that were removed or lost their disk are rejected
permanently, as are revoked certificates under any Raft ID.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol, cast

from skep.domain.identity import Caller
from skep.errors import CallError, StreamBroken
from skep.identity.certificates import read_caller
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core import codec, members
from skep.manager.database.raft.core.members import Member
from skep.manager.database.raft.storage.journal import Journal
from skep.runtime.env import Listener, Service, Stream, Transport

METHOD = "skep.raft/Link"

logger = logging.getLogger(__name__)


class PeerCheck(Protocol):
    """Callback that checks whether a peer's certificate may participate in Raft."""

    def __call__(self, caller: Caller, raft_id: int, *, is_member: bool) -> str:
        """Return why the peer is rejected, or "" if it is accepted.

        `is_member` is true if `raft_id` belongs to a member with the certificate's node ID.
        """


class LinkStream(Stream, Protocol):
    """A stream between managers that also supports non-blocking sends."""

    def send_now(self, frame: bytes) -> bool:
        """Send a frame without blocking. If that is not possible, send nothing and return False."""


@dataclass(frozen=True, slots=True)
class LinkHooks:
    """Callbacks for link events. Most take the peer's Raft ID as their first argument."""

    ready: Callable[[int], None]
    """Called when frames can be sent."""
    blocked: Callable[[int], None]
    """Called when the send queue is full. Send nothing until `ready` is called."""
    lost: Callable[[int], None]
    """Called when the link closes. Frames in flight may have been lost."""
    received: Callable[[int, codec.AnyFrame], None]
    evicted: Callable[[str], None]
    """Called with the reason when the cluster permanently rejects this node."""
    rejection_reason: PeerCheck


class _Link:
    """An open stream and its send queue."""

    def __init__(self, stream: LinkStream, journal: str, now: float) -> None:
        self.stream = stream
        self.journal = journal
        self.queue: deque[bytes] = deque()
        self.queued_bytes = 0
        self.is_blocked = False
        self.work = asyncio.Event()
        self.drained = asyncio.Event()
        self.drained.set()
        self.closed = asyncio.Event()
        self.last_frame_at = now

    def put(self, data: bytes) -> None:
        self.queue.append(data)
        self.queued_bytes += len(data)
        self.work.set()

    def close(self) -> None:
        """Tell the serving task to close the link. No more frames are sent or received."""
        self.drained.set()
        self.closed.set()


class Links:
    """The links from one node to its peers."""

    def __init__(
        self, context: Context, transport: Transport, journal: Journal, hooks: LinkHooks
    ) -> None:
        self._env = context.env
        self._cluster = context.cluster
        self._me = context.me
        self._settings = context.settings
        self._tasks = context.tasks
        self._rng = context.env.fork_rng("raft.links")
        self._transport = transport
        self._journal = journal
        self._hooks = hooks
        self._dialing: set[int] = set()
        self._removed: tuple[int, ...] = ()
        self._links: dict[int, _Link] = {}
        self._listener: Listener | None = None
        self._is_stopped = False

    @property
    def address(self) -> str:
        """The bound listen address."""
        assert self._listener is not None
        return self._listener.address

    async def start(self, listen: str) -> None:
        """Start listening. Raises OSError if the address cannot be bound."""
        self._listener = await self._transport.listen(
            listen, Service(streams={METHOD: self._accept})
        )
        self._tasks.spawn("raft-pings", self._keep_alive)

    def dial_new_members(self) -> None:
        """Start dialing new members. Links to former members close on their own."""
        for member in self._journal.log.members.members:
            peer = member.raft_id
            if peer != self._me and peer not in self._dialing:
                self._dialing.add(peer)
                self._tasks.spawn(f"raft-dial-{peer}", partial(self._dial, peer))

    def evict(self, removed: tuple[int, ...]) -> None:
        """Permanently reject peers whose removal has been committed."""
        self._removed = removed
        for peer in removed:
            self.send(peer, codec.Refused(self._rejection_reason(peer, ""), is_final=True))

    async def stop(self) -> None:
        """Close the listener and all links. Dialing stops when the node's tasks are canceled."""
        self._is_stopped = True
        if self._listener is not None:
            await self._listener.close()
        for link in list(self._links.values()):
            link.close()

    def is_up(self, peer: int) -> bool:
        """Return whether there is a link to `peer`."""
        return peer in self._links

    def journal_of(self, peer: int) -> str:
        """Return the journal ID of a connected peer, or "" if unknown."""
        link = self._links.get(peer)
        return "" if link is None else link.journal

    def send(self, peer: int, frame: codec.AnyFrame) -> None:
        """Send a frame, or drop it if there is no link.

        A frame that acknowledges persistent state is held until that state is durable.
        """
        if codec.requires_durability(frame):
            self._journal.when_durable(partial(self._queue, peer, frame))
        else:
            self._queue(peer, frame)

    def _queue(self, peer: int, frame: codec.AnyFrame) -> None:
        link = self._links.get(peer)
        # The engine stops at the first limit, so only small responses are queued beyond it.
        if link is None or link.queued_bytes > 2 * self._settings.link_limit_bytes:
            return
        data = codec.encode(frame)
        # On a busy manager, the writer task may not run for tens of milliseconds.
        if not link.queued_bytes and link.stream.send_now(data):
            return
        link.put(data)
        if link.queued_bytes > self._settings.link_limit_bytes and not link.is_blocked:
            link.is_blocked = True
            link.drained.clear()
            self._hooks.blocked(peer)

    async def wait_drained(self, peer: int) -> bool:
        """Wait until the send queue for `peer` is short. Return False if the link is down."""
        link = self._links.get(peer)
        if link is None:
            return False
        await link.drained.wait()
        return self._links.get(peer) is link

    # --------------------------------------------------------------------------- link setup

    async def _dial(self, peer: int) -> None:
        settings = self._settings
        delay_s = settings.dial_delay_s if peer < self._me else 0.0
        try:
            while (member := self._journal.log.members.get(peer)) is not None:
                if (link := self._links.get(peer)) is not None:
                    await link.closed.wait()
                await self._env.clock.sleep(delay_s)
                if peer not in self._links:
                    await self._connect(member)
                await self._env.clock.sleep(settings.redial_s * self._rng.uniform(0.5, 1.5))
        finally:
            self._dialing.discard(peer)

    async def _connect(self, member: Member) -> None:
        channel = self._transport.channel(member.address)
        try:
            stream = await channel.open(METHOD, deadline_s=self._settings.dial_deadline_s)
            await self._run_link(stream, member.raft_id)
        except (CallError, StreamBroken, TimeoutError) as error:
            logger.debug("dial node=%s peer=%s why=%s", self._env.node, member.raft_id, error)
        finally:
            await channel.close()

    async def _accept(self, stream: Stream) -> None:
        try:
            await self._run_link(stream, None)
        except (CallError, StreamBroken, TimeoutError) as error:
            logger.debug("link node=%s peer=%s why=%s", self._env.node, stream.peer, error)

    async def _run_link(self, stream: Stream, expected: int | None) -> None:
        """Perform the handshake and serve the link until it closes."""
        try:
            hello = await self._handshake(stream, expected)
            if hello is not None and not self._is_stopped:
                link = _Link(cast(LinkStream, stream), hello.journal, self._env.now())
                await self._serve(hello.raft_id, link)
        finally:
            await stream.close()

    async def _handshake(self, stream: Stream, expected: int | None) -> codec.Hello | None:
        own_hello = codec.Hello(codec.VERSION, self._cluster, self._me, self._journal.identity)
        await stream.send(codec.encode(own_hello))
        deadline_s = self._settings.dial_deadline_s
        data = await self._env.clock.within(deadline_s, stream.receive())
        if data is None:
            return None
        is_final = False
        try:
            hello = codec.validate_hello(codec.decode(data), self._cluster, self._me, expected)
            reason = self._rejection_reason(hello.raft_id, hello.journal)
            is_final = bool(reason)
            reason = reason or self._certificate_error(stream, hello.raft_id)
        except codec.FrameInvalid as error:
            reason = str(error)
        if not reason:
            return hello
        logger.warning("link rejected node=%s peer=%s why=%s", self._env.node, stream.peer, reason)
        await stream.send(codec.encode(codec.Refused(reason, is_final)))
        return None

    def _certificate_error(self, stream: Stream, raft_id: int) -> str:
        """Return why the peer's certificate is not valid for this Raft ID, or "" if it is valid."""
        if not stream.certificate:
            return ""
        caller, member = read_caller(stream.certificate), self._journal.log.members.get(raft_id)
        if member is not None and caller.identity.name != member.node_id:
            return f"node {caller.identity.name} cannot act as {member.name}"
        return self._hooks.rejection_reason(caller, raft_id, is_member=member is not None)

    def _rejection_reason(self, peer: int, journal: str) -> str:
        return members.rejection_reason(self._journal.log.members, self._removed, peer, journal)

    # ---------------------------------------------------------------------------- link I/O

    async def _serve(self, peer: int, link: _Link) -> None:
        previous = self._links.get(peer)
        self._links[peer] = link
        if previous is not None:
            previous.close()
            self._hooks.lost(peer)
        self._hooks.ready(peer)
        logger.info("link up node=%s peer=%s address=%s", self._env.node, peer, link.stream.peer)
        reader = self._tasks.spawn(f"raft-read-{peer}", partial(self._read, peer, link))
        writer = self._tasks.spawn(f"raft-write-{peer}", partial(self._write, peer, link))
        try:
            await link.closed.wait()
        finally:
            reader.cancel()
            writer.cancel()
            link.close()
            if self._links.get(peer) is link:
                del self._links[peer]
                self._hooks.lost(peer)
                logger.info("link down node=%s peer=%s", self._env.node, peer)

    async def _read(self, peer: int, link: _Link) -> None:
        try:
            while True:
                data = await link.stream.receive()
                await self._env.turn()
                if data is None or link.closed.is_set():
                    return
                link.last_frame_at = self._env.now()
                frame = codec.decode(data)
                if isinstance(frame, codec.Refused):
                    if frame.is_final:
                        self._hooks.evicted(frame.reason)
                    raise codec.FrameInvalid(f"rejected by the peer: {frame.reason}")
                if not isinstance(frame, codec.Ping) and peer not in self._removed:
                    self._hooks.received(peer, frame)
        except (StreamBroken, CallError) as error:
            logger.debug("link broken node=%s peer=%s why=%s", self._env.node, peer, error)
        except codec.FrameInvalid as error:
            logger.warning("link closed node=%s peer=%s why=%s", self._env.node, peer, error)
        finally:
            link.close()

    async def _write(self, peer: int, link: _Link) -> None:
        try:
            while True:
                await link.work.wait()
                link.work.clear()
                while link.queue:
                    data = link.queue.popleft()
                    await link.stream.send(data)
                    link.queued_bytes -= len(data)
                    self._unblock(peer, link)
        except (StreamBroken, CallError) as error:
            logger.debug("link broken node=%s peer=%s why=%s", self._env.node, peer, error)
        finally:
            link.close()

    def _unblock(self, peer: int, link: _Link) -> None:
        if link.is_blocked and link.queued_bytes < self._settings.link_limit_bytes // 2:
            link.is_blocked = False
            link.drained.set()
            if self._links.get(peer) is link:
                self._hooks.ready(peer)

    async def _keep_alive(self) -> None:
        """Ping all links periodically, and close links that are silent or no longer trusted."""
        while True:
            await self._env.clock.sleep(self._settings.ping_s)
            await self._env.turn()
            for peer, link in list(self._links.items()):
                reason = ""
                if self._env.now() - link.last_frame_at > self._settings.link_silence_s:
                    reason = "silent"
                elif peer not in self._removed:
                    reason = self._certificate_error(link.stream, peer)
                if reason:
                    logger.warning(
                        "link closed node=%s peer=%s why=%s", self._env.node, peer, reason
                    )
                    link.close()
                elif not link.queue:
                    link.put(codec.encode(codec.Ping()))
