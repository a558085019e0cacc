"""Handlers for SetBackupPolicy, GetBackupPolicy and GetRecoveryKey."""

from __future__ import annotations

from skep.domain.messages.backup_policy import (
    BackupPolicyView,
    GetBackupSettingsRequest,
    RecoveryKeyView,
    SetBackupPolicyRequest,
)
from skep.errors import invalid_field
from skep.manager.cluster.context import ApiContext
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.policy import (
    confirm_key,
    describe_policy,
    remove_policy,
    require_key,
    set_policy,
)
from skep.manager.operations.backups.core.settings import RECOVERY_KEY_BYTES


async def set_backup_policy(
    context: ApiContext, request: SetBackupPolicyRequest
) -> BackupPolicyView:
    """Call `set_policy`, `remove_policy` or `confirm_key`, which document the errors."""
    entropy = context.env.rng.randbytes(RECOVERY_KEY_BYTES)

    def change(tx: Transaction, request: SetBackupPolicyRequest) -> BackupPolicyView:
        if request.confirm_key:
            if request.policy is not None:
                raise invalid_field("confirm_key", "cannot be combined with policy")
            return confirm_key(tx)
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
    return RecoveryKeyView(recovery_key=require_key(context.store.tables))
