"""Describes cron schedules in words."""

from __future__ import annotations

from cronsim import CronSim, CronSimError

from skep.domain.spec.cronline import parse_cron
from skep.domain.spec.schedules import REFERENCE
from skep.errors import Rejected


def describe_cron(cron: str, zone: str) -> str:
    """Describe a schedule, as in "at 03:00 every day (UTC)". Anything else is quoted."""
    try:
        text = CronSim(parse_cron(cron), REFERENCE).explain()
    except (Rejected, CronSimError):
        text = f"at '{cron}'"
    return f"{text[0].lower()}{text[1:]} ({zone})"
