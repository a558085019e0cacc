"""Deletes the data of removed volumes once no task on the node needs it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from skep.domain.base import replace
from skep.domain.members import SLOT
from skep.domain.messages.session import NodeDirective, VolumeDeleted
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.nodes import RemovedVolume
from skep.domain.spec.storage import MountKind
from skep.domain.tasktext import Text
from skep.domain.volumes import volume_name_problem
from skep.errors import Rejected, Retryable
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.core.agent import AgentCore
from skep.worker.engine.core.causes import quote_error

log = logging.getLogger(__name__)

# Tasks usually exit within seconds, but other users of a volume may hold it for a long time.
INITIAL_DELAY_S, MAX_DELAY_S = 0.5, 30.0


def _deletion_report(volume: RemovedVolume) -> VolumeDeleted:
    """Build the deletion report for a volume."""
    return VolumeDeleted(id=volume.id, engine=volume.engine, requested_at_ns=volume.requested_at_ns)


class VolumeRemovals:
    """Deletes the data of removed volumes.

    `remove` deletes a volume's data, `core` returns the agent's view of the node's tasks, and
    `report` sends the result to the leader.

    The leader keeps listing a removed volume until it receives the report, and does not assign
    tasks that use the same volume name until then. The data of a newer volume with that name is
    therefore never deleted.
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
        self._requested: tuple[RemovedVolume, ...] = ()
        self._deleted: set[VolumeDeleted] = set()
        self._changed = asyncio.Event()

    def apply_directive(self, directive: NodeDirective) -> None:
        """Apply the leader's directive for this node."""
        self._requested = directive.removed_volumes
        # If the leader still lists a deleted volume, the report was lost, so send it again.
        self._deleted &= set(map(_deletion_report, self._requested))
        for deleted in self._deleted:
            self._report(deleted)
        self._changed.set()

    async def run(self) -> None:
        """Delete the data of removed volumes until canceled."""
        delay_s = INITIAL_DELAY_S
        while True:
            self._changed.clear()
            for volume in self._requested:
                if _deletion_report(volume) not in self._deleted:
                    await self._try_delete(volume)
            if self._deleted.issuperset(map(_deletion_report, self._requested)):
                delay_s = INITIAL_DELAY_S
                await self._changed.wait()
                continue
            try:
                await self._env.clock.within(delay_s, self._changed.wait())
                delay_s = INITIAL_DELAY_S
            except TimeoutError:
                delay_s = next_delay(delay_s, MAX_DELAY_S)

    async def _try_delete(self, volume: RemovedVolume) -> None:
        if reason := volume_name_problem(volume.name):
            log.warning("volume=%s ignored=yes why=%s", volume.id, reason)
            self._deleted.add(_deletion_report(volume))
            self._report(_deletion_report(volume))
            return
        problem: Text = self._in_use_reason(volume.name)
        if not problem:
            try:
                await self._remove(volume)
            except (Rejected, Retryable, OSError) as error:
                problem = quote_error(error)
        if not problem:
            log.info("volume=%s data deleted", volume.name)
            self._deleted.add(_deletion_report(volume))
        if problem != volume.problem or not problem:
            self._report(replace(_deletion_report(volume), problem=problem))

    def _in_use_reason(self, name: str) -> str:
        """Return the reason a volume is still in use on this node, or "" if it is unused."""
        core = self._core()
        if core is None:
            return "the agent has not recovered its tasks yet"
        for machine in core.tasks:
            task, mounts = machine.assignment.task, machine.assignment.spec.task.run.mounts
            if not machine.is_finished and any(
                may_expand_to(mount.source.replace(SLOT, task.slot_name), name)
                for mount in mounts
                if mount.kind is MountKind.VOLUME
            ):
                return f"task {task.name} has not exited yet"
        return ""
