"""Serves Control/GetRecovery."""

from __future__ import annotations

from skep.domain.rows.recovery import GetRecoveryRequest, RecoveryView
from skep.manager.cluster.context import ApiContext
from skep.manager.operations.recovery.core.api import describe_recovery


def get_recovery(context: ApiContext, request: GetRecoveryRequest) -> RecoveryView:
    """Return the progress of the cluster's recovery."""
    return describe_recovery(context.store.tables)
