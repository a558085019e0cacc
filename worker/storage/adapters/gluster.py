"""Manages GlusterFS on this machine: the node's brick, changes to the replica set, and the mount.

The GlusterFS processes outlive the agent, because tasks need the mount. The desired state comes
from the managers, and is persisted so that the node can start without them.

The processes are sandboxed unless the admin has opted out. If the admin opts in again, they keep
running unconfined until the machine restarts, because only the admin knows when it is safe to
interrupt a replica.

The brick may contain symlinks created by other nodes.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import socket
import stat
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

import msgspec

from skep.domain.address import GLUSTER_PORT
from skep.domain.base import NodeId
from skep.domain.rows.pool import COPIES, StorageDirective, StorageReport
from skep.errors import Retryable
from skep.runtime import diskwork, quarantine
from skep.runtime.backoff import next_delay
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.runtime.diskwork import open_fd
from skep.worker.storage.adapters.confined import (
    CLIENT,
    CLIENT_UID,
    DAEMON,
    ConfinedGluster,
    GlusterKeys,
    move_state,
    remove_keys,
    write_keys,
)
from skep.worker.storage.adapters.directories import VOLUMES, delete, read_mounts
from skep.worker.storage.core import gluster

log = logging.getLogger(__name__)

# Key directories: Debian 12's GlusterFS uses the first, and all other builds use the second.
KEYS = (Path("/usr/lib/ssl"), Path("/etc/ssl"))
STATE = Path("/var/lib/glusterd")
NOT_INSTALLED = "GlusterFS is not installed; run 'apt-get install glusterfs-server'"
MOUNTS = Path("/run/skep-shared")
PID_FILE = Path("/run/glusterd.pid")
BRICKS = Path("/run/gluster/vols")
SYSTEMD = Path("/run/systemd/system")
# A change waits for all storage nodes, one of which may be down.
COMMAND_DEADLINE_S = 150.0
# A peer that is up accepts connections immediately.
PEER_CONNECT_TIMEOUT_S = 2.0
MOUNT_DEADLINE_S = 10.0
NOT_MOUNTED = "cannot mount GlusterFS; see /var/log/glusterfs"
OPTED_OUT = "confine_storage is false in its agent.json"
NEEDS_RESTART = "it was started unconfined; restart the machine"
CANNOT_RESTART = "it was started unconfined and would fail to restart"
PERIOD_S = 0.1
INITIAL_HEAL_DELAY_S, MAX_HEAL_DELAY_S = 4.0, 60.0
# Margin for file timestamps, which have the resolution of a kernel tick.
CLOCK_STEP_S = 0.1
# A change needs a dozen commands at most.
COMMANDS_LIMIT = 40

# GlusterFS heals only the files listed in this index.
_INDEX = ".glusterfs/indices/xattrop"
# Checking more entries would be slow and would not change the result.
CHECKED_LIMIT = 2000
# Flags a replica that has moved to another node and has not been marked for healing yet.
_CHANGED = "-"


class ReconcileResult(NamedTuple):
    """The result of one reconciliation of the storage."""

    report: StorageReport | None
    """The node's report on its replica, if it has one."""
    problem: str = ""
    """The reason shared volumes are unusable, or ""."""
    is_remounted: bool = False
    """Whether the volume was just mounted."""
    unconfined_reason: str = ""
    """The reason GlusterFS is not sandboxed, or ""."""


def find_glusterd() -> str:
    """Return the path of glusterd, or "" if it is not installed."""
    return shutil.which("glusterd", path=f"{os.environ.get('PATH', '')}:/usr/sbin") or ""


class Gluster:
    """Controller of GlusterFS on this node. All methods block.

    Args:
        node_id: ID of this node.
        directory: The agent's storage directory.
        mount: Mount point for the shared volumes.
        identity: Directory that holds the node's certificates.
        confined: The sandboxed processes. If None, GlusterFS runs as a host service.
    """

    def __init__(
        self,
        node_id: NodeId,
        directory: Path,
        mount: Path,
        identity: Path,
        confined: ConfinedGluster | None = None,
    ) -> None:
        self._confines = confined is not None
        # A previous agent may have started confined processes regardless of the current setting.
        self._confined = confined or ConfinedGluster(directory)
        self.keys = GlusterKeys(identity, self._confined.keys, CLIENT_UID)
        self._is_service_disabled = False
        self._node_id = node_id
        self._directory = directory
        self._mount = mount
        self._identity = identity
        self._applied = 0
        self._applied_inputs: tuple[object, ...] = ()
        self._rules = ""
        self._last_error = ""
        self._heal_delay_s = INITIAL_HEAL_DELAY_S
        self._heal_at = 0.0

    @property
    def program(self) -> str:
        """The path of glusterd, or "" if it is not installed."""
        return find_glusterd()

    @property
    def needs_own_keys(self) -> bool:
        """Whether GlusterFS needs a dedicated key, because it runs or will run in a sandbox."""
        return bool(self.program) and (self._confines or self._confined.is_running(CLIENT))

    def load(self) -> StorageDirective | None:
        """Return the last saved directive, or None. The managers resend it in every session."""
        path = self._directory / "pool.json"
        try:
            return msgspec.json.decode(path.read_bytes(), type=StorageDirective)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.DecodeError) as error:
            quarantine.quarantine_path(self._directory, path, error)
            return None

    def save(self, desired: StorageDirective) -> None:
        """Persist the managers' directive."""
        diskwork.replace(self._directory / "pool.json", msgspec.json.encode(desired))

    def reconcile(self, desired: StorageDirective) -> ReconcileResult:
        """Reconcile this node's storage with the desired state.

        Raises Retryable on failure.
        """
        if not self.program:
            return ReconcileResult(None, NOT_INSTALLED)
        self._secure()
        report, problem = None, ""
        try:
            report = self._reconcile_replica(desired)
        except Retryable as error:
            problem = str(error)
        except (LookupError, ValueError, struct.error) as error:
            # Other nodes control GlusterFS's responses and the attributes in the brick.
            problem = f"gluster: invalid data: {error}"
        is_remounted = self._ensure_mounted(desired)
        if problem and not _is_mounted(self._mount):
            raise Retryable(problem)
        if problem and problem != self._last_error:
            log.warning("storage=replicas not updated yet why=%s", problem)
        self._last_error = problem
        if desired.coordinator_id == self._node_id:
            self._create_volumes_directory()
        self._confined.trim_logs()
        return ReconcileResult(
            report, is_remounted=is_remounted, unconfined_reason=self._why_unconfined()
        )

    def _why_unconfined(self) -> str:
        if not self._confines:
            return OPTED_OUT
        if self._has_unconfined_programs():
            error = self._confined.find_sandbox_error()
            return f"{CANNOT_RESTART}: {error}" if error else NEEDS_RESTART
        return ""

    def _has_unconfined_programs(self) -> bool:
        has_client = _is_running(self._directory / "client.pid", str(self._mount))
        return has_client or _has_unconfined_daemon()

    def _check_keys(self) -> None:
        if not self.keys.exist:
            raise Retryable("waiting for the managers to issue a certificate for GlusterFS")

    # ------------------------------------------------------------------------------ replicas

    def _reconcile_replica(self, desired: StorageDirective) -> StorageReport | None:
        """Reconcile this node's replica and, on the coordinator, the replica set.

        Raises Retryable on failure.
        """
        indexes = [n for n, brick in enumerate(desired.bricks) if brick.node_id == self._node_id]
        if not indexes:
            if (self._directory / "brick").exists():
                self._retire()
            return None
        self._serve(desired)
        # This file exists from when replicas are added to a single brick until they have caught up.
        growing = self._directory / "growing"
        inputs = desired.serial, desired.bricks, desired.members, growing.exists()
        if desired.coordinator_id == self._node_id and inputs != self._applied_inputs:
            self._reconfigure(desired, growing)
            self._applied_inputs = inputs
        self._accuse_new_replicas(desired, indexes[0])
        if growing.exists():
            self._finish_growing(growing)
        report = self._build_report(desired, indexes[0])
        self._heal([desired.bricks[index].address for index in report.behind])
        return report

    def _accuse_new_replicas(self, desired: StorageDirective, own_index: int) -> None:
        """Mark new replicas for healing. Raises Retryable on failure.

        Every remaining storage node does this before reporting its status, because any of them
        could fail next.
        """
        node_ids = [brick.node_id for brick in desired.bricks]
        is_applied = desired.serial in (desired.applied, self._applied)
        try:
            replicas = accuse_new_replicas(
                self._directory / "brick",
                self._directory / "copies",
                node_ids,
                own_index,
                is_applied=is_applied,
            )
        except OSError as error:
            raise Retryable(f"cannot mark new replicas as empty: {error}") from error
        if replicas:
            log.info("storage=accused places=%s", replicas)
            self._heal_at = 0.0

    def _secure(self) -> None:
        """Configure GlusterFS to encrypt all traffic and accept only the cluster's nodes.

        Raises Retryable if the machine uses GlusterFS for something else.
        """
        if not _is_mounted(self._mount):
            _check_unused()
        if self._confines:
            self._disable_service()
            if not self._has_unconfined_programs():
                self._remove_node_keys()
                return
        for directory in KEYS:
            if directory.is_dir():
                write_keys(self._identity, directory)
        STATE.mkdir(exist_ok=True)
        secure = STATE / "secure-access"
        if not secure.exists():
            secure.touch()
            # glusterd reads this file only at startup.
            self._stop_daemon()

    def _disable_service(self) -> None:
        """Disable the host's glusterd service.

        The service is also stopped, unless it is serving the cluster's volume.
        """
        if self._is_service_disabled or _list_foreign_volumes():
            return
        if not _has_unconfined_daemon():
            self._stop_daemon()
        elif SYSTEMD.is_dir():
            _run("systemctl", "disable", "glusterd")
        self._is_service_disabled = True

    def _remove_node_keys(self) -> None:
        if any([remove_keys(self._identity, directory) for directory in KEYS]):
            (STATE / "secure-access").unlink(missing_ok=True)

    def _serve(self, desired: StorageDirective) -> None:
        """Ensure that GlusterFS is running and reachable only from this cluster's nodes."""
        _check_unused()
        # Restrict only the ports in use by bricks, because other ports may belong to any process.
        ports = {GLUSTER_PORT, *_brick_ports(), *self._confined.brick_ports()}
        rules = gluster.firewall_rules([member.address for member in desired.members], ports)
        if rules != self._rules:
            _run("nft", "-f", "-", stdin_text=rules)
            self._rules = rules
        (self._directory / "brick").mkdir(parents=True, exist_ok=True, mode=0o700)
        if self._confines:
            if not self._confined.is_running(DAEMON) and not _has_unconfined_daemon():
                self._start_confined_daemon()
            if self._confined.is_running(DAEMON) and not self._confined.is_daemon_listening():
                raise Retryable(
                    f"glusterd is not running; {self._confined.describe_failure(DAEMON)}"
                )
        elif not _is_running(PID_FILE, "glusterd"):
            log.info("glusterd=starting")
            self._confined.stop(DAEMON)
            move_state(self._confined.state, STATE)
            if SYSTEMD.is_dir():
                _run("systemctl", "enable", "--now", "glusterd")
            else:
                _run(self.program, "--pid-file", str(PID_FILE))

    def _start_confined_daemon(self) -> None:
        self._check_keys()
        log.info("glusterd=starting confined=yes")
        self._stop_unconfined_replica()
        move_state(STATE, self._confined.state)
        self._confined.start_daemon(self.program)
        deadline = time.monotonic() + MOUNT_DEADLINE_S
        while not self._confined.is_daemon_listening():
            if not self._confined.is_running(DAEMON) or time.monotonic() > deadline:
                raise Retryable(
                    f"glusterd failed to start; {self._confined.describe_failure(DAEMON)}"
                )
            time.sleep(PERIOD_S)

    def _stop_daemon(self) -> None:
        if SYSTEMD.is_dir():
            _run("systemctl", "disable", "--now", "glusterd")
        elif _is_running(PID_FILE, "glusterd"):
            _terminate(PID_FILE)

    def _retire(self) -> None:
        """Decommission this node's replica after it has been replaced.

        Its data is moved aside and kept until another replica on this node is decommissioned.
        """
        log.info("storage=retiring")
        self._stop_replica()
        for name in ("vols", "peers"):
            shutil.rmtree(STATE / name, ignore_errors=True)
        delete(self._confined.state)
        (self._directory / "copies").unlink(missing_ok=True)
        former = self._directory / "former-brick"
        with contextlib.suppress(OSError):
            delete(former)
        (self._directory / "brick").rename(former)

    def _stop_replica(self) -> None:
        """Stop all processes that serve this node's replica."""
        self._confined.stop(DAEMON)
        self._stop_unconfined_replica()
        _run(
            "nft", "-f", "-", stdin_text="table inet skep-storage\ndelete table inet skep-storage\n"
        )
        self._rules = ""

    def _stop_unconfined_replica(self) -> None:
        self._stop_daemon()
        for name in ("bricks", "shd"):
            for path in (*Path("/run/gluster").rglob("*.pid"), *STATE.glob(f"{name}/**/*.pid")):
                _terminate(path)

    def _gluster(self, *arguments: str, stdin_text: str = "", check: bool = True) -> str:
        """Run `gluster` and return its output.

        The command is sandboxed if the daemon is. Raises Retryable on failure.
        """
        arguments = ("--mode=script", *arguments)
        if not self._confines or _has_unconfined_daemon():
            return _run("gluster", *arguments, stdin_text=stdin_text, check=check)
        code, output, errors = self._confined.run_command(arguments, stdin_text, COMMAND_DEADLINE_S)
        if code and check:
            raise Retryable(f"gluster: {gluster.failure_reason(errors or output)}")
        return output

    def _query_state(self) -> tuple[str, str]:
        """Return the XML output of `volume info` and `peer status`.

        Both run in one invocation, because starting the command takes longer than the queries.
        """
        output = self._gluster("--xml", stdin_text="volume info\npeer status\n", check=False)
        _, *responses = output.split("<?xml")
        if len(responses) != 2:
            raise Retryable(f"gluster: {gluster.failure_reason(output)}")
        volume, peers = responses
        return f"<?xml{volume}", f"<?xml{peers}"

    def _check_replaceable(self, brick: str, connected: Sequence[str]) -> None:
        """Raise Retryable if a brick may have files that other replicas still need.

        The check is repeated here because the managers chose to replace the brick based on reports
        that are several seconds old.
        """
        if not gluster.is_at(brick, connected):
            # While the brick is disconnected, writes require both other replicas, and the heal
            # query would be slow.
            return
        summary = self._gluster("--xml", "volume", "heal", gluster.VOLUME, "info", "summary")
        if reason := gluster.why_not_replace(summary, brick):
            raise Retryable(reason)

    def _reconfigure(self, desired: StorageDirective, growing: Path) -> None:
        """Reconfigure the GlusterFS volume to have the desired replicas."""
        brick_path = str(self._directory / "brick" / "files")
        has_new_peers = False
        for _ in range(COMMANDS_LIMIT):
            info, peers = self._query_state()
            _check_peers(peers)
            command = gluster.next_command(
                desired,
                brick_path,
                gluster.read_volume(info),
                gluster.read_peers(peers),
                is_growing=growing.exists(),
            )
            if not command:
                self._applied = desired.serial
                return
            if command[1] == "probe":
                has_new_peers = True
            elif has_new_peers:
                # A change started immediately after a probe can block on the new peers for minutes.
                raise Retryable("waiting for new GlusterFS peers to connect")
            if command[1] == "add-brick":
                growing.touch()
            if command[1] == "replace-brick":
                self._check_replaceable(command[3], gluster.connected_peers(peers))
            log.info("gluster=%s", " ".join(command))
            self._gluster(*command)
        raise Retryable("GlusterFS configuration did not converge")

    def _finish_growing(self, growing: Path) -> None:
        """Mark files that were written only to the first replica as needing a heal.

        Clients write only to the first replica until they learn of the new replicas, and GlusterFS
        does not track these writes. Raises Retryable until all clients have switched.
        """
        status = self._gluster("--xml", "volume", "status", gluster.VOLUME, "clients")
        if not gluster.have_same_clients(status):
            raise Retryable("not all nodes are writing to the new replicas yet")
        count = _accuse_changed(self._directory / "brick", growing.stat().st_mtime - CLOCK_STEP_S)
        log.info("storage=grown lacking=%d", count)
        growing.unlink()

    def _heal(self, behind: Sequence[str]) -> None:
        """Trigger a heal of the replicas at the addresses in `behind`.

        GlusterFS heals automatically only every ten minutes and when a replica reconnects, and it
        sometimes misses the reconnect.
        """
        now = time.monotonic()
        if not behind:
            self._heal_delay_s, self._heal_at = INITIAL_HEAL_DELAY_S, now + INITIAL_HEAL_DELAY_S
        elif now >= self._heal_at:
            self._heal_at = now + self._heal_delay_s
            self._heal_delay_s = next_delay(self._heal_delay_s, MAX_HEAL_DELAY_S)
            with contextlib.suppress(Retryable):
                _, peers = self._query_state()
                # Healing a disconnected replica would only block changes to the replica set.
                if not set(behind) <= set(gluster.connected_peers(peers)):
                    return
                _check_peers(peers)
                self._gluster("volume", "heal", gluster.VOLUME)

    def _build_report(self, desired: StorageDirective, own_index: int) -> StorageReport:
        """Return a report of the replicas that are missing changes from the local replica."""
        if desired.applied != desired.serial:
            return StorageReport(applied=self._applied)
        other_indexes = [index for index in range(len(desired.bricks)) if index != own_index]
        try:
            behind = find_behind(self._directory / "brick", other_indexes)
        except OSError as error:
            raise Retryable(f"cannot read this node's replica: {error}") from error
        return StorageReport(applied=self._applied, checked=desired.round, behind=behind)

    def stop(self) -> None:
        """Unmount the volume and stop GlusterFS. The agent must not be running.

        The node's replica is preserved for the next agent. Raises Retryable on failure.
        """
        if _is_mounted(self._mount):
            _run("umount", "--lazy", str(self._mount))
        _terminate(self._directory / "client.pid")
        self._confined.stop(CLIENT)
        if (self._directory / "brick").exists():
            self._stop_replica()
        self._remove_node_keys()
        for directory in (self._mount, MOUNTS):
            with contextlib.suppress(OSError):
                directory.rmdir()

    def leave(self) -> None:
        """Stop GlusterFS and decommission the node's replica.

        Call this before deleting the agent's directory. Raises Retryable on failure.
        """
        self.stop()
        if (self._directory / "brick").exists():
            self._retire()

    # ------------------------------------------------------------------------------ mounting

    def _ensure_mounted(self, desired: StorageDirective) -> bool:
        """Mount the volume if necessary, and return whether this call mounted it."""
        pid_file = self._directory / "client.pid"
        is_mounted = _is_mounted(self._mount)
        has_client = self._confined.is_running(CLIENT) or _is_running(pid_file, str(self._mount))
        if is_mounted and has_client:
            return False
        if desired.applied == 0:
            return False
        if is_mounted:
            _run("umount", "--lazy", str(self._mount))
        # Otherwise, local users could use this path to run binaries in any volume with their
        # owners' permissions.
        MOUNTS.mkdir(exist_ok=True)
        MOUNTS.chmod(0o700)
        self._mount.mkdir(parents=True, exist_ok=True)
        log.info("storage=mounting why=%s", "client exited" if is_mounted else "new")
        # Try the local replica first, because it responds even while other nodes are down.
        bricks = sorted(desired.bricks, key=lambda brick: brick.node_id != self._node_id)
        options = (
            *(f"--volfile-server={brick.address}" for brick in bricks),
            f"--volfile-id=/{gluster.VOLUME}",
            *gluster.CLIENT_OPTIONS,
            "--log-level=WARNING",
        )
        self._confined.stop(CLIENT)
        if self._confines:
            self._mount_confined(options, f"{bricks[0].address}:/{gluster.VOLUME}")
        else:
            self._mount_unconfined((*options, f"--pid-file={pid_file}"))
        return True

    def _mount_confined(self, options: Sequence[str], source: str) -> None:
        self._check_keys()
        try:
            self._confined.start_client(options, source, self._mount)
            # This blocks until the client serves the mount or exits.
            _run("stat", "--file-system", str(self._mount))
        except (Retryable, OSError) as error:
            self._confined.stop(CLIENT)
            _run("umount", "--lazy", str(self._mount), check=False)
            hint = error if isinstance(error, OSError) else self._confined.describe_failure(CLIENT)
            raise Retryable(f"cannot mount GlusterFS; {hint}") from None

    def _mount_unconfined(self, options: Sequence[str]) -> None:
        try:
            _run("glusterfs", *options, str(self._mount))
        except Retryable:
            # The client writes the reason only to its log.
            raise Retryable(NOT_MOUNTED) from None
        deadline = time.monotonic() + MOUNT_DEADLINE_S
        while not _is_mounted(self._mount):
            if time.monotonic() > deadline:
                raise Retryable(NOT_MOUNTED)
            time.sleep(PERIOD_S)

    def _create_volumes_directory(self) -> None:
        """Create the `volumes` directory on the mounted file system.

        It is never created in the underlying mount point directory.
        """
        if not _is_mounted(self._mount):
            return
        with open_fd(self._mount, os.O_RDONLY | os.O_DIRECTORY) as mount_fd:
            # The volume may have been unmounted since the check, so verify what the descriptor
            # refers to.
            if os.fstat(mount_fd).st_dev != self._mount.parent.stat().st_dev:
                with contextlib.suppress(FileExistsError):
                    os.mkdir(VOLUMES, 0o700, dir_fd=mount_fd)


def _check_unused() -> None:
    """Raise Retryable if this machine has GlusterFS volumes that Skep does not manage."""
    if foreign := _list_foreign_volumes():
        raise Retryable(
            f"this machine has GlusterFS volumes that Skep does not manage: {', '.join(foreign)}"
        )


def _list_foreign_volumes() -> tuple[str, ...]:
    directory = STATE / "vols"
    return gluster.foreign_volumes(os.listdir(directory) if directory.is_dir() else ())


def _has_unconfined_daemon() -> bool:
    """Return whether the host's glusterd service is running and has the cluster's volume."""
    return _is_running(PID_FILE, "glusterd") and (STATE / "vols" / gluster.VOLUME).exists()


def _is_mounted(directory: Path) -> bool:
    """Return whether `directory` is a mount point.

    The directory itself is not accessed, because that could hang.
    """
    return any(mount.point == str(directory) for mount in read_mounts())


def _check_peers(peers: str) -> None:
    """Raise Retryable if a peer is down but GlusterFS still considers it connected.

    GlusterFS notices within half a minute if the connection is idle. A change started before then
    would wait ten minutes for the peer, and block all other changes.
    """
    for address in gluster.connected_peers(peers):
        try:
            socket.create_connection((address, GLUSTER_PORT), PEER_CONNECT_TIMEOUT_S).close()
        except OSError:
            raise Retryable(f"waiting for GlusterFS to detect that {address} is down") from None


def _pid_of(pid_file: Path) -> int:
    try:
        return int(pid_file.read_text())
    except (OSError, ValueError):
        return 0


def _is_running(pid_file: Path, word: str) -> bool:
    """Return whether the process in `pid_file` is running and has `word` in its command line."""
    pid = _pid_of(pid_file)
    try:
        return pid > 0 and word in Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return False


def _brick_ports() -> Iterator[int]:
    """Yield the ports of the unconfined bricks running on this node."""
    for pid_file in BRICKS.glob("*/*.pid"):
        with contextlib.suppress(OSError):
            line = Path(f"/proc/{_pid_of(pid_file)}/cmdline").read_text()
            if port := gluster.brick_port(line):
                yield port


def _terminate(pid_file: Path) -> None:
    """Terminate a GlusterFS process and wait for it to exit."""
    pid = _pid_of(pid_file)
    if not _is_running(pid_file, "gluster"):
        return
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, 15)
    deadline = time.monotonic() + MOUNT_DEADLINE_S
    while _is_running(pid_file, "gluster") and time.monotonic() < deadline:
        time.sleep(PERIOD_S)


def _run(*command: str, stdin_text: str = "", check: bool = True) -> str:
    """Run a command and return its output. Raises Retryable with the reason if it fails."""
    environ = {**os.environ, "PATH": f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"}
    # Use files instead of pipes, which daemons would keep open.
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        try:
            result = subprocess.run(
                command,
                input=stdin_text,
                stdout=output,
                stderr=errors,
                text=True,
                timeout=COMMAND_DEADLINE_S,
                env=environ,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise Retryable(f"{command[0]}: {error}") from error
        output.seek(0)
        errors.seek(0)
        stdout = output.read()
        if result.returncode and check:
            raise Retryable(f"{command[0]}: {gluster.failure_reason(errors.read() or stdout)}")
        return stdout


def find_behind(brick: Path, replicas: Sequence[int]) -> tuple[int, ...]:
    """Return the indexes of the `replicas` that are missing changes from the local replica.

    Blocks, and raises OSError if the brick cannot be read.
    """
    handles = brick / "files/.glusterfs"
    behind: set[int] = set()
    seen: set[str] = set()
    # Healing a directory marks its entries as pending before it clears the directory's own mark, so
    # a single listing can miss both.
    while not behind and len(seen) < CHECKED_LIMIT:
        listed = os.listdir(brick / "files" / _INDEX)
        names = [name for name in listed if not name.startswith("xattrop") and name not in seen]
        if not names:
            break
        seen.update(names)
        for name in names[:CHECKED_LIMIT]:
            for replica in replicas:
                # The file may have been deleted, or may not have the attribute.
                with contextlib.suppress(OSError):
                    path = handles / name[:2] / name[2:4] / name
                    if gluster.is_behind(os.getxattr(path, gluster.ACCUSATION.format(replica))):
                        behind.add(replica)
    return tuple(sorted(behind))


def accuse_new_replicas(
    brick: Path, record: Path, node_ids: Sequence[str], own_index: int, *, is_applied: bool
) -> list[int]:
    """Mark new replicas as needing a heal of the root directory, and return their indexes.

    GlusterFS normally does this through a mount, which it cannot create in its sandbox. Nothing is
    marked until the change has been applied, because a heal of the former replica would clear the
    mark. Nothing is marked if the local replica is itself new. Blocks, and raises OSError on
    failure.

    Args:
        brick: Directory of this node's brick.
        record: File that stores the previous replicas.
        node_ids: Nodes of the desired replicas.
        own_index: Index of this node in `node_ids`.
        is_applied: Whether the change has been applied to the volume.
    """
    try:
        previous = record.read_text().split()
    except FileNotFoundError:
        previous = []
    entries = [
        node_id if node_id in previous[replica : replica + 1] else _CHANGED
        for replica, node_id in enumerate(node_ids)
    ]
    replicas = []
    if is_applied and entries[own_index] != _CHANGED and os.path.lexists(brick / "files" / VOLUMES):
        replicas = [replica for replica, node_id in enumerate(entries) if node_id == _CHANGED]
    if replicas:
        with open_beneath(brick, "files") as files, open_beneath(files, _INDEX) as index:
            _add_accusations(index, files, replicas, gluster.accuse_of_all_names)
            diskwork.sync_directory(Path(files))
            diskwork.sync_directory(Path(index))
    if (current := list(node_ids) if is_applied else entries) != previous:
        diskwork.replace(record, " ".join(current).encode())
    return replicas


def _accuse_changed(brick: Path, since_s: float) -> int:
    """Mark all files changed since wall-clock time `since_s` for healing on the other replicas.

    Returns the number of files and directories marked. Blocks, and raises OSError on failure.
    """
    count = 0
    with open_beneath(brick, "files") as files, open_beneath(files, _INDEX) as index:
        if os.stat(files).st_ctime >= since_s:
            _accuse(index, files)
            count += 1
        for entry in walk_beneath(files, lambda path: path == ".glusterfs"):
            if entry.status.st_ctime >= since_s:
                # It may have been deleted concurrently.
                with contextlib.suppress(FileNotFoundError):
                    _accuse(index, f"/proc/self/fd/{entry.parent_fd}/{entry.name}")
                    count += 1
    return count


def _accuse(index: str, path: str) -> None:
    """Mark a path on the first replica for healing on all other replicas.

    GlusterFS marks pending changes in the same way.
    """
    is_directory = stat.S_ISDIR(os.lstat(path).st_mode)
    _add_accusations(
        index, path, range(1, COPIES), partial(gluster.accuse, is_directory=is_directory)
    )


def _add_accusations(
    index: str, path: str, replicas: Iterable[int], increase: Callable[[bytes], bytes]
) -> None:
    for replica in replicas:
        name, counts = gluster.ACCUSATION.format(replica), b""
        with contextlib.suppress(OSError):
            counts = os.getxattr(path, name, follow_symlinks=False)
        os.setxattr(path, name, increase(counts), follow_symlinks=False)
    gfid = UUID(bytes=os.getxattr(path, "trusted.gfid", follow_symlinks=False))
    with contextlib.suppress(FileExistsError):
        os.mknod(f"{index}/{gfid}")
