"""The writes of the API: following, unfollowing, keys and requested polls.

They only change rows. The leader's actor reacts to the rows, and makes the deploys.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator

from skep.domain.base import replace
from skep.domain.checks.files import check_stack_name
from skep.domain.messages.control import RemoveRequest
from skep.domain.messages.git import FollowStackRequest, FollowStackResponse, UnfollowStackResponse
from skep.domain.rows.git import GitCredentials, GitSource, GitSpec, StackKeys
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import AuditEntry, User
from skep.errors import CallError, Code, invalid_field
from skep.manager.controllers.git.core import urls
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import (
    author_of,
    find_account,
    find_author,
    identify_caller,
    is_granted,
    is_limited,
    principal_of,
)
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.ownership import denied
from skep.manager.workloads.stacks.core.following.status import is_awaiting_resume

NO_CREDENTIALS = GitCredentials()
GRANT = "GrantStack"
"""The call of the audit entry that describes a stack's new grant."""
_COMMIT = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")


def store_source(
    tx: Transaction, request: FollowStackRequest, new_id: Callable[[], str]
) -> FollowStackResponse:
    """Start, change or resume following. The response is stored, so it has no secret."""
    source, _ = write_source(tx, request, new_id())
    grant = f"{source.id}: {source.describe_grant()}"
    tx.create(AuditEntry(id=new_id(), caller=source.owner, call=GRANT, subject=grant))
    return FollowStackResponse(source=source)


def write_source(
    tx: Transaction, request: FollowStackRequest, webhook_secret: str
) -> tuple[GitSource, tuple[str, ...]]:
    """Write the rows for a request. The webhook secret is kept unless a removed user knows it.

    Returns:
        The source, and warnings about the earlier settings that it loses.

    Raises:
        Rejected: The request is invalid.
        CallError: The stack cannot follow a repository, or the caller may not use a setting.
    """
    name, author = request.name, author_of(tx)
    check_stack(tx, name, "follow a repository")
    if is_awaiting_resume(tx):
        raise failed_precondition(
            "nothing is deployed from Git after a restore or a revert until you run: "
            "skep cluster resume"
        )
    old = tx.get(GitSource, name)
    spec = _resolve_spec(old, request)
    stored = replace(tx.get(StackKeys, name) or StackKeys(id=name), owner=author)
    keys, warnings = _resolve_credentials(tx, stored, old, replace(request, spec=spec)), []
    if request.credentials is None and keys != stored:
        warnings.append(
            "the stored credentials are not used, because they were given for a different URL, CA "
            "or host key"
        )
    is_privileged = _resolve_grant(tx, old, replace(request, spec=spec))
    warnings += _list_losses(tx, old, keys, is_privileged=is_privileged)
    if old is not None and not is_granted(tx, old):
        keys = replace(keys, webhook_secret="")
    source = old or GitSource(id=name, spec=spec, owner=author, generation=0)
    if (source.spec.url, source.spec.reference) != (spec.url, spec.reference):
        source = replace(source, head="", polled_at_ns=None)
    source = replace(
        source,
        spec=spec,
        owner=author,
        owner_created_at_ns=identify_caller(tx).user_created_at_ns,
        is_privileged=is_privileged,
        has_own_quota=not is_limited(tx.caller),
        generation=source.generation + 1,
        confirmed_commit=request.confirmed_commit,
        accepts_new_storage=request.accept_new_storage,
        paused_by="",
        poll_error="",
    )
    _create_account(tx, source)
    _put(tx, source)
    _put(tx, replace(keys, webhook_secret=keys.webhook_secret or webhook_secret))
    return source, tuple(warnings)


def _list_losses(
    tx: Transaction, old: GitSource | None, keys: StackKeys, *, is_privileged: bool
) -> Iterator[str]:
    """Yield warnings about what a new grant takes from a stack, and what removed users know."""
    if old is None:
        return
    if old.is_privileged and not is_privileged:
        yield f"commits lose the admin permissions that {old.owner} has granted"
    elif old.has_own_quota and is_limited(tx.caller):
        yield f"commits get your quota and ports instead of those that {old.owner} has granted"
    if not is_granted(tx, old):
        yield (
            f"{old.owner} knows the webhook secret, so it is replaced; update the webhook, and "
            "check who can still push to the repository"
        )
    supplier = principal_of(keys.credentials_owner)
    supplier = replace(supplier, user_created_at_ns=keys.credentials_owner_created_at_ns)
    if keys.credentials_owner and supplier.user and find_author(tx, supplier) is None:
        yield (
            f"the stored credentials came from {keys.credentials_owner}, who has been removed; "
            "revoke them on the Git server, and replace them with --password-stdin or -i"
        )


def find_planned_account(view: View, source: GitSource) -> str:
    """Return the account that has the limits of a grant that is not stored yet.

    A stack's own account starts with the limits that the stack has shared until then.
    """
    old = view.get(GitSource, source.id)
    if old is None or view.get(User, source.account) is not None or not is_granted(view, old):
        return source.account
    return old.account


def _create_account(tx: Transaction, source: GitSource) -> None:
    if source.has_own_quota and tx.get(User, source.account) is None:
        account = find_account(tx, source.account)
        limits = find_account(tx, find_planned_account(tx, source))
        assert account is not None, source.id
        assert limits is not None, source.id
        tx.create(replace(account, quota=limits.quota, ports=limits.ports))


def _resolve_spec(old: GitSource | None, request: FollowStackRequest) -> GitSpec:
    """Validate a request, and return its spec in normal form. A pinned host key stays pinned."""
    spec = urls.normalize_spec(request.spec)
    if request.credentials is not None:
        urls.validate_credentials(spec.url, request.credentials)
    if old is not None and old.spec.url == spec.url and not spec.host_key:
        spec = replace(spec, host_key=old.spec.host_key)
    if request.confirmed_commit:
        if not _COMMIT.fullmatch(request.confirmed_commit):
            raise invalid_field("confirmed_commit", "must be the full ID of a commit")
        if not spec.reference or (urls.parse_url(spec.url).scheme == "ssh" and not spec.host_key):
            raise invalid_field("spec", "must have the reference and the host key of the plan")
    return spec


def _resolve_credentials(
    tx: Transaction, keys: StackKeys, source: GitSource | None, request: FollowStackRequest
) -> StackKeys:
    """Return the keys with the credentials that may be sent to the requested server."""
    caller = author_of(tx), identify_caller(tx).user_created_at_ns
    if request.credentials is not None:
        return replace(
            keys,
            credentials=request.credentials,
            credentials_owner=caller[0],
            credentials_owner_created_at_ns=caller[1],
        )
    if keys.credentials == NO_CREDENTIALS:
        return keys
    if source is None or _identify_server(source.spec) != _identify_server(request.spec):
        return replace(keys, credentials=NO_CREDENTIALS, credentials_owner="")
    # Other parts of the repository may not be meant for this stack's deployers.
    owner = keys.credentials_owner, keys.credentials_owner_created_at_ns
    is_borrowed = is_limited(tx.caller) and owner != caller
    if is_borrowed and _identify_files(source.spec) != _identify_files(request.spec):
        who = "a removed user with your name" if owner[0] == caller[0] else owner[0]
        raise denied(
            f"the stored credentials belong to {who}; to follow another branch, tag, file or "
            "profile, give your own credentials"
        )
    return keys


def _identify_server(spec: GitSpec) -> tuple[object, ...]:
    return spec.url, spec.ca_certificate, spec.host_key


def _identify_files(spec: GitSpec) -> tuple[object, ...]:
    return spec.reference, spec.files, spec.env_files, spec.profiles


def _resolve_grant(tx: Transaction, old: GitSource | None, request: FollowStackRequest) -> bool:
    if is_limited(tx.caller):
        if request.is_privileged:
            raise denied(f"only admins may use --privileged, not {author_of(tx)}")
        if old is not None and not is_granted(tx, old):
            raise denied(
                f"{old.owner} made stack {old.id} follow its repository, and has been removed; "
                f"ask an admin to confirm it: skep stack follow {old.id}"
            )
        return False
    if request.is_privileged is not None:
        return request.is_privileged
    return old is not None and old.is_privileged and old.spec.url == request.spec.url


def check_stack(view: View, name: str, action: str) -> None:
    """Raise CallError if a stack is a preview or is being removed. It need not exist."""
    check_stack_name(name, "name")
    if (stack := view.named(Stack, name)) is None:
        return
    if stack.preview is not None or stack.expires_at_ns is not None:
        raise failed_precondition(f"stack {name!r} is a preview, and previews cannot {action}")
    if stack.is_removing:
        raise failed_precondition(f"stack {name!r} is being removed; try again when it is gone")


def store_age_key(tx: Transaction, name: str, identity: str, recipient: str) -> str:
    """Give a stack an age key unless it has one, and return its public key."""
    check_stack(tx, name, "have a key")
    keys = tx.get(StackKeys, name) or StackKeys(id=name, owner=author_of(tx))
    if not keys.age_identity:
        keys = replace(keys, age_identity=identity, age_recipient=recipient)
        _put(tx, keys)
    return keys.age_recipient


def _put(tx: Transaction, row: GitSource | StackKeys) -> None:
    if tx.get(type(row), row.id) is None:
        tx.create(row)
    else:
        tx.update(row)


def unfollow_stack(tx: Transaction, request: RemoveRequest) -> UnfollowStackResponse:
    """Stop following, and forget the credentials. Only an existing stack keeps its age key."""
    name = request.ref
    source, keys = tx.get(GitSource, name), tx.get(StackKeys, name)
    has_stack = tx.named(Stack, name) is not None
    if source is None and (keys is None or has_stack):
        raise CallError(Code.NOT_FOUND, f"stack {name[:80]!r} does not follow a repository")
    if source is not None:
        tx.remove(GitSource, name)
    if keys is not None and keys.age_identity and has_stack:
        tx.update(
            replace(keys, credentials=NO_CREDENTIALS, credentials_owner="", webhook_secret="")
        )
    elif keys is not None:
        tx.remove(StackKeys, name)
    return UnfollowStackResponse(
        url="" if source is None else source.spec.url,
        is_key_removed=keys is not None and bool(keys.age_identity) and not has_stack,
    )


def mark_for_polling(tx: Transaction, stacks: Iterable[str]) -> None:
    """Record that webhooks have arrived. This neither resumes following nor retries a commit."""
    for name in stacks:
        if (source := tx.get(GitSource, name)) is not None:
            tx.update(replace(source, poll_requested_at_ns=tx.now_ns))
