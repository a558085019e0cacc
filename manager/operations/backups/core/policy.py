"""Changes and describes the cluster's backup policy."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import replace
from skep.domain.checks.backups import check_policy
from skep.domain.messages.backup_policy import BackupPolicyView
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.backups import DEFAULT_SCHEDULE, BackupPolicy
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import admission
from skep.manager.operations.backups.core.coverage import resolve_policy
from skep.manager.operations.backups.core.settings import (
    ensure_recovery_key,
    get_settings,
    save_settings,
)
from skep.manager.orchestration.services.revisions import stack_name

WARNINGS_LIMIT = 100


def set_policy(tx: Transaction, changes: BackupPolicy, entropy: bytes) -> BackupPolicyView:
    """Create or update the policy, and create the recovery key from `entropy` if there is none.

    Raises:
        Rejected: The policy is invalid.
        CallError: No backup could succeed with the policy.
    """
    check_policy(changes, "policy")
    current = get_settings(tx).policy or BackupPolicy(schedule=DEFAULT_SCHEDULE)
    policy = resolve_policy(changes, current)
    if problem := admission.find_cluster_problem(tx, policy, None):
        raise failed_precondition(problem)
    save_settings(tx, replace(ensure_recovery_key(tx, entropy), policy=policy))
    return describe_policy(tx)


def remove_policy(tx: Transaction) -> BackupPolicyView:
    """Remove the policy, but not the key or any backup.

    Raises:
        CallError: There is no policy, or a service's own schedule relies on its settings.
    """
    settings = get_settings(tx)
    if settings.policy is None:
        raise failed_precondition("the cluster has no backup policy")
    # Falling back to the defaults could delete backups, or silently stop off-site backups.
    for service in tx.all(Service):
        backup = service.spec.backup
        if backup is None or not backup.policy.schedule or not _is_backed_up(tx, service):
            continue
        old, new = (resolve_policy(backup.policy, base) for base in (settings.policy, None))
        if (old.destination, old.keep) != (new.destination, new.keep):
            raise failed_precondition(
                f"{service.name} has a backup schedule that inherits the policy's destination or "
                "retention; set 'destination' and 'keep' in its x-backup first"
            )
    save_settings(tx, replace(settings, policy=None))
    return describe_policy(tx)


def require_key(view: View) -> str:
    """Return the recovery key. Raise CallError if the cluster has none yet."""
    key = get_settings(view).recovery_key
    if not key:
        raise failed_precondition(
            "the cluster has no recovery key yet; create it with 'skep backup policy --schedule "
            "@daily'"
        )
    return key


def confirm_key(tx: Transaction) -> BackupPolicyView:
    """Record that the recovery key has been saved. Raise CallError if there is none yet."""
    require_key(tx)
    save_settings(tx, replace(get_settings(tx), is_key_saved=True))
    return describe_policy(tx)


def describe_policy(view: View) -> BackupPolicyView:
    """Return the policy, with warnings about it and about the services that it covers."""
    settings = get_settings(view)
    policy = settings.policy
    warnings = list(dict.fromkeys(_list_warnings(view, policy))) if policy else []
    if (excess := len(warnings) - WARNINGS_LIMIT) > 0:
        warnings[WARNINGS_LIMIT:] = [f"{excess} more warnings are not shown"]
    return BackupPolicyView(
        policy=policy,
        warnings=tuple(warnings),
        has_key=bool(settings.recovery_key),
        is_key_saved=settings.is_key_saved,
    )


def _list_warnings(view: View, policy: BackupPolicy) -> Iterator[str]:
    yield from admission.list_cluster_warnings(view, policy)
    for service in view.all(Service):
        if _is_backed_up(view, service):
            yield from admission.list_warnings(view, stack_name(view, service), service.spec)


def _is_backed_up(view: View, service: Service) -> bool:
    stack = None if service.stack_id is None else view.get(Stack, service.stack_id)
    is_preview = stack is not None and stack.expires_at_ns is not None
    is_disabled = service.spec.backup is not None and service.spec.backup.is_disabled
    return service.one_off is None and not (is_preview or is_disabled or service.is_removing)
