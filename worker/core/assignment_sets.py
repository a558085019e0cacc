"""Reassembles a session's assignment sets from their frames.

Sets are numbered consecutively from 1, the first set is complete, and the frames of a set are
contiguous. Any other sequence means that a frame was lost and the worker must register again.
"""

from __future__ import annotations

from skep.domain.messages.session import AssignmentKind, AssignmentSet

# Bounds the agent's memory usage. Far more tasks than one machine can run.
SET_LIMIT = 20_000
# Limits the memory used by the contents of configs and secrets.
FILES_LIMIT_BYTES = 1024**3


class SequenceError(Exception):
    """A frame is missing or out of order."""


class SetAssembler:
    """Reassembles assignment sets from the frames of one session."""

    def __init__(self) -> None:
        self._next = 1
        self._frames: list[AssignmentSet] = []
        self._entries = 0
        self._file_bytes = 0

    def add(self, frame: AssignmentSet) -> AssignmentSet | None:
        """Add a frame, and return the assembled set once it is complete, or None otherwise.

        Raises:
            SequenceError: The frame is out of sequence, or the set is too large.
        """
        if frame.sequence != self._next:
            raise SequenceError(f"expected assignment set {self._next}, got {frame.sequence}")
        if (frame.kind is AssignmentKind.COMPLETE) != (self._next == 1):
            raise SequenceError(
                f"assignment set {frame.sequence} has unexpected kind {frame.kind.value}"
            )
        self._frames.append(frame)
        self._entries += _count_entries(frame)
        self._file_bytes += sum(len(file.data) for file in frame.files)
        if self._entries > SET_LIMIT:
            raise SequenceError(f"set {frame.sequence} has more than {SET_LIMIT} entries")
        if self._file_bytes > FILES_LIMIT_BYTES:
            raise SequenceError(f"set {frame.sequence} has more than {FILES_LIMIT_BYTES} bytes")
        if frame.is_partial:
            return None
        frames, self._frames = self._frames, []
        self._entries = self._file_bytes = 0
        self._next += 1
        return AssignmentSet(
            kind=frame.kind,
            sequence=frame.sequence,
            assignments=tuple(assignment for part in frames for assignment in part.assignments),
            removed=tuple(task_id for part in frames for task_id in part.removed),
            files=tuple(file for part in frames for file in part.files),
            files_removed=tuple(id_ for part in frames for id_ in part.files_removed),
            credentials=tuple(login for part in frames for login in part.credentials),
            has_credentials=any(part.has_credentials for part in frames),
            position=frame.position,
        )


def _count_entries(frame: AssignmentSet) -> int:
    lists = (frame.assignments, frame.removed, frame.files, frame.files_removed, frame.credentials)
    return sum(map(len, lists))
