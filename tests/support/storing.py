"""Machines that store shared volumes with GlusterFS.

It has one place for its files on each machine, and one name for its mounts. So each machine here
has not only a network of its own, but also mounts: the same paths lead to its own folders.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support import netns
from tests.support.commands import Commands
from tests.support.forked import Fork
from tests.support.local_cluster import ROOT, eventually
from tests.support.machines import MODULES
from tests.support.netns import Lab

READY_S = 240.0
# How long nodes' certificates are valid: they are renewed while others read and write.
LIFE_S = 60
# System folders in which GlusterFS keeps something.
FOLDERS = ("/var/lib/glusterd", "/var/log/glusterfs", "/usr/lib/ssl", "/etc/ssl")
MAKE_MOUNTS = """
for folder in "$@"; do mount --bind "$MACHINE$folder" "$folder"; done
mount --bind "$MACHINE/root" "$SKEP_ROOT"
mount -t tmpfs tmpfs /run
mkdir /run/gluster /run/tmp
# GlusterFS writes to /tmp by the same names on all machines. The tests and Skep may be there, too.
mount --rbind /tmp /run/tmp
mount -t tmpfs tmpfs /tmp
for folder in "$(dirname "$MACHINE")" "$REPOSITORY"; do
    case $folder in /tmp/*)
        mkdir -p "$folder"
        mount --rbind "/run$folder" "$folder"
    esac
done
# Tasks' mount points are made there.
mount -t tmpfs tmpfs /srv
# GlusterFS asks for the names of addresses, and waits long for a server that doesn't answer.
echo "127.0.0.1 localhost" > /run/hosts
for number in 1 2 3 4 5 6 7 8 9; do echo "10.200.0.$number n$number" >> /run/hosts; done
mount --bind /run/hosts /etc/hosts
# Before its first start, GlusterFS runs this program 20 times, for copies elsewhere: 13 s.
printf '#!/bin/sh\\necho gsyncd' > /run/gsyncd
chmod +x /run/gsyncd
for program in /usr/lib/*/glusterfs/gsyncd; do mount --bind /run/gsyncd "$program"; done
# A peer that is cut off is noticed after half a minute otherwise.
sed 's/keepalive-time .*/keepalive-time 1/
s/keepalive-interval .*/keepalive-interval 1\\n option transport.socket.keepalive-count 3/' \\
    /etc/glusterfs/glusterd.vol > /run/glusterd.vol
mount --bind /run/glusterd.vol /etc/glusterfs/glusterd.vol
echo ready
exec sleep infinity
"""


def why_not() -> str:
    """Why there can be no such machines here; "" if there can."""
    if reason := netns.why_not():
        return reason
    if shutil.which("glusterd") is None:
        return "GlusterFS is missing: apt-get install glusterfs-server"
    return "" if Path("/dev/fuse").exists() else "there is no /dev/fuse"


class StoringMachine(Commands):
    """One machine, whose files are in `folder`. `root` is the same path on all."""

    def __init__(self, lab: Lab, name: str, folder: Path, root: Path) -> None:
        self.name = name
        self.address = lab.address(name)
        self.folder = folder
        self.root = root
        self._lab = lab
        self.programs: dict[str, Fork] = {}
        for each in FOLDERS:
            (folder / each[1:]).parent.mkdir(parents=True, exist_ok=True)
            if each.endswith("/ssl"):
                shutil.copytree(each, folder / each[1:], symlinks=True)
            else:
                (folder / each[1:]).mkdir()
        (folder / "root").mkdir()
        environ = {
            **os.environ,
            "MACHINE": str(folder),
            "REPOSITORY": str(ROOT),
            "SKEP_ROOT": str(root),
            "SKEP_HOME": f"{root}/home",
            "SKEP_CONFIG": f"{root}/contexts.json",
            "NO_COLOR": "1",
        }
        command = ("unshare", "--mount", "--propagation", "private", "sh", "-ec", MAKE_MOUNTS, "sh")
        self._holder = subprocess.Popen(
            ("nsenter", f"--net={lab.path(name)}", *command, *FOLDERS),
            env=environ,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == "ready\n"
        target = f"--target={self._holder.pid}"
        super().__init__(environ, ("nsenter", target, "--mount", "--net", "--"))

    def start(self, *programs: str) -> None:
        """Start programs of Skep. Agents get no netproxy."""
        for program in programs:
            module = (sys.executable, "-P", "-m", MODULES[program])
            config = f"{self.root}/etc/skep/{program}.json"
            if program == "agent":
                self._leave_out_netproxy(config)
            with (self.folder / f"{program}.log").open("ab") as log:
                command = [*self._prefix, *module, "--config", config]
                self.programs[program] = Fork(command, self.environ, detached_to=log)

    def _leave_out_netproxy(self, config: str) -> None:
        file = self.folder / "root" / Path(config).relative_to(self.root)
        file.write_text(json.dumps({**json.loads(file.read_text()), "netproxy": "", "plane": ""}))

    def execute(self, *command: str, within_s: float = 60.0) -> str:
        """The output of a command on this machine."""
        done = subprocess.run(
            [*self._prefix, *command],
            env=self.environ,
            capture_output=True,
            text=True,
            timeout=within_s,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def finds(self, pattern: str) -> bool:
        """Whether there is such a file on this machine."""
        return bool(self.execute("sh", "-c", f"ls -d {pattern} 2>/dev/null || true"))

    @property
    def brick(self) -> Path:
        """Its copy of all volumes."""
        return self.folder / "root/var/lib/skep-agent/storage/brick/files/volumes"

    def pids(self) -> list[int]:
        """All of its processes but the one that holds its mounts."""
        name = self._lab.path(self.name).name
        found = subprocess.run(
            ("ip", "netns", "pids", name), capture_output=True, text=True, check=False
        ).stdout
        return [int(pid) for pid in found.split() if int(pid) != self._holder.pid]

    def find_pid(self, name: str) -> int:
        """The oldest of its processes with this name."""
        for pid in sorted(self.pids()):
            with contextlib.suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text() == f"{name}\n":
                    return pid
        raise AssertionError(f"no {name} runs on {self.name}")

    def set_lost_nodes(self) -> None:
        """Cut it off, and kill all that runs there."""
        self._lab.cut(self.name)
        self.kill()

    def kill(self) -> None:
        """Kill all that runs there."""
        while pids := self.pids():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            for pid in pids:
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, 0)

    def end(self) -> None:
        """End it for good."""
        self.kill()
        self._holder.kill()
        self._holder.communicate()


@contextlib.contextmanager
def storing_machines(folder: Path, count: int) -> Iterator[tuple[StoringMachine, ...]]:
    """A number of machines, "n1" and so on."""
    root = folder / "root"
    root.mkdir()
    with netns.lab(count) as lab:
        made = []
        try:
            for name in lab.nodes:
                made.append(StoringMachine(lab, name, folder / name, root))
            yield tuple(made)
        finally:
            for machine in made:
                machine.end()


# One process, since starting the command takes longer than what it asks for.
WAIT = """
import sys, time
from skep.client import ClientError, sync
address, identity, is_whole, *wanted = sys.argv[1:]
with sync.connect([address + ":7410"], identity=identity) as cluster:
    while True:
        try:
            view = cluster.volumes.shared()
            names = {node.id: node.name for node in cluster.nodes.list()}
            stored = [names.get(brick.node_id) for brick in view.pool.bricks]
            is_applied = view.pool.applied == view.pool.serial
            if stored == wanted and is_applied and not (is_whole and view.problems):
                break
        except ClientError:
            pass
        time.sleep(0.5)
"""


def wait_stored(first: StoringMachine, *on: str, is_whole: bool = True) -> None:
    """Wait until these nodes have copies, which lack nothing if `is_whole`."""
    identity = f"{first.root}/var/lib/skep-manager/identity"
    program = (
        sys.executable,
        "-c",
        WAIT,
        first.address,
        identity,
        "whole" if is_whole else "",
        *on,
    )
    first.execute(*program, within_s=READY_S)


@contextlib.contextmanager
def storing_cluster(folder: Path, count: int) -> Iterator[tuple[StoringMachine, ...]]:
    """A cluster of such machines, of which the first is the manager. The storage begins with one
    copy and gets another when the third node joins. A lost node is replaced after a second. There
    are no netproxies, so that tasks have to be on their node's network."""
    with storing_machines(folder, count) as machines:
        first, *others = machines
        life = ("--cert-expiry", f"{LIFE_S}s")
        first.skep("init", "--name", first.name, "--advertise-addr", first.address, *life)
        first.start("manager", "agent")

        def begins() -> bool:
            return first.run("storage", "enable").returncode == 0

        eventually(begins, READY_S, "the first node stores")
        token = first.skep("join-token", "worker", "-q").strip()

        def join(machine: StoringMachine) -> None:
            own = ("--name", machine.name, "--advertise-addr", machine.address)
            machine.skep("join", *own, token, first.address)
            machine.start("agent")

        # The first three are to store.
        with ThreadPoolExecutor() as pool:
            list(pool.map(join, others[:2]))
        for machine in others[2:]:
            join(machine)
        # A single copy is a problem.
        wait_stored(first, *(machine.name for machine in machines[:3]), is_whole=count > 1)
        # Not before: on a busy machine, a node that joins may look lost for a while.
        first.skep("storage", "enable", "--replace-after", "1s")
        yield machines
