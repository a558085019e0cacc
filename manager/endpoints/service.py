"""The endpoint streams of netproxies, which every manager serves from its own store.

`skep.manager.leader.status` reports to the leader which version each netproxy has applied.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from skep.api import codec
from skep.domain.address import peer_host
from skep.domain.base import ClusterId, NodeId
from skep.domain.messages.endpoints import (
    ENDPOINT_FORMAT,
    Diagnosis,
    EndpointUpdate,
    FollowRequest,
    LostNodes,
    NetproxyApplied,
    NetproxyMessage,
    NetworkQuestion,
    RouterFiles,
)
from skep.domain.messages.managers import CopyVerdict, NetproxyProgress
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Network, Secret, Service, Task
from skep.errors import CallError, Code, StreamBroken
from skep.manager.endpoints.core.errors import limit_errors
from skep.manager.endpoints.core.feed import EndpointFeed
from skep.manager.endpoints.core.routers import Routers
from skep.manager.rpc.errors import already_exists, duplicate_error
from skep.manager.rpc.handshake import receive_handshake
from skep.manager.store.core.command import Change
from skep.manager.store.core.tables import View
from skep.runtime.env import Env, Stream

log = logging.getLogger(__name__)

METHOD = "skep.v1.Endpoints/Follow"

# A follower is sent something at least this often, so that silence means a broken connection.
SIGN_OF_LIFE_S = 2.0
LOOK_PERIOD_S = 0.05
# A change after a quiet moment travels at once, and those that come within this time after it
# together: a cluster that is deploying something changes hundreds of times a second.
COALESCE_S = 0.01
# A netproxy answers a ping in milliseconds; a busy machine may take longer.
PING_S = 4.0
# A node has one stream, and for a few seconds also those of its earlier netproxies or of copies.
NODE_STREAMS_LIMIT = 8
# After a large frame, its stream is not read for a time that is proportional to its size.
LARGE_FRAME_BYTES = 16 * 1024
READ_BYTES_PER_S = 1024**2
ERROR_LOG_PERIOD_S = 1.0
LOGGED_ERRORS_LIMIT = 3

# The rows that netproxies' updates are made of.
_FOLLOWED = frozenset((Network, Node, Secret, Service, Task))

FollowerKey = tuple[NodeId, str]
"""The node's id and the instance id of its netproxy."""


@dataclass
class _Follower:
    """One netproxy's stream."""

    node_id: NodeId
    instance_id: str
    stream: Stream
    sent: int
    applied: int
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    errors: tuple[str, ...] = ()
    questions: list[NetworkQuestion] = field(default_factory=list)
    managers: tuple[str, ...] = ()
    router: RouterFiles | None = None
    lost: LostNodes | None = None
    has_labels: bool = False
    address: str = ""
    errors_logged_at: float = -math.inf

    @property
    def key(self) -> FollowerKey:
        return self.node_id, self.instance_id


class CommittedRows(Protocol):
    """The part of `Store` that is read here. Tests and benchmarks have one without Raft."""

    @property
    def tables(self) -> View:
        """See `Store`."""

    @property
    def version(self) -> int:
        """See `Store`."""

    @property
    def has_caught_up(self) -> bool:
        """See `Store`."""

    def subscribe(self, callback: Callable[[list[Change]], None]) -> object:
        """See `Store`."""


class EndpointServer:
    """Serves the endpoint stream. `on_progress` is called when a netproxy has applied another
    version."""

    def __init__(self, env: Env, store: CommittedRows, cluster_id: ClusterId) -> None:
        self._env = env
        self._store = store
        self._cluster_id = cluster_id
        self._followers: dict[FollowerKey, _Follower] = {}
        self._streams_by_node: Counter[NodeId] = Counter()
        self._answers: dict[tuple[FollowerKey, str], asyncio.Future[Diagnosis]] = {}
        self._managers: tuple[str, ...] = ()
        self._refused: frozenset[str] = frozenset()
        self._pinged: set[FollowerKey] = set()
        self._has_caught_up = False
        self._routers = Routers()
        self._lost = LostNodes()
        self.feed = EndpointFeed()
        self.on_progress: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Follow the store from its present state."""
        self._reset()
        self._store.subscribe(self._changed)

    def restored(self) -> None:
        """The store was replaced by a snapshot."""
        self._reset()
        self._wake_all()

    def _reset(self) -> None:
        self.feed.reset(self._store.tables, self._store.version)
        self._routers.reset(self._store.tables)
        self._lost = _lost_nodes(self._store.tables)

    def managers_changed(self, addresses: tuple[str, ...]) -> None:
        """Send these control addresses of all managers to the netproxies."""
        if addresses != self._managers:
            self._managers = addresses
            self._wake_all()

    def progress(self) -> tuple[NetproxyProgress, ...]:
        """Which version each netproxy on this manager has applied."""
        return tuple(
            NetproxyProgress(
                node_id=follower.node_id,
                version=follower.applied,
                errors=follower.errors,
                instance_id=follower.instance_id,
                is_at_node_address=self._is_at_node_address(follower),
            )
            for follower in self._followers.values()
        )

    def _is_at_node_address(self, follower: _Follower) -> bool:
        node = self._store.tables.get(Node, follower.node_id)
        return node is not None and follower.address == node.description.address

    async def ask(
        self, question: NetworkQuestion, node_id: NodeId | None, within_s: float
    ) -> tuple[tuple[Diagnosis, ...], tuple[NodeId, ...]]:
        """The answers of the netproxies on this manager, or of the one on `node_id` if it is here;
        and the nodes whose netproxies gave none in time."""
        asked = [each for each in self._followers.values() if node_id in (None, each.node_id)]
        answers = await self._ask(question, asked, within_s)
        answered = tuple(answer for answer in answers if answer is not None)
        silent = (f.node_id for f, answer in zip(asked, answers, strict=True) if answer is None)
        return answered, tuple(silent)

    async def _ask(
        self, question: NetworkQuestion, followers: list[_Follower], within_s: float
    ) -> list[Diagnosis | None]:
        futures = {(each.key, question.id): asyncio.Future[Diagnosis]() for each in followers}
        self._answers.update(futures)
        for each in followers:
            each.questions.append(question)
            each.wake.set()
        try:
            if futures:
                await asyncio.wait(futures.values(), timeout=within_s)
        finally:
            for key in futures:
                del self._answers[key]
        return [future.result() if future.done() else None for future in futures.values()]

    def handle_duplicates(self, copies: CopyVerdict) -> None:
        """Apply the leader's verdict on netproxies that share a node id: end the refused ones, and
        ping the contested ones, whose connection may be dead."""
        self._refused = frozenset(copies.refused)
        for follower in self._followers.values():
            if follower.instance_id in self._refused:
                follower.wake.set()
            elif follower.node_id in copies.contested and follower.key not in self._pinged:
                self._pinged.add(follower.key)
                self._env.spawn(f"endpoints/ping/{follower.node_id}", self._ping(follower))

    async def _ping(self, follower: _Follower) -> None:
        question = NetworkQuestion(id=self._env.ids.new_id(), is_ping=True)
        try:
            if await self._ask(question, [follower], PING_S) == [None]:
                log.warning("netproxy=%s gives no answer, and is given up", follower.node_id)
                await follower.stream.close()
        finally:
            self._pinged.discard(follower.key)

    def _refuse_copy(self, node_id: NodeId, instance_id: str, address: str) -> None:
        node = self._store.tables.get(Node, node_id)
        if node is not None and node.is_duplicate_address(address):
            raise duplicate_error(node)
        is_at_node_address = node is not None and address == node.description.address
        if instance_id in self._refused and not is_at_node_address:
            log.warning("netproxy=%s a copy was refused", node_id)
            raise already_exists(
                f"another netproxy lives that has the id of node {node_id}; if its folder was "
                "copied to this machine, give this one an id of its own"
            )

    async def serve(self, stream: Stream) -> None:
        """Serve one netproxy until it goes away."""
        header = await receive_handshake(
            self._env,
            stream,
            lambda frame: codec.decode(NetproxyMessage, frame).follow,
            ENDPOINT_FORMAT,
            self._cluster_id,
        )
        if self._streams_by_node[header.node_id] >= NODE_STREAMS_LIMIT:
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"node {header.node_id} already has {NODE_STREAMS_LIMIT} netproxy streams to this "
                "manager",
            )
        self._streams_by_node[header.node_id] += 1
        try:
            await self._serve_follower(stream, header)
        finally:
            self._streams_by_node[header.node_id] -= 1

    async def _serve_follower(self, stream: Stream, header: FollowRequest) -> None:
        # Release 0.2.0 sends no address.
        address = header.address or peer_host(stream.peer)
        self._refuse_copy(header.node_id, header.instance_id, address)
        await self._catch_up()
        applied = header.applied_version
        follower = _Follower(header.node_id, header.instance_id, stream, applied, applied)
        follower.address = address
        has_router = self._routers.files_for(header.node_id) is not None
        # One with a router lacks nothing if there are no labels.
        follower.has_labels = header.has_labels or (has_router and not self.feed.has_labels)
        old = self._followers.get(follower.key)
        if old is not None:
            await old.stream.close()
        self._followers[follower.key] = follower
        log.info("netproxy=%s follows from=%d", header.node_id, header.applied_version)
        reader = self._env.spawn(f"endpoints/read/{header.node_id}", self._read(follower))
        try:
            await self._write(follower, reader)
        finally:
            reader.cancel()
            if self._followers.get(follower.key) is follower:
                del self._followers[follower.key]
                self.on_progress()
            log.info("netproxy=%s left applied=%d", header.node_id, follower.applied)

    async def _catch_up(self) -> None:
        """Wait until the store has been up to date once since this manager's start. Raises
        CallError without a leader.

        Until then the store may be empty or old. Netproxies would take that for a restored cluster,
        and close all published ports just when there are too few managers.
        """
        if self._has_caught_up:
            return
        ends_at = self._env.now() + SIGN_OF_LIFE_S
        while not self._store.has_caught_up:
            if self._env.now() >= ends_at:
                why = "this manager has had no leader since its start"
                raise CallError(Code.UNAVAILABLE, why)
            await self._env.clock.sleep(LOOK_PERIOD_S)
        self._has_caught_up = True

    async def _write(self, follower: _Follower, reader: asyncio.Task[None]) -> None:
        while not reader.done():
            self._refuse_copy(*follower.key, follower.address)
            follower.wake.clear()
            # The frames are of one moment: between computing and sending them nothing is awaited
            # but the sending, and they carry their own version.
            version = self.feed.version
            files = self._routers.files_for(follower.node_id)
            if follower.has_labels != (files is not None):
                follower.has_labels = files is not None
                follower.sent = 0
            for frame in self.feed.update_since(
                follower.sent, follower.node_id, has_router=follower.has_labels
            ):
                await follower.stream.send(frame)
            follower.sent = version
            while follower.questions:
                question = follower.questions.pop(0)
                update = EndpointUpdate(from_version=version, version=version, question=question)
                await follower.stream.send(codec.encode(update))
            if follower.managers != self._managers:
                follower.managers = self._managers
                update = EndpointUpdate(
                    from_version=version, version=version, managers=self._managers
                )
                await follower.stream.send(codec.encode(update))
            if files != follower.router:
                follower.router = files
                # A node that has no router any more keeps no certificates.
                files = files or RouterFiles(is_here=False)
                update = EndpointUpdate(from_version=version, version=version, router=files)
                await follower.stream.send(codec.encode(update))
            if follower.lost != self._lost:
                follower.lost = self._lost
                update = EndpointUpdate(from_version=version, version=version, lost=self._lost)
                await follower.stream.send(codec.encode(update))
            try:
                sent_at = self._env.now()
                await self._env.clock.within(SIGN_OF_LIFE_S, follower.wake.wait())
                if (rest_s := sent_at + COALESCE_S - self._env.now()) > 0:
                    await self._env.clock.sleep(rest_s)
            except TimeoutError:
                continue

    async def _read(self, follower: _Follower) -> None:
        try:
            while (frame := await follower.stream.receive()) is not None:
                message = codec.decode(NetproxyMessage, frame)
                if message.diagnosis is not None:
                    self._answered(follower, message.diagnosis)
                if message.applied is not None:
                    self._record_progress(follower, message.applied)
                if (size := len(frame)) > LARGE_FRAME_BYTES:
                    del frame, message
                    await self._env.clock.sleep(size / READ_BYTES_PER_S)
        except (StreamBroken, CallError):
            pass
        finally:
            follower.wake.set()

    def _record_progress(self, follower: _Follower, applied: NetproxyApplied) -> None:
        errors = limit_errors(applied.errors)
        if errors != follower.errors:
            follower.errors = errors
            if self._env.now() >= follower.errors_logged_at + ERROR_LOG_PERIOD_S:
                follower.errors_logged_at = self._env.now()
                first = list(errors[:LOGGED_ERRORS_LIMIT])
                log.warning("netproxy=%s errors=%s count=%d", follower.node_id, first, len(errors))
            self.on_progress()
        if applied.version != follower.applied:
            follower.applied = applied.version
            self.on_progress()

    def _answered(self, follower: _Follower, diagnosis: Diagnosis) -> None:
        waiting = self._answers.get((follower.key, diagnosis.question_id))
        if waiting is not None and not waiting.done():
            waiting.set_result(diagnosis)

    def _changed(self, committed: list[Change]) -> None:
        changes = [change for change in committed if type(change.row) in _FOLLOWED]
        is_new = self._routers.apply(self._store.tables, changes)
        if any(type(change.row) is Node for change in changes):
            before, self._lost = self._lost, _lost_nodes(self._store.tables)
            is_new |= self._lost != before
        if self.feed.apply(self._store.tables, changes, self._store.version) or is_new:
            self._wake_all()

    def _wake_all(self) -> None:
        for follower in self._followers.values():
            follower.wake.set()


def _lost_nodes(view: View) -> LostNodes:
    found = (node.id for node in view.all(Node) if node.state is NodeState.DOWN)
    return LostNodes(node_ids=tuple(sorted(found)))
