"""The test suites that `make test SUITE=name` runs. `python3 -m tests.suites` lists them.

A suite is a list of parts. A part is the unit that is run, recorded and resumed, so it should take
less than an hour. This module does not import pytest, so that `make help` works without `.venv`.
"""

from __future__ import annotations

import os
import platform
import re
import sys
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests import packages

ROOT = Path(__file__).resolve().parent.parent
DEFAULT, ALL, DOCS = "fast", "all", "docs"
PYTHON = sys.executable
PYTEST = (PYTHON, "-m", "pytest")
DEBIAN = os.environ.get("DEBIAN") or "sid"
"""The Debian release that provides Docker and Podman."""
SEED = os.environ.get("SEED") or "1"
MINUTES = os.environ.get("MINUTES") or "20"
"""The duration of each part that runs until its time is up."""


@dataclass(frozen=True)
class Part:
    """A command or, if `command` is empty, the group of the same name in `tests.groups`."""

    command: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    """Glob patterns of the tests to pass to the command, relative to `tests/`. A command without
    paths is not pytest, and is judged only by its exit status.
    """
    excluded: tuple[str, ...] = ()
    """Glob patterns of the tests under `paths` that belong to another part."""
    containing: str = ""
    """A regular expression that the source of a test file must match."""
    environment: Mapping[str, str] = field(default_factory=dict)
    targets: tuple[str, ...] = ()
    """Make targets to build first."""
    tools: tuple[str, ...] = ()
    """Required executables, which `tests.packages` installs."""
    needs_root: bool = True
    """Whether it requires root on Debian."""
    architecture: str = ""
    needs_commit: bool = False
    """Whether it tests the last commit instead of the working tree."""

    def list_files(self) -> list[str]:
        """Return the command's test files, relative to the repository's root."""
        excluded = _expand(self.excluded)
        return [
            str(path.relative_to(ROOT))
            for path in _expand(self.paths)
            if path not in excluded and re.search(self.containing, path.read_text())
        ]

    def find_obstacle(self) -> str:
        """Return why this machine cannot run the part, or "" if it can."""
        if self.architecture not in ("", platform.machine()):
            return f"requires {self.architecture}"
        if self.needs_root and not packages.is_root_on_debian():
            return "requires root on Debian"
        return ""


@dataclass(frozen=True)
class Suite:
    """The parts to run after a certain kind of change."""

    description: str
    parts: Sequence[str]


def _expand(patterns: Iterable[str]) -> list[Path]:
    matches = [path for pattern in patterns for path in sorted(ROOT.glob(f"tests/{pattern}"))]
    return [
        file
        for path in matches
        for file in (sorted(path.rglob("test_*.py")) if path.is_dir() else [path])
    ]


def _split(name: str, part: Part, subsets: Mapping[str, tuple[str, ...]]) -> dict[str, Part]:
    """Return a part for each subset of the paths, and the part `name` for the remaining tests."""
    excluded = tuple(pattern for patterns in subsets.values() for pattern in patterns)
    parts = {subset: replace(part, paths=patterns) for subset, patterns in subsets.items()}
    return {name: replace(part, excluded=excluded), **parts}


def _with_docker(directory: str, *tools: str, command: tuple[str, ...] = PYTEST) -> Part:
    """Return the part for a directory of tests that `SKEP_TEST_<DIRECTORY>` enables."""
    environment = {f"SKEP_TEST_{directory.upper()}": "1"}
    return Part(command, (directory,), environment=environment, tools=("dockerd", *tools))


def _simulate(*arguments: str) -> Part:
    return Part((PYTHON, "-m", "tests.sim.long", *arguments), needs_root=False)


def _test_data_plane(*selection: str) -> Part:
    """Return the long network tests of a data plane, which takes at least 20 minutes."""
    paths = ("e2e/test_networks*.py", "e2e/test_tutorial_*.py")
    return Part((*_UNLIMITED, *selection), paths, environment={"SKEP_NET_LONG": "1"})


def _fuzz(path: str, *excluded: str, containing: str = "hypothesis|SKEP_FUZZ") -> Part:
    environment = {"SKEP_FUZZ": "long"}
    return Part(PYTEST, (path,), excluded, containing, environment, needs_root=False)


_UNCAPTURED = (*PYTEST, "-s")
# For tests that take longer than the limit at which pytest normally exits.
_UNLIMITED = (*_UNCAPTURED, "-o", "faulthandler_timeout=0")
_WITH_PACKAGES = (PYTHON, "-m", "tests.support.suite")
_DOCKER = (DEBIAN, "docker.io", "containerd", "runc", "--")
_PODMAN = (DEBIAN, "podman", "conmon", "netavark", "catatonit", "runc", "--")
_CONTAINER_TESTS = (
    "e2e/test_docker_*.py",
    "e2e/test_containers.py",
    "e2e/test_container_faults.py",
    "e2e/test_digests.py",
    "unit/worker/engine/docker/adapters",
)
_NSPAWN = ("systemd-nspawn", "debootstrap")
# Matches the source of a test that reads the documentation, directly or through a helper.
_READS_DOCUMENTATION = r"\.md\b|\bPAGE(_PATHS)?\b|documented_dumps|figures\.json"

_ABLATIONS = {f"ablations-{number}": f"{number}/3" for number in (1, 2, 3)}
_FAST_GROUPS = ("core", "cli", "manager", "node", "short_sim", "deploy")
_ROOT_GROUPS = ("backup", "etcd", "mesh", "six_nodes")
_GROUPS = (
    *_FAST_GROUPS,
    *("netproxy", "worker", "traces", "storms", "raft"),
    *("clusters", "machines", "shared", "engine", "images", "containers", "relay"),
    *_ROOT_GROUPS,
)

PARTS: Mapping[str, Part] = {
    **{name: Part(needs_root=name in _ROOT_GROUPS) for name in _GROUPS},
    "benches": Part(needs_root=False),
    "faults": Part(("deploy/test-cluster", "run"), ("cluster",)),
    "seeds": _simulate("--seed0", SEED, "--minutes", MINUTES),
    "mixed": _simulate("--scenario", "mixed", "--seed0", SEED, "--minutes", MINUTES),
    **{name: _simulate("--ablations", shard) for name, shard in _ABLATIONS.items()},
    "tables": _simulate("--tables"),
    "docker": Part(
        (*_WITH_PACKAGES, *_DOCKER, *PYTEST),
        (*_CONTAINER_TESTS, "e2e/test_deploy_from_source.py"),
        environment={"SKEP_TEST_SWARM": "1"},
    ),
    "podman": Part(
        (*_WITH_PACKAGES, *_PODMAN, *PYTEST),
        _CONTAINER_TESTS,
        environment={"SKEP_TEST_ENGINE": "podman"},
    ),
    "interop": _with_docker(
        "engines",
        # Each engine has its own mount namespace, and must see the mounts of its node.
        command=("unshare", "--mount", "--propagation", "shared", *PYTEST, "-v"),
    ),
    **_split(
        "topologies",
        _with_docker("topologies", "nft", "tini", "wireguard-go", "ufw", "firewalld"),
        {
            "nat": ("topologies/test_mesh.py", "topologies/test_paths.py"),
            "runbooks": ("topologies/test_*_page.py", "topologies/test_firewalls.py"),
        },
    ),
    "kernel": Part(
        ("deploy/test-kernel",),
        (
            "unit/netproxy/kernel/test_fastpath_programs.py",
            "unit/netproxy/kernel/test_ingress_promises.py",
        ),
        architecture="x86_64",
    ),
    "long-relay": _test_data_plane("-m", "not containers"),
    "long-containers": _test_data_plane("-m", "containers", "-k", "not kernel"),
    "long-kernel": _test_data_plane("-m", "containers", "-k", "kernel"),
    **_split(
        "backups",
        _with_docker("backups", "restic", "rsync", "sshd"),
        {"remedies": ("backups/test_remedies_*.py", "backups/test_m*.py")},
    ),
    "durability": Part(
        _UNLIMITED,
        ("durability",),
        environment={"SKEP_TEST_DURABILITY": SEED},
        tools=("dockerd", "pg_lsclusters", "docker-compose", "restic", "rsync"),
    ),
    **_split(
        "recipes",
        _with_docker("recipes", command=_UNCAPTURED),
        {"sql-recipes": ("recipes/test_galera.py", "recipes/test_postgres.py")},
    ),
    **_split(
        "traffic",
        Part(PYTEST, ("traffic",), tools=("dockerd", "javac", "curl", "tini")),
        {"canaries": ("traffic/test_canary*.py",)},
    ),
    "order": Part(
        _UNCAPTURED, ("order",), environment={"SKEP_TEST_ORDER": "process"}, needs_root=False
    ),
    "order-docker": Part(
        _UNCAPTURED, ("order",), environment={"SKEP_TEST_ORDER": "docker"}, tools=("dockerd",)
    ),
    "gitops": _with_docker("gitops", "docker-registry", "git", "restic"),
    **_split(
        "features",
        _with_docker("compose", "wireguard-go", "wg", command=_UNCAPTURED),
        {"applications": ("compose/test_*applications.py",)},
    ),
    "tools": Part((*PYTEST, "--against", "skep"), ("clients",), tools=("dockerd",)),
    "swarm": Part(
        (*_WITH_PACKAGES, *_DOCKER, *PYTEST),
        ("swarm",),
        environment={"SKEP_TEST_SWARM": "1"},
    ),
    "browser": Part(
        (*PYTEST, "--browser"),
        ("browser",),
        tools=("chromedriver", "img2webp", "restic"),
        needs_root=False,
    ),
    "checks": Part(
        PYTEST,
        ("unit", "trace", "sim", "test_*.py", "pages/test_complete.py", "e2e/test_quick_start.py"),
        containing=_READS_DOCUMENTATION,
        needs_root=False,
    ),
    "site": Part((*PYTEST, "--site"), ("site",), targets=("site",), tools=("chromedriver",)),
    **_split(
        "pages",
        Part((*PYTEST, "--pages"), ("pages",), targets=("package",), tools=(*_NSPAWN, "pebble")),
        {"tutorial": ("pages/test_tutorial.py",)},
    ),
    "install": Part((PYTHON, "deploy/package/check.py"), targets=("package",)),
    "release": Part((*_UNCAPTURED, "--releases"), ("release",), tools=_NSPAWN, needs_commit=True),
    "small-server": Part(
        _UNCAPTURED,
        ("smallserver",),
        environment={"SKEP_TEST_SMALL_SERVER": "1"},
        targets=("package",),
        tools=(*_NSPAWN, "pebble"),
    ),
    "three-nodes": Part(
        _UNCAPTURED,
        ("soak",),
        environment={"SKEP_TEST_SOAK": MINUTES},
        tools=("dockerd", "pg_lsclusters", "restic", "rsync"),
    ),
    "load": Part(
        _UNCAPTURED,
        (
            "e2e/test_no_lost_request.py",
            "e2e/test_ingress.py",
            "e2e/test_database.py",
            "e2e/test_hostile.py",
            "e2e/test_images.py",
        ),
        environment={"SKEP_LONG": "1"},
        needs_root=False,
    ),
    "fuzz": _fuzz("unit", "unit/manager", "unit/netproxy"),
    "fuzz-manager": _fuzz("unit/manager"),
    # This also repeats the other tests of netproxy on asyncio's default event loop.
    "fuzz-netproxy": _fuzz("unit/netproxy", containing=""),
}

SUITES: Mapping[str, Suite] = {
    DEFAULT: Suite("anything: unit tests, a short simulation and a deploy", _FAST_GROUPS),
    "simulator": Suite(
        "the manager's logic, Raft, or anything that must survive a crash",
        ("traces", "short_sim", "storms", "raft", "seeds", *_ABLATIONS, "tables"),
    ),
    "cluster": Suite(
        "the daemons, joining, or the node image",
        ("clusters", "machines", "shared", "faults"),
    ),
    "engines": Suite(
        "the worker, or its use of Docker and Podman",
        ("worker", "engine", "images", "docker", "podman", "interop"),
    ),
    "network": Suite(
        "netproxy, DNS, published ports or the mesh",
        (
            *("netproxy", "relay", "containers", "mesh"),
            *("topologies", "nat", "kernel", "long-relay", "long-containers", "long-kernel"),
        ),
    ),
    "storage": Suite(
        "volumes, backups, moves or clustered databases",
        ("backup", "etcd", "backups", "remedies", "durability", "recipes", "sql-recipes"),
    ),
    "rollouts": Suite(
        "updates, start order, canaries, scaling, the router or deploys from Git",
        ("order", "order-docker", "traffic", "canaries", "gitops"),
    ),
    "compose": Suite("stack files, builds or mounts", ("features", "applications")),
    "clients": Suite("the Docker Engine API or the gRPC API", ("tools", "swarm")),
    "ui": Suite("the web UI", ("browser",)),
    DOCS: Suite("the documentation", ("checks", "site", "pages", "tutorial", "runbooks")),
    "package": Suite("packaging, installation or upgrades", ("install", "release", "small-server")),
    "benchmarks": Suite("the benchmarks", ("benches",)),
    "soak": Suite(
        "code that fails only under sustained load or with rare input",
        ("mixed", "three-nodes", "load", "fuzz", "fuzz-manager", "fuzz-netproxy"),
    ),
    "ci": Suite("anything, before you submit it; .ci/run runs this suite", _GROUPS),
}


def select(name: str) -> Sequence[str]:
    """Return the names of the parts that `SUITE`, `SUITE/PART` or `all` selects.

    Raises:
        LookupError: The suite or the part does not exist.
    """
    if name == ALL:
        return [*PARTS]
    suite, _, part = name.partition("/")
    if suite not in SUITES:
        raise LookupError(f"unknown suite {suite!r}; choose from {', '.join(SUITES)} or {ALL}")
    parts = SUITES[suite].parts
    if part and part not in parts:
        raise LookupError(f"suite {suite!r} has no part {part!r}; choose from {', '.join(parts)}")
    return [part] if part else parts


def qualify(part: str) -> str:
    """Return a name that selects only this part, such as `engines/podman`."""
    return next((f"{name}/{part}" for name, suite in SUITES.items() if part in suite.parts), part)


def main() -> None:
    """List the suites and their parts."""
    print(
        '\nSuites for make test SUITE="suite suite/part ...", by what you changed (* needs root):'
    )
    for name, suite in SUITES.items():
        parts = " ".join(part + "*" * PARTS[part].needs_root for part in suite.parts)
        print(f"  {name:11} {suite.description}")
        print(textwrap.indent(textwrap.fill(parts, 84, break_on_hyphens=False), " " * 16))
    print(f"  {ALL:11} every part that has not passed yet; records the results for make release")


if __name__ == "__main__":
    main()
