"""Shared types for web UI requests: parameters, errors, and change plans."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from skep.client import Cluster, PermissionDenied
from skep.domain.base import Struct
from skep.domain.rows.objects import Service
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import ServiceSpec
from skep.ui.forms import Field

Params = Mapping[str, object]
"""Request parameters, including the server-supplied `at` (see `skep.ui.users.Authenticator`).

A read also receives the user's `role`, so that it can omit the calls that would be denied.
The user's name is `caller`.
"""

NO_BODY_BYTES = 1024
FORM_BYTES = 16 * 1024
TEXT_BYTES = 1024**2
"""The size limit for environment variables, or for text that is pasted into a terminal."""
FILES_BYTES = 2 * 1024**2
"""The size limit for a config, or for a stack file with its configs. No request is larger."""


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


async def require_permission(
    cluster: Cluster, *, stack: str = "", service: str = "", context: str = ""
) -> None:
    """Check that the user may change a stack or a service.

    Raises:
        PermissionDenied: The user may not. The message starts with `context`.
    """
    if reason := (await cluster.users.permissions(service=service, stack=stack)).denial_reason:
        raise PermissionDenied(context + reason)


class Result(Struct, frozen=True, kw_only=True):
    """What the dialog shows once a change is applied. `Plan.apply` may return it."""

    notes: tuple[str, ...] = ()
    link: str = ""
    """A URL to pass on to another user. A path is relative to this server."""
    text: str = ""
    """Text to copy, such as a key. It is shown only this once."""
    filename: str = ""
    """If set, `text` can also be downloaded under this name."""
    acknowledgment: str = ""
    """If set, the label of a checkbox that the user must select to close the dialog."""
    on_acknowledged: str = ""
    """The change that records the acknowledgment. The user must first copy or download `text`, and
    may postpone this, so `text` must be available again.
    """
    goto: str = ""
    """The path of the page to open afterward."""


@dataclass(frozen=True)
class Override:
    """A setting that a change gives another value than its stack file does."""

    stack: str | None
    """The name or ID of the stack, or None if the object is in no stack."""
    service: str = ""
    """The name of the changed service. No deploy undoes the change if the stack lacks it."""
    edit: Callable[[ServiceSpec], ServiceSpec] | None = None
    """Makes the change to the service's spec in the stack. If a deploy would keep the result, as it
    does if the file already has this value or sets no replica count, there is no warning.
    """
    remedy: str = "also make it in the stack file"
    """How to keep the change. It completes "unless you"."""


@dataclass(frozen=True)
class Plan:
    """A planned change that is awaiting user confirmation."""

    effects: tuple[str, ...]
    """Sentences that describe what the change will do."""
    apply: Callable[[], Awaitable[object]]
    """Applies the change. Its return value is ignored unless it is a `Result`."""
    command: str = ""
    """The equivalent CLI command, if there is one."""
    is_dangerous: bool = False
    """Whether the change is irreversible."""
    details: object = None
    """Additional data for the view that displays this change."""
    redefines: str | tuple[str, ...] | None = None
    """The names or IDs of the stacks that are redefined, which pauses their deploys from Git."""
    overrides: Override | tuple[Override, ...] | None = None
    """Set if the next deploy of a stack file may undo the change. Adds the warning."""
    starts: Sequence[Service] = ()
    """The services that the change starts if they are stopped, as any update does."""
    confirmation: str = ""
    """Text that the user must type to confirm, such as the name of what will be deleted."""
    identity: object = None
    """What the user agrees to, if `effects` contain values that keep changing, such as ages.

    It is compared instead of `effects` and `details` when the user confirms.
    """
    apply_with_new_storage: Callable[[], Awaitable[object]] | None = None
    """For a change that managers cannot plan, replaces `apply` once the user has confirmed the
    reason for which they have rejected it.
    """


@dataclass(frozen=True)
class Change:
    """The declaration of a change, which is served at /do/NAME."""

    name: str
    call: str
    """The API call that the user's role must permit, such as "Control/UpdateService"."""
    plan: Callable[[Cluster, Params], Awaitable[Plan]]
    fields: tuple[Field, ...] = ()
    role: UserRole = UserRole.DEPLOYER
    """The lowest role that may make `call`. A test compares it with the manager's table."""
    limit_bytes: int = FORM_BYTES


@dataclass(frozen=True)
class Read:
    """The declaration of a read, which is served at /ask/NAME."""

    name: str
    call: str
    """The API call that the user's role must permit."""
    handle: Callable[[Cluster, Params], Awaitable[object]]
    """Returns the data, which is encoded as JSON and may contain offers."""
