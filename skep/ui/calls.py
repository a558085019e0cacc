"""Shared types for web UI requests: parameters, errors, and change plans."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from skep.client import Cluster
from skep.domain.base import Struct

Params = Mapping[str, object]
"""Request parameters, including the server-supplied `at` (see `skep.ui.users.Authenticator`)."""

Calls = Mapping[str, Callable[[Cluster, Params], Awaitable[object]]]
"""Request handlers by name. Their results are encoded as JSON."""


class Problem(Struct, frozen=True, kw_only=True):
    """An error or warning at a position in a file.

    Lines and columns start at 1. Zero refers to the whole file.
    """

    text: str
    line: int = 0
    column: int = 0


class BadRequest(Exception):
    """A request parameter is missing or invalid. For a file, `problems` lists each error."""

    def __init__(self, message: str, problems: tuple[Problem, ...] = ()) -> None:
        super().__init__(message)
        self.problems = problems


def require_str(params: Params, name: str) -> str:
    """Return a required string parameter.

    Raises:
        BadRequest: The parameter is missing, empty, or not a string.
    """
    value = params.get(name)
    if not isinstance(value, str) or not value:
        raise BadRequest(f"'{name}' is required")
    return value


def optional_int(params: Params, name: str) -> int | None:
    """Return an integer parameter, which may be sent as a string, or None if it is missing.

    Raises:
        BadRequest: The value is not an integer.
    """
    value = params.get(name)
    if value is None or value == "":
        return None
    try:
        return int(str(value))
    except ValueError:
        raise BadRequest(f"invalid '{name}': must be an integer, got {str(value)[:20]!r}") from None


@dataclass(frozen=True)
class Plan:
    """A planned change that is awaiting user confirmation."""

    effects: tuple[str, ...]
    """Sentences that describe what the change will do."""
    apply: Callable[[], Awaitable[object]]
    """Applies the change."""
    command: str = ""
    """The equivalent CLI command, if there is one."""
    is_dangerous: bool = False
    """Whether the change is irreversible."""
    details: object = None
    """Additional data for the view that displays this change."""
    redefines: str | None = None
    """The name or ID of the stack whose definition changes, which pauses its deploys from Git."""
