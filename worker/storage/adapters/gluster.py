"""Runs Gluster on this machine: the node's copy, changes of all copies, and the mount.

Its programs outlive the agent, since tasks need the mount. What it should do comes from the
managers, and is kept for a start without them.

They are confined, unless the admin has opted out. Those that release 0.2.0 has started keep running
unconfined until the machine restarts, since only the admin knows when a copy may be interrupted.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from xml.etree.ElementTree import ParseError

import msgspec

from skep.domain.address import GLUSTER_PORT
from skep.domain.base import NodeId
from skep.domain.rows.pool import StorageDirective, StorageReport
from skep.errors import Retryable
from skep.runtime import quarantine
from skep.runtime.backoff import next_delay
from skep.worker.storage.adapters.brick import accuse_changed, accuse_new_copies, find_behind
from skep.worker.storage.adapters.confined import CLIENT, CLIENT_UID, DAEMON, Confined, move_state
from skep.worker.storage.adapters.folders import VOLUMES, delete
from skep.worker.storage.adapters.keys import OwnKeys, remove_keys, write_keys
from skep.worker.storage.core import gluster

log = logging.getLogger(__name__)

# Where that of Debian 12 looks for them, and where all others do.
KEYS = (Path("/usr/lib/ssl"), Path("/etc/ssl"))
STATE = Path("/var/lib/glusterd")
MOUNTS = Path("/run/skep-shared")
PID_FILE = Path("/run/glusterd.pid")
BRICKS = Path("/run/gluster/vols")
SYSTEMD = Path("/run/systemd/system")
# A change waits for all storing nodes, one of which may be away.
COMMAND_DEADLINE_S = 150.0
# Others answer there at once, unless they are away.
ANSWER_S = 2.0
MOUNT_DEADLINE_S = 10.0
NOT_MOUNTED = "GlusterFS can't be mounted; see /var/log/glusterfs"
OPTED_OUT = "confine_storage is false in its agent.json"
NEEDS_RESTART = "it was started unconfined; restart the machine"
CANNOT_RESTART = "it was started unconfined, and would not start again"
OLD_MANAGERS = "it has the node's key until all managers are upgraded"
PERIOD_S = 0.1
FIRST_HEAL_S, LONGEST_HEAL_S = 4.0, 60.0
# File systems keep the time of the kernel's last tick.
CLOCK_STEP_S = 0.1
# A change needs a dozen commands at most.
COMMANDS_LIMIT = 40


class Outcome(NamedTuple):
    """How a look at the storage went: the node's report about its copy, if it has one; why shared
    volumes can't be used, or ""; whether they were mounted anew; and why GlusterFS is not confined,
    or ""."""

    report: StorageReport | None
    why: str = ""
    is_remounted: bool = False
    why_unconfined: str = ""


class Gluster:
    """See the module. Methods block. `folder` is the agent's, `mount` where volumes are to be, and
    `identity` the folder with the node's certificates. Without `confined`, programs are started as
    services of the machine."""

    def __init__(
        self,
        node_id: NodeId,
        folder: Path,
        mount: Path,
        identity: Path,
        confined: Confined | None = None,
    ) -> None:
        self._confines = confined is not None
        # An earlier agent may have started confined programs in any case.
        self._confined = confined or Confined(folder)
        self.keys = OwnKeys(identity, self._confined.keys, CLIENT_UID)
        self._is_service_disabled = False
        self._node_id = node_id
        self._folder = folder
        self._mount = mount
        self._identity = identity
        self._applied = 0
        self._done: tuple[object, ...] = ()
        self._rules = ""
        self._trouble = ""
        self._heal_pause_s = FIRST_HEAL_S
        self._heal_at = 0.0

    @property
    def program(self) -> str:
        """The program that stores, if it is installed."""
        return shutil.which("glusterd", path=f"{os.environ.get('PATH', '')}:/usr/sbin") or ""

    @property
    def needs_own_keys(self) -> bool:
        """Whether confined programs run here, or will."""
        return bool(self.program) and (self._confines or self._confined.is_running(CLIENT))

    def load(self) -> StorageDirective | None:
        """The managers' last directive, if it is known. They send it again in each session."""
        path = self._folder / "pool.json"
        try:
            return msgspec.json.decode(path.read_bytes(), type=StorageDirective)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.DecodeError) as error:
            quarantine.set_aside(self._folder, path, error)
            return None

    def save(self, wanted: StorageDirective) -> None:
        """Keep what the managers want."""
        self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        new = self._folder / "pool.json.new"
        new.write_bytes(msgspec.json.encode(wanted))
        new.rename(self._folder / "pool.json")

    def keep(self, wanted: StorageDirective) -> Outcome:
        """Bring this node's part of the storage nearer to what is wanted. Raises Retryable."""
        if not self.program:
            return Outcome(None, "GlusterFS isn't installed: apt-get install glusterfs-server")
        # The directive may have been saved by, or come from, release 0.2.0.
        if (validated := wanted.without_invalid_addresses()) is None:
            return Outcome(None, "no storage node has a valid address")
        wanted = validated
        self._secure()
        report, trouble = None, ""
        try:
            report = self._keep_copy(wanted)
        except Retryable as error:
            trouble = str(error)
        except (ParseError, LookupError, ValueError, struct.error) as error:
            # Other nodes control its responses and the attributes in its copy.
            trouble = f"gluster: its data is invalid: {error}"
        is_remounted = self._keep_mounted(wanted)
        if trouble and not _is_mounted(self._mount):
            raise Retryable(trouble)
        if trouble and trouble != self._trouble:
            log.warning("storage=copies not changed yet why=%s", trouble)
        self._trouble = trouble
        if wanted.coordinator_id == self._node_id:
            self._make_volumes_folder()
        self._confined.trim_logs()
        return Outcome(report, is_remounted=is_remounted, why_unconfined=self._why_unconfined())

    def _why_unconfined(self) -> str:
        if not self._confines:
            return OPTED_OUT
        if self._has_unconfined_programs():
            error = self._confined.find_sandbox_error()
            return f"{CANNOT_RESTART}: {error}" if error else NEEDS_RESTART
        return OLD_MANAGERS if self.keys.are_nodes else ""

    def _has_unconfined_programs(self) -> bool:
        has_client = _is_running(self._folder / "client.pid", str(self._mount))
        return has_client or _has_unconfined_daemon()

    def _check_keys(self) -> None:
        if not self.keys.exist:
            raise Retryable("GlusterFS has no certificate from the managers yet")

    # ------------------------------------------------------------------------------- storing

    def _keep_copy(self, wanted: StorageDirective) -> StorageReport | None:
        """This node's copy, and as the coordinator those of all. Raises Retryable."""
        places = [n for n, brick in enumerate(wanted.bricks) if brick.node_id == self._node_id]
        if not places:
            if (self._folder / "brick").exists():
                self._retire()
            return None
        self._serve(wanted)
        # Written when a first copy gets others, until they have what it has.
        growing = self._folder / "growing"
        matters = wanted.serial, wanted.bricks, wanted.members, growing.exists()
        if wanted.coordinator_id == self._node_id and matters != self._done:
            self._change(wanted, growing)
            self._done = matters
        self._accuse_new_copies(wanted, places[0])
        if growing.exists():
            self._complete(growing)
        report = self._checked(wanted, places[0])
        self._heal([wanted.bricks[place].address for place in report.behind])
        return report

    def _accuse_new_copies(self, wanted: StorageDirective, own: int) -> None:
        """Have new copies healed. Every surviving node does so before it reports, since any one of
        them may be lost next. Raises Retryable."""
        node_ids = [brick.node_id for brick in wanted.bricks]
        is_applied = wanted.serial in (wanted.applied, self._applied)
        try:
            places = accuse_new_copies(
                self._folder / "brick",
                self._folder / "copies",
                node_ids,
                own,
                is_applied=is_applied,
            )
        except OSError as error:
            raise Retryable(f"new copies can't be marked as empty: {error}") from error
        if places:
            log.info("storage=accused places=%s", places)
            self._heal_at = 0.0

    def _secure(self) -> None:
        """Have Gluster encrypt everything, and accept only the cluster's nodes. Raises Retryable if
        the machine uses it for something else."""
        if not _is_mounted(self._mount):
            _check_unused()
        if self._confines:
            self._disable_service()
            if not self._has_unconfined_programs():
                self._remove_node_keys()
                return
        for folder in KEYS:
            if folder.is_dir():
                write_keys(self._identity, folder)
        STATE.mkdir(exist_ok=True)
        secure = STATE / "secure-access"
        if not secure.exists():
            secure.touch()
            # It reads this file only when it starts.
            self._stop_daemon()

    def _disable_service(self) -> None:
        """Keep the machine's own glusterd from starting again, and stop it unless it stores."""
        if self._is_service_disabled or _list_foreign_volumes():
            return
        if not _has_unconfined_daemon():
            self._stop_daemon()
        elif SYSTEMD.is_dir():
            _run("systemctl", "disable", "glusterd")
        self._is_service_disabled = True

    def _remove_node_keys(self) -> None:
        if any([remove_keys(self._identity, folder) for folder in KEYS]):
            (STATE / "secure-access").unlink(missing_ok=True)

    def _serve(self, wanted: StorageDirective) -> None:
        """Have Gluster run here, for this cluster's nodes alone."""
        _check_unused()
        # Others than those of a copy may be any program's.
        ports = {GLUSTER_PORT, *_copy_ports(), *self._confined.copy_ports()}
        rules = gluster.gateway_rules([each.address for each in wanted.members], ports)
        if rules != self._rules:
            _run("nft", "-f", "-", given=rules)
            self._rules = rules
        (self._folder / "brick").mkdir(parents=True, exist_ok=True, mode=0o700)
        if self._confines:
            if not self._confined.is_running(DAEMON) and not _has_unconfined_daemon():
                self._start_confined_daemon()
            if self._confined.is_running(DAEMON) and not self._confined.is_daemon_listening():
                raise Retryable(
                    f"glusterd isn't running; {self._confined.describe_failure(DAEMON)}"
                )
        elif not _is_running(PID_FILE, "glusterd"):
            log.info("glusterd=starting")
            self._confined.end(DAEMON)
            move_state(self._confined.state, STATE)
            if SYSTEMD.is_dir():
                _run("systemctl", "enable", "--now", "glusterd")
            else:
                _run(self.program, "--pid-file", str(PID_FILE))

    def _start_confined_daemon(self) -> None:
        self._check_keys()
        log.info("glusterd=starting confined=yes")
        self._end_unconfined_copy()
        move_state(STATE, self._confined.state)
        self._confined.start_daemon(self.program)
        ends = time.monotonic() + MOUNT_DEADLINE_S
        while not self._confined.is_daemon_listening():
            if not self._confined.is_running(DAEMON) or time.monotonic() > ends:
                raise Retryable(
                    f"glusterd hasn't started; {self._confined.describe_failure(DAEMON)}"
                )
            time.sleep(PERIOD_S)

    def _stop_daemon(self) -> None:
        if SYSTEMD.is_dir():
            _run("systemctl", "disable", "--now", "glusterd")
        elif _is_running(PID_FILE, "glusterd"):
            _end(PID_FILE)

    def _retire(self) -> None:
        """Another node has taken this one's place. Its copy is kept aside, until the next time."""
        log.info("storage=retiring")
        self._end_copy()
        for name in ("vols", "peers"):
            shutil.rmtree(STATE / name, ignore_errors=True)
        delete(self._confined.state)
        (self._folder / "copies").unlink(missing_ok=True)
        former = self._folder / "former-brick"
        with contextlib.suppress(OSError):
            delete(former)
        (self._folder / "brick").rename(former)

    def _end_copy(self) -> None:
        """End all programs that store here."""
        self._confined.end(DAEMON)
        self._end_unconfined_copy()
        _run("nft", "-f", "-", given="table inet skep-storage\ndelete table inet skep-storage\n")
        self._rules = ""

    def _end_unconfined_copy(self) -> None:
        self._stop_daemon()
        for name in ("bricks", "shd"):
            for path in (*Path("/run/gluster").rglob("*.pid"), *STATE.glob(f"{name}/**/*.pid")):
                _end(path)

    def _gluster(self, *arguments: str, given: str = "", is_checked: bool = True) -> str:
        """The output of GlusterFS's command, which is confined if its daemon is. Raises
        Retryable."""
        arguments = ("--mode=script", *arguments)
        if not self._confines or _has_unconfined_daemon():
            return _run("gluster", *arguments, given=given, is_checked=is_checked)
        code, output, errors = self._confined.run_command(arguments, given, COMMAND_DEADLINE_S)
        if code and is_checked:
            raise Retryable(f"gluster: {gluster.why(errors or output)}")
        return output

    def _seen(self) -> tuple[str, str]:
        """Gluster's answers about its volume and about its peers. Starting its command takes longer
        than both questions."""
        output = self._gluster("--xml", given="volume info\npeer status\n", is_checked=False)
        _, *answers = output.split("<?xml")
        if len(answers) != 2:
            raise Retryable(f"gluster: {gluster.why(output)}")
        volume, peers = answers
        return f"<?xml{volume}", f"<?xml{peers}"

    def _check_replaceable(self, brick: str, connected: Sequence[str]) -> None:
        """Raise Retryable if a brick may have files that others need: managers have decided by
        reports that are seconds old."""
        if not gluster.is_at(brick, connected):
            # Nothing is written without both of the others, and the question would take long.
            return
        summary = self._gluster("--xml", "volume", "heal", gluster.VOLUME, "info", "summary")
        if reason := gluster.why_not_replace(summary, brick):
            raise Retryable(reason)

    def _change(self, wanted: StorageDirective, growing: Path) -> None:
        """Give Gluster's volume the copies that are wanted."""
        folder = str(self._folder / "brick" / "files")
        has_new_peers = False
        for _ in range(COMMANDS_LIMIT):
            info, peers = self._seen()
            _check_peers(peers)
            command = gluster.next_command(
                wanted,
                folder,
                gluster.read_volume(info),
                gluster.read_peers(peers),
                is_growing=growing.exists(),
            )
            if not command:
                self._applied = wanted.serial
                return
            if command[1] == "probe":
                has_new_peers = True
            elif has_new_peers:
                # A change that begins at once may wait for them for minutes.
                raise Retryable("Gluster has only just met new nodes")
            if command[1] == "add-brick":
                growing.touch()
            if command[1] == "replace-brick":
                self._check_replaceable(command[3], gluster.connected(peers))
            log.info("gluster=%s", " ".join(command))
            self._gluster(*command)
        raise Retryable("Gluster doesn't come to an end with its changes")

    def _complete(self, growing: Path) -> None:
        """Have new copies get what nodes wrote to the first one alone, before they knew of the
        others: Gluster has no note of it. Raises Retryable while there may be more."""
        status = self._gluster("--xml", "volume", "status", gluster.VOLUME, "clients")
        if not gluster.have_same_clients(status):
            raise Retryable("not all nodes write to the new copies yet")
        lacking = accuse_changed(self._folder / "brick", growing.stat().st_mtime - CLOCK_STEP_S)
        log.info("storage=grown lacking=%d", lacking)
        growing.unlink()

    def _heal(self, behind: Sequence[str]) -> None:
        """Have Gluster give the copies at these addresses what they lack. By itself it does so when
        one returns, which it sometimes misses, and every ten minutes."""
        now = time.monotonic()
        if not behind:
            self._heal_pause_s, self._heal_at = FIRST_HEAL_S, now + FIRST_HEAL_S
        elif now >= self._heal_at:
            self._heal_at = now + self._heal_pause_s
            self._heal_pause_s = next_delay(self._heal_pause_s, LONGEST_HEAL_S)
            with contextlib.suppress(Retryable):
                _, peers = self._seen()
                # It would only keep others from changing the copies.
                if not set(behind) <= set(gluster.connected(peers)):
                    return
                _check_peers(peers)
                self._gluster("volume", "heal", gluster.VOLUME)

    def _checked(self, wanted: StorageDirective, own: int) -> StorageReport:
        """Reports which other copies lack changes that this one has."""
        if wanted.applied != wanted.serial:
            return StorageReport(applied=self._applied)
        others = [place for place in range(len(wanted.bricks)) if place != own]
        try:
            behind = find_behind(self._folder / "brick", others)
        except OSError as error:
            raise Retryable(f"this node's copy can't be read: {error}") from error
        return StorageReport(applied=self._applied, checked=wanted.round, behind=behind)

    def stop(self) -> None:
        """Unmount the volume and end what runs here, while there is no agent. The node's copy
        stays, and the next agent continues with it. Raises Retryable."""
        if _is_mounted(self._mount):
            _run("umount", "--lazy", str(self._mount))
        _end(self._folder / "client.pid")
        self._confined.end(CLIENT)
        if (self._folder / "brick").exists():
            self._end_copy()
        self._remove_node_keys()
        for each in (self._mount, MOUNTS):
            with contextlib.suppress(OSError):
                each.rmdir()

    def leave(self) -> None:
        """Stop, and forget the node's copy, before the agent's folder is deleted. Raises
        Retryable."""
        self.stop()
        if (self._folder / "brick").exists():
            self._retire()

    # ------------------------------------------------------------------------------ mounting

    def _keep_mounted(self, wanted: StorageDirective) -> bool:
        """Mount the volume, unless it is; whether it was mounted now."""
        pid_file = self._folder / "client.pid"
        is_mounted = _is_mounted(self._mount)
        has_client = self._confined.is_running(CLIENT) or _is_running(pid_file, str(self._mount))
        if is_mounted and has_client:
            return False
        if wanted.applied == 0:
            return False
        if is_mounted:
            _run("umount", "--lazy", str(self._mount))
        # By this path, the node's users could run programs in all volumes, and with the rights of
        # their owners.
        MOUNTS.mkdir(exist_ok=True)
        MOUNTS.chmod(0o700)
        self._mount.mkdir(parents=True, exist_ok=True)
        log.info("storage=mounting why=%s", "its client has ended" if is_mounted else "new")
        # The node's own copy first: it answers even while others are away.
        bricks = sorted(wanted.bricks, key=lambda brick: brick.node_id != self._node_id)
        options = (
            *(f"--volfile-server={brick.address}" for brick in bricks),
            f"--volfile-id=/{gluster.VOLUME}",
            *gluster.CLIENT_OPTIONS,
            "--log-level=WARNING",
        )
        self._confined.end(CLIENT)
        if self._confines:
            self._mount_confined(options, f"{bricks[0].address}:/{gluster.VOLUME}")
        else:
            self._mount_unconfined((*options, f"--pid-file={pid_file}"))
        return True

    def _mount_confined(self, options: Sequence[str], source: str) -> None:
        self._check_keys()
        try:
            self._confined.start_client(options, source, self._mount)
            # It returns when the client serves the mount, or has ended.
            _run("stat", "--file-system", str(self._mount))
        except (Retryable, OSError) as error:
            self._confined.end(CLIENT)
            _run("umount", "--lazy", str(self._mount), is_checked=False)
            hint = error if isinstance(error, OSError) else self._confined.describe_failure(CLIENT)
            raise Retryable(f"GlusterFS can't be mounted; {hint}") from None

    def _mount_unconfined(self, options: Sequence[str]) -> None:
        try:
            _run("glusterfs", *options, str(self._mount))
        except Retryable:
            # It writes the reason to its log alone.
            raise Retryable(NOT_MOUNTED) from None
        ends = time.monotonic() + MOUNT_DEADLINE_S
        while not _is_mounted(self._mount):
            if time.monotonic() > ends:
                raise Retryable(NOT_MOUNTED)
            time.sleep(PERIOD_S)

    def _make_volumes_folder(self) -> None:
        """Make the folder of all volumes in what is mounted, and never underneath."""
        if not _is_mounted(self._mount):
            return
        folder = os.open(self._mount, os.O_RDONLY | os.O_DIRECTORY)
        try:
            # It may have been unmounted since, and the descriptor shows what was opened.
            if os.fstat(folder).st_dev != self._mount.parent.stat().st_dev:
                with contextlib.suppress(FileExistsError):
                    os.mkdir(VOLUMES, 0o700, dir_fd=folder)
        finally:
            os.close(folder)


def _check_unused() -> None:
    """Raise Retryable if this machine's Gluster has volumes that aren't Skep's."""
    if others := _list_foreign_volumes():
        raise Retryable(f"this machine's Gluster has volumes of its own: {', '.join(others)}")


def _list_foreign_volumes() -> tuple[str, ...]:
    there = STATE / "vols"
    return gluster.own_volumes(os.listdir(there) if there.is_dir() else ())


def _has_unconfined_daemon() -> bool:
    """Whether the machine's own glusterd runs, and has the cluster's volume."""
    return _is_running(PID_FILE, "glusterd") and (STATE / "vols" / gluster.VOLUME).exists()


def _is_mounted(folder: Path) -> bool:
    """Whether something is mounted there. It isn't asked, since it may not answer."""
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    return any(line.split()[4] == str(folder) for line in lines)


def _check_peers(peers: str) -> None:
    """Raise Retryable if Gluster has yet to notice that a peer is away. It notices within half a
    minute if nothing is sent; a change made before would wait for the peer for ten minutes, and all
    others for that change."""
    for address in gluster.connected(peers):
        try:
            socket.create_connection((address, GLUSTER_PORT), ANSWER_S).close()
        except OSError:
            raise Retryable(f"Gluster has yet to notice that {address} is away") from None


def _pid_of(pid_file: Path) -> int:
    try:
        return int(pid_file.read_text())
    except (OSError, ValueError):
        return 0


def _is_running(pid_file: Path, word: str) -> bool:
    """Whether the process of a file still runs, whose command line has this word."""
    pid = _pid_of(pid_file)
    try:
        return pid > 0 and word in Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return False


def _copy_ports() -> Iterator[int]:
    """The ports of the copies that run here."""
    for pid_file in BRICKS.glob("*/*.pid"):
        with contextlib.suppress(OSError):
            line = Path(f"/proc/{_pid_of(pid_file)}/cmdline").read_text()
            if port := gluster.copy_port(line):
                yield port


def _end(pid_file: Path) -> None:
    """End a process of Gluster, and wait for it."""
    pid = _pid_of(pid_file)
    if not _is_running(pid_file, "gluster"):
        return
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, 15)
    ends = time.monotonic() + MOUNT_DEADLINE_S
    while _is_running(pid_file, "gluster") and time.monotonic() < ends:
        time.sleep(PERIOD_S)


def _run(*command: str, given: str = "", is_checked: bool = True) -> str:
    """A command's output. Raises Retryable with the reason if it fails."""
    environ = {**os.environ, "PATH": f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"}
    # Not by pipes, which daemons keep open.
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        try:
            done = subprocess.run(
                command,
                input=given,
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
        said = output.read()
        if done.returncode and is_checked:
            raise Retryable(f"{command[0]}: {gluster.why(errors.read() or said)}")
        return said
