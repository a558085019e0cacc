"""Deploys from Git: the repositories that stacks follow, and the keys for their sops files."""

from __future__ import annotations

import contextlib

from skep.client.calls import ResourceClient
from skep.client.errors import (
    ClientError,
    FailedPrecondition,
    NotConverged,
    NotFound,
    OutcomeUnknown,
    Superseded,
    Unavailable,
)
from skep.client.storage import check_plan
from skep.domain.messages.control import RemoveRequest
from skep.domain.messages.git import (
    FollowStackRequest,
    FollowStackResponse,
    GetRecipientRequest,
    GetRecipientResponse,
    ListGitSourcesRequest,
    ListGitSourcesResponse,
    UnfollowStackResponse,
)
from skep.domain.rows.git import (
    AttemptState,
    GitAttempt,
    GitCredentials,
    GitSource,
    GitSpec,
    GitView,
)

# The leader waits up to 100 seconds for the repository, and then plans the deploy.
DEADLINE_S = 130.0
POLL_INTERVAL_S = 0.2
# GitHub, GitLab and Gitea accept any username with an access token.
DEFAULT_USERNAME = "git"


def has_new_host_key(planned: GitSource, old: GitSource | None) -> bool:
    """Return whether a plan has an SSH host key that the stack does not trust yet."""
    server = planned.spec.url, planned.spec.host_key
    return bool(server[1]) and (old is None or (old.spec.url, old.spec.host_key) != server)


class GitSources(ResourceClient):
    """Operations on the Git repositories that stacks follow."""

    async def list(self, *, allow_stale: bool = False) -> tuple[GitSource, ...]:
        """List the repositories that stacks follow.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The sources, sorted by the name of their stack.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        request = ListGitSourcesRequest(allow_stale=allow_stale)
        return (await self._caller.call("ListGitSources", request, ListGitSourcesResponse)).sources

    async def status(self, name: str = "", *, allow_stale: bool = False) -> tuple[GitView, ...]:
        """Get the deployed commit, the last poll and the errors of stacks that follow a repository.

        Args:
            name: Name or ID of a stack, which need not exist. Defaults to all stacks.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The views, sorted by stack. A stack that follows nothing has none.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        request = ListGitSourcesRequest(stack=name, as_views=True, allow_stale=allow_stale)
        return (await self._caller.call("ListGitSources", request, ListGitSourcesResponse)).views

    async def get(self, name: str) -> GitSource:
        """Get the repository that a stack follows.

        Args:
            name: Name of the stack.

        Returns:
            The source, with its last poll and the deploy of its last commit.

        Raises:
            NotFound: The stack does not follow a repository.
        """
        request = ListGitSourcesRequest(stack=name)
        response = await self._caller.call("ListGitSources", request, ListGitSourcesResponse)
        for source in response.sources:
            if source.id == name:
                return source
        raise NotFound(f"stack {name!r} does not follow a repository")

    async def plan(
        self,
        name: str,
        spec: GitSpec,
        *,
        credentials: GitCredentials | None = None,
        privileged: bool | None = None,
    ) -> FollowStackResponse:
        """Have the leader read a repository's current commit and plan its deploy.

        Nothing is stored. To resume following or retry a commit, pass the spec from `get`.

        Args:
            name: Name of the stack, which need not exist.
            spec: The repository, the reference and the files.
            credentials: Access to a private repository. By default, the stored credentials are
                used if they were given for the same URL, CA and host key.
            privileged: Give commits the calling admin's permissions, instead of those of a deployer
                of the stack. By default, an admin keeps an earlier grant for the same URL.

        Returns:
            The plan, and the source to pass to `follow`. For SSH, verify its `spec.host_key`.

        Raises:
            InvalidArgument: The spec or the commit's files are invalid. `others` has more errors.
            FailedPrecondition: The repository cannot be read, or the stack is a preview.
            PermissionDenied: The caller cannot change the stack, or the commit needs more
                permissions than it would have.
        """
        response = await self._send(name, spec, credentials, privileged, "")
        assert response.plan is not None, name
        try:
            check_plan(response.plan)
        except ClientError as error:
            error.details["commit"] = response.source.confirmed_commit
            error.warnings += tuple(f"warning: {warning}" for warning in response.warnings)
            raise
        return response

    async def follow(
        self,
        source: GitSource,
        *,
        credentials: GitCredentials | None = None,
        accept_new_storage: bool = False,
    ) -> FollowStackResponse:
        """Confirm a plan. The leader then deploys its commit and every later one for the caller.

        Args:
            source: The source that `plan` returned.
            credentials: The credentials that were passed to `plan`.
            accept_new_storage: Let this commit put other storage in place of a service's data.

        Returns:
            The stored source, and the URL and secret of its webhook.

        Raises:
            Conflict: The reference has moved since the plan. Nothing was stored.
            FailedPrecondition: The repository cannot be read.
            PermissionDenied: The caller cannot change the stack, or would exceed their quota.

        Example:
            planned = await cluster.git.plan("shop", GitSpec(url="https://example.org/shop.git"))
            following = await cluster.git.follow(planned.source)
            attempt = await cluster.git.wait(following.source, timeout_s=120)
            await cluster.stacks.wait("shop", revision=attempt.revision, timeout_s=300)
        """
        commit = source.confirmed_commit
        return await self._send(
            source.id,
            source.spec,
            credentials,
            source.is_privileged,
            commit,
            accept_new_storage=accept_new_storage,
        )

    async def _send(  # noqa: PLR0913 - the fields of the request
        self,
        name: str,
        spec: GitSpec,
        credentials: GitCredentials | None,
        privileged: bool | None,
        commit: str,
        *,
        accept_new_storage: bool = False,
    ) -> FollowStackResponse:
        request = FollowStackRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            spec=spec,
            credentials=credentials,
            is_privileged=privileged,
            confirmed_commit=commit,
            accept_new_storage=accept_new_storage,
        )
        return await self._caller.call_slow(
            "FollowStack", request, FollowStackResponse, deadline_s=DEADLINE_S
        )

    async def wait(self, source: GitSource, *, timeout_s: float) -> GitAttempt:
        """Wait until the leader has deployed a commit in response to `follow`.

        Args:
            source: The source that `follow` returned.
            timeout_s: How long to wait. A timeout does not stop following.

        Returns:
            The attempt. To wait for its rollout, pass its `revision` to `Stacks.wait`.

        Raises:
            FailedPrecondition: The commit could not be fetched or deployed.
            Superseded: Following was paused, changed or stopped first.
            NotConverged: There was no attempt within `timeout_s`.
        """
        clock, name = self._caller.clock, source.id
        deadline = clock.now() + timeout_s
        while True:
            try:
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    if attempt := _find_attempt(source, await self.get(name)):
                        return attempt
            except NotFound:
                raise Superseded(f"stack {name} no longer follows a repository") from None
            if clock.now() >= deadline:
                raise NotConverged(
                    f"stack {name} follows {source.spec.url}, but the leader has not deployed "
                    f"commit {source.confirmed_commit[:12]} within {timeout_s:g} s"
                )
            await clock.sleep(min(POLL_INTERVAL_S, deadline - clock.now()))

    async def unfollow(self, name: str) -> UnfollowStackResponse:
        """Stop following a repository, and delete its credentials. Services keep running.

        Args:
            name: Name of the stack. It keeps its age key, unless the stack does not exist.

        Returns:
            What has been removed.

        Raises:
            NotFound: The stack does not follow a repository.
        """
        request = RemoveRequest(request_id=self._caller.ids.new_id(), ref=name)
        return await self._caller.call("UnfollowStack", request, UnfollowStackResponse)

    async def recipient(self, name: str) -> str:
        """Get the public age key for a stack's sops files. The key is created on first use.

        Args:
            name: Name of the stack, which need not exist.

        Returns:
            The recipient, which starts with "age1".

        Raises:
            FailedPrecondition: The stack is a preview, or is being removed.
            PermissionDenied: There is no key yet, and the caller cannot change the stack.
        """
        request = GetRecipientRequest(request_id=self._caller.ids.new_id(), name=name)
        response = await self._caller.call_slow(
            "GetRecipient", request, GetRecipientResponse, deadline_s=DEADLINE_S
        )
        return response.recipient


def _find_attempt(requested: GitSource, source: GitSource) -> GitAttempt | None:
    """Return the successful attempt for a request, or None if it is pending. Raises ClientError."""
    attempt, name = source.attempt, source.id
    if source.generation != requested.generation:
        raise Superseded(f"{source.owner} has changed how stack {name} follows its repository")
    if attempt is not None and attempt.generation == source.generation:
        if attempt.state in (AttemptState.DEPLOYED, AttemptState.UNCHANGED):
            return attempt
        is_retried = attempt.state is AttemptState.RETRYING
        sequel = "keeps retrying it" if is_retried else "will deploy the next commit"
        raise FailedPrecondition(
            f"commit {attempt.commit[:12]} was not deployed: {attempt.error}; the leader {sequel}"
        )
    if source.paused_by:
        raise Superseded(f"stack {name} was paused before the deploy: {source.paused_by}")
    if source.poll_error:
        raise FailedPrecondition(
            f"failed to read {source.spec.url}: {source.poll_error}; the leader keeps retrying"
        )
    return None
