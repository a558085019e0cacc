"""The test suites that `make test SUITE=name` runs. `python3 -m tests.suites` lists them.

A suite is one command, usually pytest on a directory, and what must be installed or built for it.
This module does not import pytest, so that `make help` works without `.venv`.
"""

from __future__ import annotations

import platform
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests import packages
from tests.support.settings import DEBIAN, ENGINE_VARIABLE, LONG_VARIABLE, MINUTES, SEED

ROOT = Path(__file__).resolve().parent.parent
DEFAULT, ALL = "fast", "all"
PYTHON = sys.executable
PYTEST = (PYTHON, "-m", "pytest")


@dataclass(frozen=True)
class Suite:
    """A command whose result is recorded as a whole."""

    description: str
    paths: tuple[str, ...] = ()
    """The tests to pass to the command, relative to `tests/`. A command without paths is not
    pytest, and is judged only by its exit status.
    """
    markers: str = ""
    """An expression for pytest's `-m`."""
    command: tuple[str, ...] = PYTEST
    environment: Mapping[str, str] = field(default_factory=dict)
    targets: tuple[str, ...] = ()
    """Make targets to build first."""
    tools: tuple[str, ...] = ()
    """Required executables, which `tests.packages` installs."""
    needs_root: bool = True
    """Whether it requires root on Debian. It then also gets `packages.COMMON`."""
    architecture: str = ""
    needs_commit: bool = False
    """Whether it tests the last commit instead of the working tree."""
    reads_all_files: bool = False
    """Whether its result also depends on the documentation and on other suites' tests."""

    def contains(self, path: str) -> bool:
        """Return whether a path, relative to the repository's root, is among the suite's tests."""
        return any(Path(path).is_relative_to(f"tests/{parent}") for parent in self.paths)

    def find_obstacle(self) -> str:
        """Return why this machine cannot run the suite, or "" if it can."""
        if self.architecture not in ("", platform.machine()):
            return f"requires {self.architecture}"
        if self.needs_root and not packages.is_root_on_debian():
            return "requires root on Debian"
        return ""


def _simulate(description: str, *arguments: str) -> Suite:
    command = (PYTHON, "-m", "tests.sim.long", *arguments)
    return Suite(description, command=command, needs_root=False)


def _pytest_with(*debian_packages: str) -> tuple[str, ...]:
    return (PYTHON, "-m", "tests.support.suite", DEBIAN, *debian_packages, "--", *PYTEST)


# Every worker collects all tests, so each additional worker costs CPU time.
_PARALLEL = (*PYTEST, "--numprocesses=logical", "--maxprocesses=4")
_UNCAPTURED = (*PYTEST, "-s")
_WITH_DOCKER = _pytest_with("docker.io", "containerd", "runc")
_CONTAINER_TESTS = ("e2e/containers", "unit/worker/engine/docker/adapters")
_STRIP = ("x86_64-linux-gnu-strip", "aarch64-linux-gnu-strip")
_NSPAWN = ("systemd-nspawn", "debootstrap")
_TIMED = ("--seed0", str(SEED), "--minutes", str(MINUTES))
_LONG = {LONG_VARIABLE: "1"}
# Allocating Python's objects on transparent huge pages saves about a tenth of the CPU time.
_HUGE_PAGES = {
    "PYTHONMALLOC": "malloc",
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1:glibc.malloc.tcache_count=4000",
}

SUITES: Mapping[str, Suite] = {
    # These cover all components. .ci/run runs those that fit into its time.
    DEFAULT: Suite(
        "most unit tests, a few simulations and a deploy",
        ("sanity", "unit"),
        "not slow and not host",
        _PARALLEL,
        needs_root=False,
        reads_all_files=True,
    ),
    "slow": Suite(
        "the unit tests that take the longest",
        ("unit",),
        "slow and not host",
        _PARALLEL,
        needs_root=False,
        reads_all_files=True,
    ),
    "host": Suite(
        "the unit tests that need root, a tool or a kernel feature",
        ("unit",),
        "host or process",
        reads_all_files=True,
    ),
    "sim": Suite(
        "simulations with fixed seeds, and golden traces",
        ("sim", "trace"),
        # In CI, these tests only get the CPU time that the other suites leave.
        command=(*_PARALLEL, "--dist=worksteal", "--timeout=1100"),
        environment={**_HUGE_PAGES, "PYTHONHASHSEED": "1"},
        needs_root=False,
        reads_all_files=True,
    ),
    "e2e": Suite(
        "local clusters of real processes and containers",
        ("e2e",),
        "not long",
        # These tests mostly wait, so the number of workers does not depend on the CPUs.
        (*PYTEST, "--numprocesses=4"),
        reads_all_files=True,
    ),
    "smoke": Suite(
        "samples of the backups, recipes and topologies suites",
        ("backups", "recipes", "topologies"),
        "smoke and not long",
    ),
    # Each of these runs the directory of the same name.
    "backups": Suite("backups, restores and moves", ("backups",), tools=("sshd",)),
    "benchmarks": Suite("one trial of each benchmark", ("benchmarks",)),
    "browser": Suite(
        "the web UI in Chromium",
        ("browser",),
        tools=("chromedriver", "img2webp", "restic", "docker-registry"),
        needs_root=False,
    ),
    "clients": Suite("Docker's tools and a Node.js client against Skep", ("clients",)),
    "cluster": Suite("faults in the cluster of docker-compose.test.yml", ("cluster",)),
    "compose": Suite(
        "Compose features and applications",
        ("compose",),
        command=_UNCAPTURED,
        tools=("sqlite3", "docker-registry"),
    ),
    "differential": Suite(
        "commands and applications' instructions, compared with Docker Compose",
        ("differential",),
        command=(*PYTEST, "-o", "faulthandler_timeout=0"),
        tools=("docker-registry", "openssl"),
    ),
    "drill": Suite(
        "power cuts and partitions on three managers, and the recipes for failover",
        ("drill",),
        command=(*_UNCAPTURED, "-o", "faulthandler_timeout=0"),
        tools=("curl", "mkfs.ext4"),
    ),
    "durability": Suite(
        "PostgreSQL on every type of storage",
        ("durability",),
        command=(*_UNCAPTURED, "-o", "faulthandler_timeout=0"),
        tools=("pg_lsclusters",),
    ),
    "engines": Suite("clusters that mix container engines", ("engines",)),
    "gitops": Suite("deploys from Git, and image updates", ("gitops",), tools=("docker-registry",)),
    "order": Suite("stacks with dependencies", ("order",), command=_UNCAPTURED),
    "pages": Suite(
        "the commands in the documentation",
        ("pages",),
        targets=("package",),
        tools=(*_NSPAWN, *_STRIP, "tcpdump"),
        reads_all_files=True,
    ),
    "platforms": Suite(
        "the client under Wine and on a simulated macOS",
        ("platforms",),
        tools=("wine", "cc", "sshd"),
    ),
    "recipes": Suite("the recipes for clustered software", ("recipes",), command=_UNCAPTURED),
    "release": Suite(
        "the release artifacts, and the upgrade from the previous release",
        ("release",),
        # Some tests run the source of an earlier release, which requires the system's Python.
        command=(f"{ROOT}/.venv/system/bin/python", *_UNCAPTURED[1:]),
        targets=("system-python",),
        tools=(*_NSPAWN, *_STRIP),
        needs_commit=True,
    ),
    "site": Suite(
        "the documentation site in Chromium",
        ("site",),
        targets=("site",),
        tools=("chromedriver",),
        reads_all_files=True,
    ),
    "smallserver": Suite(
        "a server with 1 GB of memory",
        ("smallserver",),
        command=_UNCAPTURED,
        targets=("package",),
        tools=(*_NSPAWN, *_STRIP),
    ),
    "soak": Suite(
        "a real cluster under load and faults",
        ("soak",),
        command=_UNCAPTURED,
        tools=("pg_lsclusters",),
    ),
    "swarm": Suite("Skep's Docker API compared with Swarm's", ("swarm",), command=_WITH_DOCKER),
    "topologies": Suite(
        "NAT, firewalls and broken network paths",
        ("topologies",),
        tools=("ufw", "firewalld"),
        reads_all_files=True,
    ),
    "traffic": Suite("releases under real traffic", ("traffic",), tools=("javac", "curl")),
    # These repeat tests in another environment, or at a larger scale.
    "docker": Suite(
        "containers on a newer Docker",
        (*_CONTAINER_TESTS, "e2e/dedicated/test_deploy_from_source.py"),
        command=_WITH_DOCKER,
    ),
    "podman": Suite(
        "containers on Podman",
        _CONTAINER_TESTS,
        command=_pytest_with("podman", "conmon", "netavark", "catatonit", "runc"),
        environment={ENGINE_VARIABLE: "podman"},
    ),
    "kernel": Suite(
        "published ports on Debian's kernel, in QEMU",
        (
            "unit/netproxy/kernel/test_fastpath_programs.py",
            "unit/netproxy/kernel/test_ingress_promises.py",
        ),
        command=("deploy/test-kernel",),
        architecture="x86_64",
    ),
    "long": Suite(
        "all end-to-end tests, under sustained load",
        ("e2e",),
        command=(*PYTEST, "--numprocesses=2", "-o", "faulthandler_timeout=0"),
        environment=_LONG,
    ),
    "fuzz": Suite(
        "the unit tests, with many new examples", ("unit",), command=_PARALLEL, environment=_LONG
    ),
    # These are not pytest.
    "seeds": _simulate("every simulator scenario, with many seeds", *_TIMED),
    "mixed": _simulate("the simulation that mixes all features", "--scenario", "mixed", *_TIMED),
    "ablations": _simulate("every ablation of a safeguard", "--ablations"),
    "tables": _simulate("the whole table of operations", "--tables"),
    "install": Suite(
        "installing, upgrading and removing the packages",
        command=(PYTHON, "deploy/package/check.py"),
        targets=("package",),
        tools=_STRIP,
    ),
    "fresh": Suite(
        "the README's commands on minimal Debian 12 and 13, with and without root",
        command=("deploy/test-fresh",),
        reads_all_files=True,
    ),
}


def main() -> None:
    """List the suites."""
    print('\nSuites for make test SUITE="name ..." (* needs root):')
    for name, suite in SUITES.items():
        print(f"  {name + '*' * suite.needs_root:13} {suite.description}")
    print(f"  {ALL:13} every suite that has not passed yet; records the results for make release")


if __name__ == "__main__":
    main()
