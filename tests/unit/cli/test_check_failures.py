"""Delayed kills and checks that cannot be started, against an in-process manager."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from tests.support.inprocess.shell import Shell


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "replicas", "interval_s"),
    [("", 3, 5), ("", 11, 3), ("x-disruption-budget: {max_unavailable: 1}", 3, 20)],
)
def test_kills_are_staggered(shell: Shell, options: str, replicas: int, interval_s: int) -> None:
    cluster = shell.cluster
    path = shell.file(f"services:\n  db:\n    command: db\n    scale: {replicas}\n    {options}")
    shell.skep(f"stack deploy shop -c {path}")
    tasks = [cluster.report(task, is_healthy=False) for task in cluster.tasks("shop_db")]
    assert tasks[0].kill_delay_ns == 0
    assert [(task.kill_at_ns or 0) - (tasks[0].kill_at_ns or 0) for task in tasks] == [
        number * interval_s * SECOND_NS for number in range(replicas)
    ]
    shell.skep("why service/shop_db")
    assert "receives no traffic; it is replaced in" in " ".join(shell.out.split())


def test_why_shows_a_check_that_cannot_start(shell: Shell) -> None:
    shell.skep("service create --name db --health-cmd probe db")
    error = "health check could not be started: no engine"
    shell.cluster.report(shell.cluster.task("db.1"), check_error=error)
    shell.skep("why service/db")
    assert f"keeps running, but its {error}" in " ".join(shell.out.split())
