"""The conditions of copies of volumes, and of their scheduled backups."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.ledger import CopyRole
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.explain import copies, volume_recovery
from skep.explain.text import format_utc, join_names
from skep.manager.controllers.notifications.core.conditions import (
    RECOVERY_DELAY_S,
    Condition,
    State,
)
from skep.manager.controllers.notifications.core.workloads import is_node_down
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core.catalog import list_health
from skep.manager.orchestration.volumes.copies import is_waiting_for_data

# After a reboot, a disk may be mounted a few seconds after the agent has started.
LOSS_DELAY_S = 15.0

# If a backup failed because its node was lost, the node is marked as down within this time.
FAILURE_DELAY_S = 15.0


def observe_copies(view: View) -> Iterator[Condition]:
    """Yield a failing condition for each such copy. It is resolved once it is no longer yielded."""
    names = {node.id: node.name for node in view.all(Node)}
    for volume in tuple(view.all(Volume)):
        for case in volume_recovery.list_cases(volume, names):
            yield from _observe(view, case)


def _observe(view: View, case: volume_recovery.Case) -> Iterator[Condition]:
    volume, copy, node = case.volume, case.copy, case.node_name
    subject, delay_s = copies.name_storage(volume.display_name), RECOVERY_DELAY_S
    summary, advice = _as_sentence(volume_recovery.describe(case)), volume_recovery.advise(case)
    if copy.is_reported_lost:
        services = sorted({binding.service_name for binding in copy.bindings})
        rows = [row for name in services if (row := view.named(Service, name))]
        if volume.is_bind and not any(is_waiting_for_data(view, row) for row in rows):
            return  # The path is the administrator's, who may be rebuilding it.
        key, delay_s = f"lost/{volume.id}/{node}", LOSS_DELAY_S
        title = f"The data of {subject} is missing on node {node}"
        impact = f"No task starts with it: {join_names(services)}"
        if not rows:
            advice += f"; or discard the record with 'skep volume rm {volume.display_name}'"
    elif copy.is_undecided:
        key = f"diverged/{volume.id}/{copy.node_id}"
        title = f"The directory of {subject} has changed on node {node}"
        impact = "Restarts, file backups and moves are rejected until an administrator decides."
    elif copy.role is CopyRole.UNKNOWN:
        key, title = f"unknown/{volume.id}/{copy.node_id}", summary.rstrip(".")
        impact = "No task uses these files. They may be the data that the services should have."
    else:
        return
    yield Condition(
        key, State.FAILING, title, [summary, impact, _as_sentence(advice)].copy, delay_s
    )


def _as_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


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
