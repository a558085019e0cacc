"""The Git repositories that stacks follow, and the private keys of stacks."""

from __future__ import annotations

import enum

from skep.domain.base import Struct, redacted_repr, replace
from skep.domain.identity import Delegation, Role
from skep.domain.principal import STACK_PREFIX, Principal
from skep.domain.rows.objects import Object
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.rows.users import ROOT_USER
from skep.domain.tasktext import Text, quote

GIT_DEPLOY = "GitDeploy"
"""The `Delegation.action` of deploys from Git."""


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
    warnings: Text = ""
    """What a manual deploy would have printed, one warning per line."""


class GitSource(Object, frozen=True, kw_only=True):
    """The repository that a stack follows, and the grant with which its commits are deployed.

    Its ID is the name of the stack.
    """

    spec: GitSpec
    owner: str
    """The user who made the grant, such as "deployer anna". It ends if that user is removed."""
    owner_created_at_ns: int = 0
    """Distinguishes `owner` from a later user with the same name."""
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
    release: GitAttempt | None = None
    """The last attempt that the stack has accepted. Its revision may have failed since."""
    release_outcome: RevisionOutcome | None = None
    """The outcome of `release`, saved before later revisions push it out of the history."""
    accepts_new_storage: bool = False
    """Whether `confirmed_commit` may put new storage in place of a service's data."""
    has_own_quota: bool = False
    """Set by an admin's grant. A deployer's shares that deployer's quota and ports instead."""

    @property
    def principal(self) -> Principal:
        """The stack's principal, which deploys its commits and image updates."""
        return Principal(user=STACK_PREFIX + self.id, is_admin=self.is_privileged)

    @property
    def delegation(self) -> Delegation:
        """What marks a call as a deploy from Git."""
        return Delegation(action=GIT_DEPLOY, stack=self.id)

    @property
    def granted_by(self) -> str:
        """The name of `owner`, or `ROOT_USER`."""
        role, _, name = self.owner.partition(" ")
        return ROOT_USER if role == Role.MANAGER.value else name

    @property
    def account(self) -> str:
        """The name of the `User` row with the quota and the ports that apply to commits."""
        return STACK_PREFIX + self.id if self.has_own_quota else self.granted_by

    def describe_grant(self) -> str:
        """Return text such as "admin permissions, granted by anna"."""
        limited = f"deployer permissions with the quota of {self.account}"
        permissions = "admin permissions" if self.is_privileged else limited
        return f"{permissions}, granted by {self.granted_by}"

    @property
    def current_release(self) -> GitAttempt | None:
        """`release`, unless a user has made a request since."""
        is_current = self.release is not None and self.release.generation == self.generation
        return self.release if is_current else None

    def with_quoted_error(self) -> GitSource:
        """Mark `poll_error` as task text for an API response, because it may quote the server."""
        return replace(self, poll_error=quote(self.poll_error))

    def has_tried(self, commit: str) -> bool:
        """Return whether a commit needs no further attempt until the reference changes."""
        attempt = self.attempt
        return (
            attempt is not None
            and (attempt.commit, attempt.generation) == (commit, self.generation)
            and attempt.state is not AttemptState.RETRYING
        )


class GitState(enum.Enum):
    """Whether a stack keeps up with its repository."""

    FOLLOWING = "following"
    """The latest commit has been rolled out."""
    DEPLOYING = "deploying"
    """A commit is being fetched or rolled out, or its release is awaiting promotion."""
    PAUSED = "paused"
    """A user has changed the stack manually, or its grant needs an admin's confirmation."""
    AWAITING_RESUME = "awaiting_resume"
    """The cluster was restored or its managers were reverted, and has not been resumed."""
    POLL_FAILED = "poll_failed"
    POLL_OVERDUE = "poll_overdue"
    RETRYING = "retrying"
    REJECTED = "rejected"
    FAILED = "failed"
    """The release of the latest commit has failed, or cannot continue without a user."""


class GitStatus(Struct, frozen=True, kw_only=True):
    """The status of a `GitSource`, as front ends display it."""

    state: GitState
    message: Text = ""
    """Explains any state but FOLLOWING, and says what to do about it."""
    commit: str = ""
    """The last commit that the stack has accepted, or "" if there is none."""
    revision: int = 0
    outcome: RevisionOutcome | None = None
    """The outcome of that commit's `revision`, whatever the `state`."""


class GitView(Struct, frozen=True, kw_only=True):
    """What front ends display of a stack that follows a repository. Its text is printable."""

    stack: str
    """The name of the stack, which does not exist before its first deploy."""
    url: str
    reference: str
    state: GitState
    messages: tuple[Text, ...] = ()
    """The reason for the state and, if it differs, why the last commit was not deployed. For
    FOLLOWING, the warnings of the last deploy.
    """
    deployed_commit: str = ""
    """The commit of the last release that has completed and was not undone, or "" if unknown."""
    head: str = ""
    """The commit of the reference at the last successful poll."""
    polled_at_ns: int | None = None
    """The time of the last successful poll."""
    is_privileged: bool = False
    grant: str = ""
    """What commits may do, and who has allowed that; see `GitSource.describe_grant`."""


class PendingDeploy(Struct, frozen=True, kw_only=True):
    """Permits one deploy of a commit. The transaction that deploys the commit removes it."""

    commit: str
    generation: int
    digest: bytes
    """Identifies the stack that the commit defines, including the content of its secrets."""
    file_ids: tuple[str, ...] = ()
    """The configs and secrets that have been created for it."""
    committed_at_s: int = 0
    """The committer's date, in seconds since the epoch, or 0 if it is unknown."""

    def __repr__(self) -> str:
        """Return the representation with the digest redacted."""
        return redacted_repr(self, "digest")


class StackKeys(Object, frozen=True, kw_only=True):
    """The secrets that managers use on behalf of a stack. Its ID is the name of the stack.

    The API never returns this row, and nodes never receive it.
    """

    owner: str = ""
    """The user who created it, such as "deployer anna"."""
    age_identity: str = ""
    """The private key that decrypts the stack's sops files."""
    age_recipient: str = ""
    """The public key of `age_identity`."""
    credentials: GitCredentials = GitCredentials()
    """Valid only for the URL, CA and host key that the stack's `GitSource` has."""
    credentials_owner: str = ""
    """The user who supplied `credentials`."""
    credentials_owner_created_at_ns: int = 0
    """Distinguishes `credentials_owner` from a later user with the same name."""
    webhook_secret: str = ""
    pending: PendingDeploy | None = None
    release_digest: bytes = b""
    """The `PendingDeploy.digest` of `GitSource.release`. It would let a reader guess secrets."""
    release_committed_at_s: int = 0
    """The `PendingDeploy.committed_at_s` of the last commit that was deployed."""

    def __repr__(self) -> str:
        """Return the representation with the secrets redacted."""
        return redacted_repr(
            self, "age_identity", "credentials", "webhook_secret", "release_digest"
        )
