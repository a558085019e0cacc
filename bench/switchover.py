"""Compare a rolling update of PostgreSQL with Patroni's own switchover, on the same cluster.

Both move the primary once. The metric is the longest time without a commit, as seen by a client
that connects to `leader.pg`. The stack is examples/clustered/postgres.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from bench.report import Effort, Row, at_most, paired, run, skipped, with_max_ratio
from tests.recipes import postgres
from tests.recipes.deployment import Deployment, create_deployment
from tests.support import dockerd, netns

METRIC = "longest pause in writes during a rolling update"
MAX_RATIO = 1.5


def main() -> None:
    """Run the benchmark and print its results."""
    run("switchover", "compare a rolling update of PostgreSQL with a switchover", measure)


def measure(effort: Effort) -> Iterator[Row]:
    """Alternate between switchovers and rolling updates."""
    if reason := netns.unavailable_reason() or dockerd.unavailable_reason():
        yield skipped(METRIC, reason)
        return
    with (
        tempfile.TemporaryDirectory() as directory,
        create_deployment(postgres.RECIPE, Path(directory)) as deployment,
    ):
        deployment.check_recovered()
        switchovers, updates = [], []
        for _ in range(effort.select(5, 3, 1)):
            switchovers.append(_observe(deployment, postgres.switch_over))
            updates.append(_observe(deployment, _update))
    row = Row(METRIC, "s", None, "patronictl switchover")
    pauses = ([pause_s for pause_s, _ in trials] for trials in (updates, switchovers))
    yield with_max_ratio(paired(row, *pauses), MAX_RATIO)
    yield at_most("most leader changes in a rolling update", "", max(n for _, n in updates), 1)


def _update(deployment: Deployment) -> None:
    deployment.change("pg")
    deployment.deploy("--no-build")


def _observe(deployment: Deployment, operate: Callable[[Deployment], None]) -> tuple[float, int]:
    """Return the longest pause in writes in seconds, and the number of leader changes."""
    timeline, started_at = deployment.ask("get_timeline"), time.monotonic()
    operate(deployment)
    deployment.check_recovered()
    return deployment.measure_pause_s(started_at), deployment.ask("get_timeline") - timeline


if __name__ == "__main__":
    main()
