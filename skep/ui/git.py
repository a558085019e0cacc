"""Web UI actions for deploys from Git: follow a repository, resume or retry, and unfollow."""

from __future__ import annotations

import hashlib
import shlex
from base64 import b64decode, b64encode

from skep.client import ClientError, Cluster, NotFound
from skep.client.git_sources import DEFAULT_USERNAME, has_new_host_key
from skep.domain.messages.git import FollowStackResponse
from skep.domain.rows.git import GitCredentials, GitSource, GitSpec, GitState
from skep.domain.rows.users import UserRole
from skep.explain import following
from skep.explain.text import printable
from skep.ui.calls import (
    TEXT_BYTES,
    BadRequest,
    Change,
    Params,
    Plan,
    Problem,
    Read,
    Result,
    require_str,
)
from skep.ui.deploy_effects import describe_plan, is_dangerous
from skep.ui.forms import Field
from skep.ui.offers import Offer

_RESUME_LABELS = {
    GitState.PAUSED: "Resume",
    GitState.POLL_FAILED: "Retry",
    GitState.POLL_OVERDUE: "Retry",
    GitState.RETRYING: "Retry",
    GitState.REJECTED: "Retry",
    GitState.FAILED: "Retry",
}
_LISTS = {"files": "--compose-file", "env_files": "--env-file", "profiles": "--profile"}


async def read_offers(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the offers for a stack, which need not exist."""
    name = require_str(params, "ref")
    target, views = {"name": name}, await cluster.git.status(name)
    if not views:
        stacks = [row for row in await cluster.stacks.list() if row.name == name]
        can_follow = any(row.expires_at_ns is None and not row.is_removing for row in stacks)
        return {"offers": [Offer("Follow a repository", "follow", target, stack=name)] * can_follow}
    source, label = await _find_source(cluster, name), _RESUME_LABELS.get(views[0].state)
    values = {} if source is None else _to_values(source)
    offers = [Offer(label, "resume-following", target, stack=name)] if label else []
    offers += (
        Offer("Change settings", "follow", target, values=values, stack=name),
        Offer("Unfollow", "unfollow", target, stack=name),
    )
    return {"offers": offers}


def _to_values(source: GitSource) -> Params:
    spec = source.spec
    return {
        "url": spec.url,
        "kind": "tag" if spec.reference.startswith("refs/tags/") else "branch",
        "reference": following.short_reference(spec),
        **{name: shlex.join(getattr(spec, name)) for name in _LISTS},
        "prune": spec.prune,
        "is_custom": bool(spec.files or spec.env_files or spec.profiles or spec.ca_certificate),
        "ca_certificate": spec.ca_certificate,
        "privileged": source.is_privileged,
    }


async def _find_source(cluster: Cluster, name: str) -> GitSource | None:
    try:
        return await cluster.git.get(name)
    except NotFound:
        return None


async def follow(cluster: Cluster, params: Params) -> Plan:
    """Plan to follow a repository. The form replaces all settings but stored credentials."""
    name = require_str(params, "name").strip()
    if ":" in name:  # It is not quoted, because a URL may contain a token.
        raise BadRequest("invalid stack name: enter the URL in its own field")
    reference = str(params.get("reference") or "").strip()
    prefix = "refs/tags/" if params.get("kind") == "tag" else "refs/heads/"
    if not reference and prefix == "refs/tags/":
        raise BadRequest("enter the name of the tag")
    spec = GitSpec(
        url=require_str(params, "url").strip(),
        reference=reference and prefix + reference,
        files=_split(params, "files"),
        env_files=_split(params, "env_files"),
        profiles=_split(params, "profiles"),
        prune=bool(params.get("prune")),
        ca_certificate=str(params.get("ca_certificate") or ""),
    )
    return await _plan(
        cluster, name, spec, _read_credentials(params), bool(params.get("privileged"))
    )


async def resume(cluster: Cluster, params: Params) -> Plan:
    """Plan to deploy the current commit with the stored settings."""
    source = await cluster.git.get(require_str(params, "name"))
    return await _plan(cluster, source.id, source.spec, None, None)


def _split(params: Params, name: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(str(params.get(name) or "")))
    except ValueError as error:
        raise BadRequest(f"invalid '{name}': {str(error).lower()}") from None


def _read_credentials(params: Params) -> GitCredentials | None:
    if params.get("access") == "key":
        return GitCredentials(ssh_key=require_str(params, "ssh_key").strip() + "\n")
    if params.get("access") == "token":
        username = str(params.get("username") or DEFAULT_USERNAME)
        return GitCredentials(username=username, password=require_str(params, "password"))
    return None


async def _plan(
    cluster: Cluster,
    name: str,
    spec: GitSpec,
    credentials: GitCredentials | None,
    privileged: bool | None,
) -> Plan:
    """Plan a request. `privileged` is None only for one that keeps all settings."""
    try:
        planned = await cluster.git.plan(name, spec, credentials=credentials, privileged=privileged)
    except ClientError as error:
        if not (commit := error.details.get("commit")):
            raise
        problems = tuple(Problem(text=printable(item.message)) for item in (error, *error.others))
        raise BadRequest(f"commit {commit[:12]} cannot be deployed", problems) from None
    assert planned.plan is not None, name
    source, old = planned.source, await _find_source(cluster, name)
    is_new_key, has_new_storage = has_new_host_key(source, old), planned.plan.has_new_storage

    async def apply() -> Result:
        response = await cluster.git.follow(
            source, credentials=credentials, accept_new_storage=has_new_storage
        )
        # Resuming changes the webhook's secret only after a warning.
        is_new = privileged is not None or bool(planned.warnings)
        return _describe_webhook(response) if is_new else Result()

    return Plan(
        effects=(
            *([_describe_host_key(planned)] if is_new_key else []),
            *([f"warning: {following.PRIVILEGED_WARNING}"] if source.is_privileged else []),
            *(f"warning: {printable(warning)}" for warning in planned.warnings),
            f"stack {name} will deploy commit {source.confirmed_commit[:12]} of "
            f"{following.describe_source(source.spec)}, and every later one",
            f"commits have {source.describe_grant()}",
            *([f"commit message: {printable(planned.subject)}"] if planned.subject else []),
            *await describe_plan(cluster, planned.plan),
        ),
        command=_build_command(source, credentials, has_settings=privileged is not None),
        details={"commit": source.confirmed_commit},
        is_dangerous=is_new_key or source.is_privileged or is_dangerous(planned.plan),
        confirmation=planned.host if is_new_key else "",
        apply=apply,
    )


def _describe_host_key(planned: FollowStackResponse) -> str:
    algorithm, data = planned.source.spec.host_key.split()[:2]
    fingerprint = b64encode(hashlib.sha256(b64decode(data)).digest()).decode().rstrip("=")
    return (
        f"warning: the host key of {planned.host} is {algorithm} SHA256:{fingerprint}; confirm "
        "only if the server's operator publishes the same fingerprint"
    )


def _describe_webhook(response: FollowStackResponse) -> Result:
    source = response.source
    return Result(
        notes=(
            f"stack {source.id} follows {following.describe_source(source.spec)}; its page shows "
            f"when commit {source.confirmed_commit[:12]} is deployed",
            *filter(None, (response.webhook_warning,)),
            f"to deploy pushes at once, add a webhook for {response.webhook_url} "
            "to the repository, with this secret:",
        ),
        text=response.webhook_secret,
        goto=f"/stack/{source.id}",
    )


def _build_command(
    source: GitSource, credentials: GitCredentials | None, *, has_settings: bool
) -> str:
    words, spec = ["skep", "stack", "follow", source.id], source.spec
    if not has_settings:
        return shlex.join(words)
    words += spec.url, f"--{_to_values(source)['kind']}", following.short_reference(spec)
    for name, flag in _LISTS.items():
        words += (word for value in getattr(spec, name) for word in (flag, value))
    words += ["--prune"] * spec.prune + ["--privileged"] * source.is_privileged
    words += ["--ca-file", "CA_FILE"] * bool(spec.ca_certificate)
    if credentials is not None:
        # Users paste tokens into the username too.
        words += ["--identity-file", "KEY_FILE"] if credentials.ssh_key else ["--username", "NAME"]
    return shlex.join(words)


async def unfollow(cluster: Cluster, params: Params) -> Plan:
    """Plan to stop following a repository."""
    source = await cluster.git.get(require_str(params, "name"))
    name = source.id
    has_stack = any(stack.name == name for stack in await cluster.stacks.list())

    async def apply() -> Result:
        await cluster.git.unfollow(name)
        return Result(goto="" if has_stack else "/stacks")

    return Plan(
        effects=(
            f"stack {name} will stop following {following.describe_source(source.spec)}",
            "its stored credentials and its webhook secret will be deleted",
            "no service will change"
            if has_stack
            else "its age key, if any, will be deleted, because the stack does not exist",
        ),
        command=f"skep stack unfollow {name}",
        is_dangerous=True,
        apply=apply,
    )


_TOKEN, _KEY, _CUSTOM = ("access", ("token",)), ("access", ("key",)), ("is_custom", (True,))
_ACCESS = (
    ("", "Public, or stored credentials"),
    ("token", "Token or password (HTTPS)"),
    ("key", "Deploy key (SSH)"),
)
_FIELDS = (
    Field(name="name", label="Stack", is_required=True),
    Field(
        name="url",
        label="Repository URL",
        placeholder="https://example.org/shop.git",
        is_required=True,
    ),
    Field(
        name="kind",
        label="Follow",
        kind="select",
        options=(("branch", "A branch"), ("tag", "A tag")),
    ),
    Field(name="reference", label="Branch or tag", placeholder="The default branch"),
    Field(name="access", label="Access", kind="select", options=_ACCESS),
    Field(name="username", label="Username", placeholder=DEFAULT_USERNAME, shown_if=_TOKEN),
    Field(
        name="password",
        label="Token or password",
        kind="password",
        is_required=True,
        shown_if=_TOKEN,
    ),
    Field(
        name="ssh_key",
        label="Private key",
        kind="multiline",
        help="A read-only deploy key without a passphrase.",
        is_required=True,
        shown_if=_KEY,
    ),
    Field(name="prune", label="Remove services that are no longer in the files", kind="checkbox"),
    Field(
        name="privileged",
        label="Give commits admin permissions",
        kind="checkbox",
        help="Otherwise, they have the permissions of a deployer of this stack.",
        role=UserRole.ADMIN,
    ),
    Field(name="is_custom", label="Use other files, profiles or a private CA", kind="checkbox"),
    Field(
        name="files",
        label="Stack files",
        placeholder="compose.yaml",
        help="Separate several files or profiles with spaces.",
        shown_if=_CUSTOM,
    ),
    Field(name="env_files", label="Files with variables", placeholder=".env", shown_if=_CUSTOM),
    Field(name="profiles", label="Profiles", shown_if=_CUSTOM),
    Field(name="ca_certificate", label="CA certificate (PEM)", kind="multiline", shown_if=_CUSTOM),
)

CHANGES = (
    Change("follow", "Control/FollowStack", follow, _FIELDS, limit_bytes=TEXT_BYTES),
    Change("resume-following", "Control/FollowStack", resume),
    Change("unfollow", "Control/UnfollowStack", unfollow),
)
READS = (Read("following", "Control/GetStack", read_offers),)
