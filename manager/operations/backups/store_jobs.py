"""Gives workers and the leader temporary access to repositories that are stored on nodes.

The storing node serves a repository only while the leader keeps a `StoreJob` open. If that job
fails, for example because the node is full or lost, the work that depends on it is canceled and
fails with the same error.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Annotated, NamedTuple

import msgspec

from skep.api import codec
from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import BackupAction, BackupJob, Repository
from skep.domain.messages.execution import ExecOutput, ExecStreamRequest
from skep.domain.messages.peers import PeerLink, StoreJob
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.spec.backups import NODES_DESTINATION
from skep.errors import CallError, Code, Rejected, StreamBroken
from skep.explain.text import printable
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.peers import create_link
from skep.manager.cluster.nodeproxy.volumes import NullStream
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.operations.backups.core.destinations import get_destination
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.rpc.peers import PeerStreams
from skep.rpc.tunnel import open_tunnel

# The node first measures its repositories.
START_DEADLINE_S = 60.0
MESSAGE_LIMIT = 500
USAGE_LIMIT_BYTES = 256 * 1024
_Limit = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
# Small enough that the sum of all sizes in a report fits in 63 bits.
_Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 49)]


class StoreUsage(NamedTuple):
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


async def run_store_job(execs: ExecProxy, node_id: NodeId, job: StoreJob) -> StoreUsage:
    """Run a maintenance job, which has no link, and return the node's usage afterward.

    Raises:
        CallError: UNAVAILABLE if the job did not start, UNKNOWN if it was interrupted, and
            FAILED_PRECONDITION if the node reported a problem.
    """
    async with _keep_open(execs, node_id, job, CLUSTER_PRINCIPAL) as output:
        try:
            return msgspec.json.decode(output, type=StoreUsage)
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
                return failed_precondition(f"{subject}: {printable(error.message[:MESSAGE_LIMIT])}")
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
