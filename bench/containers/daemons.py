"""Run three Docker daemons on one machine, as if each were on a separate node.

Each daemon has its own directory (data, state, socket, containerd), network namespace and hostname,
and optionally its own mount namespace. Without one, daemons contend for /run/xtables.lock, and an
unreachable resolver in /etc/resolv.conf delays every task.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.containers.docker import BUSYBOX, Docker
from tests.support import netns
from tests.support.local_cluster import eventually, is_alive

NEEDED = ("dockerd", "containerd", "runc", "nsenter", "unshare", "ip", "iptables")
UP_WITHIN_S = 60.0
STOP_GRACE_S = 20.0
GONE_WITHIN_S = 10.0


def skip_reason() -> str:
    """Return the reason why the daemons cannot run on this machine, or "" if they can."""
    missing = [name for name in NEEDED if shutil.which(name) is None]
    if missing:
        return f"not installed: {', '.join(missing)}"
    if not BUSYBOX.exists():
        return f"{BUSYBOX} not found; it is required to build the test image"
    return netns.unavailable_reason()


@dataclass(frozen=True)
class DaemonConfig:
    """Configuration of a Docker daemon."""

    name: str
    """Hostname."""
    directory: Path
    namespace: Path
    """Path of the network namespace."""
    flags: tuple[str, ...] = ()
    """Additional dockerd flags."""
    private_mounts: bool = True
    """Whether the daemon runs in a separate mount namespace."""

    @property
    def socket(self) -> Path:
        """Path of the API socket."""
        return self.directory / "docker.sock"


class Daemon:
    """A dockerd process and its containerd."""

    def __init__(self, config: DaemonConfig) -> None:
        self.config = config
        self.docker = Docker(config.socket)
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """PID of dockerd."""
        assert self._process is not None, "not started"
        return self._process.pid

    def start(self) -> None:
        """Start the daemon without waiting for it to be ready."""
        config = self.config
        config.directory.mkdir(parents=True, exist_ok=True)
        with (config.directory / "dockerd.log").open("ab") as log:
            self._process = subprocess.Popen(
                _command(config),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait_ready(self) -> None:
        """Wait until the daemon responds to API requests."""

        def responds() -> bool:
            assert self._process is not None, "not started"
            assert self._process.poll() is None, self._log_tail()
            with contextlib.suppress(OSError):
                self.docker.get("/_ping")
                return True
            return False

        eventually(responds, UP_WITHIN_S, f"dockerd {self.config.name}")

    def stop(self) -> None:
        """Stop the containers, the daemon and any remaining processes. Idempotent."""
        if self._process is None:
            return
        with contextlib.suppress(Exception):
            for container in self.docker.get("/containers/json", all="1"):
                self.docker.remove_container(container["Id"])
        self.docker.close()
        self._process.terminate()
        try:
            self._process.wait(STOP_GRACE_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process = None
        _kill_all(_leftover_pids(self.config.directory))
        for mount in _mounts(self.config.directory):
            subprocess.run(("umount", "--lazy", mount), check=False, capture_output=True)

    def _log_tail(self) -> str:
        lines = (self.config.directory / "dockerd.log").read_text().splitlines()
        return f"dockerd {self.config.name}: " + " | ".join(lines[-3:])


@contextlib.contextmanager
def daemons(configs: Sequence[DaemonConfig]) -> Iterator[tuple[Daemon, ...]]:
    """Start Docker daemons. On exit, stop them and delete their directories."""
    running = tuple(Daemon(config) for config in configs)
    try:
        for daemon in running:
            daemon.start()
        for daemon in running:
            daemon.wait_ready()
        yield running
    finally:
        for daemon in running:
            daemon.stop()
            shutil.rmtree(daemon.config.directory, ignore_errors=True)


def load_images(targets: Iterable[Daemon], name: str, releases: Iterable[str]) -> None:
    """Load all releases of an image into each daemon."""
    for daemon in targets:
        for release in releases:
            daemon.docker.import_image(name, release)


def engine_processes(daemons: Iterable[Daemon]) -> dict[str, list[int]]:
    """Return the PIDs of each node's dockerd and its containerd child process."""
    pids = [daemon.pid for daemon in daemons]
    return {"dockerd": pids, "containerd": [_child(pid) for pid in pids]}


def _child(pid: int) -> int:
    # Each thread lists only the children that it started.
    for task in Path(f"/proc/{pid}/task").iterdir():
        for child in (task / "children").read_text().split():
            if b"containerd" in Path(f"/proc/{child}/cmdline").read_bytes():
                return int(child)
    raise AssertionError(f"dockerd {pid} has no containerd child process")


def _command(config: DaemonConfig) -> tuple[str, ...]:
    directory = config.directory
    dockerd = (
        "dockerd",
        f"--host=unix://{config.socket}",
        f"--data-root={directory}/data",
        f"--exec-root={directory}/exec",
        f"--pidfile={directory}/dockerd.pid",
        *config.flags,
    )
    inside = ("nsenter", f"--net={config.namespace}", "--")
    if not config.private_mounts:
        return (*inside, *dockerd)
    (directory / "run").mkdir(exist_ok=True)
    (directory / "xtables.lock").touch()
    (directory / "hosts").write_text(f"127.0.0.1 localhost {config.name}\n")
    (directory / "resolv.conf").write_text("")
    script = (
        'mkdir -p /run/docker; touch /run/xtables.lock; mount --bind "$0/run" /run/docker; '
        'mount --bind "$0/xtables.lock" /run/xtables.lock; mount --bind "$0/hosts" /etc/hosts; '
        'mount --bind "$0/resolv.conf" /etc/resolv.conf; hostname "$1"; shift; exec "$@"'
    )
    return (
        *inside,
        *("unshare", "--mount", "--uts", "sh", "-ec", script, str(directory), config.name),
        *dockerd,
    )


def _leftover_pids(directory: Path) -> list[int]:
    """Return the processes with this directory on their command line, and their descendants.

    A killed daemon leaves containerd, the shims and their processes running.
    """
    parents: dict[int, int] = {}
    pids: set[int] = set()
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        with contextlib.suppress(OSError, IndexError, ValueError):
            pid = int(entry.name)
            parents[pid] = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
            if f"{directory}/".encode() in (entry / "cmdline").read_bytes():
                pids.add(pid)
    while more := {pid for pid, parent in parents.items() if parent in pids} - pids:
        pids |= more
    return sorted(pids)


def _kill_all(pids: Iterable[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    deadline = time.monotonic() + GONE_WITHIN_S
    while any(is_alive(pid) for pid in pids) and time.monotonic() < deadline:
        time.sleep(0.05)


def _mounts(directory: Path) -> list[str]:
    """Return the mount points under a directory, innermost first."""
    lines = Path("/proc/self/mounts").read_text().splitlines()
    return [
        mount_point
        for line in reversed(lines)
        if (mount_point := line.split()[1]).startswith(f"{directory}/")
    ]
