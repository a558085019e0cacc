"""The test suites that `make test SUITE=name` runs. `python3 -m tests.suites` lists them.

This module only imports the standard library, so that `make help` works without `.venv`.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DEFAULT = "fast"
PYTHON = sys.executable
PYTEST = (PYTHON, "-m", "pytest")
DEBIAN = os.environ.get("DEBIAN") or "sid"
"""The Debian release that provides Docker and Podman."""
SEED = os.environ.get("SEED") or "1"


@dataclass(frozen=True)
class Suite:
    """A named set of tests: either groups from `tests.groups`, or a command."""

    description: str
    groups: tuple[str, ...] = ()
    """The groups of all selected suites run concurrently, before any command."""
    command: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    """Glob patterns of the tests to pass to the command, relative to `tests/`."""
    environment: Mapping[str, str] = field(default_factory=dict)
    targets: tuple[str, ...] = ()
    """Make targets to build first."""
    needs_root: bool = False
    """Whether it requires root on Debian."""
    architecture: str = ""
    packages: Mapping[str, str] = field(default_factory=dict)
    """Required executables, and the Debian packages to install if they are missing."""

    def list_paths(self) -> list[str]:
        """Expand `paths`, relative to the repository's root."""
        matches = (path for pattern in self.paths for path in sorted(ROOT.glob(f"tests/{pattern}")))
        return [str(path.relative_to(ROOT)) for path in matches]

    def build_command(self, arguments: Sequence[str]) -> list[str]:
        """Return the command line. Test paths in `arguments` replace the suite's paths."""
        has_paths = any(argument.startswith("tests/") for argument in arguments)
        return [*self.command, *(() if has_paths else self.list_paths()), *arguments]

    def list_missing_packages(self) -> list[str]:
        """Return the Debian packages of the required executables that are not installed."""
        missing = (names for name, names in self.packages.items() if not shutil.which(name))
        return " ".join(missing).split()

    def find_obstacle(self) -> str:
        """Return why this machine cannot run the suite, or "" if it can."""
        if self.architecture not in ("", platform.machine()):
            return f"requires {self.architecture}"
        if os.geteuid() == 0 and shutil.which("apt-get"):
            return ""
        if self.needs_root:
            return "requires root on Debian"
        missing = self.list_missing_packages()
        return f"requires {' '.join(missing)}" if missing else ""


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
_CHROMIUM = {"chromedriver": "chromium chromium-driver"}
_NSPAWN = {"systemd-nspawn": "systemd-container debootstrap"}
_DOCKERD = {"dockerd": "docker.io"}

SUITES: Mapping[str, Suite] = {
    "fast": Suite(
        "the default: unit tests, traces, a short simulation, and a deploy on a local cluster",
        groups=("core", "manager", "node", "short_sim", "deploy"),
    ),
    "integration": Suite(
        "the worker and netproxy with real processes, container engines and the kernel",
        groups=("netproxy", "worker"),
    ),
    "sim": Suite("the simulator with fixed seeds", groups=("short_sim", "storms", "raft")),
    "e2e": Suite(
        "local clusters; tests with containers are skipped without root",
        groups=("deploy", "clusters", "machines", "shared", "engine", "containers", "relay"),
    ),
    "benchmarks": Suite("one short trial of every benchmark", groups=("benches",)),
    "backups-smoke": Suite(
        "one backup, restore and volume move", groups=("backup",), needs_root=True
    ),
    "recipes-smoke": Suite(
        "the etcd scenarios of the recipes suite", groups=("etcd",), needs_root=True
    ),
    "mesh-smoke": Suite(
        "two mesh topologies of the topologies suite", groups=("mesh",), needs_root=True
    ),
    "traffic": Suite(
        "canaries, graceful shutdown, autoscaling, scale to zero, rebalancing and engine outages",
        command=PYTEST,
        paths=("traffic",),
        needs_root=True,
        packages={**_DOCKERD, "javac": "default-jdk-headless", "curl": "curl", "tini": "tini"},
    ),
    "cluster-smoke": Suite(
        "the smoke tests of the cluster suite",
        command=("deploy/test-cluster", "run", "-m", "smoke"),
        needs_root=True,
    ),
    "cluster": Suite(
        "six nodes in containers (docker-compose.test.yml)",
        command=("deploy/test-cluster", "run"),
        paths=("cluster",),
        needs_root=True,
    ),
    "docker": Suite(
        "the container tests with Docker from Debian sid, or from DEBIAN=trixie",
        command=(*_WITH_PACKAGES, *_DOCKER, *PYTEST),
        paths=(*_CONTAINER_TESTS, "e2e/test_deploy_from_source.py"),
        environment={"SKEP_TEST_SWARM": "1"},
        needs_root=True,
    ),
    "podman": Suite(
        "the container tests with Podman from Debian sid, or from DEBIAN=trixie",
        command=(*_WITH_PACKAGES, *_PODMAN, *PYTEST),
        paths=_CONTAINER_TESTS,
        environment={"SKEP_TEST_ENGINE": "podman"},
        needs_root=True,
    ),
    "engines": Suite(
        "images, shared namespaces and devices with Docker 20.10, Docker 28 and Podman",
        # Each engine has its own mount namespace, and must see the mounts of its node.
        command=("unshare", "--mount", "--propagation", "shared", *PYTEST, "-v"),
        paths=("engines",),
        environment={"SKEP_TEST_ENGINES": "1"},
        needs_root=True,
        packages=_DOCKERD,
    ),
    "compose": Suite(
        "Compose applications on three nodes with separate Docker engines and file systems",
        command=(*PYTEST, "-s"),
        paths=("compose",),
        environment={"SKEP_TEST_COMPOSE": "1"},
        needs_root=True,
        packages={**_DOCKERD, "wireguard-go": "wireguard-go", "wg-quick": "wireguard-tools"},
    ),
    "recipes": Suite(
        "clustered databases and brokers lose no write in updates, drains and node failures",
        command=(*PYTEST, "-s"),
        paths=("recipes",),
        environment={"SKEP_TEST_RECIPES": "1"},
        needs_root=True,
        packages=_DOCKERD,
    ),
    "backups": Suite(
        "backups, restores, disaster recovery, volume moves and notifications, with real servers",
        command=PYTEST,
        paths=("backups",),
        environment={"SKEP_TEST_BACKUPS": "1"},
        needs_root=True,
        packages={**_DOCKERD, "restic": "restic", "rsync": "rsync", "sshd": "openssh-server"},
    ),
    "gitops": Suite(
        "encrypted secrets, image updates and deploys from Git, with sops, Gitea and a registry",
        command=PYTEST,
        paths=("gitops",),
        environment={"SKEP_TEST_GITOPS": "1"},
        needs_root=True,
        packages={**_DOCKERD, **{name: name for name in ("docker-registry", "git", "restic")}},
    ),
    "topologies": Suite(
        "real init and join behind NAT and firewalls, and with broken paths between nodes",
        command=PYTEST,
        paths=("topologies",),
        environment={"SKEP_TEST_TOPOLOGIES": "1"},
        needs_root=True,
        packages={
            **_DOCKERD,
            "nft": "nftables",
            **{name: name for name in ("tini", "wireguard-go", "ufw", "firewalld")},
        },
    ),
    "durability": Suite(
        "PostgreSQL loses no commit in 23 shuffled operations; SEED=2 selects another sequence",
        # On a busy machine, the test takes longer than the limit at which pytest normally exits.
        command=(*PYTEST, "-s", "-o", "faulthandler_timeout=0"),
        paths=("durability",),
        environment={"SKEP_TEST_DURABILITY": SEED},
        needs_root=True,
        packages={
            **_DOCKERD,
            "pg_lsclusters": "postgresql",
            "docker-compose": "docker-compose",
            "restic": "restic",
            "rsync": "rsync",
        },
    ),
    "kernel": Suite(
        "published ports on Debian's kernel, in an emulated machine",
        command=("deploy/test-kernel",),
        paths=(
            "unit/netproxy/kernel/test_fastpath_programs.py",
            "unit/netproxy/kernel/test_ingress_promises.py",
        ),
        needs_root=True,
        architecture="x86_64",
    ),
    "client": Suite(
        'the docker CLI, Ansible, Traefik and other clients; ARGS="--against swarm" uses Swarm',
        command=(*PYTEST, "--against", "skep"),
        paths=("clients",),
        needs_root=True,
        packages=_DOCKERD,
    ),
    "swarm": Suite(
        "compares the Docker Engine API responses of Swarm and Skep",
        command=(*_WITH_PACKAGES, "--or-installed", *_DOCKER, *PYTEST),
        paths=("swarm",),
        environment={"SKEP_TEST_SWARM": "1"},
        needs_root=True,
    ),
    "order": Suite(
        "stacks with dependencies between services, as processes",
        command=(*PYTEST, "-s"),
        paths=("order",),
        environment={"SKEP_TEST_ORDER": "process"},
    ),
    "order-docker": Suite(
        "stacks with dependencies between services, as containers",
        command=(*PYTEST, "-s"),
        paths=("order",),
        environment={"SKEP_TEST_ORDER": "docker"},
        needs_root=True,
        packages=_DOCKERD,
    ),
    "ui": Suite(
        "the web UI in Chromium; also records the README's animation",
        command=(*PYTEST, "--browser"),
        paths=("browser",),
        packages={**_CHROMIUM, "img2webp": "webp", "restic": "restic"},
    ),
    "docs": Suite(
        "the documentation's commands on five Debian machines, and the site's search",
        command=(*PYTEST, "--site", "--pages"),
        paths=("site", "pages"),
        targets=("site", "package"),
        needs_root=True,
        packages={**_CHROMIUM, **_NSPAWN, "pebble": "pebble"},
    ),
    "small-server": Suite(
        "ten releases of the tutorial's application within 1 GB, and nodes that run out of memory",
        command=(*PYTEST, "-s"),
        paths=("smallserver",),
        environment={"SKEP_TEST_SMALL_SERVER": "1"},
        targets=("package",),
        needs_root=True,
        packages={**_NSPAWN, "pebble": "pebble"},
    ),
    "package": Suite(
        "installs, upgrades and removes the packages with Python 3.11, 3.12 and 3.13",
        command=(PYTHON, "deploy/package/check.py"),
        targets=("package",),
        needs_root=True,
    ),
    "release": Suite(
        "installs this release, upgrades to it under load, and checks that it is reproducible",
        command=(*PYTEST, "-s", "--releases"),
        paths=("release",),
        needs_root=True,
        packages=_NSPAWN,
    ),
    "sim-long": Suite(
        'the simulator with new seeds; ARGS="--minutes 60" sets the duration',
        command=(PYTHON, "-m", "tests.sim.long"),
    ),
    "fuzz-long": Suite(
        "the property tests with many new examples",
        command=PYTEST,
        paths=("unit",),
        environment={"SKEP_FUZZ": "long"},
    ),
    "load-long": Suite(
        "updates and drains under load, 50 rounds of killed managers, and hostile connections",
        command=(*PYTEST, "-s"),
        paths=(
            "e2e/test_no_lost_request.py",
            "e2e/test_ingress.py",
            "e2e/test_database.py",
            "e2e/test_hostile.py",
            "e2e/test_images.py",
        ),
        environment={"SKEP_LONG": "1"},
    ),
    "net-long": Suite(
        "networks on all data planes: 200 changes under load, 20 idle minutes, 1 GiB",
        command=(*PYTEST, "-s"),
        paths=("e2e/test_networks*.py", "e2e/test_tutorial_*.py"),
        environment={"SKEP_NET_LONG": "1"},
    ),
}

ALIASES: Mapping[str, tuple[str, ...]] = {
    "ci": (
        "fast",
        "integration",
        "sim",
        "e2e",
        "benchmarks",
        "backups-smoke",
        "recipes-smoke",
        "mesh-smoke",
        "cluster-smoke",
    ),
    "all": tuple(name for name in SUITES if not name.endswith("-smoke")),
}
"""Names for several suites. They skip the suites that this machine cannot run."""


def select(names: Sequence[str]) -> dict[str, Suite]:
    """Return the suites with these names or aliases. Raises KeyError for an unknown name."""
    return {member: SUITES[member] for name in names for member in ALIASES.get(name, (name,))}


def main() -> None:
    """List the suites."""
    print('\nSuites for make test SUITE="name ..." (* requires root):')
    for name, suite in SUITES.items():
        print(f"  {name + '*' * suite.needs_root:15} {suite.description}")
    print(f"  {'ci':15} what .ci/run runs: {', '.join(ALIASES['ci'])}")
    print(f"  {'all':15} what make release runs: every suite that this machine can run")


if __name__ == "__main__":
    main()
