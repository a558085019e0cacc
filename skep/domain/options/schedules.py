"""The options of a job's triggers."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.options import values
from skep.domain.options.option import Option, Type, within
from skep.domain.options.servicetypes import CRON, ZONE
from skep.domain.options.types import BOOLEAN, choice, duration, number
from skep.domain.spec.jobs import Overlap

# With `missed_fires: skip`, a run may still start this late, so that an election does not drop it.
SKIP_DEADLINE_NS = 30 * SECOND_NS


def _parse_missed_fires(text: str) -> int | None:
    if text in ("one", "skip"):
        return SKIP_DEADLINE_NS if text == "skip" else None
    try:
        if deadline_ns := values.duration_ns(text):
            return deadline_ns
    except values.BadValue:
        pass
    raise values.BadValue(f"must be 'one', 'skip' or a duration such as 10m, got '{text[:40]}'")


MISSED_FIRES = Type(
    metavar="one|skip|DURATION",
    parse=_parse_missed_fires,
    write=lambda ns: "skip" if ns == SKIP_DEADLINE_NS else values.duration_text(ns),
    problem=duration(1).problem,
)
SCHEDULE = (
    Option("cron", CRON, "cron")
    .with_flag(
        "schedule",
        "CRON",
        "cron schedule for the job, such as '0 3 * * *' ('' removes the schedule)",
    )
    .allow_deployers(),
    Option("zone", ZONE, "timezone")
    .with_flag("schedule-timezone", "ZONE", "time zone of the schedule")
    .allow_deployers(),
    Option("overlap", choice(*Overlap), "concurrency")
    .with_flag(
        "schedule-concurrency", help="action when a run is due while an earlier one is still active"
    )
    .allow_deployers(),
    Option("deadline_ns", MISSED_FIRES, "missed_fires")
    .with_flag(
        "schedule-missed-fires",
        help="catch up on one missed run, on none, or on all that were due within DURATION",
        default="one",
    )
    .allow_deployers(),
    Option("history", number(1, 100), "x-history")
    .with_flag("schedule-history", help="number of finished runs to retain")
    .allow_deployers(),
)
TRIGGERS = (
    Option("schedule.manual", BOOLEAN, "triggers.manual").allow_deployers(),
    *within("schedule", "triggers.schedule.", "", SCHEDULE),
)
