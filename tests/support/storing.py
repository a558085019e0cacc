"""Simulated machines that store shared volumes with GlusterFS.

GlusterFS uses fixed paths for its files and a fixed name for its mounts. Each machine therefore has
a mount namespace as well as a network namespace, so that the same paths lead to private
directories.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support import netns
from tests.support.local_cluster import ROOT, eventually
from tests.support.machines import DirectoryMachine
from tests.support.netns import Lab

READY_S = 240.0
# Lifetime of node certificates. It is short so that they are renewed during reads and writes.
CERT_LIFETIME_S = 60
# System directories in which GlusterFS stores files.
GLUSTER_DIRS = ("/var/lib/glusterd", "/var/log/glusterfs", "/usr/lib/ssl", "/etc/ssl")
MAKE_MOUNTS = """
for dir in "$@"; do mount --bind "$MACHINE$dir" "$dir"; done
mount --bind "$MACHINE/root" "$SKEP_ROOT"
mount -t tmpfs tmpfs /run
mkdir /run/gluster /run/tmp
# GlusterFS uses the same names in /tmp on all machines. The tests and Skep may be in /tmp, too.
mount --rbind /tmp /run/tmp
mount -t tmpfs tmpfs /tmp
for dir in "$(dirname "$MACHINE")" "$REPOSITORY"; do
    case $dir in /tmp/*)
        mkdir -p "$dir"
        mount --rbind "/run$dir" "$dir"
    esac
done
# Task mount points are created here.
mount -t tmpfs tmpfs /srv
# GlusterFS does reverse lookups, and waits a long time for an unresponsive DNS server.
echo "127.0.0.1 localhost" > /run/hosts
for number in 1 2 3 4 5 6 7 8 9; do echo "10.200.0.$number n$number" >> /run/hosts; done
mount --bind /run/hosts /etc/hosts
# On first start, GlusterFS runs this geo-replication helper 20 times, which takes 13 s.
printf '#!/bin/sh\\necho gsyncd' > /run/gsyncd
chmod +x /run/gsyncd
for program in /usr/lib/*/glusterfs/gsyncd; do mount --bind /run/gsyncd "$program"; done
# By default, it takes half a minute to detect a disconnected peer.
sed 's/keepalive-time .*/keepalive-time 1/
s/keepalive-interval .*/keepalive-interval 1\\n option transport.socket.keepalive-count 3/' \\
    /etc/glusterfs/glusterd.vol > /run/glusterd.vol
mount --bind /run/glusterd.vol /etc/glusterfs/glusterd.vol
echo ready
exec sleep infinity
"""


def unavailable_reason() -> str:
    """Return the reason why this host cannot run storage machines, or "" if it can."""
    if reason := netns.unavailable_reason():
        return reason
    if shutil.which("glusterd") is None:
        return "GlusterFS not found: apt-get install glusterfs-server"
    return "" if Path("/dev/fuse").exists() else "/dev/fuse not found"


class StorageMachine(DirectoryMachine):
    """A machine with its files in `directory`. `root` is the same path on every machine."""

    def __init__(self, lab: Lab, name: str, directory: Path, root: Path) -> None:
        super().__init__(name, lab.address(name), root, directory / "root")
        self._lab = lab
        for path in GLUSTER_DIRS:
            (directory / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            if path.endswith("/ssl"):
                shutil.copytree(path, directory / path[1:], symlinks=True)
            else:
                (directory / path[1:]).mkdir()
        self.environ |= {"MACHINE": str(directory), "REPOSITORY": str(ROOT)}
        command = ("unshare", "--mount", "--propagation", "private", "sh", "-ec", MAKE_MOUNTS, "sh")
        self._holder = subprocess.Popen(
            ("nsenter", f"--net={lab.path(name)}", *command, *GLUSTER_DIRS),
            env=self.environ,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == "ready\n"
        target = f"--target={self._holder.pid}"
        self._prefix = ("nsenter", target, "--mount", "--net", "--")

    def start(self, *programs: str) -> None:
        """Start Skep daemons. Agents run without netproxy."""
        if "agent" in programs:
            self.configure("agent", netproxy="", plane="")
        super().start(*programs)

    def execute(self, *command: str, within_s: float = 60.0) -> str:
        """Run a command on this machine and return its output."""
        result = subprocess.run(
            [*self._prefix, *command],
            env=self.environ,
            capture_output=True,
            text=True,
            timeout=within_s,
            check=False,
        )
        assert result.returncode == 0, f"{command}: {result.stderr}"
        return result.stdout

    def has_file(self, pattern: str) -> bool:
        """Return whether any path on this machine matches a glob pattern."""
        return bool(self.execute("sh", "-c", f"ls -d {pattern} 2>/dev/null || true"))

    @property
    def brick(self) -> Path:
        """The directory with this machine's replica of all volumes."""
        return self.files / "var/lib/skep-agent/storage/brick/files/volumes"

    def pids(self) -> list[int]:
        """Return the PIDs of its processes, except the one that holds the mount namespace."""
        name = self._lab.path(self.name).name
        output = subprocess.run(
            ("ip", "netns", "pids", name), capture_output=True, text=True, check=False
        ).stdout
        return [int(pid) for pid in output.split() if int(pid) != self._holder.pid]

    def find_pid(self, name: str) -> int:
        """Return the lowest PID among its processes with this name."""
        for pid in sorted(self.pids()):
            with contextlib.suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text() == f"{name}\n":
                    return pid
        raise AssertionError(f"{name} is not running on {self.name}")

    @contextlib.contextmanager
    def disconnect(self) -> Iterator[None]:
        """Disconnect the machine during a block."""
        self._lab.cut(self.name)
        yield
        self._lab.cut(self.name, is_cut=False)

    def spawn(self, *command: str) -> subprocess.Popen[str]:
        """Start a command on this machine, with pipes for its input and output."""
        pipe = subprocess.PIPE
        return subprocess.Popen([*self._prefix, *command], stdin=pipe, stdout=pipe, text=True)

    def power_off(self) -> None:
        """Disconnect the machine and kill all of its processes."""
        self._lab.cut(self.name)
        self.kill()

    def kill(self) -> None:
        """Kill all of the machine's processes."""
        while pids := self.pids():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            for pid in pids:
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, 0)
        for process in self.processes.values():
            process.wait(READY_S)

    def destroy(self) -> None:
        """Kill all processes and release the mount namespace."""
        self.kill()
        self._holder.kill()
        self._holder.communicate()


@contextlib.contextmanager
def storage_machines(directory: Path, count: int) -> Iterator[tuple[StorageMachine, ...]]:
    """Create `count` machines, named "n1", "n2" and so on."""
    root = directory / "root"
    root.mkdir()
    with netns.lab(count) as lab:
        created = []
        try:
            for name in lab.nodes:
                created.append(StorageMachine(lab, name, directory / name, root))
            yield tuple(created)
        finally:
            for machine in created:
                machine.destroy()


# Polls from a single process, because starting the CLI takes longer than the query itself.
WAIT = """
import sys, time
from skep.client import ClientError, sync
address, identity, is_whole, *expected = sys.argv[1:]
with sync.connect([address + ":7410"], identity=identity) as cluster:
    while True:
        try:
            view = cluster.volumes.shared()
            names = {node.id: node.name for node in cluster.nodes.list()}
            stored = [names.get(brick.node_id) for brick in view.pool.bricks]
            is_applied = view.pool.applied == view.pool.serial
            if stored == expected and is_applied and not (is_whole and view.problems):
                break
        except ClientError:
            pass
        time.sleep(0.5)
"""


def wait_stored(first: StorageMachine, *on: str, is_whole: bool = True) -> None:
    """Wait until these nodes hold the replicas and, with `is_whole`, there are no problems."""
    identity = f"{first.root}/var/lib/skep-manager/identity"
    command = (
        sys.executable,
        "-c",
        WAIT,
        first.address,
        identity,
        "whole" if is_whole else "",
        *on,
    )
    first.execute(*command, within_s=READY_S)


@contextlib.contextmanager
def storage_cluster(directory: Path, count: int) -> Iterator[tuple[StorageMachine, ...]]:
    """Run a cluster of storage machines, with the first as the manager.

    The storage starts with one replica and is expanded when the third node joins. A lost node is
    replaced after one second. There is no netproxy, so tasks must use the host network.
    """
    with storage_machines(directory, count) as machines:
        first, *workers = machines
        expiry_flags = ("--cert-expiry", f"{CERT_LIFETIME_S}s")
        first.init(*expiry_flags)
        first.start("manager", "agent")

        def enable_storage() -> bool:
            return first.run("cluster", "update", "--storage").returncode == 0

        eventually(enable_storage, READY_S, "storage is enabled on the first node")
        token = first.skep("join-token", "worker", "-q").strip()

        def join(machine: StorageMachine) -> None:
            flags = ("--name", machine.name, "--advertise-addr", machine.address)
            machine.skep("join", *flags, token, first.address)
            machine.start("agent")

        # The first three nodes must be the storage nodes.
        with ThreadPoolExecutor() as pool:
            list(pool.map(join, workers[:2]))
        for machine in workers[2:]:
            join(machine)
        # A single replica is always reported as a problem.
        wait_stored(first, *(machine.name for machine in machines[:3]), is_whole=count > 1)
        # Set this last, because on a busy host a joining node can briefly appear to be lost.
        first.skep("cluster", "update", "--storage", "--replace-after", "1s")
        yield machines
