"""The drivers of volume moves, and of evacuations, which consist of moves.

The work of a move runs on its two nodes, and the files travel directly between them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import posixpath
from collections.abc import Callable, Mapping
from functools import partial

from skep.api import codec
from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import BackupAction, BackupJob
from skep.domain.messages.execution import (
    ExecOutput,
    ExecStreamRequest,
    TransferStep,
    VolumeAction,
    VolumeJob,
    VolumeTransfer,
)
from skep.domain.messages.paths import FileComparison, FileQuery, MountState, PathRequest
from skep.domain.project import display
from skep.domain.rows.moves import VolumeMove
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import OperationPhase
from skep.domain.tasktext import error_text
from skep.errors import CallError, Code, Rejected, Retryable, StreamBroken
from skep.manager.cluster.nodeproxy.peers import create_link
from skep.manager.cluster.nodeproxy.volumes import NullStream
from skep.manager.database.store.core.authors import principal_of
from skep.manager.operations.backups.jobs import run_job
from skep.manager.operations.driver import Driver, Job
from skep.manager.operations.moves.core import api, steps
from skep.manager.operations.moves.core.planning import list_volumes
from skep.manager.operations.moves.core.steps import record_replaced
from skep.manager.workloads.resources.core.find import find
from skep.runtime.actor import run_concurrently

log = logging.getLogger(__name__)

# Enough for an agent to restart, or to connect to a new leader.
ATTEMPTS = 15
# The longer a pass takes, the more changes it leaves for the final pass, so it is repeated.
LIVE_PASSES, QUICK_PASS_S = 3, 5.0

# Enough for a petabyte, and small enough that sums of sizes fit into a row.
DIGITS_LIMIT = 15
ERROR_GRACE_S = 2.0
# A node gives up on a comparison well before this.
COMPARE_DEADLINE_S = 10.0


class _Reports(NullStream):
    """Receives the output of a step, which consists of byte counts."""

    def __init__(self, on_report: Callable[[int], None]) -> None:
        self.size_bytes = 0
        self.exit_code: int | None = None
        self._on_report = on_report

    async def send(self, frame: bytes) -> None:
        output = codec.decode(ExecOutput, frame)
        self.exit_code = output.exit_code
        if output.data.isdigit() and len(output.data) <= DIGITS_LIMIT:
            self.size_bytes = int(output.data)
            self._on_report(self.size_bytes)


class Transfer:
    """The node work of one move.

    Methods raise CallError: FAILED_PRECONDITION if a node reports a failure, and another code if
    the work was interrupted and can be repeated.
    """

    def __init__(self, job: Job[VolumeMove]) -> None:
        self._job = job
        self._execs = job.execs
        self._move = job.state
        self._principal = principal_of(job.operation.author)

    async def check(self) -> int:
        """Verify that the target can take the files, make way for them, and return their size."""
        move, measure = self._move, VolumeTransfer(step=TransferStep.MEASURE)
        sizes = {name: await self._run(move.source_id, name, measure) for name in move.names}
        try:
            replaced, retain = await self._check_target(sizes, retain=True), True
        except CallError as error:
            if error.code is not Code.FAILED_PRECONDITION:
                raise
            try:
                replaced, retain = await self._check_target(sizes, retain=False), False
            except CallError:
                raise error from None
            if not move.no_retain:
                advice = "; free some space, or pass --no-retain to delete the node's files first"
                raise CallError(error.code, error_text(error) + advice) from None
        for name, size_bytes in replaced.items():
            if size_bytes and retain:
                await self._job.commit(partial(record_replaced, name=name, size_bytes=size_bytes))
            if size_bytes:
                await self._empty_target(name, retain=retain)
        return sum(sizes.values())

    async def _check_target(self, sizes: Mapping[str, int], *, retain: bool) -> dict[str, int]:
        """Verify that volumes of these sizes fit, and return the sizes of what they replace."""
        move, needed_bytes, replaced = self._move, 0, dict[str, int]()
        for volume in list_volumes(self._execs.store.tables, move):
            needed_bytes += sizes[volume.name]
            # An evacuation chooses its targets, so it may replace only the copies that are listed.
            is_listed = volume.ledger.old_copy_on(move.target_id) is not None
            check = VolumeTransfer(
                step=TransferStep.CHECK,
                size_bytes=max(needed_bytes - (0 if retain else sum(replaced.values())), 0),
                no_retain=not retain,
                overwrite=is_listed or (move.overwrite and not self._job.operation.parent_id),
            )
            replaced[volume.name] = await self._run(move.target_id, volume.name, check)
        return replaced

    async def check_as_shipped(self) -> None:
        """Verify that the volumes on the source still equal what was shipped to them."""
        execs, view = self._execs, self._execs.store.tables
        node, volumes = find(view, Node, self._move.source_id), list_volumes(view, self._move)
        request = PathRequest(
            request_id=execs.env.ids.new_id(),
            principal=self._principal,
            comparisons=tuple(map(_query_whole, volumes)),
        )
        results: tuple[FileComparison, ...] = ()
        with contextlib.suppress(Retryable, TimeoutError):
            if (sessions := execs.leader.dispatcher) is not None:
                query = sessions.query_paths(node.id, request)
                results = (await execs.env.clock.within(COMPARE_DEADLINE_S, query)).comparisons
        if len(results) != len(volumes) or not all(result.is_known for result in results):
            raise CallError(Code.UNAVAILABLE, f"node {node.name} could not compare the files")
        for volume, result in zip(volumes, results, strict=True):
            if not result.is_pristine:
                verb = "has" if result.state is MountState.RECORDED else "may have"
                raise CallError(
                    Code.FAILED_PRECONDITION,
                    f"{display(volume.project_path)} {verb} changed since it was shipped, so its "
                    f"services wait until {node.name} is active again; to move it anyway, run "
                    f"'skep node update {node.name} --availability drain --move-volumes'",
                )

    async def _empty_target(self, name: str, *, retain: bool) -> None:
        """Retain or delete the target's files, by restoring an empty directory in their place."""
        engine, operation_id = dict(self._move.volumes)[name], self._job.operation.id
        for action in (BackupAction.STAGE, BackupAction.SWAP, BackupAction.COMMIT):
            job = BackupJob(action=action, operation_id=operation_id, volume=name, engine=engine)
            job = replace(job, replaces_unknown=True, retain=retain)
            await run_job(self._execs, self._move.target_id, job, self._principal)

    async def copy(self, *, is_final: bool) -> None:
        """Make one pass over all volumes. The final pass compares the contents of all files."""
        self._job.done_bytes, self._job.total_bytes = 0, self._move.size_bytes
        for name in self._move.names:
            await self._copy_volume(name, is_final)

    async def _copy_volume(self, name: str, is_final: bool) -> None:
        env, move, earlier_bytes = self._execs.env, self._move, self._job.done_bytes
        view = self._execs.store.tables
        serving, connecting = create_link(view, env.ids.new_id(), move.source_id, move.target_id)
        listening = asyncio.Event()

        def on_progress(size_bytes: int) -> None:
            self._job.done_bytes = earlier_bytes + size_bytes

        async def send() -> None:
            step = VolumeTransfer(step=TransferStep.SEND, link=serving, is_final=is_final)
            try:
                await self._run(move.source_id, name, step, lambda _: listening.set())
            except CallError:
                # A failure ends both sides, and the receiver has the messages of both.
                if listening.is_set():
                    await env.clock.sleep(ERROR_GRACE_S)
                raise

        async def receive() -> None:
            await listening.wait()
            step = VolumeTransfer(
                step=TransferStep.RECEIVE,
                link=connecting,
                is_final=is_final,
                no_retain=move.no_retain,
            )
            await self._run(move.target_id, name, step, on_progress)

        await run_concurrently(env, f"move/{self._job.operation.id}/copy", [send(), receive()])

    async def _run(
        self,
        node_id: NodeId,
        name: str,
        transfer: VolumeTransfer,
        on_report: Callable[[int], None] = lambda _: None,
    ) -> int:
        """Run a step on a node, and return the last byte count that the node reported."""
        execs, engine = self._execs, dict(self._move.volumes)[name]
        node, sessions = execs.store.tables.get(Node, node_id), execs.leader.dispatcher
        subject = f"node {node_id if node is None else node.name}"
        if sessions is None or sessions.session_of(node_id) is None:
            raise CallError(Code.UNAVAILABLE, f"{subject} is not connected")
        volume = execs.store.tables.named(Volume, name)
        copy = None if volume is None else volume.expect_copy(node_id, engine)
        job = VolumeJob(
            action=VolumeAction.MEASURE, name=name, engine=engine, copy=copy, transfer=transfer
        )
        request = ExecStreamRequest(
            stream_id=execs.env.ids.new_id(), principal=self._principal, volume=job
        )
        reports = _Reports(on_report)
        try:
            await execs.run_on_node(reports, node_id, request, sessions)
        except CallError as error:
            raise CallError(error.code, f"{subject}: " + error_text(error)) from None
        except (StreamBroken, Rejected) as error:
            raise CallError(Code.UNKNOWN, f"{subject}: {error}") from None
        if reports.exit_code != 0:
            raise CallError(Code.UNKNOWN, f"{subject} did not confirm the transfer")
        return reports.size_bytes


def _query_whole(volume: Volume) -> FileQuery:
    """Return the query for everything in a project path's volume that tasks can mount."""
    subpath = posixpath.basename(volume.project_path) if volume.is_file else ""
    return FileQuery(volume=volume.name, subpath=subpath)


async def _run_job(job: Job[VolumeMove]) -> None:
    try:
        size_bytes = await _run_phase(job)
    except CallError as error:
        message = error_text(error)
        if error.code is Code.FAILED_PRECONDITION or job.attempt + 1 >= ATTEMPTS:
            await job.commit(lambda step: steps.fail(step, message))
        else:
            log.info("operation=%s retry why=%.1000r", job.operation.id, message)
    else:
        await job.commit(lambda step: steps.finish_job(step, size_bytes))


async def _run_phase(job: Job[VolumeMove]) -> int:
    """Do the nodes' work for the current phase, and return the size of the volumes in bytes."""
    transfer, env = Transfer(job), job.execs.env
    is_final = job.operation.phase is OperationPhase.SYNCING
    # The first comparison only avoids copying in vain. The services are held during the second.
    if job.state.is_shipped_only and job.operation.phase is not OperationPhase.COPYING:
        await transfer.check_as_shipped()
    if job.operation.phase is OperationPhase.CHECKING:
        return await transfer.check()
    for _ in range(LIVE_PASSES):
        started_at = env.now()
        await transfer.copy(is_final=is_final)
        if is_final or env.now() - started_at < QUICK_PASS_S:
            break
    return job.state.size_bytes


MOVE = Driver(
    phases=steps.PHASES,
    advance=steps.advance,
    fail=steps.fail,
    cancel=steps.cancel,
    find_job=steps.find_job,
    run_job=_run_job,
)
EVACUATION = Driver(
    phases=(OperationPhase.QUEUED, OperationPhase.RUNNING),
    advance=api.advance_evacuation,
    fail=api.fail_evacuation,
    cancel=api.cancel_evacuation,
)
