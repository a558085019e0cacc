"""What revoking a user does besides rejecting their certificate, and what it leaves to an admin.

Nothing that the user set up is removed, because the cluster may depend on it. It is listed instead.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from skep.domain.base import replace
from skep.domain.principal import Principal, followed_stack
from skep.domain.rows.authority import Authority
from skep.domain.rows.backups import BackupDestination
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.git import GitSource, StackKeys
from skep.domain.rows.nodes import Node
from skep.domain.rows.notifications import NotificationChannel
from skep.domain.rows.objects import Registry, Revision, Service, revision_id
from skep.domain.rows.operations import Operation
from skep.domain.rows.users import User, UserRole
from skep.explain.node_removal import advise_removal
from skep.explain.text import printable
from skep.identity import authority as authorities
from skep.manager.database.store.core.authors import (
    find_author,
    identify_caller,
    is_granted,
    principal_of,
)
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core.data import restriction_of_services
from skep.runtime.env import Ids

LISTED_LIMIT = 200
"""Maximum number of nodes, and of workloads, in a response. It is stored for retries."""

_KNOWN_TO_ADMINS = (
    "every secret and all registry, Git, notification and backup destination credentials; "
    "replace them where they were issued",
    "the CA's private key, from a cluster backup: skep ca --rotate",
    "the unlock key, if autolock is enabled: skep cluster unlock-key --rotate",
    "the recovery key, which cannot be changed; without the destination's credentials, it opens "
    "only backups that were already copied",
    "a way into the nodes, such as an SSH key, because admins have root access to them",
)


def revoke_access(tx: Transaction, user: User, ids: Ids) -> tuple[str, ...]:
    """Replace the join tokens if the user is an admin, and return a report as lines of text."""
    lines, is_admin = [], user.role is UserRole.ADMIN
    for authority in tx.all(Authority) if is_admin else ():
        tx.update(authorities.with_new_join_keys(authority, tx.now_ns, ids))
        lines.append("both join tokens were replaced; for a new one, run: skep join-token worker")
    remaining = [
        *_list_credentials(tx, user),
        *_limit("nodes", list(_list_nodes(tx, user)) if is_admin else []),
        *_list_sources(tx, user),
        *_limit("services and operations", list(_list_workloads(tx, user))),
    ]
    if remaining:
        lines.append(f"review what {user.id} has set up, which remains in effect:")
        lines += (f"  {line}" for line in remaining)
    warning = f"anyone who had the old credentials of {user.id} may still know"
    if is_admin:
        lines.append(f"{warning}:")
        lines += (f"  {line}" for line in _KNOWN_TO_ADMINS)
    elif user.role is UserRole.DEPLOYER:
        stacks = f"the stacks {', '.join(user.stacks)}" if user.stacks else "all stacks"
        lines.append(f"{warning} the secrets of {stacks}")
    return tuple(map(printable, lines))


def _limit(kind: str, lines: list[str]) -> list[str]:
    excess = len(lines) - LISTED_LIMIT
    return [*lines[:LISTED_LIMIT], f"{excess} more {kind}: skep audit"] if excess > 0 else lines


def _is_user(principal: Principal, user: User) -> bool:
    """Return whether a principal is this user, and not an earlier one with the same name."""
    return (principal.user, principal.user_created_at_ns) == (user.id, user.created_at_ns)


_Authored = User | NotificationChannel | BackupDestination | Registry | IngressDomain


def _list_credentials(tx: Transaction, user: User) -> Iterator[str]:
    rows: list[tuple[_Authored, str, str]] = []
    for other in tx.all(User):
        if other.serials and other.id != user.id:
            rows.append((other, f"{other.role.value} {other.id}", f"user rm {other.id}"))
    for channel in tx.all(NotificationChannel):
        rows.append((channel, f"notification channel {channel.id}", f"notify rm {channel.id}"))
    for row in tx.all(BackupDestination):
        if row.endpoint is not None:
            rows.append((row, f"backup destination {row.id}", f"backup destination rm {row.id}"))
    for domain in tx.all(IngressDomain):
        rows.append((domain, f"DNS credentials for {domain.id}", f"ingress domain rm {domain.id}"))
    for registry in tx.all(Registry):
        command = f"registry logout {shlex.quote(registry.name)}"
        rows.append((registry, f"credentials for registry {registry.name}", command))
    for item, subject, command in sorted(rows, key=lambda entry: entry[1]):
        if item.author is not None and _is_user(item.author, user):
            yield f"{subject}: skep {command}"
        elif author := _describe_possible_alias(tx, item.author, item.updated_at_ns, user):
            yield f"{subject} ({author}): skep {command}"


def _describe_possible_alias(
    tx: Transaction, author: Principal | None, at_ns: int, user: User
) -> str:
    """Describe the author of a change if an admin may be behind it, or return "".

    An admin can become root on a manager, or create other admins. These can remove each other, or
    issue each other's credentials, so the recorded authors need not lead back to the first one.
    """
    if user.role is not UserRole.ADMIN or at_ns < user.created_at_ns:
        return ""
    if author is None:
        return "author unknown"  # 0.4.0 recorded no authors.
    if not author.is_admin:
        return ""
    if stack := followed_stack(author.name):
        if (source := tx.get(GitSource, stack)) is None or not source.is_privileged:
            return "by a commit"
        author = _identify_grantor(source)
    if not author.user:
        return "by root on a manager"
    if (other := find_author(tx, author)) is None:
        return f"by {author.user}, who has been removed"
    is_trusted = other.created_at_ns < user.created_at_ns or author == identify_caller(tx)
    return "" if is_trusted else f"by {author.user}"


def _identify_grantor(source: GitSource) -> Principal:
    return replace(principal_of(source.owner), user_created_at_ns=source.owner_created_at_ns)


def _list_nodes(view: View, user: User) -> Iterator[str]:
    """Admins share the join tokens, so the user could have added any node that is newer."""
    for node in sorted(view.all(Node), key=lambda node: (not node.control_address, node.name)):
        if node.created_at_ns >= user.created_at_ns:
            subject = f"{node.role.value} {node.name} at {node.description.address}"
            yield f"{subject} (joined with a token that any admin could read): " + (
                advise_removal(node).render()
            )


def _list_sources(tx: Transaction, user: User) -> Iterator[str]:
    author = f"{user.role.value} {user.id}"
    identities = (author, user.created_at_ns), (author, 0)
    for source in sorted(tx.all(GitSource), key=lambda source: source.id):
        keys = tx.get(StackKeys, source.id) or StackKeys(id=source.id)
        is_own = (source.owner, source.owner_created_at_ns) in identities
        alias = _describe_possible_alias(tx, _identify_grantor(source), source.updated_at_ns, user)
        if is_own or alias:
            role = "admin" if source.is_privileged else "deployer"
            grant = f"{role} permissions for {source.spec.url}{'' if is_own else f', {alias}'}"
            subject = f"followed stack {source.id} ({grant})"
            if is_granted(tx, source):
                yield f"{subject} and its webhook: skep stack unfollow {source.id}"
            else:
                yield f"{subject}, paused until you confirm it: skep stack follow {source.id}"
        elif (keys.credentials_owner, keys.credentials_owner_created_at_ns) in identities:
            yield f"Git credentials of stack {source.id}: skep stack unfollow {source.id}"


def _list_workloads(tx: Transaction, user: User) -> Iterator[str]:
    author = f"{user.role.value} {user.id}"
    for operation in tx.all(Operation):
        is_own = operation.author == author and operation.created_at_ns >= user.created_at_ns
        if is_own and not operation.is_finished:
            subject = f"{operation.kind.value} of {operation.subject}"
            yield f"{subject}: skep operation cancel {operation.id}"
    for service in sorted(tx.all(Service), key=lambda service: service.name):
        row = tx.get(Revision, revision_id(service.id, service.revision))
        is_own = _is_author(service, row, user)
        alias = row and _describe_possible_alias(tx, row.spec_author, row.created_at_ns, user)
        if service.is_removing or not (is_own or alias):
            continue
        kind, detail = "service" if service.one_off is None else "run", ""
        if restriction := restriction_of_services(tx, stack_name(tx, service), [service]):
            detail = "admin-only" if restriction.is_admin_only else "uses other stacks' objects"
            detail = f" ({detail})" if is_own else f" ({detail}, {alias})"
        if is_own or restriction:
            yield f"{kind} {service.name}{detail}: skep service rm {service.name}"


def _is_author(service: Service, row: Revision | None, user: User) -> bool:
    if (run := service.one_off) is not None:
        is_own = run.author == f"{user.role.value} {user.id}" and run.finished_at_ns is None
        return is_own and service.created_at_ns >= user.created_at_ns
    return row is not None and any(
        # A principal without a creation time is from 0.4.0.
        _is_user(principal, user)
        if principal.user_created_at_ns
        else principal.user == user.id and row.created_at_ns >= user.created_at_ns
        for principal in (row.spec_author, row.principal)
    )
