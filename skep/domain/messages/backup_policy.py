"""Requests and responses for the cluster's backup policy and recovery key."""

from __future__ import annotations

from skep.domain.base import Struct, redacted_repr
from skep.domain.spec.backups import BackupPolicy


class SetBackupPolicyRequest(Struct, frozen=True, kw_only=True):
    """Sets or removes the cluster's backup policy."""

    request_id: str
    policy: BackupPolicy | None = None
    """The fields to change. Unset fields keep their values. If absent, the policy is removed."""
    confirm_key: bool = False
    """Only record that the recovery key has been saved, and leave the policy as it is."""


class GetBackupSettingsRequest(Struct, frozen=True, kw_only=True):
    """Requests the cluster's backup policy or its recovery key."""

    allow_stale: bool = False


class BackupPolicyView(Struct, frozen=True, kw_only=True):
    """The cluster's backup policy. It omits the key, because responses to writes are stored."""

    policy: BackupPolicy | None = None
    warnings: tuple[str, ...] = ()
    has_key: bool = False
    """Whether the recovery key exists. The first policy or backup creates it."""
    is_key_saved: bool = False
    """Whether an admin has confirmed that the key is stored outside the cluster."""


class RecoveryKeyView(Struct, frozen=True, kw_only=True):
    """The key that decrypts all of the cluster's backups."""

    recovery_key: str

    def __repr__(self) -> str:
        """Return the representation with the key redacted."""
        return redacted_repr(self, "recovery_key")
