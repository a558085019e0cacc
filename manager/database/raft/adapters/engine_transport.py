"""A PySyncObj transport that converts the engine's dictionary messages into frames."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pysyncobj.transport import Transport

from skep.manager.database.raft.core import codec


class EngineTransport(Transport):  # type: ignore[misc]
    """The transport through which the engine sends messages."""

    def __init__(
        self, send: codec.Send, snapshot_needed: Callable[[int], None], term: Callable[[], int]
    ) -> None:
        super().__init__(None, None, None)
        self._send = send
        self._snapshot_needed = snapshot_needed
        self._term = term
        self._connected: set[Any] = set()
        self._paused: set[Any] = set()

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        """Send one of the engine's messages."""
        match message["type"]:
            case "append_entries":
                self._send_append(node, message)
            case "next_node_idx":
                response = codec.AppendResponse(
                    self._term(), message["next_node_idx"], message["success"], message["reset"]
                )
                self._send(node.id, response)
            case "request_vote":
                last_index, last_term = message["last_log_index"], message["last_log_term"]
                request = codec.VoteRequest(message["term"], last_index, last_term, pre=False)
                self._send(node.id, request)
            case "response_vote":
                self._send(node.id, codec.VoteResponse(message["term"], pre=False))
            case "timeout_now":
                self._send(node.id, codec.TimeoutNow(message["term"]))
            case kind:
                raise AssertionError(f"unexpected message type from the engine: {kind}")
        return True

    def connected(self, node: Any) -> None:
        """Let the engine send to a node."""
        self._connected.add(node)
        self._onNodeConnected(node)

    def disconnected(self, node: Any) -> None:
        """Stop the engine from sending to a node."""
        self._connected.discard(node)
        self._onNodeDisconnected(node)

    def finish_sending(self) -> None:
        """Resume the nodes paused by `_send_append`, once the engine has finished sending."""
        while self._paused:
            node = self._paused.pop()
            if node in self._connected:
                self._onNodeConnected(node)

    def _send_append(self, node: Any, message: dict[str, Any]) -> None:
        peer, term, commit = node.id, message["term"], message["commit_index"]
        if "serialized" in message:
            self._send(peer, codec.Heartbeat(term))
            self._snapshot_needed(peer)
            # Without a snapshot to send, the engine would repeat this for a whole heartbeat
            # interval. Marking the node as disconnected stops it.
            self._paused.add(node)
            self._onNodeDisconnected(node)
            return
        prev_index, prev_term = message["prevLogIdx"], message["prevLogTerm"]
        entries = message["entries"]
        # Send at least one frame, because an empty append is the heartbeat.
        for start in range(0, max(len(entries), 1), codec.ENTRIES_LIMIT):
            part = entries[start : start + codec.ENTRIES_LIMIT]
            frame_entries = tuple(codec.Entry(entry.term, entry.command) for entry in part)
            self._send(peer, codec.Append(term, commit, prev_index, prev_term, frame_entries))
            if part:
                prev_index, prev_term = part[-1].index, part[-1].term
