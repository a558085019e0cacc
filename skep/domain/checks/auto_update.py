"""Stateless validation of `x-auto-update`."""

from __future__ import annotations

from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import parse_builtin_image, registry_of
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.errors import invalid_field


def check_auto_update(spec: ServiceSpec, field: str) -> None:
    """Reject automatic updates for a service that has no tag to follow."""
    if spec.auto_update is None:
        return
    if not spec.auto_update.schedule:
        message = "requires 'schedule', a cron expression such as '0 4 * * *'"
        raise invalid_field(f"{field}.auto_update", message)
    if problem := _find_problem(spec):
        raise invalid_field(f"{field}.auto_update", f"has no tag to follow, because {problem}")


def _find_problem(spec: ServiceSpec) -> str:
    run = spec.task.run
    if spec.task.engine != DOCKER:
        return "the service runs as a process; remove the key"
    if parse_builtin_image(run.image) is not None:
        return "the image is built or pushed through Skep, and a deploy releases it; remove the key"
    if "@" in run.image or not registry_of(run.image):
        return "the image is pinned to a digest; remove the digest or the key"
    if run.container.pull_policy is PullPolicy.NEVER:
        return "pull_policy is 'never'; remove one of them"
    return ""
