"""What is known about the listeners of tasks without a check. See `skep.domain.listening`."""

from __future__ import annotations

import enum

from skep.domain.base import Struct


class Listening(enum.Enum):
    """Whether a task without a check listens on a port that its service declares."""

    UNKNOWN = "unknown"
    """The rule does not apply to the task, or its sockets have not been inspected."""
    AWAITED = "awaited"
    """The task has started, and is not ready until it listens."""
    YES = "yes"
    WAIVED = "waived"
    """The task has never listened, and counts as ready because its wait has ended."""
    STOPPED = "stopped"
    """The task no longer listens, and is not ready until it does again."""


class ListenPolicy(Struct, frozen=True, kw_only=True):
    """How a worker waits for a task to listen."""

    ports: tuple[int, ...] = ()
    """The TCP ports that the service declares. If empty, every port counts."""
    wait_ns: int | None = None
    """How long after its start the task is awaited, or None for no limit."""
    is_required: bool = False
    """Whether the task fails at the end of the wait. Otherwise, it becomes ready."""
    is_shared: bool = False
    """Whether the ports belong to a network namespace that several services share. A listener of
    any of them counts, and the result delays only traffic: the task stays ready, and never fails.
    """
    expected_ports: tuple[int, ...] = ()
    """The ports on which clients depend, and earlier tasks listened. All of them are awaited."""
    routed_ports: tuple[int, ...] = ()
    is_release: bool = False
    """Whether the task is part of a release that can still fail. Any other task waits only briefly
    for `expected_ports`, so that a port that is not always open cannot prevent a recovery.
    """

    @property
    def main_ports(self) -> tuple[int, ...]:
        """The ports of which at least one must be open for the task to count as listening."""
        return self.routed_ports or self.ports


class ListenRecord(Struct, frozen=True, kw_only=True):
    """What the tasks of one revision have done with the ports that their service declares."""

    ports: tuple[int, ...] = ()
    has_listener: bool = False
    """Whether any task has listened. Otherwise, a task has become ready without listening."""
    open_ports: tuple[int, ...] = ()
    """The latest `TaskStatus.open_ports` of a task that listens. Empty if none was reported."""
