"""The exchange in which the leader has a task's safe-to-stop check run before it stops the task."""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.tasktext import Text


class StopCheckRequest(Struct, frozen=True, kw_only=True):
    """Makes a worker repeat a task's safe-to-stop check until it passes."""

    number: int
    """Distinguishes the requests for one task."""
    revision: int
    """The revision of the service that defines the check."""
    requested_at_ns: int
    waiting_at_ns: int
    """When the task started to wait for its check. A renewed request keeps this time."""


class StopCheckResult(Struct, frozen=True, kw_only=True):
    """The outcome of a safe-to-stop check that started after the worker received a request."""

    number: int
    """The number of the request."""
    is_safe: bool = False
    elapsed_ns: int = 0
    """The time from the receipt of the request until the check passed. It lets the leader bound the
    result's age without comparing clocks.
    """
    message: Text = ""
    """Why the check did not pass."""
