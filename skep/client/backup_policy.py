"""The cluster's backup policy and recovery key."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.backup_policy import (
    BackupPolicyView,
    GetBackupSettingsRequest,
    RecoveryKeyView,
    SetBackupPolicyRequest,
)
from skep.domain.spec.backups import BackupPolicy


class ClusterBackupPolicy(ResourceClient):
    """Operations on the policy that backs up all volumes, the database and built-in images."""

    async def set(self, policy: BackupPolicy) -> BackupPolicyView:
        """Create or update the policy. This creates the recovery key if there is none.

        Args:
            policy: The fields to change. Unset fields keep their current values. A new policy
                defaults to daily backups at 03:00 UTC on other nodes.

        Returns:
            The complete policy, and warnings about it.

        Raises:
            InvalidArgument: The schedule, time zone or retention is invalid.
            FailedPrecondition: The destination does not exist, or no node can run or store backups.
            PermissionDenied: The caller is not an admin.
        """
        request = SetBackupPolicyRequest(request_id=self._caller.ids.new_id(), policy=policy)
        return await self._caller.call("SetBackupPolicy", request, BackupPolicyView)

    async def get(self, *, allow_stale: bool = False) -> BackupPolicyView:
        """Return the policy.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The policy, which is None if it is not set, and warnings about it.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        request = GetBackupSettingsRequest(allow_stale=allow_stale)
        return await self._caller.call("GetBackupPolicy", request, BackupPolicyView)

    async def remove(self) -> None:
        """Remove the policy. Existing backups and the recovery key are retained.

        Raises:
            FailedPrecondition: There is no policy, or a service with a separate schedule inherits
                the policy's destination or retention.
            PermissionDenied: The caller is not an admin.
        """
        request = SetBackupPolicyRequest(request_id=self._caller.ids.new_id())
        await self._caller.call("SetBackupPolicy", request, BackupPolicyView)

    async def recovery_key(self, *, allow_stale: bool = False) -> str:
        """Return the key that decrypts all backups. The call is recorded in the audit log.

        Args:
            allow_stale: Read from the connected manager's local state. This works without a leader.

        Returns:
            The recovery key.

        Raises:
            FailedPrecondition: No policy has been set and no backup has run yet.
            PermissionDenied: The caller is not an admin.
        """
        request = GetBackupSettingsRequest(allow_stale=allow_stale)
        return (await self._caller.call("GetRecoveryKey", request, RecoveryKeyView)).recovery_key

    async def confirm_key(self) -> None:
        """Record that the recovery key is stored outside the cluster.

        Until then, the backups item of the production checklist fails.

        Raises:
            FailedPrecondition: No policy has been set and no backup has run yet.
            PermissionDenied: The caller is not an admin.
        """
        request = SetBackupPolicyRequest(request_id=self._caller.ids.new_id(), confirm_key=True)
        await self._caller.call("SetBackupPolicy", request, BackupPolicyView)
