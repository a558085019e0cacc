"""Rejects the deploys from Git that only a user who reads their output may make.

The request has no `FileChoices`, so conflicts in writable mounts are rejected as for any deploy.
"""

from __future__ import annotations

from skep.domain.messages.control import DeployStackResponse
from skep.domain.rows.git import GitSource, PendingDeploy, StackKeys
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import MountKind
from skep.errors import CallError, Code
from skep.explain.text import join_names
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.downgrades import allows_downgrade
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.following.status import follow_command
from skep.manager.workloads.stacks.core.releases.downgrades import downgraded_services

UNATTENDED = "unattended"
"""The error detail that marks these rejections. Their messages contain only names."""
RETRY, REJECT = "retry", "reject"


def check_deploy(
    tx: Transaction, source: GitSource, pending: PendingDeploy, response: DeployStackResponse
) -> None:
    """Raise CallError unless the deploy of a commit, which `tx` has written, may be committed."""
    if response.stack.expires_at_ns is not None:
        raise _error(REJECT, f"stack {source.id} is a preview, which cannot follow a repository")
    for mount in response.mounts:
        if mount.kind is MountKind.BIND and mount.warning:
            raise _error(REJECT, mount.warning)
    is_confirmed = source.current_release is None and pending.commit == source.confirmed_commit
    if response.has_new_storage and not (is_confirmed and source.accepts_new_storage):
        raise _error(
            REJECT,
            "its mounts would start a service without its data; to review and confirm it: "
            f"{follow_command(source)} --accept-new-storage",
        )
    if not is_confirmed:
        _check_unconfirmed(tx, source, pending, response)


def _check_unconfirmed(
    tx: Transaction, source: GitSource, pending: PendingDeploy, response: DeployStackResponse
) -> None:
    stack, confirm = response.stack, f"to review and confirm it: {follow_command(source)}"
    if names := _list_downgrades(tx, pending, stack):
        raise _error(
            REJECT,
            f"it would start an earlier version of {join_names(names)} on data that a later "
            f"version may have changed; {confirm}",
        )
    if response.opens_database:
        raise _error(REJECT, f"it would open a database's port on a public address; {confirm}")
    if response.data_notes:
        raise _error(REJECT, f"it would leave data behind, or give it another writer; {confirm}")
    for old, new in tx.rows():
        if isinstance(new, Volume) and _is_adopted(old if isinstance(old, Volume) else None, new):
            raise _error(REJECT, f"it would adopt the existing volume {new.name}; {confirm}")
        is_stopped = isinstance(old, Service) and old.is_stopped
        if is_stopped and isinstance(new, Service) and not (new.is_stopped or new.is_removing):
            raise _error(
                RETRY, f"a user has stopped {new.name}; to continue: skep start -p {stack.name}"
            )


def _list_downgrades(tx: Transaction, pending: PendingDeploy, stack: Stack) -> tuple[str, ...]:
    """Return the services with storage that return to an earlier commit or an earlier image."""
    old = tx.base.get(Stack, stack.id)
    history = [] if old is None else revisions_of(tx.base, old)
    keys = tx.get(StackKeys, stack.name) or StackKeys(id=stack.name)
    # Most commits have no revision, and their ancestry is not fetched. A rebase gives several
    # commits the same date.
    is_older = 0 < pending.committed_at_s <= keys.release_committed_at_s
    is_rewind = is_older or any(row.git_commit == pending.commit for row in history)
    names = set()
    for spec in stack.spec.services:
        service = tx.base.named(Service, spec.name)
        if service is not None and allows_downgrade(service.spec):
            continue
        is_same_image = service is not None and service.spec.task.run.image == spec.task.run.image
        if is_rewind or (not is_same_image and _had_image(history, spec)):
            names.add(spec.name)
    return downgraded_services(tx.base, old, stack.spec, names) if names else ()


def _had_image(history: list[StackRevision], spec: ServiceSpec) -> bool:
    return any(
        (old.name, old.task.run.image) == (spec.name, spec.task.run.image)
        for row in history
        for old in row.spec.services
    )


def _is_adopted(old: Volume | None, new: Volume) -> bool:
    known = (
        {(copy.node_id, copy.id) for copy in old.ledger.held if copy.is_adopted} if old else set()
    )
    return any(copy.is_adopted and (copy.node_id, copy.id) not in known for copy in new.ledger.held)


def _error(policy: str, message: str) -> CallError:
    return CallError(Code.FAILED_PRECONDITION, message, {UNATTENDED: policy})
