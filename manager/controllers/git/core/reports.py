"""The limits and messages of the child process that reads repositories.

A Git server may have compromised the child, so the manager validates everything that it reports.
"""

from __future__ import annotations

import base64
import re

from skep.domain.base import Struct, replace
from skep.domain.rows.git import GitCredentials
from skep.errors import Retryable
from skep.manager.controllers.git.core.repositories import (
    CommitStack,
    Head,
    ReadRequest,
    ReadResult,
    Remote,
)
from skep.manager.controllers.git.core.urls import is_valid_host_key, is_valid_reference

CPU_LIMIT_S = 20
# The same as for parsing an uploaded stack file.
MEMORY_LIMIT_BYTES = 384 << 20
DOWNLOAD_LIMIT_BYTES = 64 << 20
UNPACKED_LIMIT_BYTES = 128 << 20
SILENCE_LIMIT_S = 10.0
"""How long a server may take to accept a connection, or to send more data."""
EXIT_OUT_OF_MEMORY = 71
LENGTH_BYTES = 4
"""The size of the big-endian length that precedes each report."""

QUOTE_LIMIT = 200
MESSAGE_LIMIT = 1000
MESSAGES_LIMIT = 50
_OBJECT_ID = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")


class GitFailed(Retryable):
    """A repository could not be read. The message is for users, and contains no credentials."""


class Unreachable(GitFailed):
    """No connection could be established, so the server's other repositories would fail too."""


class Job(Struct, frozen=True, kw_only=True):
    """The child's input, which has either remotes to poll or a request."""

    remotes: tuple[Remote, ...] = ()
    request: ReadRequest | None = None


class Report(Struct, frozen=True, kw_only=True):
    """The result for the remote with an index. A read reports its head first, and then the rest."""

    index: int
    result: ReadResult


def is_object_id(text: str) -> bool:
    """Return whether this is a full SHA-1 or SHA-256 ID."""
    return _OBJECT_ID.fullmatch(text) is not None


def sanitize_line(text: str, limit: int = MESSAGE_LIMIT) -> str:
    """Return the start of a text, with spaces in place of control characters."""
    line = "".join(char if char.isprintable() else " " for char in text[:limit]).strip()
    return f"{line[: limit - 3]}..." if len(text) > limit else line


def quote_server(message: bytes, credentials: GitCredentials) -> str:
    """Return a Git server's message as one short line, without the password that it was sent."""
    text = message.decode(errors="replace")
    if credentials.password:
        for secret in (encode_basic_credentials(credentials), credentials.password):
            text = text.replace(secret, "***")
    return sanitize_line(" ".join(text.split()), QUOTE_LIMIT)


def encode_basic_credentials(credentials: GitCredentials) -> str:
    """Return the token for HTTP basic authentication."""
    # Gitea, GitHub and GitLab accept an access token with any username, and Bitbucket with this.
    username = credentials.username or "x-token-auth"
    return base64.b64encode(f"{username}:{credentials.password}".encode()).decode()


def validate_result(remote: Remote, result: ReadResult) -> ReadResult:
    """Return a reported result with sanitized texts. Raise ValueError if it is impossible."""
    head, spec = result.head, remote.spec
    if head.host_key and not is_valid_host_key(head.host_key):
        raise ValueError("invalid host key")
    if spec.host_key and head.host_key not in ("", spec.host_key):
        raise ValueError("another host key")
    if head.error:
        error = sanitize_line(head.error) or "unknown error"
        return ReadResult(head=Head(host_key=head.host_key, error=error))
    if not is_object_id(head.commit) or not is_valid_reference(head.reference):
        raise ValueError("invalid head")
    if spec.reference not in ("", head.reference):
        raise ValueError("another reference")
    if not 0 <= result.committed_at_s < 1 << 63:
        raise ValueError("invalid date")
    stack = result.stack and _validate_stack(result.stack)
    return replace(result, subject=sanitize_line(result.subject, QUOTE_LIMIT), stack=stack)


def _validate_stack(stack: CommitStack) -> CommitStack:
    """Validate the shape. The specs are validated and authorized like those of any deploy."""
    warnings, errors = (
        tuple(map(sanitize_line, messages[:MESSAGES_LIMIT]))
        for messages in (stack.warnings, stack.errors)
    )
    if errors:
        return CommitStack(warnings=warnings, errors=errors)
    if stack.spec is None:
        raise ValueError("neither a spec nor errors")
    return replace(stack, warnings=warnings)


def reject_oversized(reason: str, *, can_filter: bool = True) -> CommitStack:
    """Return the result for a commit that exceeds a limit. `reason` starts with a verb."""
    hint = (
        "make the stack's files smaller, or move them to a smaller repository"
        if can_filter
        else "enable partial clones on the Git server (protocol version 2 and "
        "uploadpack.allowFilter), or move the stack's files to a smaller repository"
    )
    return CommitStack(errors=(f"the commit is too large: it {reason}; {hint}",))
