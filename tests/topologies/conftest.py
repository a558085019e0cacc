"""Fixtures for `make test SUITE=network`."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import netns
from tests.topologies.lab.topology import Topology


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Leave everything except the smoke tests out of CI, because it takes too long."""
    is_selected = os.environ.get("SKEP_TEST_TOPOLOGIES") or collection_path.name == "test_smoke.py"
    return None if is_selected else True


def pytest_exception_interact(node: pytest.Item, report: pytest.TestReport) -> None:
    """Add the daemons' logs to the report of a failed test."""
    topology = (getattr(node, "funcargs", None) or {}).get("topology")
    if isinstance(topology, Topology) and report.when == "call":
        report.sections.append(("the machines", topology.read_logs()))


@pytest.fixture
def topology(tmp_path: Path) -> Iterator[Topology]:
    """A network with an internet and a client, but no machines."""
    if reason := netns.unavailable_reason():
        pytest.skip(reason)
    if shutil.which("tini") is None:
        pytest.skip("tini not found: apt-get install tini")
    topology = Topology(tmp_path)
    try:
        yield topology
    finally:
        topology.remove()
