"""Failure reports of the end-to-end tests."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Generator

import pytest

from tests.support.local_cluster import LocalCluster


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the cluster's state and logs to a failure report, before the cluster is removed."""
    report = yield
    if report.failed and call.when == "call":
        for value in item.funcargs.values():
            cluster = getattr(value, "cluster", value)
            if isinstance(cluster, LocalCluster):
                # An unresponsive cluster must not abort the remaining tests.
                with contextlib.suppress(subprocess.TimeoutExpired):
                    report.sections.append(("the cluster", cluster.diagnostics()))
                break
    return report
