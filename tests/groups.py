"""The groups of tests that run concurrently. `tests.suites` combines them into suites.

The tests in a group run sequentially in one pytest process, so tests that share a cluster belong to
the same group. Each test is marked with its group: `pytest -m relay` runs a single group.
"""

from __future__ import annotations

from dataclasses import dataclass

import pytest


@dataclass(frozen=True)
class Group:
    """A subset of the tests under `paths`."""

    name: str
    paths: tuple[str, ...]
    description: str
    is_cpu_bound: bool = False
    """Whether the tests only need CPU and tolerate delays. Other tests wait for real processes and
    are sensitive to timing.
    """
    is_mostly_idle: bool = False
    """Whether the tests mostly wait, and so do not count toward the concurrency limit."""
    launcher: tuple[str, ...] = ()
    """A command that sets up an environment, and runs the group's tests in it with pytest."""


# The slowest groups start first.
GROUPS = (
    Group("clusters", ("tests/e2e",), "tests that start a dedicated cluster"),
    Group("shared", ("tests/e2e",), "tests that share one cluster of processes"),
    Group("engine", ("tests/e2e",), "containers, and faults in container clusters"),
    Group("containers", ("tests/e2e",), "networks and the course, with containers"),
    Group("images", ("tests/e2e",), "the distribution and removal of images"),
    Group("machines", ("tests/e2e",), "joining machines, and storage"),
    Group("netproxy", ("tests/unit/netproxy",), "netproxy, with real processes and the kernel"),
    Group(
        "six_nodes",
        ("tests/cluster",),
        "the smoke tests of the cluster in docker-compose.test.yml",
        launcher=("deploy/test-cluster", "run", "-m", "smoke"),
    ),
    Group("worker", ("tests/unit/worker",), "the agent, with real processes"),
    Group("benches", ("tests/e2e",), "one trial of each benchmark", is_mostly_idle=True),
    Group("etcd", ("tests/recipes",), "etcd's recipe on four machines", is_mostly_idle=True),
    Group("mesh", ("tests/topologies",), "two meshes with nodes behind NAT", is_mostly_idle=True),
    Group("relay", ("tests/e2e",), "networks in the relay plane"),
    Group("storms", ("tests/sim",), "simulated clusters", is_cpu_bound=True),
    Group("raft", ("tests/sim",), "simulated managers and their database", is_cpu_bound=True),
    Group("backup", ("tests/backups",), "a backup, a restore and a move"),
    Group("deploy", ("tests/e2e",), "a deploy, an update and a rollback"),
    Group("node", ("tests/unit",), "the worker and netproxy, without engines or the kernel"),
    Group("short_sim", ("tests/sim",), "a few simulated clusters", is_cpu_bound=True),
    Group("manager", ("tests/unit/manager",), "the manager's unit tests", is_cpu_bound=True),
    Group("cli", ("tests/unit/cli",), "the CLI's unit tests", is_cpu_bound=True),
    Group("traces", ("tests/trace",), "the reconcilers, step by step", is_cpu_bound=True),
    Group(
        "core",
        ("tests/unit", "tests/pages", "tests/test_house_rules.py"),
        "all other unit tests",
        is_cpu_bound=True,
    ),
)
# Groups by path prefix under tests/, for tests that are not grouped by fixture.
GROUP_BY_PATH = {
    "e2e/test_benchmarks": "benches",
    "e2e/test_container": "engine",
    "e2e/test_di": "images",
    "e2e/test_docker": "engine",
    "e2e/test_images": "images",
    "e2e/test_autolock": "machines",
    "e2e/test_joining": "machines",
    "e2e/test_storage": "machines",
    "e2e/test_deploy_cycle": "deploy",
    "e2e/": "clusters",
    "backups/test_smoke": "backup",
    "recipes/test_etcd": "etcd",
    "topologies/test_smoke": "mesh",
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
    "unit/cli/": "cli",
    "sim/test_cluster": "storms",
    "sim/": "raft",
    "trace/": "traces",
    "": "core",
}


# Groups that are determined by a fixture. Only tests in e2e/ use these fixtures.
BY_FIXTURE = ("containers", "relay", "shared")
# The scenarios and seeds of `sim/test_cluster.py` that the default suite runs.
SHORT_SIMULATIONS = (("calm", 0), ("cluster", 0), ("cluster", 1), ("stacks", 0))


def is_outside_group(name: str, path: str) -> bool:
    """Return whether a file cannot contain tests of this group."""
    if name in BY_FIXTURE:
        return not path.startswith("e2e/")
    return _get_group_by_path(path) != ("storms" if name == "short_sim" else name)


def _get_group_by_path(path: str) -> str:
    return next(group for prefix, group in GROUP_BY_PATH.items() if path.startswith(prefix))


def get_group(item: pytest.Item, path: str) -> str:
    """Return the name of a test's group, given the path of its file relative to tests/."""
    if isinstance(item, pytest.Function):
        if "net_of_plane" in item.fixturenames:
            return "relay" if item.callspec.params["net_of_plane"] == "relay" else "containers"
        if "shared_cluster" in item.fixturenames:
            return "shared"
        params = item.callspec.params if hasattr(item, "callspec") else {}
        if _get_group_by_path(path) == "storms" and params.get("job") in SHORT_SIMULATIONS:
            return "short_sim"
    return _get_group_by_path(path)
