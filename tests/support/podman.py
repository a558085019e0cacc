"""Runs a Podman service in place of dockerd, with its own folders, for the tests of Docker's API.

`make test SUITE=podman` uses it; see `Dockerd`.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from skep.localcluster.namespaces import HOST_NUMBER

# Set by `make test SUITE=podman`: "podman" makes the tests use Podman.
IS_WANTED = os.environ.get("SKEP_TEST_ENGINE") == "podman"
needs_dockerd = pytest.mark.skipif(
    IS_WANTED,
    reason="containers of Podman neither end nor get lost with its service, as those of dockerd do",
)
needs_podman = pytest.mark.skipif(
    not IS_WANTED, reason="is of Podman alone: make test SUITE=podman"
)
PROGRAMS = ("podman", "conmon", "runc", "catatonit", "busybox")


def configure(folder: Path, data: Path) -> None:
    """Write all configuration that it would otherwise read from /etc/containers."""
    # crun, Podman's first choice, refuses machines with control groups of both versions.
    (folder / "containers.conf").write_text(
        f'[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"\n'
        'exit_command_delay = 30\nevents_logger = "file"\n'
        f'tmp_dir = "{folder}/tmp"\n[network]\nnetwork_config_dir = "{folder}/networks"\n'
    )
    (folder / "storage.conf").write_text(
        f'[storage]\ndriver = "overlay"\ngraphroot = "{data}"\nrunroot = "{folder}/run"\n'
    )
    # Docker allows insecure registries on loopback by default, and in tests also at this machine's
    # address in local clusters. Podman knows no ranges.
    insecure = ("127.0.0.1", *(f"172.30.{block}.{HOST_NUMBER}" for block in range(256)))
    (folder / "registries.conf").write_text(
        'unqualified-search-registries = ["docker.io"]\n'
        + "".join(f'[[registry]]\nlocation = "{each}"\ninsecure = true\n' for each in insecure)
    )
    policy = folder / ".config" / "containers" / "policy.json"
    policy.parent.mkdir(parents=True)
    policy.write_text(json.dumps({"default": [{"type": "insecureAcceptAnything"}]}))


def environment(folder: Path) -> dict[str, str]:
    """The environment variables that point to these files."""
    return {
        "HOME": str(folder),
        "XDG_CONFIG_HOME": f"{folder}/.config",
        "CONTAINERS_CONF": f"{folder}/containers.conf",
        "CONTAINERS_STORAGE_CONF": f"{folder}/storage.conf",
        "CONTAINERS_REGISTRIES_CONF": f"{folder}/registries.conf",
    }


def command(url: str) -> tuple[str, ...]:
    """The service at an address."""
    return ("podman", "system", "service", "--time=0", url)


def short(name: str) -> str:
    """An image's name as Docker lists it; Podman puts a registry before every name."""
    return name.removeprefix("docker.io/").removeprefix("library/")


def container_of(folder: Path, words: list[str]) -> str:
    """The id of the container that a conmon process belongs to, by its command line; "" for
    others."""
    is_holder = words[0].endswith("conmon") and any(f"{folder}/" in word for word in words)
    return words[words.index("-c") + 1] if is_holder else ""
