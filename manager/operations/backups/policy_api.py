"""Handlers for SetBackupPolicy, GetBackupPolicy and GetRecoveryKey."""

from __future__ import annotations

from skep.domain.messages.backup_policy import (
    BackupPolicyView,
    GetBackupSettingsRequest,
    RecoveryKeyView,
    SetBackupPolicyRequest,
)
from skep.manager.cluster.context import ApiContext
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.policy import describe_policy, remove_policy, set_policy
from skep.manager.operations.backups.core.settings import RECOVERY_KEY_BYTES, get_settings


async def set_backup_policy(
    context: ApiContext, request: SetBackupPolicyRequest
) -> BackupPolicyView:
    """Set or remove the policy. For the errors, see `set_policy` and `remove_policy`."""
    entropy = context.env.rng.randbytes(RECOVERY_KEY_BYTES)

    def change(tx: Transaction, request: SetBackupPolicyRequest) -> BackupPolicyView:
        if request.policy is None:
            return remove_policy(tx)
        return set_policy(tx, request.policy, entropy)

    response: BackupPolicyView = await context.mutate(change, request)
    return response


def get_backup_policy(context: ApiContext, request: GetBackupSettingsRequest) -> BackupPolicyView:
    """Return the policy."""
    return describe_policy(context.store.tables)


def get_recovery_key(context: ApiContext, request: GetBackupSettingsRequest) -> RecoveryKeyView:
    """Return the recovery key. Raise CallError if the cluster has none yet."""
    key = get_settings(context.store.tables).recovery_key
    if not key:
        raise failed_precondition(
            "the cluster has no recovery key yet; create it with 'skep backup policy --schedule "
            "@daily'"
        )
    return RecoveryKeyView(recovery_key=key)
