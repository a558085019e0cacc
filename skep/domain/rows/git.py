"""The Git repositories that stacks follow, and the private keys of stacks."""

from __future__ import annotations

import enum

from skep.domain.base import Struct, redacted_repr
from skep.domain.rows.objects import Object
from skep.domain.tasktext import Text


class GitSpec(Struct, frozen=True, kw_only=True):
    """Where the files of a stack are, and how they are deployed."""

    url: str
    """An https:// or SSH URL, without a password."""
    reference: str = ""
    """A full name, such as "refs/heads/main". In a request, "" selects the default branch."""
    files: tuple[str, ...] = ()
    """Stack files, relative to the repository's root. Defaults to the files that Compose finds."""
    env_files: tuple[str, ...] = ()
    """Files with variables for interpolation, relative to the root. Defaults to `.env`."""
    profiles: tuple[str, ...] = ()
    prune: bool = False
    """Remove services that are no longer in the files."""
    host_key: str = ""
    """For SSH, the server's public key in OpenSSH format. No other key is accepted."""
    ca_certificate: str = ""
    """For HTTPS, the trusted roots in PEM format. Defaults to those of the leader's machine."""


class GitCredentials(Struct, frozen=True, kw_only=True):
    """What gives read access to a private repository. The API never returns it."""

    username: str = ""
    password: str = ""
    """A password or an access token, for HTTPS."""
    ssh_key: str = ""
    """An unencrypted private key, for SSH."""

    def __repr__(self) -> str:
        """Return the representation with the secrets redacted."""
        return redacted_repr(self, "password", "ssh_key")


class AttemptState(enum.Enum):
    """How far the deploy of a commit has come."""

    RETRYING = "retrying"
    """It failed before anything changed, and is tried again."""
    REJECTED = "rejected"
    """It cannot be deployed as it is. Nothing has changed."""
    UNCHANGED = "unchanged"
    """The stack already matched the commit."""
    DEPLOYED = "deployed"
    """It created a revision, which has the outcome."""


class GitAttempt(Struct, frozen=True, kw_only=True):
    """The deploy of one commit."""

    commit: str
    state: AttemptState
    generation: int = 0
    """The `GitSource.generation` for which it was made."""
    revision: int = 0
    """The stack's revision after the deploy, or 0 if the commit was not deployed."""
    error: Text = ""


class GitSource(Object, frozen=True, kw_only=True):
    """The repository that a stack follows. Its ID is the name of the stack."""

    spec: GitSpec
    owner: str
    """The user on whose behalf commits are deployed, such as "deployer anna"."""
    is_privileged: bool = False
    """Whether an admin has let commits do more than a deployer of this stack can."""
    generation: int = 1
    """Increases whenever a user starts, changes, resumes or retries following."""
    confirmed_commit: str = ""
    """The commit whose plan that user has seen."""
    poll_requested_at_ns: int | None = None
    """When a webhook last requested a poll."""
    paused_by: str = ""
    """What has paused following, such as "rollback by deployer anna", or "" if it is active."""
    polled_at_ns: int | None = None
    """The time of the last successful poll."""
    poll_error: Text = ""
    """Why the last poll failed, or "" if it succeeded."""
    head: str = ""
    """The commit of the reference at the last successful poll."""
    attempt: GitAttempt | None = None
    """The deploy of the last commit that was tried."""


class StackKeys(Object, frozen=True, kw_only=True):
    """The secrets that managers use on behalf of a stack. Its ID is the name of the stack.

    The API never returns this row, and nodes never receive it.
    """

    owner: str = ""
    """The user who created it, such as "deployer anna"."""
    age_identity: str = ""
    """The private key that decrypts the stack's sops files."""
    credentials: GitCredentials = GitCredentials()
    webhook_secret: str = ""

    def __repr__(self) -> str:
        """Return the representation with the secrets redacted."""
        return redacted_repr(self, "age_identity", "credentials", "webhook_secret")
