"""The conditions of scheduled backups."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.backups import BackupSeries
from skep.explain.text import format_utc
from skep.manager.controllers.notifications.core.conditions import Condition, State
from skep.manager.controllers.notifications.core.workloads import is_node_down
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core.catalog import list_health

# If a backup failed because its node was lost, the node is marked as down within this time.
FAILURE_DELAY_S = 15.0


def observe_backups(view: View, now_ns: int) -> Iterator[Condition]:
    """Yield the condition of each series that is still being backed up."""
    for health in list_health(view, now_ns):
        key, series = f"backup/{health.series_id}", view.get(BackupSeries, health.series_id)
        if series is None or series.policy is None:
            continue
        subject = f"Backup of {series.title}"
        if health.anomaly:
            # A separate incident, so that it does not hide a failure during the following weeks.
            lines = [health.anomaly, "Details: skep backup ls"]
            title = f"{subject} is suspect"
            yield Condition(f"{key}/anomaly", State.FAILING, title, lines.copy, FAILURE_DELAY_S)
        problems = (
            ("is corrupt", health.is_corrupt),
            ("failed", health.is_failed),
            ("is overdue", health.is_overdue),
        )
        problem = next((text for text, applies in problems if applies), "")
        good_at_ns = health.last_good_at_ns
        details = [f"Last good backup: {format_utc(good_at_ns) if good_at_ns else 'none'}"]
        if not problem:
            state = State.HEALTHY if good_at_ns else State.UNKNOWN
            yield Condition(key, state, f"{subject} has recovered", details.copy)
        elif is_node_down(view, health.node_id) and not health.is_corrupt:
            yield Condition(key, State.SUPPRESSED)
        else:
            details = [str(health.reason), *details, "Details: skep backup status"]
            title, stage = f"{subject} {problem}", problem if health.is_corrupt else ""
            yield Condition(key, State.FAILING, title, details.copy, FAILURE_DELAY_S, stage)
