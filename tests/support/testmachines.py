"""The Debian machines of deploy/test-machines.

Their Docker engines pull the images in `hubimages` as if they came from Docker Hub. To keep the
machines running across test runs, until Ctrl-C:

    python -m tests.support.testmachines PACKAGE.deb
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from tests.support.hubimages import images
from tests.support.images import Image
from tests.support.local_cluster import ROOT
from tests.support.registry import Registry, served

PROGRAM = str(ROOT / "deploy/test-machines")
# The host's address as seen from the machines.
HOST_ADDRESS = "172.31.77.1"
ADDRESSES = {
    name: f"172.31.77.{number}"
    for name, number in {"m1": 11, "m2": 12, "m3": 13, "w1": 21, "w2": 22}.items()
}
BARE_ADDRESSES = {"s1": "172.31.77.31", "s2": "172.31.77.32"}
PORT, PRIVATE_PORT = 5000, 5001
# Credentials for the private registry, which has only the reader's images.
LOGIN = {"ci": "a-token"}
# The working directory for documentation examples. It contains the package.
PAGES_DIR = "/root/pages"
RUN_DIR = Path("/run/skep-machines")
READY = RUN_DIR / "ready"
BOOT_S = 1800.0
COMMAND_S = 300.0


def inside(name: str, *words: str, check: bool = True, within_s: float = COMMAND_S) -> str:
    """Run a command on a machine and return its output."""
    command = (PROGRAM, "in", name, *words)
    result = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=within_s,
    )
    assert result.returncode == 0 or not check, f"{name}: {' '.join(words)}\n{result.stdout}"
    return result.stdout


def clean(*names: str) -> None:
    """Remove clusters, containers and volumes from machines, but keep Skep installed."""
    for name in names:
        inside(name, "skep", "local", "down", check=False)
        inside(name, "skep", "leave", "--force", check=False)
        script = (
            "docker ps -aq | xargs -r docker rm -f;"
            "docker volume ls -q | xargs -r docker volume rm;"
            "rm -rf /root/pages /root/.config/skep;"
            f"install -D /root/skep.deb {PAGES_DIR}/skep_0_amd64.deb"
        )
        inside(name, "sh", "-c", script)


def replace_machines(*names: str) -> None:
    """Destroy machines with their disks, and boot new machines with the same addresses."""
    for name in names:
        subprocess.run((PROGRAM, "replace", name), check=True, timeout=BOOT_S)
        _configure_mirror(name)
        inside(name, "install", "-D", "/root/skep.deb", f"{PAGES_DIR}/skep_0_amd64.deb")


def boot_bare(*names: str) -> None:
    """Boot new machines without Python, Docker or Skep. A later engine will use the mirror."""
    for name in names:
        subprocess.run((PROGRAM, "bare", name), check=True, timeout=BOOT_S)
        _write_engine_config(name)


@contextlib.contextmanager
def machines(package: Path) -> Iterator[None]:
    """Run the machines with the package installed. If they are already up, reuse them as is."""
    if READY.exists():
        yield
        return
    with booted_machines(package), registries():
        READY.touch()
        yield


@contextlib.contextmanager
def isolated_machines(
    package: Path, names: Sequence[str], hub_images: Mapping[str, Image], memory_mb: int = 0
) -> Iterator[None]:
    """Run new machines that share no files, and therefore no memory.

    Args:
        package: The Debian package to install.
        names: The machines to boot.
        hub_images: The images that the machines can pull, by their name on Docker Hub.
        memory_mb: Memory limit of each machine, including its page cache, or 0 for no limit.
    """
    limit = str(memory_mb or "")
    with (
        booted_machines(package, MACHINES=" ".join(names), PRIVATE_DISKS="1", MEMORY_MB=limit),
        served(Registry(host=HOST_ADDRESS, port=PORT)) as hub,
    ):
        for name, image in hub_images.items():
            repository, _, tag = name.partition(":")
            hub.put(repository, tag, image)
        for name in names:
            _configure_mirror(name)
        yield


def machine_cgroup(name: str) -> Path:
    """Return the v2 cgroup that contains all processes of a machine."""
    hybrid = Path("/sys/fs/cgroup/unified")
    return (hybrid if hybrid.exists() else hybrid.parent) / "skepmachines" / name / "payload"


def list_oom_kills(name: str) -> set[str]:
    """Return a machine's OOM kills from the kernel log, which outlives a container's cgroup."""
    log = subprocess.check_output(("dmesg",), text=True, errors="replace")
    return set(re.findall(rf".*oom-kill:.*task_memcg=\S*skepmachines.{name}.*", log))


def list_pids(cgroup: Path) -> set[int]:
    """Return the processes in a cgroup and its descendants."""
    pids: set[int] = set()
    for directory, _, _ in os.walk(cgroup):
        # A container's cgroup can be removed at any time.
        with contextlib.suppress(OSError):
            pids.update(map(int, Path(directory, "cgroup.procs").read_text().split()))
    return pids


@contextlib.contextmanager
def booted_machines(package: Path, **variables: str) -> Iterator[None]:
    """Run new machines that have only the `busybox` image. `variables` configure `PROGRAM`."""
    # Otherwise teardown would remove machines that belong to another run.
    assert not RUN_DIR.exists(), f"{RUN_DIR} already exists: test machines are already running"
    environ = {**os.environ, "DOCKER": "1", **variables}
    try:
        subprocess.run((PROGRAM, "up", str(package)), env=environ, check=True, timeout=BOOT_S)
        yield
    finally:
        subprocess.run((PROGRAM, "down"), check=True, timeout=BOOT_S)


@contextlib.contextmanager
def registries() -> Iterator[None]:
    """Serve a Docker Hub mirror and a private registry for the machines."""
    private = Registry(host=HOST_ADDRESS, port=PRIVATE_PORT, auth="basic", users=LOGIN)
    with served(Registry(host=HOST_ADDRESS, port=PORT)) as hub, served(private):
        for name, image in images(with_gitea=True).items():
            repository, _, tag = name.partition(":")
            for registry in (hub, private) if repository.startswith("shop/") else (hub,):
                registry.put(repository, tag, image)
        for name in ADDRESSES:
            _configure_mirror(name)
        yield


def _configure_mirror(name: str) -> None:
    """Configure a machine's engine to pull images through the Docker Hub mirror."""
    _write_engine_config(name)
    inside(name, "systemctl", "restart", "docker")


def _write_engine_config(name: str) -> None:
    config = {
        "registry-mirrors": [f"http://{HOST_ADDRESS}:{PORT}"],
        "insecure-registries": [f"{HOST_ADDRESS}:{PRIVATE_PORT}"],
        "live-restore": True,
    }
    script = f"mkdir -p /etc/docker; echo '{json.dumps(config)}' >/etc/docker/daemon.json"
    inside(name, "sh", "-c", script)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), machines(Path(sys.argv[1])):
        print("ready", flush=True)
        threading.Event().wait()
