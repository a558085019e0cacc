"""Messages for making stacks follow Git repositories."""

from __future__ import annotations

from skep.domain.base import Struct, redacted_repr
from skep.domain.messages.planning import PlanStackResponse
from skep.domain.rows.git import GitCredentials, GitSource, GitSpec, GitView

WEBHOOK_PATH = "/hooks/git/"
"""Followed by the name of a stack, the path of its webhook on the managers' web UI port."""


class FollowStackRequest(Struct, frozen=True, kw_only=True):
    """Plans the deploy of a repository's current commit or, once confirmed, starts following it.

    The request replaces all settings, and replaces the stack's grant with one from its caller.
    """

    request_id: str
    name: str
    spec: GitSpec
    """Without a host key, the key that is stored for the same URL applies, or else any key."""
    credentials: GitCredentials | None = None
    """By default, the stored credentials are used if they were given for the same server."""
    is_privileged: bool | None = None
    """See `GitSource.is_privileged`. By default, admins keep an earlier grant for the same URL."""
    confirmed_commit: str = ""
    """The commit of a plan. If it is empty, the response has a plan, and nothing is stored."""
    accept_new_storage: bool = False
    """See `DeployStackRequest.accept_new_storage`. It applies only to `confirmed_commit`."""


class FollowStackResponse(Struct, frozen=True, kw_only=True):
    """The plan for following a repository, or the source that has been stored."""

    source: GitSource
    """In a plan, the source that would be stored. Its spec has the reference and the host key."""
    host: str = ""
    """In a plan, the server of the repository."""
    port: int = 0
    subject: str = ""
    """In a plan, the first line of the commit message."""
    warnings: tuple[str, ...] = ()
    plan: PlanStackResponse | None = None
    """Absent once the source has been stored. It has the `errors` of the commit, if any."""
    webhook_url: str = ""
    """The webhook on the current leader. Every manager serves the same path."""
    webhook_secret: str = ""
    """What the Git server must authenticate with. It only allows requesting a poll."""
    webhook_warning: str = ""
    """Why the leader does not serve the webhook, if it does not."""

    def __repr__(self) -> str:
        """Return the representation with the secret redacted."""
        return redacted_repr(self, "webhook_secret")


class UnfollowStackResponse(Struct, frozen=True, kw_only=True):
    """What has been removed."""

    url: str = ""
    """The repository that the stack followed, or "" if there was only a key."""
    is_key_removed: bool = False
    """Whether the age key was removed, because the stack does not exist."""


class GetRecipientRequest(Struct, frozen=True, kw_only=True):
    """Requests the public age key of a stack, and creates the key if there is none."""

    request_id: str
    name: str


class GetRecipientResponse(Struct, frozen=True, kw_only=True):
    """The public age key of a stack."""

    recipient: str


class ListGitSourcesRequest(Struct, frozen=True, kw_only=True):
    """Requests the repositories that stacks follow."""

    stack: str = ""
    """Only return the source of the stack with this name or ID. The stack need not exist yet."""
    as_views: bool = False
    """Return `views` instead of `sources`."""
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListGitSourcesResponse(Struct, frozen=True, kw_only=True):
    """Sources, sorted by the name of their stack."""

    sources: tuple[GitSource, ...] = ()
    views: tuple[GitView, ...] = ()
    next_page_token: str = ""
    """If set, pass it as `page_token` to get the rest of the list."""


class RequestPollsRequest(Struct, frozen=True, kw_only=True):
    """Tells the leader which stacks' webhooks a manager has received and authenticated."""

    stacks: tuple[str, ...] = ()


class RequestPollsResponse(Struct, frozen=True, kw_only=True):
    """Confirms that the polls have been requested."""
