"""Configures a host's container engine for Skep's networks.

Docker needs Skep's OCI runtime, which consists of two files and an entry in daemon.json. Podman
only needs a configuration file.
"""

from __future__ import annotations

import contextlib
import os
import signal
from importlib import resources
from pathlib import Path

from skep.errors import Rejected
from skep.runtime import diskwork
from skep.worker.engine.docker.core.daemonfile import with_runtime

INSTALL_DIR = Path("/usr/local/lib/skep")
DAEMON_FILE = Path("/etc/docker/daemon.json")
PID_FILE = Path("/var/run/docker.pid")
PROGRAM = "skep-runtime"
PODMAN_FILE = Path("/etc/containers/containers.conf.d/skep.conf")
_PODMAN_TEXT = """\
# Written by `skep node setup`: containers with virtual IPs run in Skep's cgroups, which
# the systemd cgroup manager does not support. Each health check leaves two processes running for
# exit_command_delay seconds.
[engine]
cgroup_manager = "cgroupfs"
exit_command_delay = 30
"""
# Maps installed file names to their source files.
_FILES = {PROGRAM: "skep-runtime", "skep-runtime-create.py": "create.py"}
_PACKAGE = "skep.worker.engine.docker.runtime"


def install(directory: Path) -> list[Path]:
    """Install the runtime in a directory and return the files written. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True, mode=0o755)
    written = []
    for name, source in _FILES.items():
        data = (resources.files(_PACKAGE) / source).read_bytes()
        path = directory / name
        with contextlib.suppress(FileNotFoundError):
            if path.read_bytes() == data and path.stat().st_mode & 0o777 == 0o755:
                continue
        write_atomically(path, data, 0o755)
        written.append(path)
    return written


def configure(daemon_file: Path, program: Path) -> bool:
    """Add the runtime to dockerd's configuration and return whether the file changed.

    Raises:
        Rejected: The existing file is invalid.
        OSError: The file cannot be read or written.
    """
    try:
        text = daemon_file.read_text()
        mode = daemon_file.stat().st_mode & 0o777
    except FileNotFoundError:
        text, mode = "", 0o644
    try:
        changed = with_runtime(text, str(program))
    except Rejected as error:
        raise Rejected(f"{daemon_file}: {error}; no changes were made") from None
    if changed is None:
        return False
    daemon_file.parent.mkdir(parents=True, exist_ok=True, mode=0o755)
    # Resolve the path, so that a symbolic link is preserved.
    write_atomically(daemon_file.resolve(), changed.encode(), mode)
    return True


def configure_podman(file: Path) -> bool:
    """Write Podman's configuration and return whether the file changed. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        if file.read_text() == _PODMAN_TEXT:
            return False
    file.parent.mkdir(parents=True, exist_ok=True, mode=0o755)
    write_atomically(file, _PODMAN_TEXT.encode(), 0o644)
    return True


def find_dockerd_pid(pid_file: Path) -> int | None:
    """Return the PID in a dockerd PID file, or None if that dockerd is not running."""
    try:
        pid = int(pid_file.read_text())
        name = Path(f"/proc/{pid}/comm").read_text().strip()
    except (OSError, ValueError):
        return None
    return pid if name == "dockerd" else None


def reload_dockerd(pid: int) -> None:
    """Make dockerd reload its configuration. Containers are not affected. Raises OSError."""
    os.kill(pid, signal.SIGHUP)


def write_atomically(path: Path, data: bytes, mode: int) -> None:
    """Write a file atomically and durably. dockerd may read it at any moment, and after a boot."""
    temporary = path.with_name(path.name + ".new")
    with temporary.open("wb") as file:
        file.write(data)
        file.flush()
        temporary.chmod(mode)
        os.fsync(file.fileno())
    temporary.rename(path)
    diskwork.sync_directory(path.parent)
