"""Runs backup jobs on nodes over the streams that exec uses, and grants access to repositories.

The node sends an empty output as a heartbeat. If the job succeeds, the last output has the encoded
`BackupResult`. If restic fails, an output with the name of the failure precedes the problem.

The storing node serves a repository only while the leader keeps a `StoreJob` open. If that job
fails, for example because the node is full or lost, the work that depends on it is canceled and
fails with the same error.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from typing import Annotated, NamedTuple

import msgspec

from skep.api import codec
from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import (
    FAILURE_OUTPUT_LIMIT,
    JOB_HEARTBEAT_S,
    OPERATION_ID,
    BackupAction,
    BackupJob,
    BackupJobFailure,
    BackupResult,
    Repository,
    RetainedFiles,
    why_cannot_back_up,
)
from skep.domain.messages.execution import ExecOutput, ExecStreamRequest
from skep.domain.messages.peers import PeerLink, StoreJob
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.rows.backups import RepositoryLocation
from skep.domain.rows.nodes import Node
from skep.domain.spec.backups import NODES_DESTINATION
from skep.domain.tasktext import Text, edit_text, error_text, join_text
from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.explain.text import printable
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.peers import create_link
from skep.manager.cluster.nodeproxy.volumes import NullStream
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core.destinations import get_destination
from skep.manager.operations.backups.core.settings import (
    derive_password,
    get_settings,
    is_cluster_repository,
)
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.restic.errors import Failure
from skep.rpc.peers import PeerStreams
from skep.rpc.tunnel import open_tunnel
from skep.runtime.env import Env

SILENCE_LIMIT_S = 12 * JOB_HEARTBEAT_S
# Nodes enforce shorter limits, but are not trusted to.
JOB_LIMIT_S = 50 * 3600.0
MESSAGE_LIMIT = 2000
# Enough for a `BackupJobFailure` in UTF-8, and for a list of about 1,000 retained copies.
_DATA_LIMIT_BYTES = 32 * FAILURE_OUTPUT_LIMIT
_COUNT_LIMIT = 1 << 62

# The node first measures its repositories.
START_DEADLINE_S = 60.0
STORE_MESSAGE_LIMIT = 500
USAGE_LIMIT_BYTES = 256 * 1024
_Limit = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
# Small enough that the sum of all sizes in a report fits in 63 bits.
_Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 49)]


class JobFailed(CallError):
    """A node reported that a job failed.

    Attributes:
        summary: The error without `output`.
        output: The output of restic or the dump command.
        failure: Why restic failed, if it did.
    """

    def __init__(self, summary: Text, output: Text = "", failure: Failure | None = None) -> None:
        message = join_text(": " if failure else "\n", filter(None, (summary, output)))
        super().__init__(Code.FAILED_PRECONDITION, message)
        self.summary = summary
        self.output = output
        self.failure = failure


async def run_job(
    execs: ExecProxy, node_id: NodeId, job: BackupJob, principal: Principal
) -> BackupResult:
    """Run a job on a node and return its result. Canceling the call stops the job.

    The node first stops any other job for the same volume.

    Raises:
        CallError: UNAVAILABLE if the job did not start, UNKNOWN if it was interrupted, and
            FAILED_PRECONDITION if it failed. It is a `JobFailed` if the node reported the failure.
    """
    async with authorize_job(execs, node_id, job, principal) as authorized:
        return await _run(execs, node_id, authorized, principal)


async def _run(
    execs: ExecProxy, node_id: NodeId, job: BackupJob, principal: Principal
) -> BackupResult:
    sessions, node = execs.leader.dispatcher, execs.store.tables.get(Node, node_id)
    if sessions is None:
        raise CallError(Code.UNAVAILABLE, "this manager is not the leader")
    if node is None:
        raise failed_precondition(f"node {node_id} has been removed")
    if reason := why_cannot_back_up(node, needs_restic=False):
        raise failed_precondition(reason)
    request = ExecStreamRequest(stream_id=execs.env.ids.new_id(), principal=principal, backup=job)
    stream = _JobStream(execs.env)
    try:
        await execs.run_on_node(stream, node_id, request, sessions)
        return _parse_result(job, stream.data)
    except Rejected:
        raise failed_precondition(f"node {node.name} sent an invalid result") from None
    except (CallError, StreamBroken) as error:
        raise _translate_error(error, stream, node) from None


class _JobStream(NullStream):
    """Takes the place of an exec client. It retains only the latest data from the node."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._received = asyncio.Event()
        self.has_started = False
        self.data = b""

    async def send(self, frame: bytes) -> None:
        self.has_started = True
        self.data = codec.decode(ExecOutput, frame).data[:_DATA_LIMIT_BYTES] or self.data
        self._received.set()

    async def receive(self) -> bytes | None:
        deadline = self._env.now() + JOB_LIMIT_S
        while self._env.now() < deadline:
            self._received.clear()
            try:
                await self._env.clock.within(SILENCE_LIMIT_S, self._received.wait())
            except TimeoutError:
                raise StreamBroken("the node stopped responding") from None
        raise failed_precondition(f"timed out after {JOB_LIMIT_S / 3600:g} hours")


def _parse_result(job: BackupJob, data: bytes) -> BackupResult:
    result = codec.decode(BackupResult, data)
    is_save = job.action in (BackupAction.SAVE_FILES, BackupAction.SAVE_DUMP)
    if not (
        re.fullmatch("[0-9a-f]{64}" if is_save else "", result.snapshot_id)
        and 0 <= result.size_bytes < _COUNT_LIMIT
        and 0 <= result.file_count < _COUNT_LIMIT
        and re.fullmatch("[A-Za-z0-9_.-]{0,128}", result.copy_id)
        and all(map(_is_valid, result.retained))
    ):
        raise Rejected("invalid result")
    return result


def _is_valid(files: RetainedFiles) -> bool:
    is_named = not files.id or OPERATION_ID.fullmatch(files.id)
    return bool(is_named) and 0 <= (files.size_bytes or 0) < _COUNT_LIMIT


def _translate_error(error: Exception, stream: _JobStream, node: Node) -> CallError:
    message = edit_text(error_text(error), _sanitize)
    if isinstance(error, CallError) and not stream.has_started:
        return CallError(Code.UNAVAILABLE, message)
    if isinstance(error, CallError) and error.code is Code.FAILED_PRECONDITION:
        try:
            details = codec.decode(BackupJobFailure, stream.data)
        except Rejected:
            return JobFailed(message)
        failure = next((kind for kind in Failure if kind.value == details.failure), None)
        summary, output = (edit_text(text, _sanitize) for text in (details.summary, details.output))
        return JobFailed(summary or message, output, failure)
    return CallError(Code.UNKNOWN, f"lost connection to node {node.name}")


def _sanitize(text: str) -> str:
    return "".join(
        char if char.isprintable() or char == "\n" else "?" for char in text[:MESSAGE_LIMIT]
    )


class _StoreUsage(NamedTuple):
    """The space that backups use on a node, as reported by the node."""

    limit_bytes: _Limit
    stack_limit_bytes: _Limit
    used_bytes: dict[str, _Size]
    """Usage by the parent directory of the repositories."""


@contextlib.asynccontextmanager
async def authorize_job(
    execs: ExecProxy, node_id: NodeId, job: BackupJob, principal: Principal
) -> AsyncIterator[BackupJob]:
    """Yield a job with which the node can reach the job's repository until the context exits.

    Raises:
        CallError: As for `run_store_job`, or the job would save a volume to its own node.
    """
    repository = job.repository
    if repository is None or repository.node_id is None:
        yield job
        return
    is_save = job.action in (BackupAction.SAVE_FILES, BackupAction.SAVE_DUMP)
    if is_save and repository.node_id == node_id:
        raise failed_precondition("a backup cannot be stored on the volume's own node")
    async with _serve(execs, repository, node_id, principal, is_read_only=not is_save) as link:
        yield replace(job, link=link)


@contextlib.asynccontextmanager
async def connect_repository(execs: ExecProxy, repository: Repository) -> AsyncIterator[Repository]:
    """Yield a repository that restic on this manager can reach until the context exits.

    Raises:
        CallError: As for `run_store_job`, or the node's peer port is unreachable.
    """
    if repository.node_id is None:
        yield repository
        return
    assert execs.leader.node_links is not None
    streams = PeerStreams(execs.env, execs.leader.node_links())
    async with (
        _serve(execs, repository, "", CLUSTER_PRINCIPAL, is_read_only=False) as link,
        open_tunnel(execs.env, streams, link, repository) as connected,
    ):
        yield connected


async def run_store_job(execs: ExecProxy, node_id: NodeId, job: StoreJob) -> _StoreUsage:
    """Run a maintenance job, which has no link, and return the node's usage afterward.

    Raises:
        CallError: UNAVAILABLE if the job did not start, UNKNOWN if it was interrupted, and
            FAILED_PRECONDITION if the node reported a problem.
    """
    async with _keep_open(execs, node_id, job, CLUSTER_PRINCIPAL) as output:
        try:
            return msgspec.json.decode(output, type=_StoreUsage)
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise failed_precondition("the node sent an invalid usage report") from None


@contextlib.asynccontextmanager
async def _serve(
    execs: ExecProxy,
    repository: Repository,
    client_id: str,
    principal: Principal,
    *,
    is_read_only: bool,
) -> AsyncIterator[PeerLink]:
    store_id, token = repository.node_id, execs.env.ids.new_id()
    assert store_id is not None
    for_server, for_client = create_link(execs.store.tables, token, store_id, client_id)
    job = StoreJob(path=repository.path, link=for_server, is_read_only=is_read_only)
    async with _keep_open(execs, store_id, job, principal):
        yield for_client


@contextlib.asynccontextmanager
async def _keep_open(
    execs: ExecProxy, node_id: NodeId, job: StoreJob, principal: Principal
) -> AsyncIterator[bytes]:
    """Yield a job's first output, and interrupt the caller's block if the job ends."""
    stream, caller = _StoreStream(execs), asyncio.current_task()
    assert caller is not None
    failures: list[CallError] = []

    async def watch() -> None:
        failures.append(await _run_until_failure(execs, node_id, job, principal, stream))
        caller.cancel()

    watcher = execs.env.spawn("backups/store", watch())
    try:
        await stream.ready.wait()
        yield stream.output
    finally:
        watcher.cancel()
        # As in `asyncio.timeout`, a cancellation from outside takes precedence.
        if failures and not caller.uncancel():
            raise failures[0] from None


async def _run_until_failure(
    execs: ExecProxy, node_id: NodeId, job: StoreJob, principal: Principal, stream: _StoreStream
) -> CallError:
    view, sessions = execs.store.tables, execs.leader.dispatcher
    if sessions is None:
        return CallError(Code.UNAVAILABLE, "this manager is not the leader")
    limits = get_destination(view, NODES_DESTINATION)
    job = replace(job, limit_bytes=limits.limit_bytes, stack_limit_bytes=limits.stack_limit_bytes)
    request = ExecStreamRequest(stream_id=execs.env.ids.new_id(), principal=principal, store=job)
    subject = f"backup storage on node {node_name(view, node_id)}"
    with contextlib.suppress(Rejected, StreamBroken, TimeoutError):
        try:
            await execs.run_on_node(stream, node_id, request, sessions)
        except CallError as error:
            if stream.has_started and error.code is Code.FAILED_PRECONDITION:
                return failed_precondition(
                    f"{subject}: {printable(error.message[:STORE_MESSAGE_LIMIT])}"
                )
    code = Code.UNKNOWN if stream.ready.is_set() else Code.UNAVAILABLE
    return CallError(code, f"{subject} is not responding")


class _StoreStream(NullStream):
    """Takes the place of an exec client, and stays open."""

    def __init__(self, execs: ExecProxy) -> None:
        self._clock = execs.env.clock
        self.has_started = False
        self.ready = asyncio.Event()
        self.output = b""

    async def send(self, frame: bytes) -> None:
        if self.ready.is_set():
            raise Rejected("unexpected output")
        if self.has_started:
            self.output = codec.decode(ExecOutput, frame).data[:USAGE_LIMIT_BYTES]
            self.ready.set()
        self.has_started = True

    async def receive(self) -> bytes | None:
        await self._clock.within(START_DEADLINE_S, self.ready.wait())
        return await super().receive()


def repository_for_worker(view: View, location: RepositoryLocation) -> Repository:
    """Return a volume's repository with the destination's worker credentials.

    Raises:
        CallError: The destination does not exist.
    """
    assert not is_cluster_repository(location.path), "workers never receive the recovery key"
    credentials = get_destination(view, location.destination).worker_credentials
    return replace(repository_for_manager(view, location), credentials=credentials)


def repository_for_manager(view: View, location: RepositoryLocation) -> Repository:
    """Return a repository with full access. The result must never be sent to a worker.

    Raises:
        CallError: The destination does not exist.
    """
    destination = get_destination(view, location.destination)
    return Repository(
        path=location.path,
        password=derive_password(get_settings(view).recovery_key, location.path),
        endpoint=destination.endpoint,
        credentials=destination.manager_credentials,
        node_id=location.node_id,
    )
