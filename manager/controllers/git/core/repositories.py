"""What managers ask of Git repositories, and what they get back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from skep.domain.base import Struct, redacted_repr
from skep.domain.rows.git import GitCredentials, GitSpec
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec


class Remote(Struct, frozen=True, kw_only=True):
    """A reference in a repository, and the means to read it."""

    spec: GitSpec
    credentials: GitCredentials = GitCredentials()
    is_admin: bool = False
    """Whether an admin chose the URL, which may then lead to a loopback or link-local address."""
    owner: str = ""
    """The user for whom it is read. Users have separate shares of the child processes."""


class Head(Struct, frozen=True, kw_only=True):
    """The commit that a reference points to, or the reason why it is unknown."""

    commit: str = ""
    """The full ID. For an annotated tag, that of the tagged commit."""
    reference: str = ""
    """The full name, also if `GitSpec.reference` was empty."""
    host_key: str = ""
    """For SSH, the server's key. If the spec has none, any key is accepted."""
    error: str = ""


class ReadRequest(Struct, frozen=True, kw_only=True):
    """Requests the stack in the commit that a reference currently points to."""

    remote: Remote
    stack: str
    age_identity: str = ""
    default_engine: str
    has_containers: bool
    known_commit: str = ""
    """If the reference points to this commit, nothing is fetched."""

    def __repr__(self) -> str:
        """Return the representation with the key redacted."""
        return redacted_repr(self, "age_identity")


class CommitStack(Struct, frozen=True, kw_only=True):
    """The stack that the files of a commit define, or the errors in them."""

    spec: StackSpec | None = None
    """Absent if there are `errors`."""
    configs: tuple[ConfigSpec, ...] = ()
    secrets: tuple[SecretSpec, ...] = ()
    warnings: tuple[str, ...] = ()
    errors: tuple[str, ...] = ()
    """Reading the same commit again would give the same errors."""


class ReadResult(Struct, frozen=True, kw_only=True):
    """The result of a `ReadRequest`."""

    head: Head
    """Has an error if the commit could not be fetched, which may succeed later."""
    subject: str = ""
    """The first line of the commit message."""
    committed_at_s: int = 0
    """The committer's date, in seconds since the epoch, or 0 if it is unknown."""
    stack: CommitStack | None = None
    """Absent if `head` has an error or the known commit."""


class Repositories(Protocol):
    """Reads repositories within limits on time and memory. Failures are part of the results."""

    async def poll(self, remotes: Sequence[Remote]) -> Sequence[Head]:
        """Look up the references of one user, in order. A slow server fails only its own."""

    async def read(self, request: ReadRequest) -> ReadResult:
        """Fetch a commit and parse its stack files."""
