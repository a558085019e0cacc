"""Node upgrades: proxies a Skep package from an administrator to a node's agent.

Streams are routed as in `exec`: the leader sends a request to the node and connects the client to
the stream that the node opens.
"""

from __future__ import annotations

import contextlib
import logging
from dataclasses import dataclass

from skep.api import codec
from skep.domain.messages.execution import ExecMessage, ExecStreamRequest
from skep.domain.rows.nodes import Node
from skep.errors import CallError, Code, Retryable
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.orchestration.upgrades import acquire_lease, revert_lease
from skep.manager.workloads.authorization.core.audit import RecordCall
from skep.manager.workloads.resources.core.find import find
from skep.runtime.env import Env, Stream, StreamHandler

log = logging.getLogger(__name__)

METHOD = "skep.v1.Execution/Upgrade"


@dataclass(eq=False)
class UpgradeProxy:
    """Serves Execution/Upgrade."""

    env: Env
    store: Store
    execs: ExecProxy
    note: RecordCall

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Return the handlers, keyed by method name."""
        return leader.stream_handlers(METHOD, self._serve, self.execs.relay)

    async def _serve(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        request = codec.decode(ExecMessage, frame).upgrade
        if request is None:
            raise CallError(Code.INVALID_ARGUMENT, "upgrade: a node and a package are required")
        await catch_up(self.store)
        node = find(self.store.tables, Node, request.node)
        release = request.package.release
        try:
            lease = await self.store.update(lambda tx: acquire_lease(tx, node.id, release))
        except (Retryable, OutcomeUnknown) as error:
            raise CallError(Code.UNAVAILABLE, f"cannot record the upgrade: {error}") from None
        message = ExecStreamRequest(
            stream_id=self.env.ids.new_id(),
            package=request.package,
        )
        log.info(
            "upgrade=%s node=%s to=%s sha256=%s",
            *(message.stream_id, node.name, release, request.package.sha256),
        )
        self.note(METHOD, node.name, "")
        try:
            await self.execs.run_on_node(stream, node.id, message, sessions)
        except CallError as error:
            # After any other error, dpkg may still be running.
            if error.code is Code.FAILED_PRECONDITION:
                with contextlib.suppress(Retryable, OutcomeUnknown):
                    await self.store.update(lambda tx: revert_lease(tx, node, lease))
            raise
