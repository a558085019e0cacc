"""Directories and locks of local clusters.

Each cluster has a directory, `$SKEP_HOME/<cluster>`, with cluster.json, node data and logs.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from skep import portability
from skep.discovery.local import core
from skep.errors import ErrorKind, OperationError, Rejected
from skep.explain.text import json_file
from skep.patterns import Pattern

# An attempt fails only when another command has just released the lock.
LOCK_ATTEMPTS = 100
# Local connections are established in microseconds.
PROBE_TIMEOUT_S = 0.2

_NAME = Pattern(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")


def root() -> Path:
    """Return `$SKEP_HOME`, or ~/.local/share/skep if it is not set."""
    override = os.environ.get("SKEP_HOME")
    return Path(override).absolute() if override else Path.home() / ".local/share/skep"


def names() -> list[str]:
    """Return the names of the existing local clusters."""
    return sorted(path.parent.name for path in root().glob("*/cluster.json"))


class Home:
    """The directory of a local cluster."""

    def __init__(self, name: str) -> None:
        if not _NAME.fullmatch(name):
            raise OperationError(
                f"invalid cluster name '{name}': use only letters, digits, '-' and '_'",
                ErrorKind.INVALID,
            )
        self.name = name
        self.directory = root() / name
        self.logs = self.directory / "logs"
        self.identity = self.directory / "identity"

    @property
    def option(self) -> str:
        """The command-line option that selects this cluster, or "" for the default cluster."""
        return "" if self.name == "default" else f" --cluster {self.name}"

    def node_dir(self, node: core.LocalNode) -> Path:
        """Return a node's directory."""
        return self.directory / "nodes" / node.name

    def config_path(self, process: core.LocalProcess) -> Path:
        """Return the path of a process's configuration file."""
        stem = process.kind.value.split(".")[1]
        names = {"manager": "manager.json", "worker": "agent.json", "netproxy": "netproxy.json"}
        return self.node_dir(process.node) / names[stem]

    def log_path(self, process: core.LocalProcess) -> Path:
        """Return the path of a process's log file."""
        return self.logs / f"{process.name}.log"

    def load(self) -> core.LocalCluster | None:
        """Load the cluster, or return None if it does not exist.

        Raises:
            OperationError: cluster.json is invalid.
        """
        path = self.directory / "cluster.json"
        try:
            return core.read_cluster(path.read_bytes())
        except (FileNotFoundError, NotADirectoryError):
            return None
        except Rejected as error:
            raise OperationError(f"{path}: {error}") from None

    def require(self) -> core.LocalCluster:
        """Load the cluster. Raise OperationError if it does not exist."""
        cluster = self.load()
        if cluster is None and not portability.IS_LINUX:
            raise OperationError(
                "no cluster is selected; create one with 'skep init USER@HOST', or connect to one "
                "with 'skep context import FILE' or 'skep context use NAME'",
                ErrorKind.INVALID,
            )
        if cluster is None:
            options = " or ".join(f"--cluster {name}" for name in names()[:3])
            hint = f"use {options}" if options else "there are no local clusters"
            raise OperationError(
                f"cluster '{self.name}' not found in {root()}; {hint}; start one with "
                "'skep local up' (for containers, as root with '--engine docker --plane kernel'), "
                "make this machine a server with 'skep init', or connect to a cluster with 'skep "
                "context import FILE' or --managers-address",
                ErrorKind.INVALID,
            )
        return cluster

    def save(self, cluster: core.LocalCluster) -> None:
        """Write cluster.json and the configuration of every process."""
        self.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        for process in core.processes(cluster):
            node_dir = self.node_dir(process.node)
            node_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
            self.save_config(cluster, process)
        (self.directory / core.SHARED / "volumes").mkdir(parents=True, exist_ok=True)
        _write(self.directory / "cluster.json", cluster)

    def save_config(self, cluster: core.LocalCluster, process: core.LocalProcess) -> None:
        """Write the configuration of a process."""
        config = self.config(cluster, process)
        if process.kind is core.Kind.MANAGER and cluster.plane is core.Plane.KERNEL:
            # Imported lazily, because every command imports this module.
            from skep.domain.host_networks import format_routes
            from skep.runtime import hostnet

            # Tasks reach the host's name servers and networks through their nodes.
            used = hostnet.list_used_networks(hostnet.read_routes())
            config["initial_routes"] = format_routes(used)
        _write(self.config_path(process), config)

    def config(self, cluster: core.LocalCluster, process: core.LocalProcess) -> dict[str, Any]:
        """Return the configuration of a process."""
        return core.config_of(cluster, process, str(self.node_dir(process.node)))

    def arguments(self, cluster: core.LocalCluster, process: core.LocalProcess) -> tuple[str, ...]:
        """Return the interpreter arguments that start a process."""
        config = self.config(cluster, process)
        return core.arguments_of(process, config, str(self.config_path(process)))

    def remove(self) -> None:
        """Delete the cluster's directory."""
        import shutil

        shutil.rmtree(self.directory)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold an exclusive lock that prevents other commands from starting or stopping this
        cluster.
        """
        root().mkdir(parents=True, exist_ok=True, mode=0o700)
        path = root() / f".{self.name}.lock"
        fd = _lock(path)
        if fd is None:
            raise OperationError(
                f"another skep command is starting or stopping cluster '{self.name}'; wait for it "
                "to finish",
                ErrorKind.REFUSED,
            )
        try:
            yield
        finally:
            # Only the lock holder removes the file, and it does so before releasing the lock.
            path.unlink(missing_ok=True)
            os.close(fd)


def _lock(path: Path) -> int | None:
    """Acquire the lock and return its file descriptor, or None if another command holds it.

    Holders delete the file, so a lock is valid only while the path still refers to the locked file.
    """
    import fcntl  # Clients on every platform import this module to look for a local cluster.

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


def allocated_blocks() -> set[int]:
    """Return the blocks allocated to this user's clusters, including stopped clusters."""
    blocks = set()
    for path in root().glob("*/cluster.json"):
        with contextlib.suppress(OSError, Rejected):
            blocks.add(core.read_cluster(path.read_bytes()).block)
    return blocks


def is_listening(block: int, ports: core.Ports) -> bool:
    """Return whether a cluster owned by any user is listening in this address block.

    All ports are checked, because a stopping cluster closes them one at a time.
    """
    return any(
        not _can_bind(f"127.{block}.0.{number}", port)
        for number in range(1, core.NODE_LIMIT + 1)
        for port in msgspec.structs.astuple(ports)
    )


@contextlib.contextmanager
def reserve_block(block: int) -> Iterator[bool]:
    """Try to reserve an address block, and yield whether the reservation succeeded.

    The reservation is an abstract socket, which excludes concurrent commands. Like the loopback
    interface, it is scoped to the network namespace, and it is released when the process exits.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as holder:
        try:
            holder.bind(f"\0skep-block-{block}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            yield False
        else:
            yield True


def accepts_connections(host: str, port: int) -> bool:
    """Return whether a TCP connection to this IP address and port succeeds."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.settimeout(PROBE_TIMEOUT_S)
            return probe.connect_ex((host, port)) == 0
    except OSError:
        # For example, the machine does not support IPv6.
        return False


def _can_bind(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # The daemons also set this option, so connections in TIME_WAIT are ignored.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            raise
    return True
