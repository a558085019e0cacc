#!/usr/bin/python3
"""The first program of a node's container: creates a cluster or joins one, as an administrator does
on a machine, and starts and restarts the node's programs. For clusters of tests.

The environment says which node this is:

    SKEP_NODE_ROLE      manager, worker, or client, which runs no program of the cluster
    SKEP_NODE_NAME      the node's name
    SKEP_NODE_ADDRESS   its own IPv4 address
    SKEP_NODE_FOUNDER   the address of the manager that creates the cluster
    SKEP_NODE_VIP       how the node implements virtual addresses: auto, bpf, nft

The founder puts join tokens for the others into /shared, and its identity for the client. As on a
machine, every node runs an agent and a netproxy. Managers are drained, so only workers need a
Docker engine. Standard output goes to the container's log, except for the engine's, which goes to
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
# The retry interval, for an engine that starts, a cluster that doesn't exist yet, or one without a
# leader.
LOOK_PERIOD_S = 0.2
# A program that ends immediately must not use up a processor by restarting.
RESTART_DELAY_S = 1.0
# Less than Docker waits before it kills.
STOP_GRACE_S = 8.0
CONTAINERD_FILE, DOCKERD_FILE = str(ETC / "containerd.toml"), str(ETC / "dockerd.json")
CONTAINERD_CONFIG = 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n'
CGROUP = Path("/sys/fs/cgroup")
SIGNALS = {signal.SIGTERM, signal.SIGINT, signal.SIGCHLD}
INSIDE = "--in-its-own-cgroup"


def hear_signals() -> None:
    """Unblock the signals that this process waits for."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)


@dataclass
class Process:
    """A program that should always run."""

    name: str
    command: tuple[str, ...]
    has_log: bool = False
    # It runs only while this file exists, because a node's role may change.
    needs: Path | None = None
    running: subprocess.Popen[bytes] | None = None
    start_at: float = 0.0

    def start(self) -> None:
        """Start it."""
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
            preexec_fn=hear_signals,
        )
        print(f"node: process={self.name} state=started pid={self.running.pid}", flush=True)

    def look(self, now: float) -> None:
        """Restart it a moment after it has ended."""
        if self.running is not None and (code := self.running.poll()) is not None:
            print(f"node: process={self.name} state=ended code={code}", flush=True)
            self.running, self.start_at = None, now + RESTART_DELAY_S
        is_wanted = self.needs is None or self.needs.exists()
        if self.running is None and now >= self.start_at and is_wanted:
            self.start()


@dataclass(frozen=True)
class Node:
    """The settings from the environment."""

    role: str = os.environ.get("SKEP_NODE_ROLE", "")
    name: str = os.environ.get("SKEP_NODE_NAME", "")
    address: str = os.environ.get("SKEP_NODE_ADDRESS", "")
    founder: str = os.environ.get("SKEP_NODE_FOUNDER", "")
    vip: str = os.environ.get("SKEP_NODE_VIP", "auto")

    def enter_cluster(self) -> None:
        """Create the cluster, or join it; both can be repeated."""
        places = ("--name", self.name, "--advertise-addr", self.address)
        if self.address == self.founder:
            skep("init", *places)
            return
        token = SHARED / self.role
        availability = ("--availability", "drain" if self.role == MANAGER else "active")
        while not (ETC / "agent.json").exists():
            if token.exists() and skep(
                "join", *places, *availability, token.read_text(), self.founder
            ):
                return
            time.sleep(LOOK_PERIOD_S)

    def invite(self) -> None:
        """Drain the founder, then publish the join tokens and, for the client, its identity."""
        # Without systemd, `skep init --availability` only prints this command.
        run_until_success("skep", "node", "update", "--availability", "drain", self.name)
        for role in (MANAGER, WORKER):
            new = SHARED / f".{role}"
            new.write_text(run_until_success("skep", "join-token", role, "--quiet").strip())
            new.replace(SHARED / role)
        no_sockets = shutil.ignore_patterns("*.sock")
        # The client must never see a partial copy.
        new = shutil.copytree(IDENTITY, SHARED / ".identity", dirs_exist_ok=True, ignore=no_sockets)
        shutil.rmtree(SHARED / "identity", ignore_errors=True)
        new.replace(SHARED / "identity")

    def engine(self) -> list[Process]:
        """The programs of a worker's Docker engine."""
        if self.role == MANAGER:
            return []
        return [
            Process("containerd", ("containerd", "--config", CONTAINERD_FILE), has_log=True),
            Process("dockerd", ("dockerd", "--config-file", DOCKERD_FILE), has_log=True),
        ]

    def processes(self) -> list[Process]:
        """The node's programs in the order of their start; they stop in reverse order."""
        return [
            ours("manager", "skep.manager.main"),
            ours("netproxy", "skep.netproxy.main", "--vip", self.vip),
            ours("agent", "skep.worker.main"),
        ]


def ours(name: str, module: str, *flags: str) -> Process:
    """One of Skep's programs, which runs while it has a configuration."""
    path = ETC / f"{name}.json"
    python = shutil.which("python3") or sys.executable
    return Process(name, (python, "-P", "-m", module, "--config", str(path), *flags), needs=path)


def skep(*words: str) -> bool:
    """Run the command and return whether it succeeded."""
    done = subprocess.run(
        ("skep", *words), stdin=subprocess.DEVNULL, preexec_fn=hear_signals, check=False
    )
    return done.returncode == 0


def run_until_success(*command: str) -> str:
    """Retry a command with this node's identity until it succeeds, and return its output."""
    environ = {key: value for key, value in os.environ.items() if not key.startswith("SKEP_")}
    while True:
        with contextlib.suppress(subprocess.CalledProcessError):
            return subprocess.check_output(
                command, stdin=subprocess.DEVNULL, text=True, env=environ
            )
        time.sleep(LOOK_PERIOD_S)


def engine_config() -> dict[str, Any]:
    """The configuration of the node's dockerd. Its containerd is a separate process, so that a
    killed dockerd leaves nothing that would prevent the next one from starting."""
    return {
        "containerd": "/run/containerd/containerd.sock",
        "exec-opts": ["native.cgroupdriver=cgroupfs"],
        "live-restore": True,
        "log-driver": "json-file",
        "storage-driver": "overlay2",
    }


def prepare() -> None:
    """Create the folders and files that the programs expect."""
    ETC.mkdir(parents=True, exist_ok=True, mode=0o755)
    Path(CONTAINERD_FILE).write_text(CONTAINERD_CONFIG)
    Path(DOCKERD_FILE).write_text(json.dumps(engine_config(), indent=2) + "\n")
    setup = ("skep", "node", "setup-docker", "--no-reload", "--daemon-file", DOCKERD_FILE)
    subprocess.run(setup, check=True, stdout=subprocess.DEVNULL)


# ------------------------------------------------------------------------------ control groups


def enter_own_cgroup() -> None:
    """Mount a cgroup v2 tree whose root is this container's own, as on a machine.

    Beside a v1 tree Docker provides none: the container's processes are in the host's root group,
    where this node's groups would outlive it. Raises OSError, CalledProcessError.
    """
    unified = CGROUP if (CGROUP / "cgroup.controllers").exists() else CGROUP / "unified"
    if unified is CGROUP:
        # Docker has mounted it, but a group with processes can't delegate controllers.
        inner = CGROUP / "init"
        inner.mkdir(exist_ok=True)
        for pid in (CGROUP / "cgroup.procs").read_text().split():
            with contextlib.suppress(OSError):
                (inner / "cgroup.procs").write_text(pid)
        names = (CGROUP / "cgroup.controllers").read_text().split()
        (CGROUP / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in names))
        return
    unified.mkdir(exist_ok=True)
    if not unified.is_mount():
        mount_cgroup2(unified)
    own = unified / f"skep-test-{os.uname().nodename}"
    for path, _, _ in os.walk(own, topdown=False):
        # Groups from before this container's restart.
        with contextlib.suppress(OSError):
            os.rmdir(path)
    own.mkdir(exist_ok=True)
    (own / "cgroup.procs").write_text(str(os.getpid()))
    subprocess.run(("umount", str(unified)), check=True)
    again = (sys.executable, *sys.argv, INSIDE)
    os.execvp("unshare", ("unshare", "--cgroup", "--", *again))


def mount_cgroup2(where: Path) -> None:
    """Mount the tree with the process's own group as its root."""
    subprocess.run(("mount", "-t", "cgroup2", "cgroup2", str(where)), check=True)


# -------------------------------------------------------------------------------- running them


def start_engine(engine: Sequence[Process]) -> None:
    """Wait until the engine answers, because a node reports its engines when it joins."""
    DOCKER_SOCKET.unlink(missing_ok=True)
    for process in engine:
        process.start()
    while engine and not DOCKER_SOCKET.is_socket():
        time.sleep(LOOK_PERIOD_S)


def supervise(processes: Sequence[Process]) -> None:
    """Keep them running until SIGTERM; then stop them one by one, the last one first."""
    while True:
        for process in processes:
            process.look(time.monotonic())
        came = signal.sigtimedwait(SIGNALS, RESTART_DELAY_S / 2)
        if came is not None and came.si_signo != signal.SIGCHLD:
            break
    ends = time.monotonic() + STOP_GRACE_S
    for process in reversed(processes):
        if process.running is not None and process.running.poll() is None:
            process.running.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.running.wait(max(0.0, ends - time.monotonic()))
            print(f"node: process={process.name} state=stopped", flush=True)


def main() -> None:
    """Set up this node and run its programs."""
    node = Node()
    if node.role not in (MANAGER, WORKER, CLIENT):
        print(
            f"node: SKEP_NODE_ROLE is {node.role!r}; it is manager, worker or client",
            file=sys.stderr,
        )
        sys.exit(2)
    if node.role == CLIENT:
        os.execvp("sleep", ("sleep", "infinity"))
    if INSIDE not in sys.argv:
        enter_own_cgroup()
    elif not (CGROUP / "unified").is_mount():
        mount_cgroup2(CGROUP / "unified")
    # Only blocked signals can be waited for; the handler prevents them from being ignored.
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    prepare()
    engine = node.engine()
    start_engine(engine)
    node.enter_cluster()
    if node.address == node.founder and os.fork() == 0:
        node.invite()
        os._exit(0)
    supervise([*engine, *node.processes()])


if __name__ == "__main__":
    main()
