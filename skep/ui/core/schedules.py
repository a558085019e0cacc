"""Describes cron schedules in words."""

from __future__ import annotations

from cronsim import CronSim

from skep.domain.spec.cronline import parse_cron
from skep.domain.spec.schedules import REFERENCE


def describe_cron(cron: str, zone: str) -> str:
    """Describe a valid schedule, as in "At 03:00 every day (UTC)"."""
    return f"{CronSim(parse_cron(cron), REFERENCE).explain()} ({zone})"
