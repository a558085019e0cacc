"""Responds to heartbeat datagrams, and invites workers without a session to register."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import NodeId, SessionId
from skep.domain.messages.heartbeats import HeartbeatDatagram, Sender
from skep.manager.orchestration.dispatcher.core.heartbeats import Heartbeats, Invitations
from skep.manager.orchestration.dispatcher.core.liveness import Liveness
from skep.runtime.env import Env, SendReply


class HeartbeatServer:
    """Handler for heartbeat datagrams during one term.

    Args:
        secret: Secret from which session keys are derived. Only managers know it.
        session_of: Returns the ID of a node's session, if it has one.
        active: Called for each heartbeat in a current session.
    """

    def __init__(
        self,
        env: Env,
        secret: bytes,
        liveness: Liveness,
        session_of: Callable[[NodeId], SessionId | None],
        active: Callable[[NodeId], None],
    ) -> None:
        self.heartbeats = Heartbeats(secret)
        self._env = env
        self._liveness = liveness
        self._session_of = session_of
        self._active = active
        self._invitations = Invitations[tuple[HeartbeatDatagram, SendReply]]()

    def receive(self, data: bytes, respond: SendReply) -> None:
        """Process a datagram that may be a worker's heartbeat."""
        heartbeat = self.heartbeats.read(data)
        if heartbeat is None:
            return
        session_id = self._session_of(heartbeat.node_id)
        if heartbeat.sender is Sender.SEEKER:
            if session_id is None:
                self._handle_seeker(heartbeat, respond)
            elif session_id != heartbeat.session_id:
                # A busy leader may open a session just after its worker has stopped waiting for it.
                self._liveness.seeking(self._env.now(), heartbeat.node_id)
        elif session_id == heartbeat.session_id:
            self._active(heartbeat.node_id)
            respond(self.heartbeats.build_response(heartbeat))

    def registered(self, node_id: NodeId) -> None:
        """Record that a worker has registered, and invite the next one."""
        self._invitations.registered(node_id)
        if invited := self._invitations.invite_next(self._env.now()):
            heartbeat, respond = invited
            respond(self.heartbeats.build_response(heartbeat))

    def _handle_seeker(self, heartbeat: HeartbeatDatagram, respond: SendReply) -> None:
        now, node_id = self._env.now(), heartbeat.node_id
        is_invited = self._invitations.invite(now, node_id)
        has_to_wait = self._invitations.has_to_wait(node_id)
        self._liveness.seeking(now, node_id, has_to_wait=has_to_wait)
        if is_invited:
            respond(self.heartbeats.build_response(heartbeat))
        elif has_to_wait:
            self._invitations.enqueue(now, node_id, (heartbeat, respond))
            if self.heartbeats.should_respond(heartbeat):
                respond(self.heartbeats.build_response(heartbeat, Sender.BUSY_LEADER))
