"""Machines made of namespaces, each with its own Docker engine, files, processes and network.

They run Skep from a source tree with its real paths, so `skep init` and `skep join` do what they do
on a server without systemd. Each sees the host's files through a private overlay, and only /tmp,
the source tree and /mnt/shared are common to all of them. /mnt/shared stays writable for a machine
that is disconnected, like a file server on a separate network.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from tests.support import netns
from tests.support.booted import BootedSystem, remove_cgroups
from tests.support.local_cluster import ROOT, eventually
from tests.support.machines import MODULES

T = TypeVar("T")

# Ten times what a boot or a command takes on an idle machine.
DEADLINE_S = 300.0
PACKAGES = ("skep", "manager", "netproxy", "worker")
_BOOT = """
cd "$1"
mkdir -p upper work root lib srv/home
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" root
mkdir -p root/mnt/shared root/etc/docker
mount --bind lib root/var/lib
mount --bind srv root/srv
mount --bind ../shared root/mnt/shared
for directory in /proc /sys /dev $4 "${1%/*}" "$PYTHONPATH"; do
    mkdir -p "root$directory"
    mount --rbind "$directory" "root$directory"
done
cd root
pivot_root . .
umount --lazy .
cd "$1"
mount -t tmpfs tmpfs /run
mount --make-rshared /
hostname "$2"
[ -e daemon.json ] && mv daemon.json /etc/docker/
eval "$3"
dockerd >>"../$2.dockerd.log" 2>&1 &
echo booted
exec docker-init -- sleep infinity
"""
_MOUNT_DISK = 'mount -o loop "$1.img" "$1"'
_NEW_BOOT_ID = """
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
"""
# From linux/ext4.h. With this flag, the file system stops without writing its data or its journal.
_FS_IOC_SHUTDOWN, _NO_LOG_FLUSH = 0x8004587D, 2


class DockerMachine:
    """A machine with its own Docker engine and root file system. `install` boots it first."""

    _BOOT = _BOOT
    _COMMON_DIRECTORY = "/tmp"
    _AGENT_SETTINGS: Mapping[str, str] = {"shared_dir": "/mnt/shared"}

    def __init__(self, lab: netns.Lab, name: str, directory: Path) -> None:
        self.name = name
        self.address = lab.address(name)
        self.node_ids: set[str] = set()
        self.enter_network = ("nsenter", f"--net={lab.path(name)}")
        """A command prefix that selects the machine's network, which outlives its power."""
        self._lab = lab
        self._disk = directory / name
        self._system: BootedSystem
        self._is_on = False
        self._source = ROOT

    def install(self, images: bytes = b"") -> None:
        """Boot with an empty disk, and load an archive of images into Docker."""
        self.power_off()
        shutil.rmtree(self._disk, ignore_errors=True)
        (self._disk / "srv/pg").mkdir(parents=True)
        config = {
            "live-restore": True,
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "cgroup-parent": f"/{self._lab.name}",
        }
        (self._disk / "daemon.json").write_text(json.dumps(config))
        self._format_disk()
        self.boot()
        if images:
            self.execute("docker", "load", stdin=images)

    def _format_disk(self) -> None:
        """Do nothing, because the disk is a directory of the host."""

    def replace_disk(self) -> None:
        """Copy all files to a new disk, while the machine is off."""
        assert not self._is_on, self.name
        old = self._disk.rename(self._disk.with_suffix(".old"))
        subprocess.run(("rsync", "-aHAX", "--numeric-ids", f"{old}/", self._disk), check=True)
        shutil.rmtree(old)

    def boot(self, mounts: str = "") -> None:
        """Run the script `mounts`, and start Docker and any configured Skep daemons."""
        self.reconnect()
        arguments = (self._disk, self.name, mounts, self._COMMON_DIRECTORY)
        script = ("sh", "-ec", self._BOOT, "sh", *arguments)
        self._system = BootedSystem(self._lab.path(self.name), script, self._environ())
        self._is_on = True
        self._mount_source()
        self._wait_for_docker()
        self.start_skep()

    def use_source(self, source: Path) -> None:
        """Run another source tree from now on. It must be `ROOT`, or in the machines' directory.

        It is mounted over the current one, because Skep's helper processes ignore $PYTHONPATH.
        """
        if self._is_on and self._source != ROOT:
            self.execute("umount", "--lazy", *(f"{ROOT}/{name}" for name in PACKAGES))
        self._source = source
        self._mount_source()

    def _mount_source(self) -> None:
        if self._is_on and self._source != ROOT:
            for name in PACKAGES:
                self.execute("mount", "--bind", f"{self._source}/{name}", f"{ROOT}/{name}")

    def stop_docker(self) -> None:
        """Stop dockerd. Its containers keep running, because of `live-restore`."""
        self._stop_daemon("/run/docker.pid")

    def start_docker(self) -> None:
        """Start dockerd again."""
        log = self._disk.with_name(f"{self.name}.dockerd.log")
        self.execute("sh", "-c", f"setsid dockerd >>{log} 2>&1 &")
        self._wait_for_docker()

    def _wait_for_docker(self) -> None:
        eventually(lambda: self.run("docker", "version").returncode == 0, DEADLINE_S, "dockerd")

    def _stop_daemon(self, pid_file: str, signal_name: str = "TERM") -> None:
        pid = self.path(pid_file).read_text().strip()
        self.execute("kill", f"-{signal_name}", pid)
        self.execute("tail", f"--pid={pid}", "--sleep-interval=0.1", "-f", "/dev/null")
        self.path(pid_file).unlink(missing_ok=True)

    def power_off(self) -> None:
        """Kill all processes at once, silently. Written data survives, even if it is unsynced."""
        if self._is_on:
            self.disconnect()
            self._system.kill()
            self._is_on = False
            # The kernel outlives the machine, but a real machine would boot without its cgroups.
            remove_cgroups([f"skep/{node_id}" for node_id in self.node_ids])

    def disconnect(self) -> None:
        """Unplug the network. Everything keeps running."""
        self._lab.cut(self.name)

    def reconnect(self) -> None:
        """Plug the network in again."""
        self._lab.cut(self.name, is_cut=False)

    @contextlib.contextmanager
    def isolate(self, peers: Sequence[DockerMachine]) -> Iterator[None]:
        """Drop all packets to and from some machines during the block. Others still reach it."""
        self._lab.partition(self.name, [peer.name for peer in peers])
        try:
            yield
        finally:
            self._lab.heal()

    def start_skep(self, *programs: str) -> None:
        """Start daemons, by default all that `skep init` or `skep join` has configured."""
        for program in programs or MODULES:
            config = self.path(f"/etc/skep/{program}.json")
            if not config.exists():
                continue
            if program == "agent":
                settings = json.loads(config.read_text())
                if self._AGENT_SETTINGS:
                    config.write_text(json.dumps({**settings, **self._AGENT_SETTINGS}))
                self.node_ids.add(settings["node_id"])
            log = self._disk.with_name(f"{self.name}.{program}.log")
            module = MODULES[program]
            command = f"{sys.executable} -P -m {module} --config /etc/skep/{program}.json"
            self.execute("sh", "-c", f"setsid {command} >>{log} 2>&1 & echo $! >/run/{program}.pid")

    def stop_skep(self) -> None:
        """Stop the Skep daemons as systemd does, leaving tasks running."""
        for program in reversed(MODULES):
            if self.path(f"/run/{program}.pid").exists():
                self._stop_daemon(f"/run/{program}.pid")

    def kill_daemon(self, program: str) -> None:
        """Send SIGKILL to one Skep daemon, and wait until it has exited."""
        self._stop_daemon(f"/run/{program}.pid", "KILL")

    def disk_path(self, path: str) -> Path:
        """Return the host path of a file in /var/lib or /srv, even while the machine is off."""
        return self._disk / path.removeprefix("/var").removeprefix("/")

    def path(self, path: str) -> Path:
        """Return the host path of a file on this machine."""
        return self._system.path(path)

    def has_process(self, pid: int) -> bool:
        """Return whether a process runs on this machine or in one of its containers."""
        while pid not in (0, self._system.init_pid):
            pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        return pid != 0

    def run(self, *command: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a command on this machine, with stderr merged into stdout."""
        return subprocess.run(
            (*self._system.enter, *command),
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=self._environ(),
            timeout=2 * DEADLINE_S,
            check=False,
        )

    def call(self, work: Callable[..., T], *args: Any) -> T:
        """Call a function in this machine's network namespace."""
        return self._lab.run(self.name, work, *args)

    def execute(self, *command: str, stdin: bytes = b"") -> None:
        """Run a command that must succeed."""
        result = self.run(*command, stdin=stdin)
        assert result.returncode == 0, f"{self.name}: {' '.join(command)}: {result.stdout.decode()}"

    def _environ(self) -> dict[str, str]:
        return {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/srv/home",
            "PYTHONPATH": str(ROOT),
            "NO_COLOR": "1",
            "PYTHONUNBUFFERED": "1",
        }


class VolatileMachine(DockerMachine):
    """A machine that loses its unsynced writes and its network state with its power.

    Its disk is ext4 on a loop device, which only the machine mounts, so `disk_path` and
    `replace_disk` do not apply. It has a private /tmp and no external shared storage, and can
    therefore run GlusterFS.
    """

    _BOOT = _MOUNT_DISK + _BOOT.replace('eval "$3"', _NEW_BOOT_ID + 'eval "$3"')
    _COMMON_DIRECTORY = ""
    _AGENT_SETTINGS: Mapping[str, str] = {}

    def _format_disk(self) -> None:
        image = self._disk.with_suffix(".img")
        image.unlink(missing_ok=True)
        mkfs = ("mkfs.ext4", "-q", "-E", "lazy_journal_init=1", "-d", self._disk, image, "8G")
        subprocess.run(mkfs, check=True, stdout=subprocess.DEVNULL)

    def disconnect(self) -> None:
        """Drop all packets. The link stays up, so the machine gets no hint."""
        self._lab.detach(self.name)

    def reconnect(self) -> None:
        """Pass packets again."""
        self._lab.detach(self.name, is_detached=False)

    def power_off(self) -> None:
        """Drop all packets, discard everything that has not reached the disk, and kill."""
        if not self._is_on:
            return
        self.disconnect()
        # After an interrupt, the machine may be gone already.
        with contextlib.suppress(FileNotFoundError):
            descriptor = os.open(self.path("/var/lib"), os.O_RDONLY)
            try:
                fcntl.ioctl(descriptor, _FS_IOC_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
            finally:
                os.close(descriptor)
        super().power_off()
        self._lab.reset(self.name)
        # The next boot would otherwise get the file system that was shut down, with its cache.
        losetup = ("losetup", "--associated", self._disk.with_suffix(".img"))
        eventually(lambda: not subprocess.check_output(losetup), DEADLINE_S, "the disk is released")


@contextlib.contextmanager
def create_machines(
    directory: Path,
    count: int,
    network: str = netns.PRIVATE,
    kind: type[DockerMachine] = DockerMachine,
) -> Iterator[list[DockerMachine]]:
    """Provide machines n1, n2 and so on, not yet installed. Their logs stay in `directory`."""
    (directory / "shared/volumes").mkdir(parents=True, mode=0o700)
    with netns.lab(count, network=network) as lab:
        machines = [kind(lab, name, directory) for name in lab.nodes]
        try:
            yield machines
        finally:
            for machine in machines:
                machine.power_off()
                shutil.rmtree(directory / machine.name, ignore_errors=True)
                (directory / f"{machine.name}.img").unlink(missing_ok=True)
            remove_cgroups([lab.name])
