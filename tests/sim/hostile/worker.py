"""A compromised worker that has a node's identity, runs nothing, and sends random reports."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.base import NodeId, SessionId, TaskId, replace
from skep.domain.identity import Role
from skep.domain.messages.session import (
    SESSION_FORMAT,
    Heartbeat,
    ImageResponse,
    LeaderMessage,
    RegisterRequest,
    StatusBatch,
    TaskReport,
    VolumeDeleted,
    WorkerMessage,
)
from skep.domain.rows.nodes import NodeDescription, NodeRole
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.spec.service import ENGINES
from skep.errors import CallError, StreamBroken
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from skep.runtime.env import Stream
from tests.sim.environment.identities import CLUSTER
from tests.sim.environment.world import World
from tests.sim.hostile.messages import CALL_DEADLINE_S, MALFORMED_TEXTS, MessageSource, Source, send
from tests.sim.hostile.specs import HOSTILE_NODE

NODE = NodeId(HOSTILE_NODE)
SESSION = "skep.v1.Workers/Session"
LEAVE = "skep.v1.Identity/Leave"
MEAN_PAUSE_S = 0.2
MEAN_SESSION_S = 4.0
DIGEST = f"sha256:{'c' * 64}"

_WORKER_METHODS = tuple(m for m in METHODS if Role.WORKER in PERMISSIONS.get(m, ()))


class HostileWorker:
    """Calls the managers at `addresses` as `NODE`, and counts the results in the world's trace.

    `read_tables` returns the cluster state. The worker's sessions are recorded in `sessions`.
    """

    def __init__(
        self,
        world: World,
        addresses: list[str],
        read_tables: Callable[[], Tables],
        sessions: dict[SessionId, NodeId | None],
    ) -> None:
        self._world = world
        self._rng = rng = world.rng("hostile worker")
        self._read_tables = read_tables
        self._sessions = sessions
        self._env = world.node(NODE).boot()
        self._channels = [self._env.transport.channel(address) for address in addresses]
        self._numbers = itertools.count(1)
        sources: dict[str | type, Source] = {
            "format": lambda: SESSION_FORMAT,
            "cluster_id": lambda: CLUSTER,
            "node_id": lambda: rng.choice((NODE, NODE, "w1")),
            "task_id": self._draw_task_id,
            "digest": lambda: DIGEST,
            "address": lambda: rng.choice(("127.32.0.9", "127.32.0.1")),
            str: lambda: rng.choice(("canary", "w1", "bank_data", "bank_db", "/data")),
        }
        self._messages = MessageSource(rng, sources, malformed_rate=0.4)

    async def make_calls(self, until: float) -> None:
        """Call random methods until this virtual time, mostly methods that workers may call."""
        rng = self._rng
        while self._world.now() < until:
            await self._env.clock.sleep(rng.expovariate(1 / MEAN_PAUSE_S))
            method = rng.choice(rng.choice((_WORKER_METHODS, _WORKER_METHODS, tuple(METHODS))))
            if method == LEAVE and self._world.now() < until - MEAN_SESSION_S:
                continue  # Leaving the cluster would end the attack.
            messages = [self._messages.draw(METHODS[method].request) for _ in range(3)]
            frames = map(codec.encode, messages)
            result = (await send(self._env, rng.choice(self._channels), method, *frames)).code
            self._count(result, f"{method} {messages[0]!r:.300}")

    async def hold_sessions(self, until: float) -> None:
        """Register repeatedly until this virtual time, and send reports in each session."""
        for channel in itertools.cycle(self._channels):
            if self._world.now() >= until:
                return
            with contextlib.suppress(CallError, StreamBroken, TimeoutError):
                stream = await channel.open(SESSION, deadline_s=CALL_DEADLINE_S)
                try:
                    await self._run_session(stream, until)
                finally:
                    await stream.close()
            await self._env.clock.sleep(MEAN_PAUSE_S)

    async def _run_session(self, stream: Stream, until: float) -> None:
        rng, env = self._rng, self._env
        await stream.send(codec.encode(WorkerMessage(register=self._draw_registration())))
        frame = await env.clock.within(CALL_DEADLINE_S, stream.receive())
        registered = None if frame is None else codec.decode(LeaderMessage, frame).registered
        if registered is None:
            return
        self._sessions[registered.session_id] = NODE
        self._count("session")
        reader = env.spawn("hostile/read", self._serve_leader_requests(stream))
        deadline = min(until, self._world.now() + rng.expovariate(1 / MEAN_SESSION_S))
        try:
            while self._world.now() < deadline and not reader.done():
                await stream.send(codec.encode(self._draw_report()))
                await env.clock.sleep(rng.expovariate(1 / MEAN_PAUSE_S))
        finally:
            reader.cancel()

    async def _serve_leader_requests(self, stream: Stream) -> None:
        with contextlib.suppress(CallError, StreamBroken):
            while (frame := await stream.receive()) is not None:
                message = codec.decode(LeaderMessage, frame)
                if message.stored is not None:
                    self._count("statuses")
                if message.image is not None:
                    digest = self._rng.choice((DIGEST, *MALFORMED_TEXTS))
                    response = ImageResponse(request_id=message.image.request_id, digest=digest)
                    await stream.send(codec.encode(WorkerMessage(image=response)))
                    self._count("digest", repr(digest[:80]))

    def _draw_registration(self) -> RegisterRequest:
        description = self._messages.draw(NodeDescription)
        if self._rng.random() < 0.8:
            # These values attract tasks and image resolution requests.
            description = replace(description, engines=ENGINES, disk_problem="", os="", arch="")
        return RegisterRequest(
            format=SESSION_FORMAT,
            cluster_id=CLUSTER,
            node_id=NODE,
            name=self._rng.choice((NODE, NODE, "w1")),
            role=self._rng.choice(tuple(NodeRole)),
            description=replace(description, address=self._draw_address()),
            instance_id="hostile",
        )

    def _draw_address(self) -> str:
        return self._rng.choice(self._rng.choice((("127.32.0.9",), MALFORMED_TEXTS)))

    def _draw_report(self) -> WorkerMessage:
        rng, number = self._rng, next(self._numbers)
        if rng.random() < 0.2:
            return WorkerMessage(heartbeat=Heartbeat(number=number))
        if rng.random() < 0.1:
            return WorkerMessage(volume=self._messages.draw(VolumeDeleted))
        reports = (
            TaskReport(
                task_id=self._draw_task_id(),
                status=self._messages.draw(TaskStatus, counter=1000 + number),
            )
            for _ in range(rng.randint(1, 3))
        )
        return WorkerMessage(statuses=StatusBatch(number=number, reports=tuple(reports)))

    def _draw_task_id(self) -> TaskId:
        tasks = [task for task in self._read_tables().all(Task) if not task.is_terminal]
        own_tasks = [task for task in tasks if task.node_id == NODE]
        tasks = self._rng.choice((own_tasks, tasks)) or tasks
        return self._rng.choice(tasks).id if tasks else TaskId("canary")

    def _count(self, what: str, details: str = "") -> None:
        self._world.trace.note("hostile", f"{NODE} {what} {details}")
        self._world.trace.faults[f"worker {what}"] += 1
