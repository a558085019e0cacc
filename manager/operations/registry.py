"""The driver of each kind of operation.

Drivers are imported on first use, so a manager spends no memory on kinds that it never runs.
"""

from __future__ import annotations

from typing import Any

from skep.domain.rows.operations import OperationKind
from skep.errors import invalid_field
from skep.manager.operations.driver import Driver, Routine


def load_driver(kind: OperationKind) -> Driver[Any] | None:
    """Return the driver of a kind, or None if operations of that kind are not stored."""
    match kind:
        case OperationKind.MOVE | OperationKind.EVACUATION:
            from skep.manager.operations.moves import driver as moves

            return moves.MOVE if kind is OperationKind.MOVE else moves.EVACUATION
        case OperationKind.REBOOT:
            from skep.manager.operations.reboots.driver import REBOOT

            return REBOOT
        case OperationKind.UPGRADE:
            from skep.manager.operations.upgrades.driver import UPGRADE

            return UPGRADE
        case OperationKind.REBALANCE:
            from skep.manager.operations.rebalance.driver import REBALANCE

            return REBALANCE
        case OperationKind.BACKUP:
            from skep.manager.operations.backups.driver import BACKUP

            return BACKUP
        case OperationKind.RESTORE | OperationKind.VERIFICATION:
            from skep.manager.operations.restores.driver import RESTORE

            return RESTORE
        case OperationKind.RECOVERY:
            from skep.manager.operations.recovery.driver import RECOVERY

            return RECOVERY
        case OperationKind.EXPORT | OperationKind.IMPORT:
            from skep.manager.operations.archives import driver as archives

            return archives.EXPORT if kind is OperationKind.EXPORT else archives.IMPORT
    return None


def get_driver(kind: OperationKind) -> Driver[Any]:
    """Return the driver of a stored operation."""
    driver = load_driver(kind)
    assert driver is not None, kind
    return driver


def get_routine(kind: OperationKind) -> Routine:
    """Return the routine of a kind. Raises Rejected if the kind takes arguments."""
    driver = load_driver(kind)
    if driver is None or driver.routine is None:
        raise invalid_field("kind", f"{kind.value!r} takes arguments, and has a separate method")
    return driver.routine
