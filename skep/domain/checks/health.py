"""Cross-field rules for a service's health, readiness, leader and safe-to-stop checks."""

from __future__ import annotations

from skep.domain.spec.service import PROCESS, ServiceSpec
from skep.errors import invalid_field


def check_health_checks(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a check of the service has no test or cannot have an effect."""
    run, field = spec.task.run, f"{field}.task.run"
    if run.health is not None and not run.health.test and spec.task.engine == PROCESS:
        raise invalid_field(f"{field}.health.test", "must start with NONE, CMD or CMD-SHELL")
    checks = {"ready": run.ready, "leader": run.leader, "safe_to_stop": run.safe_to_stop}
    for name, check in checks.items():
        if check is None:
            continue
        if not check.has_test:
            raise invalid_field(
                f"{field}.{name}.test", "a command, an HTTP probe or a TCP probe is required"
            )
        if any("\0" in word for word in check.test):
            raise invalid_field(f"{field}.{name}.test", "must not contain a NUL character")
    if run.ready is not None and spec.mode.is_job:
        raise invalid_field(
            f"{field}.ready",
            "a job runs to completion and cannot have a readiness check; remove it",
        )
    if run.safe_to_stop is not None and spec.mode.is_job:
        raise invalid_field(
            f"{field}.safe_to_stop",
            "a job runs to completion and cannot have a safe-to-stop check; remove it",
        )
