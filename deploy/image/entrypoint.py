#!/usr/bin/python3
"""Entrypoint of a node container in a test cluster.

Initializes or joins a cluster, as an administrator would on a real machine, and then supervises the
node's daemons. The node is configured through environment variables:

    SKEP_NODE_ROLE      manager, worker, or client (a client runs no daemons)
    SKEP_NODE_NAME      node name
    SKEP_NODE_ADDRESS   IPv4 address of the node
    SKEP_NODE_FOUNDER   address of the manager that initializes the cluster
    SKEP_NODE_VIP       virtual IP implementation: auto, bpf, nft

The first manager writes the join tokens to /shared, along with its identity for the client. As on a
real machine, every node runs an agent and a netproxy. Managers are drained, so only workers need a
Docker engine. Daemons log to the container's stdout, except the engine, which logs to
/var/log/skep.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ETC, LOGS, SHARED = Path("/etc/skep"), Path("/var/log/skep"), Path("/shared")
IDENTITY = Path("/var/lib/skep-manager/identity")
DOCKER_SOCKET = Path("/var/run/docker.sock")
MANAGER, WORKER, CLIENT = "manager", "worker", "client"
# Retry interval while the engine is starting, or the cluster does not exist yet or has no leader.
POLL_INTERVAL_S = 0.2
# Keeps a process that exits immediately from spinning the CPU with restarts.
RESTART_DELAY_S = 1.0
# Shorter than the time Docker waits before sending SIGKILL.
STOP_GRACE_S = 8.0
CONTAINERD_FILE, DOCKERD_FILE = str(ETC / "containerd.toml"), str(ETC / "dockerd.json")
CONTAINERD_CONFIG = 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n'
CGROUP = Path("/sys/fs/cgroup")
SIGNALS = {signal.SIGTERM, signal.SIGINT, signal.SIGCHLD}
INSIDE = "--in-its-own-cgroup"


def unblock_signals() -> None:
    """Unblock the signals that this process waits for."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)


@dataclass
class Process:
    """A supervised process that is restarted when it exits."""

    name: str
    command: tuple[str, ...]
    has_log: bool = False
    # The process is started only while this file exists, because a node's role can change.
    required_file: Path | None = None
    running: subprocess.Popen[bytes] | None = None
    start_at: float = 0.0

    def start(self) -> None:
        """Start the process."""
        log = None
        if self.has_log:
            LOGS.mkdir(parents=True, exist_ok=True)
            log = (LOGS / f"{self.name}.log").open("ab")
        self.running = subprocess.Popen(
            self.command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            preexec_fn=unblock_signals,
        )
        print(f"node: process={self.name} state=started pid={self.running.pid}", flush=True)

    def reconcile(self, now: float) -> None:
        """Start the process if it is not running, with a short delay after an exit."""
        if self.running is not None and (code := self.running.poll()) is not None:
            print(f"node: process={self.name} state=ended code={code}", flush=True)
            self.running, self.start_at = None, now + RESTART_DELAY_S
        should_run = self.required_file is None or self.required_file.exists()
        if self.running is None and now >= self.start_at and should_run:
            self.start()


@dataclass(frozen=True)
class Node:
    """Node settings, read from the environment."""

    role: str = os.environ.get("SKEP_NODE_ROLE", "")
    name: str = os.environ.get("SKEP_NODE_NAME", "")
    address: str = os.environ.get("SKEP_NODE_ADDRESS", "")
    bootstrap_manager: str = os.environ.get("SKEP_NODE_FOUNDER", "")
    vip: str = os.environ.get("SKEP_NODE_VIP", "auto")

    def init_or_join(self) -> None:
        """Initialize or join the cluster. Both operations are idempotent."""
        node_flags = ("--name", self.name, "--advertise-addr", self.address)
        if self.address == self.bootstrap_manager:
            skep("init", *node_flags)
            return
        token = SHARED / self.role
        availability = ("--availability", "drain" if self.role == MANAGER else "active")
        while not (ETC / "agent.json").exists():
            if token.exists() and skep(
                "join", *node_flags, *availability, token.read_text(), self.bootstrap_manager
            ):
                return
            time.sleep(POLL_INTERVAL_S)

    def publish_credentials(self) -> None:
        """Drain the first manager, then publish the join tokens and the client's identity."""
        # Without systemd, `skep init --availability` only prints this command.
        run_until_success("skep", "node", "update", "--availability", "drain", self.name)
        for role in (MANAGER, WORKER):
            temporary = SHARED / f".{role}"
            temporary.write_text(run_until_success("skep", "join-token", role, "--quiet").strip())
            temporary.replace(SHARED / role)
        no_sockets = shutil.ignore_patterns("*.sock")
        # The client must never see a partial copy.
        temporary = shutil.copytree(
            IDENTITY, SHARED / ".identity", dirs_exist_ok=True, ignore=no_sockets
        )
        shutil.rmtree(SHARED / "identity", ignore_errors=True)
        temporary.replace(SHARED / "identity")

    def engine(self) -> list[Process]:
        """Return the processes of the Docker engine, which only workers run."""
        if self.role == MANAGER:
            return []
        return [
            Process("containerd", ("containerd", "--config", CONTAINERD_FILE), has_log=True),
            Process("dockerd", ("dockerd", "--config-file", DOCKERD_FILE), has_log=True),
        ]

    def processes(self) -> list[Process]:
        """Return the node's daemons in start order. They are stopped in reverse order."""
        return [
            skep_daemon("manager", "skep.manager.main"),
            skep_daemon("netproxy", "skep.netproxy.main", "--vip", self.vip),
            skep_daemon("agent", "skep.worker.main"),
        ]


def skep_daemon(name: str, module: str, *flags: str) -> Process:
    """Return a Skep daemon that runs while its configuration file exists."""
    path = ETC / f"{name}.json"
    python = shutil.which("python3") or sys.executable
    return Process(
        name, (python, "-P", "-m", module, "--config", str(path), *flags), required_file=path
    )


def skep(*args: str) -> bool:
    """Run a `skep` command and return whether it succeeded."""
    result = subprocess.run(
        ("skep", *args), stdin=subprocess.DEVNULL, preexec_fn=unblock_signals, check=False
    )
    return result.returncode == 0


def run_until_success(*command: str) -> str:
    """Retry a command with this node's identity until it succeeds, and return its output."""
    environ = {key: value for key, value in os.environ.items() if not key.startswith("SKEP_")}
    while True:
        with contextlib.suppress(subprocess.CalledProcessError):
            return subprocess.check_output(
                command, stdin=subprocess.DEVNULL, text=True, env=environ
            )
        time.sleep(POLL_INTERVAL_S)


def engine_config() -> dict[str, Any]:
    """Return the dockerd configuration.

    containerd runs as a separate process, so that a killed dockerd leaves nothing behind that would
    block its restart.
    """
    return {
        "containerd": "/run/containerd/containerd.sock",
        "exec-opts": ["native.cgroupdriver=cgroupfs"],
        "live-restore": True,
        "log-driver": "json-file",
        "storage-driver": "overlay2",
    }


def prepare() -> None:
    """Create the directories and files that the daemons need."""
    ETC.mkdir(parents=True, exist_ok=True, mode=0o755)
    Path(CONTAINERD_FILE).write_text(CONTAINERD_CONFIG)
    Path(DOCKERD_FILE).write_text(json.dumps(engine_config(), indent=2) + "\n")
    setup = ("skep", "node", "setup", "--no-reload", "--config", DOCKERD_FILE)
    subprocess.run(setup, check=True, stdout=subprocess.DEVNULL)


# ------------------------------------------------------------------------------ control groups


def enter_own_cgroup() -> None:
    """Mount a cgroup v2 hierarchy rooted at this container's cgroup, as on a real machine.

    On a host that also has cgroup v1, Docker does not provide one. The container's processes are
    then in the host's root cgroup, where this node's cgroups would outlive the container.

    Raises:
        OSError: A cgroup cannot be created or written.
        CalledProcessError: Mounting or unmounting failed.
    """
    unified = CGROUP if (CGROUP / "cgroup.controllers").exists() else CGROUP / "unified"
    if unified is CGROUP:
        # Docker has mounted it, but a cgroup that contains processes cannot delegate controllers.
        inner = CGROUP / "init"
        inner.mkdir(exist_ok=True)
        for pid in (CGROUP / "cgroup.procs").read_text().split():
            with contextlib.suppress(OSError):
                (inner / "cgroup.procs").write_text(pid)
        controllers = (CGROUP / "cgroup.controllers").read_text().split()
        (CGROUP / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in controllers))
        return
    unified.mkdir(exist_ok=True)
    if not unified.is_mount():
        mount_cgroup2(unified)
    node_cgroup = unified / f"skep-test-{os.uname().nodename}"
    for path, _, _ in os.walk(node_cgroup, topdown=False):
        # Remove cgroups left over from before the container restarted.
        with contextlib.suppress(OSError):
            os.rmdir(path)
    node_cgroup.mkdir(exist_ok=True)
    (node_cgroup / "cgroup.procs").write_text(str(os.getpid()))
    subprocess.run(("umount", str(unified)), check=True)
    reexec = (sys.executable, *sys.argv, INSIDE)
    os.execvp("unshare", ("unshare", "--cgroup", "--", *reexec))


def mount_cgroup2(where: Path) -> None:
    """Mount the cgroup v2 hierarchy, rooted at the current process's cgroup."""
    subprocess.run(("mount", "-t", "cgroup2", "cgroup2", str(where)), check=True)


# --------------------------------------------------------------------------------- supervision


def start_engine(engine: Sequence[Process]) -> None:
    """Start the engine and wait for its socket, because a node reports its engines on joining."""
    DOCKER_SOCKET.unlink(missing_ok=True)
    for process in engine:
        process.start()
    while engine and not DOCKER_SOCKET.is_socket():
        time.sleep(POLL_INTERVAL_S)


def supervise(processes: Sequence[Process]) -> None:
    """Keep the processes running until SIGTERM, then stop them in reverse order."""
    while True:
        for process in processes:
            process.reconcile(time.monotonic())
        received = signal.sigtimedwait(SIGNALS, RESTART_DELAY_S / 2)
        if received is not None and received.si_signo != signal.SIGCHLD:
            break
    deadline = time.monotonic() + STOP_GRACE_S
    for process in reversed(processes):
        if process.running is not None and process.running.poll() is None:
            process.running.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.running.wait(max(0.0, deadline - time.monotonic()))
            print(f"node: process={process.name} state=stopped", flush=True)


def main() -> None:
    """Set up this node and run its daemons."""
    node = Node()
    if node.role not in (MANAGER, WORKER, CLIENT):
        print(
            f"node: invalid SKEP_NODE_ROLE {node.role!r}: must be manager, worker or client",
            file=sys.stderr,
        )
        sys.exit(2)
    if node.role == CLIENT:
        os.execvp("sleep", ("sleep", "infinity"))
    if INSIDE not in sys.argv:
        enter_own_cgroup()
    elif not (CGROUP / "unified").is_mount():
        mount_cgroup2(CGROUP / "unified")
    # Only blocked signals can be waited for. The handler keeps SIGCHLD from being ignored.
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    prepare()
    engine = node.engine()
    start_engine(engine)
    node.init_or_join()
    if node.address == node.bootstrap_manager and os.fork() == 0:
        node.publish_credentials()
        os._exit(0)
    supervise([*engine, *node.processes()])


if __name__ == "__main__":
    main()
