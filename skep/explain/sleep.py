"""Describes why a service that scales to zero stays awake, or has failed to wake."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Service
from skep.domain.rows.sleep import SleepStatus, WakeFailure

FAILURE_SHOWN_NS = 3600 * SECOND_NS
FAILURE_ADVICE = (
    "check that a task starts and listens on the port; increase wake_timeout if it starts slowly, "
    "or set min to 1 if many clients connect at once"
)


def find_recent_failure(service: Service, now_ns: int) -> WakeFailure | None:
    """Return the latest failure to wake, unless it is old or a release has followed it."""
    failure = (service.sleep or SleepStatus()).failure
    if failure is None or failure.task_revision != service.task_revision:
        return None
    return failure if now_ns < failure.at_ns + FAILURE_SHOWN_NS else None


def describe_blocker(service: Service) -> str:
    """Return the problem that keeps a service awake, or ""."""
    blocker = (service.sleep or SleepStatus()).blocker
    return f"not scaling to zero: {blocker}" if blocker else ""


def find_wake_blocker(service: Service) -> str:
    """Return why a sleeping service could not start a task now, or ""."""
    return service.sleep.wake_blocker if service.sleep and service.is_sleeping else ""


def describe_sleep_change(old: Service, new: Service) -> list[str]:
    """Describe the problems that appeared between two versions of a service."""
    before, after = old.sleep or SleepStatus(), new.sleep or SleepStatus()
    phrases = [describe_blocker(new)] if after.blocker not in ("", before.blocker) else []
    if after.failure is not None and after.failure != before.failure:
        phrases.append(after.failure.message)
    if after.wake_blocker not in ("", before.wake_blocker):
        phrases.append(f"cannot wake: {after.wake_blocker}")
    return phrases
