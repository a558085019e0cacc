"""The groups of tests that `make test` runs side by side.

Tests of one group run one after the other, in one pytest: those that share a cluster are in one
group. Each test has the mark of its group, so that `pytest -m relay` runs one of them alone.
"""

from __future__ import annotations

from dataclasses import dataclass

import pytest


@dataclass(frozen=True)
class Group:
    """Some of the tests in `folder`. Those that are `patient` want nothing but a processor, and
    don't mind how long they wait for it; the others wait for real processes, and mind much. One
    that `is_light` waits nearly all the time, and runs beside any number of others."""

    name: str
    folder: str
    what: str
    is_patient: bool = False
    is_light: bool = False


# What takes longest begins first.
GROUPS = (
    Group("clusters", "tests/e2e", "clusters that are made for one test"),
    Group("machines", "tests/e2e", "machines that join, and what they store"),
    Group("shared", "tests/e2e", "the cluster of processes that tests leave as they found it"),
    Group("engine", "tests/e2e", "containers, and clusters of them that are broken"),
    Group("containers", "tests/e2e", "networks and the course, in containers"),
    Group("netproxy", "tests/unit/netproxy", "netproxy, in its own processes and in the kernel"),
    Group("worker", "tests/unit/worker", "the agent, and processes that it starts"),
    Group("benches", "tests/e2e", "benchmarks, each row once", is_light=True),
    Group("relay", "tests/e2e", "networks in the relay plane"),
    Group("storms", "tests/sim", "simulated clusters", is_patient=True),
    Group("raft", "tests/sim", "simulated managers and their database", is_patient=True),
    Group("core", "tests", "all others", is_patient=True),
)
# The groups of tests that no fixture determines, by their paths in tests/.
PLACES = {
    "e2e/test_benchmarks": "benches",
    "e2e/test_container": "engine",
    "e2e/test_di": "engine",
    "e2e/test_docker": "engine",
    "e2e/test_images": "engine",
    "e2e/test_autolock": "machines",
    "e2e/test_joining": "machines",
    "e2e/test_storage": "machines",
    "e2e/": "clusters",
    "unit/netproxy/": "netproxy",
    "unit/worker/": "worker",
    "sim/test_cluster": "storms",
    "sim/": "raft",
    "": "core",
}


# Those whose tests are known by a fixture, which only tests in e2e/ have.
BY_FIXTURE = ("containers", "relay", "shared")


def has_none_of(name: str, place: str) -> bool:
    """Whether a file can't have tests of this group."""
    if name in BY_FIXTURE:
        return not place.startswith("e2e/")
    return _of_place(place) != name


def _of_place(place: str) -> str:
    return next(group for start, group in PLACES.items() if place.startswith(start))


def group_of(item: pytest.Item, place: str) -> str:
    """The name of a test's group. `place` is its file, as seen from tests/."""
    if isinstance(item, pytest.Function):
        if "net_of_plane" in item.fixturenames:
            return "relay" if item.callspec.params["net_of_plane"] == "relay" else "containers"
        if "shared_cluster" in item.fixturenames:
            return "shared"
    return _of_place(place)
