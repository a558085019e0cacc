"""The groups of tests that run concurrently. `tests.suites` combines them into suites.

Tests of one group run one after the other, in one pytest: those that share a cluster are in one
group. Each test has the mark of its group, so that `pytest -m relay` runs one of them alone.
"""

from __future__ import annotations

from dataclasses import dataclass

import pytest


@dataclass(frozen=True)
class Group:
    """Some of the tests in `paths`. Those that are `patient` want nothing but a processor, and
    don't mind how long they wait for it; the others wait for real processes, and mind much. One
    that `is_light` waits nearly all the time, and runs beside any number of others."""

    name: str
    paths: tuple[str, ...]
    what: str
    is_patient: bool = False
    is_light: bool = False


# What takes longest begins first.
GROUPS = (
    Group("clusters", ("tests/e2e",), "clusters that are made for one test"),
    Group("machines", ("tests/e2e",), "machines that join, and what they store"),
    Group("shared", ("tests/e2e",), "the cluster of processes that tests leave as they found it"),
    Group("engine", ("tests/e2e",), "containers, and clusters of them that are broken"),
    Group("containers", ("tests/e2e",), "networks and the course, in containers"),
    Group("netproxy", ("tests/unit/netproxy",), "netproxy, in its own processes and in the kernel"),
    Group("worker", ("tests/unit/worker",), "the agent, and processes that it starts"),
    Group("benches", ("tests/e2e",), "benchmarks, each row once", is_light=True),
    Group("relay", ("tests/e2e",), "networks in the relay plane"),
    Group("storms", ("tests/sim",), "simulated clusters", is_patient=True),
    Group("raft", ("tests/sim",), "simulated managers and their database", is_patient=True),
    Group("deploy", ("tests/e2e",), "a deploy, an update and a rollback"),
    Group("node", ("tests/unit",), "the worker and netproxy, without engines or the kernel"),
    Group("short_sim", ("tests/sim",), "a few simulated clusters", is_patient=True),
    Group("manager", ("tests/unit/manager",), "the manager's unit tests", is_patient=True),
    Group(
        "core",
        ("tests/unit", "tests/trace", "tests/pages", "tests/test_house_rules.py"),
        "traces and all other unit tests",
        is_patient=True,
    ),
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
    "e2e/test_deploy_cycle": "deploy",
    "e2e/": "clusters",
    "unit/netproxy/kernel/": "netproxy",
    "unit/netproxy/linux/": "netproxy",
    "unit/netproxy/relay/": "netproxy",
    "unit/netproxy/": "node",
    "unit/worker/engine/docker/adapters/": "worker",
    "unit/worker/engine/process/adapters/": "worker",
    "unit/worker/storage/": "worker",
    "unit/worker/test_": "worker",
    "unit/worker/": "node",
    "unit/manager/": "manager",
    "sim/test_cluster": "storms",
    "sim/": "raft",
    "": "core",
}


# Those whose tests are known by a fixture, which only tests in e2e/ have.
BY_FIXTURE = ("containers", "relay", "shared")
# The scenarios and seeds of `sim/test_cluster.py` that the default suite runs.
SHORT_SIMULATIONS = (("calm", 0), ("cluster", 0), ("cluster", 1), ("stacks", 0))


def has_none_of(name: str, place: str) -> bool:
    """Whether a file can't have tests of this group."""
    if name in BY_FIXTURE:
        return not place.startswith("e2e/")
    return _of_place(place) != ("storms" if name == "short_sim" else name)


def _of_place(place: str) -> str:
    return next(group for start, group in PLACES.items() if place.startswith(start))


def group_of(item: pytest.Item, place: str) -> str:
    """The name of a test's group. `place` is its file, as seen from tests/."""
    if isinstance(item, pytest.Function):
        if "net_of_plane" in item.fixturenames:
            return "relay" if item.callspec.params["net_of_plane"] == "relay" else "containers"
        if "shared_cluster" in item.fixturenames:
            return "shared"
        params = item.callspec.params if hasattr(item, "callspec") else {}
        if _of_place(place) == "storms" and params.get("job") in SHORT_SIMULATIONS:
            return "short_sim"
    return _of_place(place)
