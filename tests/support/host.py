"""A pytest plugin for the `host` marker, which declares what a test needs from the machine.

`host("root", "rsync")` skips a test unless it runs as root and finds that executable. For any
other requirement, such as a kernel feature, a test has the marker and skips itself, or it has a
`skipif` marker, which implies `host`.

Unit tests without the marker run on a minimal system in CI, and nowhere else. They must not be
skipped, because nothing would run them.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Generator
from pathlib import Path

import pytest

UNIT = Path(__file__).parents[1] / "unit"


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark a test that has a `skipif` condition, whether or not the condition holds here."""
    if item.get_closest_marker("skipif"):
        item.add_marker("host")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test if the machine does not meet one of its requirements."""
    for marker in item.iter_markers("host"):
        for name in marker.args:
            if not (os.geteuid() == 0 if name == "root" else shutil.which(name)):
                pytest.skip(f"requires {name}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a unit test that is skipped without the marker."""
    report = yield
    _reject_skip(item, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Fail a module of unit tests that skips itself when it is imported."""
    report = yield
    _reject_skip(collector, report)
    return report


def _reject_skip(
    node: pytest.Item | pytest.Collector, report: pytest.TestReport | pytest.CollectReport
) -> None:
    if report.skipped and UNIT in node.path.parents and not node.get_closest_marker("host"):
        report.outcome = "failed"
        report.longrepr = f"only unit tests with the host marker may be skipped: {report.longrepr}"
