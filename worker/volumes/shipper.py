"""Decides when a node writes the project files that its tasks' volumes should have."""

from __future__ import annotations

import asyncio
import logging
import shlex
from collections.abc import Callable, Sequence
from typing import Protocol

from skep.domain.messages.paths import FileComparison, FileQuery
from skep.domain.messages.session import Assignment
from skep.domain.project import display_below
from skep.domain.rows.shipments import Shipment
from skep.domain.rows.states import TaskState
from skep.domain.shipping import find_shipment
from skep.domain.spec.storage import ProjectMount
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.core.agent import AgentCore

log = logging.getLogger(__name__)

# The leader waits 2.5 s for a probe.
DEADLINE_S = 2.0
_NAMES_LIMIT = 3


class ShippedFiles(Protocol):
    """The project files in a node's volumes. Methods raise Rejected, Retryable or OSError."""

    async def compare(self, query: FileQuery) -> FileComparison:
        """Compare the files of a mount with those that were shipped, and those to deploy."""

    async def write(self, project: ProjectMount, shipment: Shipment) -> Sequence[bytes]:
        """Write a shipment unless that has been done, and return the files that conflict."""


class FileConflict(Rejected):
    """A task has not started, because files that it would write have changed on the node."""


class Shipper:
    """Writes a task's shipments before it starts, which is after its predecessor has stopped.

    A rollback may start no task, as when a canary is aborted or a migration fails. The shipments of
    running tasks are therefore written too.
    """

    def __init__(
        self, env: Env, files: ShippedFiles | None, core: Callable[[], AgentCore | None]
    ) -> None:
        self._env = env
        self._files = files
        self._core = core
        self._done: set[Shipment] = set()
        self._writing: asyncio.Task[None] | None = None

    async def compare(self, queries: Sequence[FileQuery]) -> tuple[FileComparison, ...]:
        """Respond to a probe. A mount that cannot be compared in time is unknown."""
        results, deadline = [], self._env.now() + DEADLINE_S
        for query in queries:
            results.append(FileComparison())
            try:
                if self._files is not None and (remaining_s := deadline - self._env.now()) > 0:
                    comparing = self._files.compare(query)
                    results[-1] = await self._env.clock.within(remaining_s, comparing)
            except (Rejected, Retryable, OSError) as error:
                log.warning("volume=%s files=unknown why=%r", query.volume, type(error).__name__)
        return tuple(results)

    async def before_start(self, assignment: Assignment) -> None:
        """Write a task's shipments. Raises FileConflict, or the errors of `ShippedFiles`."""
        # Ancestors come first, so that a conflict below them prevents all changes.
        for mount in sorted(assignment.spec.task.run.mounts, key=lambda mount: mount.subpath):
            shipment = find_shipment(assignment.shipments, mount)
            if self._files is None or shipment is None or mount.project is None:
                continue
            conflicts = await self._files.write(mount.project, shipment)
            self._done.add(shipment)
            if conflicts and (shipment.is_manual or not shipment.is_rollback):
                raise FileConflict(_describe_conflicts(mount.project, shipment, conflicts))
            if conflicts:
                log.warning(
                    "volume=%s kept=%d why=changed on the node", mount.source, len(conflicts)
                )

    def check_running(self) -> None:
        """Start writing the new shipments of running tasks. A later call retries after an error."""
        core = self._core()
        if self._files is None or core is None or (self._writing and not self._writing.done()):
            return
        tasks = [task for task in core.tasks if task.assignment.shipments and not task.is_finished]
        self._done &= {shipment for task in tasks for shipment in task.assignment.shipments}
        due = [
            task.assignment
            for task in tasks
            if task.status.state is TaskState.RUNNING
            and not self._done.issuperset(task.assignment.shipments)
        ]
        if due:
            self._writing = self._env.spawn("shipments", self._write_all(due))

    def stop(self) -> None:
        """Stop writing shipments."""
        if self._writing is not None:
            self._writing.cancel()

    async def _write_all(self, assignments: Sequence[Assignment]) -> None:
        for assignment in assignments:
            try:
                await self.before_start(assignment)
            except (Rejected, Retryable, OSError) as error:
                why = type(error).__name__
                log.warning("task=%s files=unwritten why=%s", assignment.task.id, why)


def _describe_conflicts(
    project: ProjectMount, shipment: Shipment, conflicts: Sequence[bytes]
) -> str:
    paths = (path.decode(errors="replace") for path in conflicts[:_NAMES_LIMIT])
    names = ", ".join(shlex.quote(display_below(project.path, path)) for path in paths)
    more = f" and {len(conflicts) - _NAMES_LIMIT} more" if len(conflicts) > _NAMES_LIMIT else ""
    written = "only the others were" if shipment.is_rollback else "none was"
    return (
        f"{names}{more} changed on the node after the files had been compared, so {written} "
        "written; deploy again to choose a version"
    )
