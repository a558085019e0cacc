"""Runs a Podman service with private directories in place of dockerd, for Docker API tests.

Used by `make test SUITE=podman`; see `Dockerd`.
"""

from __future__ import annotations

import contextlib
import json
import sqlite3
from pathlib import Path

import pytest

from skep.localcluster.namespaces import HOST_NUMBER
from tests.support.settings import ENGINE

IS_ENABLED = ENGINE == "podman"
needs_dockerd = pytest.mark.skipif(
    IS_ENABLED,
    reason="unlike dockerd, Podman does not stop or lose containers when its service exits",
)
needs_podman = pytest.mark.skipif(not IS_ENABLED, reason="requires Podman: make test SUITE=podman")
PROGRAMS = ("podman", "conmon", "runc", "catatonit", "busybox")


def configure(directory: Path, data: Path) -> None:
    """Write all the configuration that Podman would otherwise read from /etc/containers."""
    # crun, Podman's default runtime, does not support hosts with both cgroup v1 and v2.
    (directory / "containers.conf").write_text(
        f'[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"\n'
        'exit_command_delay = 30\nevents_logger = "file"\n'
        f'tmp_dir = "{directory}/tmp"\n[network]\nnetwork_config_dir = "{directory}/networks"\n'
    )
    (directory / "storage.conf").write_text(
        f'[storage]\ndriver = "overlay"\ngraphroot = "{data}"\nrunroot = "{directory}/run"\n'
    )
    # Docker allows insecure registries on loopback by default, and in tests also at the host's
    # address in local clusters. Podman does not support address ranges.
    insecure = ("127.0.0.1", *(f"172.30.{block}.{HOST_NUMBER}" for block in range(256)))
    (directory / "registries.conf").write_text(
        'unqualified-search-registries = ["docker.io"]\n'
        + "".join(f'[[registry]]\nlocation = "{host}"\ninsecure = true\n' for host in insecure)
    )
    policy = directory / ".config" / "containers" / "policy.json"
    policy.parent.mkdir(parents=True)
    policy.write_text(json.dumps({"default": [{"type": "insecureAcceptAnything"}]}))


def environment(directory: Path) -> dict[str, str]:
    """Return the environment variables that point Podman at these files."""
    return {
        "HOME": str(directory),
        "XDG_CONFIG_HOME": f"{directory}/.config",
        "CONTAINERS_CONF": f"{directory}/containers.conf",
        "CONTAINERS_STORAGE_CONF": f"{directory}/storage.conf",
        "CONTAINERS_REGISTRIES_CONF": f"{directory}/registries.conf",
    }


def command(url: str) -> tuple[str, ...]:
    """Return the command that runs the API service at `url`."""
    return ("podman", "system", "service", "--time=0", url)


def short(name: str) -> str:
    """Return an image name as Docker lists it. Podman always includes the registry."""
    return name.removeprefix("docker.io/").removeprefix("library/")


def container_of(directory: Path, argv: list[str]) -> str:
    """Return the container ID in a conmon command line, or "" for any other process."""
    is_conmon = argv[0].endswith("conmon") and any(f"{directory}/" in word for word in argv)
    return argv[argv.index("-c") + 1] if is_conmon else ""


def forget_containers(data: Path) -> None:
    """Delete all containers from the database of a Podman that is not running."""
    with contextlib.closing(sqlite3.connect(data / "db.sql")) as database, database:
        for table in ("ContainerVolume", "ContainerConfig", "ContainerState", "IDNamespace"):
            database.execute(f"DELETE FROM {table}")
