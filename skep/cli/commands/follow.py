"""`skep stack follow`, `unfollow` and `recipient`: deploys from Git."""

from __future__ import annotations

import sys
from pathlib import Path

from skep.cli.cluster import deletion, service_wait, session, stack_wait
from skep.cli.commands.plan import print_plan
from skep.cli.commands.stack import print_urls
from skep.cli.errors import Exit, Failure, failure_with_message
from skep.cli.options import ListOptions
from skep.cli.parser.follow import FollowOptions, StackNameOptions
from skep.cli.terminal import output, prompt
from skep.client import ClientError, Cluster, NotFound
from skep.client.git_sources import DEFAULT_USERNAME, has_new_host_key
from skep.domain.base import replace
from skep.domain.messages.control import DeployStackResponse
from skep.domain.messages.git import FollowStackResponse
from skep.domain.rows.git import AttemptState, GitCredentials, GitSource, GitSpec
from skep.errors import relabel_field
from skep.explain.following import PRIVILEGED_WARNING, describe_source, describe_unfollowed
from skep.explain.text import printable

# The leader reads the commit again, which may wait for the reads of other stacks.
ATTEMPT_TIMEOUT_S = 180.0
_TABLE = ListOptions(format="table", quiet=False, no_trunc=False)
_FLAGS = {
    "url": "URL",
    "files": "--compose-file",
    "env_files": "--env-file",
    "profiles": "--profile",
    "ca_certificate": "--ca-file",
    "ssh_key": "--identity-file",
    "username": "--username",
    "password": "token or password",
}


def follow(options: FollowOptions) -> None:
    """Show the plan for a repository's current commit, follow it, and wait for the release."""
    if options.branch and options.tag:
        raise Failure("--branch and --tag are mutually exclusive", Exit.USAGE)
    if ":" in options.name:
        # It is not quoted, because a URL may contain a token.
        raise Failure("specify the name of the stack before the URL", Exit.USAGE)
    credentials = _read_credentials(options)

    async def script(cluster: Cluster) -> None:
        old = await _find_source(cluster, options)
        spec = _build_spec(options, old)
        planned = await _plan(cluster, options, spec, credentials, old)
        await _confirm(cluster, options, planned, old)
        is_accepted = planned.plan is not None and planned.plan.has_new_storage
        following = await cluster.git.follow(
            planned.source, credentials=credentials, accept_new_storage=is_accepted
        )
        source = following.source
        output.note(f"stack {source.id} follows {describe_source(source.spec)}")
        output.note(f"optional webhook: {following.webhook_url}")
        output.note(f"webhook secret: {following.webhook_secret}")
        if following.webhook_warning:
            output.note(following.webhook_warning)
        if options.detach:
            output.note(f"commit {source.confirmed_commit[:12]} is not deployed yet")
        else:
            notes = planned.plan.image_notes if planned.plan else ()
            await _wait(cluster, source, options.timeout, notes)

    session.run(options, script)


def _read_credentials(options: FollowOptions) -> GitCredentials | None:
    """Return the credentials that the options select, if any. Raises Failure or OSError."""
    has_password = options.username is not None or options.password_stdin
    if options.identity_file is not None:
        if has_password:
            raise Failure("--identity-file cannot be used with a username or password", Exit.USAGE)
        from skep.cli.files.ssh_keys import read_private_key

        return GitCredentials(ssh_key=read_private_key(options.identity_file))
    if not has_password:
        return None
    if options.password_stdin:
        password = sys.stdin.read().rstrip("\r\n")
    elif sys.stdin.isatty():
        password = prompt.read_password("Token or password: ")
    else:
        raise Failure("cannot prompt without a terminal; use --password-stdin", Exit.USAGE)
    if not password:
        raise Failure("the token or password must not be empty", Exit.USAGE)
    return GitCredentials(username=options.username or DEFAULT_USERNAME, password=password)


async def _find_source(cluster: Cluster, options: FollowOptions) -> GitSource | None:
    try:
        return await cluster.git.get(options.name)
    except NotFound:
        if options.url is not None:
            return None
    raise Failure(f"stack {options.name!r} does not follow a repository; add its URL", Exit.USAGE)


def _build_spec(options: FollowOptions, old: GitSource | None) -> GitSpec:
    """Apply the options to the stored settings or, if they include a URL, to the defaults."""
    spec = old.spec if old is not None and options.url is None else GitSpec(url=options.url or "")
    if options.branch or options.tag:
        reference = f"refs/tags/{options.tag}" if options.tag else f"refs/heads/{options.branch}"
        spec = replace(spec, reference=reference)
    if options.ca_file is not None:
        certificate = Path(options.ca_file).read_text(errors="replace")
        if not certificate:
            raise Failure(f"{options.ca_file} is empty", Exit.USAGE)
        spec = replace(spec, ca_certificate=certificate)
    return replace(
        spec,
        files=tuple(options.files) or spec.files,
        env_files=tuple(options.env_files) or spec.env_files,
        profiles=tuple(options.profiles) or spec.profiles,
        prune=spec.prune if options.prune is None else options.prune,
    )


async def _plan(
    cluster: Cluster,
    options: FollowOptions,
    spec: GitSpec,
    credentials: GitCredentials | None,
    old: GitSource | None,
) -> FollowStackResponse:
    privileged = bool(options.privileged) if options.url else options.privileged
    try:
        return await cluster.git.plan(
            options.name, spec, credentials=credentials, privileged=privileged
        )
    except ClientError as error:
        if commit := error.details.get("commit"):
            output.note(f"commit {commit[:12]} cannot be deployed, so nothing was changed")
        for warning in error.warnings:
            output.note(f"skep: {printable(warning)}")
        if options.privileged is False and old is not None and old.is_privileged:
            output.note(
                "commits still have admin permissions; to end the grant now, run: "
                f"skep stack unfollow {options.name}"
            )
        first, *others = (_describe_error(item) for item in (error, *error.others))
        failure = failure_with_message(error, first)
        failure.others = tuple(others)
        raise failure from None


def _describe_error(error: ClientError) -> str:
    message = "\n".join(map(printable, error.message.split("\n")))
    return relabel_field(message, error.field, _FLAGS.get(error.field, ""))


async def _confirm(
    cluster: Cluster, options: FollowOptions, planned: FollowStackResponse, old: GitSource | None
) -> None:
    """Print the plan, and ask if it changes anything or trusts an unknown host key."""
    source, plan = planned.source, planned.plan
    assert plan is not None
    key, is_trusted = source.spec.host_key, True
    if has_new_host_key(source, old):
        from skep.cli.files.ssh_keys import verify_host_key

        is_trusted = verify_host_key(planned.host, planned.port, key)
    commit = source.confirmed_commit[:12]
    output.note(f"commit {commit} of {describe_source(source.spec)}")
    if planned.subject:
        output.note(f"  {printable(planned.subject)}")
    output.note(f"commits have {source.describe_grant()}")
    for warning in planned.warnings:
        output.warn(printable(warning))
    if source.is_privileged:
        output.warn(PRIVILEGED_WARNING)
    await print_plan(cluster, plan, _TABLE)
    if plan.has_new_storage and not options.accept_new_storage:
        deletion.confirm_new_storage()
    if (plan.is_changed or not is_trusted) and not options.force:
        question = "Deploy" if is_trusted else "Trust this host key, and deploy"
        await deletion.ask(
            cluster,
            f"{question} this commit and every later one?",
            "nothing was changed",
            flag="--yes",
        )


async def _wait(
    cluster: Cluster, source: GitSource, timeout_s: float | None, image_notes: tuple[str, ...]
) -> None:
    """Wait for the leader's deploy and its rollout, and print them as `skep up` does."""
    started_at = cluster.clock.now()
    try:
        attempt = await cluster.git.wait(
            source, timeout_s=ATTEMPT_TIMEOUT_S if timeout_s is None else timeout_s
        )
    except ClientError as error:
        raise failure_with_message(error, _describe_error(error)) from None
    if attempt.commit != source.confirmed_commit:
        output.warn(f"commit {attempt.commit[:12]} has been pushed since, and is deployed instead")
    stack = (await cluster.stacks.status(source.id, revision=attempt.revision)).stack
    deploy = DeployStackResponse(
        stack=replace(stack, revision=attempt.revision or stack.revision), image_notes=image_notes
    )
    if attempt.state is AttemptState.DEPLOYED and stack.update is not None:
        changes = [change for change in stack.update.services if not change.is_restarted]
        deploy = replace(
            deploy,
            created=tuple(change.name for change in changes if change.before is None),
            updated=tuple(change.name for change in changes if change.before is not None),
            removed=stack.update.removed,
        )
    if timeout_s is not None:
        timeout_s = max(0.0, timeout_s - int(cluster.clock.now() - started_at))
    updated = [spec for spec in stack.spec.services if spec.name in deploy.updated]
    limits = await service_wait.compute_limits(cluster, timeout_s, updated)
    print_urls(await stack_wait.wait(cluster, deploy.stack, limits, stable_s=0.0, deploy=deploy))


@session.on_cluster
async def unfollow(cluster: Cluster, options: StackNameOptions) -> None:
    """Stop following a repository."""
    response = await cluster.git.unfollow(options.name)
    print(options.name)
    for line in describe_unfollowed(response):
        output.note(line)


@session.on_cluster
async def recipient(cluster: Cluster, options: StackNameOptions) -> None:
    """Print a stack's public age key."""
    print(await cluster.git.recipient(options.name))
