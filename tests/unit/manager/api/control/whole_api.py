"""All user-facing handlers, served by one leader whose nodes return a canary value."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from skep.api import codec
from skep.domain.base import (
    ClusterId,
    ServiceId,
    Struct,
    replace,
)
from skep.domain.identity import Caller, current_caller
from skep.domain.messages.history import Annotation
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import (
    PartialRollback,
    ServiceChange,
    StackUpdate,
    UpdateState,
    UpdateStatus,
)
from skep.domain.spec.jobs import JobStatus, Run
from skep.domain.spec.service import UpdatePolicy
from skep.domain.tasktext import Text
from skep.errors import CallError, Code
from skep.manager.api.control import watch
from skep.manager.api.control.login_links import LoginLinks
from skep.manager.api.control.managers import Managers
from skep.manager.api.control.service import Control
from skep.manager.api.diagnose.service import DiagnoseHandler
from skep.manager.api.logs.service import LogBroker
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.nodeproxy.attach import AttachProxy
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.nodeproxy.forward import ForwardProxy
from skep.manager.cluster.nodeproxy.images import PushProxy
from skep.manager.cluster.nodeproxy.task_ops import TaskOperations
from skep.manager.cluster.nodeproxy.volumes import VolumeOperations
from skep.manager.cluster.timeseries.service import TimeSeriesService
from skep.manager.database.raft.core.members import Members
from skep.manager.database.rpc import calls
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.manager.orchestration.identity import permissions
from skep.manager.server.optional import serve_archive
from skep.manager.server.tables import TableHandler
from skep.manager.workloads.authorization.core.audit import RecordCall
from skep.runtime.env import Env, Stream, StreamHandler
from skep.runtime.env import Service as Served

CLUSTER, ADDRESS = ClusterId("c1"), "127.0.0.1:1"


class Dispatcher:
    """Nodes that respond to every request for logs, files or commands with `canary`."""

    def __init__(self, query_image: Callable[..., Any]) -> None:
        self.query_image = query_image
        self.canary = ""

    def ingress_problems(self, service_name: str) -> tuple[()]:
        return ()

    def describe_late_nodes(self, service_id: str) -> tuple[str, ...]:
        return ()

    def is_applied(self, service_id: str) -> bool:
        return True

    def session_of(self, node_id: str) -> str:
        return "session"

    def send(self, node_id: str, message: object) -> None:
        raise CallError(Code.UNKNOWN, self.canary)


class HistoryInMemory:
    """A time-series store with annotations but no samples."""

    def __init__(self) -> None:
        self.stored: list[Annotation] = []

    async def fit(self, query: object, recent: object) -> object:
        return query

    async def read(self, query: object, recent: object) -> dict[str, Any]:
        return {}

    async def marks(self, since_s: int, names: object) -> tuple[Annotation, ...]:
        return tuple(self.stored)


def serve_all(env: Env, store: Store, leader: LeaderClient, note: RecordCall, disk: Any) -> Served:
    """Return the manager's user-facing handlers."""
    stats = SimpleNamespace(last_election=None, disk_problem="")
    indexes = dict.fromkeys(("me", "leader", "term", "last_index", "commit_index", "entries"), 1)
    raft = SimpleNamespace(stats=stats, members=Members(()), is_leader=False, **indexes)
    authorizer = _Authorizer()
    authorize = authorizer.authorize
    execs = ExecProxy(env, store, leader, CLUSTER, note)
    handlers = {
        **Control(env, store, leader, note).handlers(),
        **Managers(env, store, leader, cast(Any, raft), lambda: (0, 0), note).handlers(),
        **DiagnoseHandler(
            env, store, EndpointServer(env, store, CLUSTER), leader, ADDRESS
        ).handlers(),
        **LoginLinks(env, leader, note).handlers(),
        **TimeSeriesService(env, store, leader, ADDRESS, disk).handlers(),
        **TableHandler(env, store, lambda: served, ADDRESS).handlers(),
    }
    streams: dict[str, StreamHandler] = {
        "skep.v1.Control/StreamCalls": lambda stream: calls.CallStream(
            env, handlers, authorize, stream
        ).run(),
        watch.METHOD: watch.Watches(env, store).serve,
        **LogBroker(env, store, leader, CLUSTER, note).streams(),
        **execs.streams(),
        **VolumeOperations(env, store, execs, note, serve_archive).streams(leader),
        **TaskOperations(execs).streams(leader),
        **AttachProxy(execs).streams(leader),
        **ForwardProxy(execs).streams(leader),
        **PushProxy(env, store, execs, note).streams(leader),
    }
    streams = {method: partial(authorizer.serve, serve) for method, serve in streams.items()}
    served = Served(calls=handlers, streams=streams, authorize=authorize)
    return served


class _Authorizer:
    """A role check that also propagates the caller, which simulated tasks do not inherit."""

    def __init__(self) -> None:
        self._caller: Caller | None = None

    def authorize(self, method: str, forwarded_caller: bytes = b"") -> None:
        self._caller = current_caller.get() or self._caller
        assert self._caller is not None
        permissions.check(method, self._caller)

    async def serve(self, handler: StreamHandler, stream: Stream) -> None:
        current_caller.set(current_caller.get() or self._caller)
        await handler(stream)


async def read_stream(env: Env, handler: StreamHandler, request: Struct) -> bytes:
    """Return everything that a stream sends within one second of a request.

    Errors from the handler propagate.
    """
    incoming: asyncio.Queue[bytes] = asyncio.Queue()
    incoming.put_nowait(codec.encode(request))
    frames: list[bytes] = []

    async def send(frame: bytes) -> None:
        frames.append(frame)

    stream = SimpleNamespace(receive=incoming.get, send=send, peer="", certificate=b"")
    with contextlib.suppress(TimeoutError):
        await env.clock.within(1.0, handler(cast(Any, stream)))
    return b"".join(frames)


def quote_output(tx: Transaction, output: Text) -> None:
    """Put a task's output into every status of the bank that can repeat a task's error."""
    [service] = (service for service in tx.all(Service) if service.one_off is None)
    [row], [stack] = tx.tasks_of_service(service.id), tx.all(Stack)
    cause = Cause(code=ProblemCode.NO_EXECUTABLE)
    status = replace(row.status, message=output, error=output, cause=cause, is_healthy=False)
    tx.update(replace(row, status=status))
    paused: dict[str, Any] = {"state": UpdateState.PAUSED, "message": output, "reason": output}
    update = UpdateStatus(
        revision=1, base_revision=1, policy=UpdatePolicy(), started_at_ns=0, cause=cause, **paused
    )
    tx.update(replace(service, update=update))
    run = Run(number=1, revision=1, desired=1, started_at_ns=0, message=output)
    job = replace(service, id=ServiceId("job"), name="bank_job", job=JobStatus(runs=(run,)))
    tx.create(job)
    rollback, change = PartialRollback(message=output), ServiceChange(name="", message=output)
    release = StackUpdate(revision=1, services=(change,), partial=rollback, **paused)
    tx.update(replace(stack, update=release))
    for revision in tx.all(StackRevision):
        tx.update(replace(revision, partial=rollback))
