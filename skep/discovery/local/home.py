"""Folders of local clusters (`$SKEP_HOME/<cluster>`: cluster.json, nodes, logs) and their locks."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from skep.discovery.local import core
from skep.errors import ErrorKind, OperationError, Rejected
from skep.explain.text import json_file

# Each failed attempt means that another command has just ended.
LOCK_ATTEMPTS = 100
# Connections within this machine take microseconds.
PROBE_TIMEOUT_S = 0.2

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")


def root() -> Path:
    """`$SKEP_HOME`, or its default."""
    given = os.environ.get("SKEP_HOME")
    return Path(given).absolute() if given else Path.home() / ".local/share/skep"


def names() -> list[str]:
    """The names of existing clusters."""
    return sorted(path.parent.name for path in root().glob("*/cluster.json"))


class Home:
    """One cluster's folder."""

    def __init__(self, name: str) -> None:
        if not _NAME.fullmatch(name):
            raise OperationError(
                f"'{name}' can't be a cluster's name; use letters, digits, '-' and '_'",
                ErrorKind.INVALID,
            )
        self.name = name
        self.folder = root() / name
        self.logs = self.folder / "logs"
        self.identity = self.folder / "identity"

    @property
    def option(self) -> str:
        """The option by which further commands act on this cluster."""
        return "" if self.name == "default" else f" --cluster {self.name}"

    def node(self, node: core.LocalNode) -> Path:
        """A node's own folder."""
        return self.folder / "nodes" / node.name

    def config_path(self, process: core.LocalProcess) -> Path:
        """Where a process's configuration is."""
        stem = process.kind.value.split(".")[1]
        names = {"manager": "manager.json", "worker": "agent.json", "netproxy": "netproxy.json"}
        return self.node(process.node) / names[stem]

    def log(self, process: core.LocalProcess) -> Path:
        """Where a process writes its log."""
        return self.logs / f"{process.name}.log"

    def load(self) -> core.LocalCluster | None:
        """The cluster, or None. Raises OperationError."""
        path = self.folder / "cluster.json"
        try:
            return core.read_cluster(path.read_bytes())
        except (FileNotFoundError, NotADirectoryError):
            return None
        except Rejected as error:
            raise OperationError(f"{path}: {error}") from None

    def require(self) -> core.LocalCluster:
        """The cluster. Raises OperationError when there is none."""
        cluster = self.load()
        if cluster is None:
            known = " or ".join(f"--cluster {name}" for name in names()[:3])
            there = f"use {known}" if known else "there is none at all"
            raise OperationError(
                f"there is no cluster '{self.name}' in {root()}; {there};"
                " start one with 'skep up', or name another's managers with --managers-address",
                ErrorKind.INVALID,
            )
        return cluster

    def save(self, cluster: core.LocalCluster) -> None:
        """Write the cluster and the configuration of its processes."""
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        for process in core.processes(cluster):
            folder = self.node(process.node)
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            self.save_config(cluster, process)
        (self.folder / core.SHARED / "volumes").mkdir(parents=True, exist_ok=True)
        _write(self.folder / "cluster.json", cluster)

    def save_config(self, cluster: core.LocalCluster, process: core.LocalProcess) -> None:
        """Write the configuration of a process."""
        _write(self.config_path(process), self.config(cluster, process))

    def config(self, cluster: core.LocalCluster, process: core.LocalProcess) -> dict[str, Any]:
        """The configuration of a process."""
        return core.config_of(cluster, process, str(self.node(process.node)))

    def arguments(self, cluster: core.LocalCluster, process: core.LocalProcess) -> tuple[str, ...]:
        """A process's command line, after the interpreter."""
        config = self.config(cluster, process)
        return core.arguments_of(process, config, str(self.config_path(process)))

    def remove(self) -> None:
        """Remove everything. Raises OSError."""
        shutil.rmtree(self.folder)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Prevent other commands from starting or stopping this cluster's processes meanwhile."""
        root().mkdir(parents=True, exist_ok=True, mode=0o700)
        path = root() / f".{self.name}.lock"
        fd = _lock(path)
        if fd is None:
            raise OperationError(
                f"another skep command is starting or stopping cluster '{self.name}'; "
                "wait until it is done",
                ErrorKind.REFUSED,
            )
        try:
            yield
        finally:
            # Only the holder removes the file, before it releases the lock.
            path.unlink(missing_ok=True)
            os.close(fd)


def _lock(path: Path) -> int | None:
    """The descriptor that holds the lock, or None if another command has it.

    Holders remove the file, so a lock is only valid while the path still leads to the locked file.
    """
    for _ in range(LOCK_ATTEMPTS):
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(fd), os.stat(path)):
                return fd
        except BlockingIOError:
            os.close(fd)
            return None
        except FileNotFoundError:
            pass
        os.close(fd)
    return None


def _write(path: Path, value: object) -> None:
    temporary = path.with_name(path.name + ".new")
    temporary.write_bytes(json_file(value))
    temporary.chmod(0o600)
    temporary.replace(path)


# ------------------------------------------------------------------------------- blocks


def blocks_in_folders() -> set[int]:
    """The blocks of this user's clusters, running or not."""
    found = set()
    for path in root().glob("*/cluster.json"):
        with contextlib.suppress(OSError, Rejected):
            found.add(core.read_cluster(path.read_bytes()).block)
    return found


def is_listening(block: int, ports: core.Ports) -> bool:
    """Whether a cluster of any user listens on addresses of this block. One that is being stopped
    closes its ports one after the other."""
    return any(
        not _can_bind(f"127.{block}.0.{number}", port)
        for number in range(1, core.NODE_LIMIT + 1)
        for port in msgspec.structs.astuple(ports)
    )


@contextlib.contextmanager
def reserved(block: int) -> Iterator[bool]:
    """Reserve a block while other commands may look for one; False if one of them has it. The
    socket's name belongs to the network namespace, as loopback does, and disappears with the
    process."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as holder:
        try:
            holder.bind(f"\0skep-block-{block}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            yield False
        else:
            yield True


def accepts(host: str, port: int) -> bool:
    """Whether something accepts connections at this IP address and port."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.settimeout(PROBE_TIMEOUT_S)
            return probe.connect_ex((host, port)) == 0
    except OSError:
        # Such as on a machine without IPv6.
        return False


def _can_bind(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # The processes do the same, so that connections in TIME_WAIT don't matter.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            raise
    return True
