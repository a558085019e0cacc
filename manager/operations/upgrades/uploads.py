"""Proxies a Skep package from an administrator to the node that an upgrade has claimed.

Streams are routed as in `exec`: the leader sends a request to the node and connects the client to
the stream that the node opens. Every manager registers the handler, so the code of operations is
imported only when a package arrives.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from skep.api import codec
from skep.domain.identity import current_caller
from skep.domain.messages.execution import ExecMessage, ExecStreamRequest, ReleasePackage
from skep.domain.rows.nodes import Node
from skep.domain.rows.upgrades import Upgrade
from skep.errors import CallError, Code, Retryable
from skep.manager.cluster.leader.client import catch_up
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.workloads.resources.core.find import find
from skep.runtime.env import Stream, StreamHandler

log = logging.getLogger(__name__)

METHOD = "skep.v1.Execution/Upgrade"


@dataclass(eq=False)
class UpgradeProxy:
    """Serves Execution/Upgrade."""

    execs: ExecProxy
    _uploads: set[tuple[str, str]] = field(default_factory=set)
    """The operation and node of each upload. A second one would overwrite the node's file."""

    def streams(self) -> dict[str, StreamHandler]:
        """Return the handlers, keyed by method name."""
        return self.execs.leader.stream_handlers(METHOD, self._serve, self.execs.relay)

    async def _serve(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        from skep.manager.operations.upgrades.core import steps

        request, store = codec.decode(ExecMessage, frame).upgrade, self.execs.store
        if request is None:
            raise CallError(Code.INVALID_ARGUMENT, "upgrade: a node and a package are required")
        await catch_up(store)
        node, package = find(store.tables, Node, request.node), request.package
        operation_id = steps.find_recipient(store.tables, node, package.release, package.sha256)
        if (key := (operation_id, node.id)) in self._uploads:
            raise failed_precondition(f"another client is sending the package to {node.name}")
        if sessions.session_of(node.id) is None:
            # After a restart of its agent or of the leader, a node is ready before it reconnects.
            raise CallError(Code.UNAVAILABLE, f"node {node.name} is not connected")
        log.info("operation=%s node=%s sha256=%s", operation_id, node.name, package.sha256)
        self.execs.note(METHOD, node.name, "")
        message = ExecStreamRequest(
            stream_id=self.execs.env.ids.new_id(),
            principal=caller_principal(current_caller.get()),
            package=package,
        )
        gated = _GatedUpload(stream, lambda: self._start_installation(operation_id, node, package))
        self._uploads.add(key)
        try:
            await self.execs.run_on_node(gated, node.id, message, sessions)
        except CallError as error:
            # This is the node's report. After any other error, dpkg may still be running.
            if error.code is Code.FAILED_PRECONDITION:
                await self._fail(operation_id, node, error.message)
            raise
        finally:
            self._uploads.remove(key)

    async def _start_installation(
        self, operation_id: str, node: Node, package: ReleasePackage
    ) -> None:
        from skep.manager.operations.core.step import Step
        from skep.manager.operations.upgrades.core import steps

        def write(tx: Transaction) -> None:
            if steps.find_recipient(tx, node, package.release, package.sha256) != operation_id:
                raise failed_precondition("the upgrade has ended")
            steps.start_installation(Step(tx, operation_id, self.execs.env.ids.new_id))

        try:
            await self.execs.store.update(write)
        except (CallError, Retryable, OutcomeUnknown) as error:
            raise CallError(Code.UNAVAILABLE, f"the package was not installed: {error}") from None

    async def _fail(self, operation_id: str, node: Node, reason: str) -> None:
        from skep.manager.operations.core.step import Step, list_states
        from skep.manager.operations.upgrades.core import steps

        def write(tx: Transaction) -> None:
            for operation, upgrade in list_states(tx, Upgrade):
                if (operation.id, upgrade.pending[0].id) == (operation_id, node.id):
                    step: Step[Upgrade] = Step(tx, operation_id, self.execs.env.ids.new_id)
                    steps.fail(step, f"cannot upgrade {node.name}: {reason}")

        # If this is lost, the operation times out instead.
        with contextlib.suppress(Retryable, OutcomeUnknown):
            await self.execs.store.update(write)


@dataclass(eq=False)
class _GatedUpload:
    """A client's stream that withholds the end of the package until `before_end` has returned."""

    stream: Stream
    before_end: Callable[[], Awaitable[None]]

    @property
    def peer(self) -> str:
        return self.stream.peer

    @property
    def certificate(self) -> bytes:
        return self.stream.certificate

    async def send(self, frame: bytes) -> None:
        await self.stream.send(frame)

    async def receive(self) -> bytes | None:
        frame = await self.stream.receive()
        chunk = None if frame is None else codec.decode(ExecMessage, frame).input
        if chunk is not None and chunk.is_end:
            await self.before_end()
        return frame

    async def close(self) -> None:
        await self.stream.close()
