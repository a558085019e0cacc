"""What a confined tool can reach, tested with a harmless stand-in that reports what it may do."""

from __future__ import annotations

import contextlib
import os
import re
import select
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain import system_users
from skep.runtime.confinement.grant import (
    EXIT_NOT_CONFINED,
    EXIT_UNSUPPORTED,
    OPT_OUT,
    TOOL_UID,
    UNSUPPORTED,
    Grant,
    confine,
)
from skep.runtime.privileges import limit_capabilities
from skep.worker.core import archives
from skep.worker.volumes.adapters import transfers
from tests.support.local_cluster import eventually
from tests.support.privileges import Privileges, read_privileges

pytestmark = [
    pytest.mark.process,
    pytest.mark.host("root"),
]

MANAGER_UID = 64000
# The placeholder is a directory of the daemon, and a process of the daemon's user.
STAND_IN = """#!/usr/bin/python3 -IS
import contextlib, ctypes, errno, fcntl, os, resource, socket
home, pid = %r
canary, libc = f"{home}/canary", ctypes.CDLL(None, use_errno=True)

def reach(function, *arguments):
    if function(*arguments) < 0 and ctypes.get_errno() == errno.ENOSYS:
        raise OSError

def unix(address):
    socket.socket(socket.AF_UNIX).connect(address)

attempts = {
    "read-canary": lambda: open(canary),
    "list-home": lambda: os.listdir(home),
    "write-home": lambda: open(f"{home}/new", "w"),
    "truncate-canary": lambda: os.truncate(canary, 6),
    "open-canary-without-access": lambda: os.open(canary, os.O_ACCMODE),
    "chmod-canary": lambda: os.chmod(canary, 0o600),
    "link-canary": lambda: os.link(canary, os.environ["TMPDIR"] + "/link"),
    "environment": lambda: open(f"/proc/{pid}/environ"),
    "memory": lambda: open(f"/proc/{pid}/mem"),
    "descriptor": lambda: open(f"/proc/{pid}/fd/0"),
    "trace": lambda: reach(libc.ptrace, 2, pid, 0, 0),
    "signal": lambda: os.kill(pid, 0),
    "signal-by-file": lambda: fcntl.fcntl(0, fcntl.F_SETOWN, os.getpid()),
    "limits": lambda: resource.prlimit(pid, resource.RLIMIT_CORE),
    "socket": lambda: unix(f"{home}/socket"),
    "abstract-socket": lambda: unix(f"\\0{home}"),
    "listen": lambda: socket.create_server(("", 0)),
    "handle": lambda: reach(libc.open_by_handle_at, -1, None, 0),
    "chroot": lambda: reach(libc.chroot, b""),
    "mount": lambda: reach(libc.mount, None, None, None, 0, None),
    "namespace": lambda: reach(libc.unshare, 0),
    "write-binaries": lambda: os.access("/usr/bin", os.W_OK) or os.close(-1),
    "device": lambda: open("device"),
    "network": lambda: socket.create_connection(("127.0.0.1", int(home.rpartition("-")[2]))),
    "scratch": lambda: open(os.environ["TMPDIR"] + "/new", "x"),
    "read-volume": lambda: open("private"),
    "write-volume": lambda: open("private", "a"),
    "trusted": lambda: os.getxattr("private", "trusted.probe"),
}
for name, attempt in attempts.items():
    with contextlib.suppress(OSError):
        attempt()
        print(name)
"""
# Prints the output of the executable "restic" when Skep runs it without a volume.
RUN_RESTIC = """
import asyncio
from skep.domain.messages.backups import Repository
from skep.domain.rows.backups import BackupEndpoint
from skep.restic.runner import Restic, Volume
repository = Repository(path="a", password="b", endpoint=BackupEndpoint(url="rest:http://c"))
print(asyncio.run(Restic(repository)._run("snapshots")))
"""


@contextlib.contextmanager
def open_home(uid: int) -> Iterator[Path]:
    """Yield a directory with the stand-in "restic", a volume, and everything that it tries."""
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(f"-{port}")))
        for address in (f"{home}/socket", f"\0{home}"):
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(address)
            listener.listen()
        (home / "canary").write_text("canary")
        daemon = subprocess.Popen("cat", stdin=subprocess.PIPE, user=uid, group=uid)
        stack.enter_context(daemon)
        (home / "restic").write_text(STAND_IN % ((str(home), daemon.pid),))
        (home / "restic").chmod(0o755)
        (private := home / "volume/private").parent.mkdir()
        private.touch(0o600)
        os.setxattr(private, "trusted.probe", b"1")
        subprocess.run(("chown", "-R", f"{uid}:{uid}", home), check=True)
        if uid == 0:
            os.chown(private, 70, 70)
            os.mknod(home / "volume/device", 0o20666, os.stat(os.devnull).st_rdev)
        yield home


def run(home: Path, *command: str) -> subprocess.CompletedProcess[str]:
    uid = home.stat().st_uid
    return subprocess.run(
        command,
        cwd=home / "volume",
        env={"PATH": str(home), "TMPDIR": str(home / "volume")},
        user=uid,
        group=uid,
        input="",
        capture_output=True,
        text=True,
    )


def test_an_unconfined_tool_succeeds_in_every_attempt() -> None:
    with open_home(0) as home:
        allowed = run(home, f"{home}/restic").stdout.split()
    assert len(allowed) == STAND_IN.count(": lambda:")


@pytest.mark.parametrize("uid", [0, MANAGER_UID])
def test_restic_without_a_volume_has_only_a_network_and_a_scratch_directory(uid: int) -> None:
    with open_home(uid) as home:
        result = run(home, sys.executable, "-c", RUN_RESTIC)
        assert (result.stdout.split(), result.stderr) == (["network", "scratch"], "")
        assert not list(home.glob("volume/skep-restic-*"))


@pytest.mark.parametrize(
    ("uid", "grant", "allowed"),
    [
        (0, Grant(reads_volume=True), "read-volume"),
        (0, Grant(reads_volume=True, network=True), "network read-volume"),
        (0, Grant(reads_volume=True, privileged_xattrs=True), "read-volume trusted"),
        (0, Grant(writes_volume=True), "read-volume write-volume"),
        (
            0,
            Grant(writes_volume=True, privileged_xattrs=True, network=True),
            "network read-volume write-volume trusted",
        ),
        (MANAGER_UID, Grant(reads_volume=True), "read-volume"),
    ],
)
def test_a_tool_has_only_its_grant(uid: int, grant: Grant, allowed: str) -> None:
    with open_home(uid) as home:
        result = run(home, *confine(grant, f"{home}/restic"))
    assert (result.stdout.split(), result.stderr) == (allowed.split(), "")


@pytest.mark.parametrize("opts_out", [False, True])
def test_without_landlock_a_tool_runs_only_after_an_opt_out(
    monkeypatch: pytest.MonkeyPatch, opts_out: bool
) -> None:
    monkeypatch.setenv(OPT_OUT, "1" * opts_out)
    script = (
        "from skep.runtime.confinement import enter\n"
        "enter.kernel.read_landlock_abi = lambda: 0; enter.main()"
    )
    with open_home(MANAGER_UID) as home:
        result = run(home, sys.executable, "-c", script, *confine(Grant(), "echo", "ran")[4:])
    expected = (0, "ran\n", "") if opts_out else (EXIT_UNSUPPORTED, "", f"{UNSUPPORTED}\n")
    assert (result.returncode, result.stdout, result.stderr) == expected


def test_a_volume_is_not_exposed_without_namespaces() -> None:
    command = confine(Grant(reads_volume=True), "echo", "ran")
    with open_home(0) as home:
        result = run(home, "/usr/bin/setpriv", "--bounding-set=-sys_admin", *command)
    assert (result.returncode, result.stdout) == (EXIT_NOT_CONFINED, "")


def test_killing_a_tool_kills_everything_that_it_has_started(tmp_path: Path) -> None:
    command = confine(Grant(reads_volume=True), "sh", "-c", "setsid -f sleep 999; echo; sleep 999")
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as tool:
        assert tool.stdout is not None
        assert tool.stdout.readline() == b"\n"
        tool.kill()
        assert select.select([tool.stdout], [], [], 60)[0]
        assert tool.stdout.read() == b""


def read_table() -> dict[str, tuple[Privileges, str, str]]:
    """Return the privileges and the access to the volume and the network of each action."""
    page = (Path(__file__).parents[3] / "docs/contributing/process-privileges.md").read_text()
    rows = re.findall(r"^\| (?:restic|rsync|tar) \| (.+) \|$", page, re.MULTILINE)
    table = {}
    for action, user, names, volume, network in (row.split(" | ") for row in rows):
        uid = int(user) if user.isdecimal() else {"`root`": 0, "`skep`": MANAGER_UID}[user]
        table[action] = Privileges.confined(uid, *re.findall(r"`(\w+)`", names)), volume, network
    assert table
    return table


def find_descendant(pid: int, name: str) -> int | None:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        if Path(f"/proc/{pid}/comm").read_text() == f"{name}\n":
            return pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return next(filter(None, (find_descendant(int(child), name) for child in children)), None)
    return None


def build_command(action: str, port: int) -> tuple[str, tuple[str, ...]]:
    """Return a tool, and a command that starts it for an action and leaves it waiting for input."""
    scripts = {
        "Send a volume": (transfers._SEND_GRANT, transfers._SEND.format(checksum="")),
        "Receive a volume": (transfers._RECEIVE_GRANT, transfers._RECEIVE.format(checksum="")),
        "Export a volume": (archives.CREATE_GRANT, archives.CREATE_COMMAND),
        "Import a volume": (archives.EXTRACT_GRANT, archives.EXTRACT_COMMAND),
    }
    if action in scripts:
        grant, script = scripts[action]
        return "rsync" if "rsync" in script else "tar", confine(grant, "sh", "-c", script)
    call = {
        "Save files": "save_directory(Volume('.'))",
        "Restore files": "restore('0' * 64, Volume('.'))",
    }.get(action, "snapshots()")
    script = RUN_RESTIC.replace('_run("snapshots")', call).replace("//c", f"//127.0.0.1:{port}")
    command = (sys.executable, "-c", script)
    if "manager" not in action:
        return "restic", command
    # These are the privileges that its systemd unit gives a manager.
    user = (f"--reuid={MANAGER_UID}", f"--regid={MANAGER_UID}", "--clear-groups")
    return "restic", ("setpriv", *user, *limit_capabilities(("ipc_lock",)), *command)


@pytest.mark.host("restic", "rsync")
@pytest.mark.parametrize("action", read_table())
def test_the_real_tools_have_the_documented_privileges(tmp_path: Path, action: str) -> None:
    (volume := tmp_path / "volume").mkdir()
    (volume / "larger-than-a-pipe").write_bytes(bytes(1 << 20))
    expected, access, network = read_table()[action]
    if "manager" in action:
        expected = expected._replace(bounding=frozenset(("IPC_LOCK",)))
    pipe = subprocess.PIPE
    with contextlib.ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        os.chmod(scratch, 0o777)
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        tool, command = build_command(action, server.getsockname()[1])
        environment = {"PATH": os.environ["PATH"], "TMPDIR": scratch}
        parent = subprocess.Popen(command, cwd=volume, env=environment, stdin=pipe, stdout=pipe)
        stack.enter_context(parent)
        stack.callback(parent.kill)
        pid = eventually(lambda: find_descendant(parent.pid, tool) or 0, 60.0)
        assert read_privileges(pid) == expected
        assert "Seccomp:\t2" in Path(f"/proc/{pid}/status").read_text()
        mount = re.search(r" /data (r[ow])", Path(f"/proc/{pid}/mountinfo").read_text())
        is_volume = mount and os.path.samefile(f"/proc/{pid}/root/data", volume)
        assert access == (
            {"ro": "Read", "rw": "Write"}[mount[1]] if mount and is_volume else "None"
        )
        assert os.path.samefile(f"/proc/{pid}/ns/net", "/proc/self/ns/net") == (network == "Yes")


def test_the_user_of_tools_is_reserved() -> None:
    assert TOOL_UID == system_users.TOOL_UID
