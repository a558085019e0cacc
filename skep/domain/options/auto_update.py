"""The options of `x-auto-update`."""

from __future__ import annotations

from skep.domain.options.option import Option
from skep.domain.options.schedules import MISSED_FIRES
from skep.domain.options.servicetypes import CRON, ZONE
from skep.domain.options.types import BOOLEAN, duration

AUTO_UPDATE = (
    Option("schedule", CRON, "schedule").allow_deployers(),
    Option("timezone", ZONE, "timezone").allow_deployers(),
    Option("deadline_ns", MISSED_FIRES, "missed_fires").allow_deployers(),
    Option("stable_for_ns", duration(), "stable_for").allow_deployers(),
    Option("accept_risk", BOOLEAN, "accept_risk").allow_deployers(),
)
