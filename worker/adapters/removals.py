"""Deletes the files of removed volumes, as soon as no task of the node needs them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from skep.domain.base import replace
from skep.domain.messages.session import NodeDirective, VolumeDeleted
from skep.domain.options.templates import may_become
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.storage import MountKind
from skep.domain.volumes import why_invalid_name
from skep.errors import Rejected, Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.core.agent import AgentCore

log = logging.getLogger(__name__)

# Tasks end within seconds, as a rule. What others use may stay for long.
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.5, 30.0


def _deleted(volume: RemovedVolume) -> VolumeDeleted:
    """The report that its files are gone."""
    return VolumeDeleted(id=volume.id, engine=volume.engine)


class VolumeRemovals:
    """See the module. `remove` deletes a volume's files, `core` returns what the agent knows of the
    node's tasks, and `report` sends to the leader.

    The leader names a removed volume until it has the report, and sends no task with a volume of
    that name before. So what is deleted is never a newer one's.
    """

    def __init__(
        self,
        env: Env,
        remove: Callable[[RemovedVolume], Awaitable[None]],
        core: Callable[[], AgentCore | None],
        report: Callable[[VolumeDeleted], None],
    ) -> None:
        self._env = env
        self._remove = remove
        self._core = core
        self._report = report
        self._wanted: tuple[RemovedVolume, ...] = ()
        self._deleted: set[VolumeDeleted] = set()
        self._changed = asyncio.Event()

    def directed(self, directive: NodeDirective) -> None:
        """Apply what the cluster wants of the node."""
        self._wanted = directive.removed_volumes
        # What the leader names again has been deleted, but the report was lost.
        self._deleted &= set(map(_deleted, self._wanted))
        for each in self._deleted:
            self._report(each)
        self._changed.set()

    async def run(self) -> None:
        """Delete files while the agent runs."""
        pause_s = FIRST_PAUSE_S
        while True:
            self._changed.clear()
            for volume in self._wanted:
                if _deleted(volume) not in self._deleted:
                    await self._try(volume)
            if self._deleted.issuperset(map(_deleted, self._wanted)):
                pause_s = FIRST_PAUSE_S
                await self._changed.wait()
                continue
            try:
                await self._env.clock.within(pause_s, self._changed.wait())
                pause_s = FIRST_PAUSE_S
            except TimeoutError:
                pause_s = next_delay(pause_s, LONGEST_PAUSE_S)

    async def _try(self, volume: RemovedVolume) -> None:
        if why := why_invalid_name(volume.name):
            log.warning("volume=%s ignored=yes why=%s", volume.id, why)
            self._deleted.add(_deleted(volume))
            self._report(_deleted(volume))
            return
        problem = self._user_of(volume.name)
        if not problem:
            try:
                await self._remove(volume)
            except (Rejected, Retryable, OSError) as error:
                problem = str(error)
        if not problem:
            log.info("volume=%s its files were deleted", volume.name)
            self._deleted.add(_deleted(volume))
        if problem != volume.problem or not problem:
            self._report(replace(_deleted(volume), problem=problem))

    def _user_of(self, name: str) -> str:
        """Why a volume is still needed here; "" if it isn't."""
        core = self._core()
        if core is None:
            return "the agent has yet to find its tasks"
        for machine in core.tasks:
            mounts = machine.assignment.spec.task.run.mounts
            if not machine.is_over and any(
                mount.kind is MountKind.VOLUME and may_become(mount.source, name)
                for mount in mounts
            ):
                return f"task {machine.assignment.task.name} has yet to end"
        return ""
