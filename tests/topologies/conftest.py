"""Fixtures for `make test SUITE=topologies`."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import netns
from tests.topologies.lab.topology import Topology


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
