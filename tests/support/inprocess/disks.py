"""Scripted workers with volumes, which they report, restore and start tasks with."""

from __future__ import annotations

import itertools
from typing import Any, NamedTuple

from skep.api import codec
from skep.domain.base import TaskId, replace
from skep.domain.messages import session
from skep.domain.messages.backups import BackupAction, BackupJob
from skep.domain.messages.execution import (
    ExecInput,
    ExecMessage,
    ExecOutput,
    ExecStreamRequest,
    VolumeAction,
)
from skep.domain.messages.paths import HostPathState, PathResponse, PathStatus
from skep.domain.rows.copies import CopyReport, LocalCopy
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import SHARED
from skep.domain.volumes import STORAGE_ATTRIBUTE
from skep.errors import CallError, Code
from skep.runtime.env import Stream
from tests.support.inprocess.agents import Agent
from tests.support.restores import NODE_ATTRIBUTES

SAVED = "saved"
"""The content of every backup."""


class Files(NamedTuple):
    """A volume or host path. `content` stands for all of its files."""

    copy: LocalCopy
    content: str


class DiskAgent(Agent):
    """Unlike a real agent, it starts a task with whatever it finds, unless the copy has diverged.

    A test therefore sees each start that the managers should have prevented.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        attributes = (
            *self.description.attributes,
            *NODE_ATTRIBUTES,
            (STORAGE_ATTRIBUTE + SHARED, "ready"),
        )
        self.description = replace(self.description, attributes=tuple(sorted(attributes)))
        self.disk: dict[str, Files] = {}
        self.set_aside: list[str] = []
        self.starts: dict[TaskId, dict[str, str]] = {}
        """The content that each task has found at each target."""
        self._ids = (f"{self.node_id}-{number}" for number in itertools.count())
        self._staged: dict[str, str] = {}
        self._stream: Stream

    def write(self, name: str, content: str, **changes: Any) -> None:
        """Replace the content of a volume, and change fields of its `LocalCopy`."""
        new = LocalCopy(name=name, engine=DOCKER, id=next(self._ids), starts=5)
        copy = self.disk[name].copy if name in self.disk else new
        self.disk[name] = Files(replace(copy, is_empty=not content, **changes), content)

    async def report_copies(self) -> None:
        """Send the node's complete report."""
        report = CopyReport(engine=DOCKER, copies=tuple(files.copy for files in self.disk.values()))
        await self._stream.send(codec.encode(session.WorkerMessage(copies=report)))

    def run_job(self, job: BackupJob) -> None:
        """Carry out one step of a restore."""
        if job.action is BackupAction.STAGE:
            self._staged[job.volume] = SAVED if job.snapshot_id else ""
        elif job.action is BackupAction.SWAP:
            self.set_aside += [self.disk[job.volume].content] if job.volume in self.disk else []
            self.write(job.volume, self._staged[job.volume], handover=None)
        elif job.action is BackupAction.LOAD_DUMP:
            self.write(job.volume, SAVED)

    async def transfer(self, client: Stream, request: ExecStreamRequest) -> None:
        """Export a volume, or stage an import. An archive consists of the content."""
        await client.send(codec.encode(ExecOutput()))
        if request.volume is not None and request.volume.action is VolumeAction.EXPORT:
            content = self.disk[request.volume.name].content
            await client.send(codec.encode(ExecOutput(data=content.encode())))
        elif request.backup is not None and request.backup.action is BackupAction.STAGE_ARCHIVE:
            data, chunk = b"", ExecInput()
            while not chunk.is_end:
                chunk = (
                    codec.decode(ExecMessage, await client.receive() or b"").input or ExecInput()
                )
                data += chunk.data
            self._staged[request.backup.volume] = data.decode()
        else:
            raise CallError(Code.UNAVAILABLE, "this node only transfers archives")
        await client.send(codec.encode(ExecOutput(exit_code=0)))

    async def _handle(self, message: session.LeaderMessage, stream: Stream, address: str) -> None:
        self._stream = stream
        if message.registered is not None:
            await self.report_copies()
        if (probe := message.paths) is not None:
            response = PathResponse(
                request_id=probe.request_id,
                statuses=tuple(PathStatus(state=self._inspect(path)) for path in probe.paths),
                volumes=tuple(self.disk[name].copy for name in probe.volumes if name in self.disk),
            )
            await stream.send(codec.encode(session.WorkerMessage(paths=response)))
        await super()._handle(replace(message, paths=None), stream, address)

    def _inspect(self, path: str) -> HostPathState:
        if path not in self.disk:
            return HostPathState.MISSING
        return HostPathState.CONTENT if self.disk[path].content else HostPathState.EMPTY

    def _apply_script(self, assignment: session.Assignment) -> None:
        task, mounts = assignment.task, assignment.spec.task.run.mounts
        if task.desired_state is DesiredState.RUNNING and task.id not in self.starts:
            names = {mount.target: mount.source for mount in mounts if mount.source}
            found = {name: self.disk[name] for name in names.values() if name in self.disk}
            accepted = {copy.name for copy in assignment.copies if copy.accepted_directory}
            if any(found[name].copy.live_directory for name in found.keys() - accepted):
                return
            for name in names.values():
                self.write(name, found[name].content if name in found else "", live_directory="")
            self.starts[task.id] = {at: self.disk[name].content for at, name in names.items()}
            self._env.spawn("copies", self.report_copies())
        super()._apply_script(assignment)
