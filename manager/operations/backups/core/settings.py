"""Access to the cluster's backup settings, and the derivation of repository passwords."""

from __future__ import annotations

import hmac

from skep.domain.base import replace
from skep.domain.rows.backups import CLUSTER_REPOSITORY, SETTINGS_ID, BackupSettings
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

RECOVERY_KEY_BYTES = 32


def get_settings(view: View) -> BackupSettings:
    """Return the settings, or the defaults if none are stored."""
    return view.get(BackupSettings, SETTINGS_ID) or BackupSettings(id=SETTINGS_ID)


def save_settings(tx: Transaction, settings: BackupSettings) -> None:
    """Create or update the settings."""
    if tx.get(BackupSettings, SETTINGS_ID) is None:
        tx.create(settings)
    else:
        tx.update(settings)


def ensure_recovery_key(tx: Transaction, entropy: bytes) -> BackupSettings:
    """Return the settings, after creating the recovery key from secure `entropy` if necessary."""
    assert len(entropy) == RECOVERY_KEY_BYTES
    settings = get_settings(tx)
    if not settings.recovery_key:
        settings = replace(settings, recovery_key=f"SKEP-RECOVERY-1-{entropy.hex()}")
        save_settings(tx, settings)
    return settings


def is_cluster_repository(path: str) -> bool:
    """Return whether a path is `cluster`, or a successor of a corrupt one such as `cluster-2`."""
    return path.partition("-")[0] == CLUSTER_REPOSITORY


def derive_password(recovery_key: str, path: str) -> str:
    """Return the password of the repository at `path`.

    The cluster's repository uses the recovery key. Every other repository uses the HMAC-SHA256 of
    its path in hex, so that a worker cannot derive one password from another.
    """
    assert recovery_key
    if is_cluster_repository(path):
        return recovery_key
    return hmac.digest(recovery_key.encode(), path.encode(), "sha256").hex()
