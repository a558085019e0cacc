"""Tracks the last contact with a leader, using a clock that is independent of the agent.

Managers measure a node's unresponsiveness from its last heartbeat. The worker measures it from the
time it sent the last acknowledged heartbeat, which is never later. It uses the machine's uptime,
which keeps advancing while the agent is down or the machine is suspended.

While any task depends on it, the time is also written to a file for the watchdogs. The file is
never synced, because a power failure stops all tasks anyway.
"""

from __future__ import annotations

import logging
import math

from skep.domain.messages.session import WorkerMessage
from skep.runtime.env import Env, File

log = logging.getLogger(__name__)

PATH = "leader-contact"
# The sequence number used for the registration. Heartbeats are numbered from 1.
REGISTRATION = 0
# A session closes before this many heartbeats go unacknowledged.
UNACKED_LIMIT = 16
# The file is truncated above this size, because watchdogs read all of it every second.
FILE_LIMIT_BYTES = 2 * 1024


class LeaderContact:
    """Tracks the time of the last contact with a leader."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._sent: dict[int, float] = {}
        self._last: float | None = None
        self._file: File | None = None

    def record_message(self, message: WorkerMessage) -> None:
        """Record the send time of `message` if it is a registration or a heartbeat."""
        if message.register is not None:
            self.record_sent(REGISTRATION)
        elif message.heartbeat is not None:
            self.record_sent(message.heartbeat.number)

    def record_sent(self, number: int) -> None:
        """Record the send time of heartbeat `number`, or of `REGISTRATION`."""
        self._sent[number] = self._env.uptime()
        while len(self._sent) > UNACKED_LIMIT:
            del self._sent[next(iter(self._sent))]

    def record_ack(self, number: int) -> None:
        """Record that the leader has acknowledged heartbeat `number`, or `REGISTRATION`."""
        self._last = self._sent.pop(number, self._last)
        if self._file is not None:
            self._save()

    def silent_s(self) -> float:
        """Return the seconds since the last contact with a leader, or infinity if unknown."""
        if self._last is None:
            self._last = self._load()
        silent_s = self._env.uptime() - self._last
        # A negative duration means that the time was saved before the last boot.
        return silent_s if silent_s >= 0.0 else math.inf

    def start_persisting(self) -> None:
        """Start persisting the last contact time to the file."""
        if self._file is None:
            try:
                self._file = self._env.disk.open(PATH)
            except OSError as error:
                log.error("failed to save leader contact time why=%s", error)
                return
            if self._last is not None:
                self._save()

    def _save(self) -> None:
        assert self._file is not None
        try:
            if self._file.size() > FILE_LIMIT_BYTES:
                self._file.truncate(0)
            # The leading newline terminates any line that was cut short by a full disk.
            self._file.append(b"\n%.3f\n" % (self._last or 0.0))
        except OSError as error:
            log.error("failed to save leader contact time why=%s", error)

    def _load(self) -> float:
        try:
            data = self._env.disk.read(PATH) or b""
            return float(data[: data.rfind(b"\n")].split()[-1])
        except (OSError, ValueError, IndexError):
            return -math.inf
