"""The node's description, kept up to date with its netproxy, its Docker engine and its storage.

The netproxy starts at the same moment as the agent, which waits for it a little, so that the first
registration is complete. A node without a netproxy registers all the same, with a note. A netproxy
that doesn't answer later on changes nothing.

A Docker engine that is away for a moment, as during an update, changes nothing either, since its
calls are retried. One that stays away is removed from the description, so that managers place its
tasks elsewhere, until it answers again.

An agent records each step of a task before it takes it. On a full disk it can't, so that managers
place tasks elsewhere and show why those on the node neither start nor stop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from skep.api import codec
from skep.domain.base import Pairs, replace
from skep.domain.filesystems import MOUNTS_NOTE, describe_mounts
from skep.domain.messages.attach import FactsRequest, FactsResponse
from skep.domain.rows.nodes import NodeDescription
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import SHARED
from skep.domain.volumes import NOT_READY, STORAGE_NOTE
from skep.errors import CallError, Code, Rejected, Retryable
from skep.runtime import quarantine
from skep.runtime.env import Channel, Env
from skep.worker.adapters.pool import PoolKeeper
from skep.worker.adapters.reclaimer import Reclaimer
from skep.worker.core.diskspace import DiskCondition
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.docker.core.description import DockerNotes, away

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine

log = logging.getLogger(__name__)

METHOD = "skep.v1.Attach/Facts"
NETWORK_NOTE = "network.plane"
MOUNT_TABLE = Path("/proc/self/mountinfo")
RECORDS_NOTE = "records.unreadable"
# Records are read at the start; people delete the unreadable ones at any time.
RECORDS_PERIOD_S = 5.0
# A node whose storage has gone gets no tasks that need it, and they would only wait there.
STORAGE_PERIOD_S = 2.0
# A file system that is waiting for its servers answers nothing, for ever if they don't return.
STORAGE_DEADLINE_S = 5.0
# A fraction of the silence after which a node counts as lost, since its tasks wait for the agent.
PATIENCE_S = 2.0
PAUSE_S = 0.1
# One call on a unix socket, for changes that are never urgent.
NETWORK_PERIOD_S = 5.0
# Less than the agent's own retries take, so that a task it gives up isn't placed here again.
AWAY_S = 10.0
DOCKER_PERIOD_S = 2.0


class NodeDescriber:
    """Describes a node by its `base` and the notes of others. `netproxy` is an address, or ""."""

    def __init__(
        self,
        env: Env,
        base: NodeDescription,
        netproxy: str,
        docker: DockerEngine | None,
        storage: StorageWatch,
    ) -> None:
        self._env = env
        self._base = base
        self._netproxy = netproxy
        self._docker = docker
        self._storage = storage
        self._storage_notes: Pairs = ()
        self._network_notes: Pairs = ()
        self._docker_notes = DockerNotes()
        self._record_notes: Pairs = ()
        self._disks = DiskCondition()
        self.records: Sequence[Path] = ()
        """The folders in which unreadable records may lie aside."""
        self.on_netproxy: Callable[[], None] = lambda: None
        """Called when the netproxy has other notes, perhaps since it could not read its records."""

    async def begin(self) -> NodeDescription:
        """The first description."""
        self._network_notes = await network_notes(self._env, self._netproxy)
        if self._docker is not None:
            self._docker_notes = await docker_notes(self._docker)
        self._storage_notes = await self._storage.notes()
        return self._description()

    def follow(
        self, on_change: Callable[[NodeDescription], None], reclaimer: Reclaimer
    ) -> list[asyncio.Task[None]]:
        """Call `on_change` with each further description. Starts the `reclaimer`."""

        def network_changed(notes: Pairs) -> None:
            self._network_notes = notes
            self.on_netproxy()
            on_change(self._description())

        def docker_changed(notes: DockerNotes) -> None:
            self._docker_notes = notes
            on_change(self._description())

        def storage_changed(notes: Pairs) -> None:
            self._storage_notes = notes
            on_change(self._description())

        def disk_changed(condition: DiskCondition) -> None:
            self._disks = condition
            on_change(self._description())

        async def follow_records() -> None:
            while True:
                before = self._record_notes
                self._record_notes = quarantine.notes(RECORDS_NOTE, self.records)
                if self._record_notes != before:
                    on_change(self._description())
                await self._env.clock.sleep(self._env.until_tick(RECORDS_PERIOD_S))

        network = follow_network(self._env, self._netproxy, self._network_notes, network_changed)
        storage = self._storage.follow(self._storage_notes, storage_changed)
        following = [
            self._env.spawn("description/network", network),
            self._env.spawn("description/storage", storage),
            *reclaimer.start(disk_changed),
            self._env.spawn("description/records", follow_records()),
        ]
        if self._docker is not None:
            docker = follow_docker(self._env, self._docker, self._docker_notes, docker_changed)
            following.append(self._env.spawn("description/docker", docker))
        return following

    def _description(self) -> NodeDescription:
        docker = self._docker_notes
        return replace(
            self._base,
            engines=(*self._base.engines, *docker.engines),
            notes=(
                *self._base.notes,
                *self._network_notes,
                *docker.notes,
                *self._storage_notes,
                *self._record_notes,
            ),
            disk_problem=self._disks.problem,
            disk_warning=self._disks.warning,
            is_engine_disk_full=self._disks.is_engine_disk_full,
        )


class StorageWatch:
    """Asks whether shared volumes can be used on this node. `why_not_ready` returns why they can't,
    or ""; it may block for ever, which is a reason as well. The `pool` is what the cluster
    provides."""

    def __init__(self, env: Env, why_not_ready: Callable[[], str], pool: PoolKeeper) -> None:
        self._env = env
        self._why_not_ready = why_not_ready
        self._pool = pool
        self._work = Work(env, "storage", 1)
        self._asking: asyncio.Task[str] | None = None

    async def notes(self) -> Pairs:
        """The node's note about it."""
        if self._asking is None:
            ask = self._work.in_thread(self._why_not_ready)
            self._asking = self._work.keep("storage/ready", ask)
        try:
            await self._env.clock.within(STORAGE_DEADLINE_S, asyncio.wait((self._asking,)))
        except TimeoutError:
            why = f"it has not answered for {STORAGE_DEADLINE_S:g} s"
        else:
            asked, self._asking = self._asking, None
            why = asked.result()
            why = why and (self._pool.why_not_ready or why)
        said = f"{NOT_READY}: {why}" if why else "ready"
        return (*self._pool.notes, *mount_notes(), (STORAGE_NOTE + SHARED, said))

    async def follow(self, sent: Pairs, on_change: Callable[[Pairs], None]) -> None:
        """Call `on_change` when the notes differ from those `sent` last."""
        while True:
            await self._env.clock.sleep(self._env.until_tick(STORAGE_PERIOD_S))
            notes = await self.notes()
            if notes != sent:
                log.info("storage=%s", notes[-1][1])
                sent = notes
                on_change(notes)


def mount_notes() -> Pairs:
    """The note about network file systems; () if the node has none. Reading the mount table does
    not wait for their servers."""
    mounts = describe_mounts(MOUNT_TABLE.read_text(errors="replace"))
    return ((MOUNTS_NOTE, mounts),) if mounts else ()


async def network_notes(env: Env, address: str) -> Pairs:
    """The notes of the netproxy at `address` ("unix:/path"); () without an address, and for a
    release that has none."""
    if not address:
        return ()
    gives_up_at = env.now() + PATIENCE_S
    why = ""
    while (left_s := gives_up_at - env.now()) > 0:
        channel = env.transport.channel(address)
        try:
            return await _ask_netproxy(channel, left_s)
        except (CallError, Rejected) as error:
            why = str(error)
        finally:
            await channel.close()
        await env.clock.sleep(PAUSE_S)
    log.warning("notes=incomplete why=%r", why)
    text = f"not known: netproxy did not answer in {PATIENCE_S:g} s after the start"
    return ((NETWORK_NOTE, text),)


async def follow_network(
    env: Env, address: str, sent: Pairs, on_change: Callable[[Pairs], None]
) -> None:
    """Call `on_change` when the netproxy's notes differ from those `sent` last."""
    while address:
        # A connection costs several times as much as a call, and is kept until one fails.
        channel = env.transport.channel(address)
        try:
            while True:
                await env.clock.sleep(env.until_tick(NETWORK_PERIOD_S))
                notes = await _ask_netproxy(channel, PATIENCE_S)
                if notes != sent:
                    log.info("notes=changed")
                    sent = notes
                    on_change(notes)
        except (CallError, Rejected):
            continue
        finally:
            await channel.close()


async def _ask_netproxy(channel: Channel, deadline_s: float) -> Pairs:
    try:
        data = await channel.call(METHOD, codec.encode(FactsRequest()), deadline_s=deadline_s)
    except CallError as error:
        if error.code is Code.UNIMPLEMENTED:
            return ()
        raise
    return codec.decode(FactsResponse, data).notes


async def docker_notes(engine: DockerEngine, before: Pairs = ()) -> DockerNotes:
    """The Docker engine's notes, which say so if it doesn't answer. `before` are its last ones."""
    try:
        return DockerNotes(engines=(DOCKER,), notes=await engine.notes())
    except Retryable as error:
        return DockerNotes(notes=away(str(error), before))


async def follow_docker(
    env: Env, engine: DockerEngine, sent: DockerNotes, on_change: Callable[[DockerNotes], None]
) -> None:
    """Call `on_change` when the Docker engine's notes differ from those `sent` last."""
    silent_since: float | None = None
    asked_at = env.now()
    while True:
        await env.clock.sleep(env.until_tick(DOCKER_PERIOD_S))
        if engine.watch.gone_since is not None:
            now = DockerNotes(notes=away(engine.watch.why, sent.notes))
        elif sent.engines and silent_since is None and env.now() < asked_at + AWAY_S:
            # Asking at each tick would be a tenth of an idle agent's work.
            continue
        else:
            # An engine that hangs keeps its connections open, so ask it.
            asked_at = env.now()
            now = await docker_notes(engine, sent.notes)
        if now.engines:
            silent_since = None
        elif silent_since is None:
            silent_since = engine.watch.gone_since or env.now()
        is_short = silent_since is not None and env.now() - silent_since < AWAY_S
        if now == sent or (is_short and sent.engines):
            continue
        log.info("docker=%s notes=changed", "there" if now.engines else "gone")
        sent = now
        on_change(now)
