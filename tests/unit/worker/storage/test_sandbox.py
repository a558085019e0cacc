"""Tests for what a sandboxed process can access, using real processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from skep.domain.base import NodeId
from skep.runtime import syscalls
from skep.worker.storage.adapters import gluster
from skep.worker.storage.adapters.confined import (
    CLIENT,
    CLIENT_UID,
    DAEMON,
    ConfinedGluster,
    _wrap,
    move_state,
)
from skep.worker.storage.adapters.sandbox import Sandbox

pytestmark = pytest.mark.host("root")

# Prints the attempts that succeed. $0 is a canary file, and $1 is a PID outside the sandbox.
PROBES = """
attempt() { name=$1; shift; if "$@" >/dev/null 2>&1; then echo "$name"; fi; }
attempt write cp /bin/true /data/program
attempt read cat /keys/key
attempt attribute python3 -c 'import os; os.setxattr("/data", "trusted.probe", b"1")'
attempt list-process test -e "/proc/$1"
attempt canary cat "$0"
for pid in 1 "$1"; do attempt canary-by-proc cat "/proc/$pid/root$0"; done
attempt shadow test -e /etc/shadow
attempt signal kill -0 "$1"
attempt execute /data/program
attempt execute-in-tmp sh -c 'cp /bin/true /tmp/program && /tmp/program'
attempt device sh -c 'mknod /data/null c 1 3 && echo >/data/null'
attempt mount mount -t tmpfs probe /mnt
attempt namespace unshare --user true
attempt device-events python3 -c 'import socket; socket.socket(socket.AF_NETLINK, 2, 15)'
attempt kernel-settings test -e /proc/sys/kernel
for path in /usr/bin /keys /etc /dev /; do attempt "write-$path" test -w "$path"; done
"""


@pytest.mark.parametrize(
    ("uid", "allowed"),
    [(0, ["write", "read", "attribute"]), (CLIENT_UID, ["write", "read", "list-process"])],
)
def test_sandboxed_process_can_access_only_what_is_granted(
    tmp_path: Path, uid: int, allowed: list[str]
) -> None:
    data, keys, canary = tmp_path / "data", tmp_path / "keys", tmp_path / "canary"
    for directory in (data, keys):
        directory.mkdir()
        os.chown(directory, uid, uid)
    canary.touch()
    (keys / "key").touch()
    sandbox = Sandbox({"/data": str(data)}, {"/keys": str(keys)}, {}, uid, uid != 0)
    command = _wrap(sandbox, ("/bin/sh", "-c", PROBES, str(canary), str(os.getpid())))
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.stdout.split(), result.stderr) == (allowed, "")
    assert (data / "program").exists()


def test_other_processes_of_same_user_are_inaccessible_before_linux_6_12() -> None:
    without_scopes = (
        f"import {Sandbox.__module__} as sandbox; sandbox.kernel.ABI_WITH_SCOPES = 1000; "
        "sandbox.main()"
    )
    settings = json.dumps(Sandbox({}, {}, {}, CLIENT_UID, sees_processes=True))
    probe = 'for path in status root/etc/passwd; do test -e "/proc/$0/$path" && echo $path; done'
    with subprocess.Popen(
        "cat", stdin=subprocess.PIPE, user=CLIENT_UID, group=CLIENT_UID
    ) as outside:
        command = (sys.executable, "-c", without_scopes, settings, "/bin/sh", "-c", probe)
        result = subprocess.run((*command, str(outside.pid)), capture_output=True, check=False)
    assert (result.stdout, result.stderr) == (b"status\n", b"")


def test_descriptor_of_outside_directory_grants_no_access(tmp_path: Path) -> None:
    (tmp_path / "canary").write_text("canary")
    outside = os.open(tmp_path, os.O_RDONLY)
    probe = 'cd "/proc/self/fd/$0" && echo entered; cat canary; : >marker'
    command = _wrap(Sandbox({}, {}, {}), ("/bin/sh", "-c", probe, str(outside)))
    try:
        result = subprocess.run(command, capture_output=True, pass_fds=(outside,), check=False)
    finally:
        os.close(outside)
    assert result.stdout == b"entered\n"
    assert os.listdir(tmp_path) == ["canary"]


class Child:
    """A `Process` implementation backed by `subprocess.Popen`."""

    def __init__(self, argv: Sequence[str], streams: Sequence[int]) -> None:
        self._process = subprocess.Popen(
            argv, stdin=streams[0], stdout=streams[1], stderr=streams[2]
        )
        self.pid = self._process.pid
        self.pidfd = syscalls.pidfd_open(self.pid)

    def reap(self) -> int:
        os.close(self.pidfd)
        return self._process.wait()


def test_a_daemon_that_cannot_start_is_not_restarted(tmp_path: Path) -> None:
    confined = ConfinedGluster(tmp_path, Child)
    confined.keys.mkdir()
    confined.start_daemon("/bin/false")
    assert confined._children[DAEMON].reap() == 1
    assert not confined.is_daemon_listening()
    assert confined.describe_failure(DAEMON).endswith("daemon.out")
    assert (tmp_path / "daemon.out").read_text() == "/bin/false has exited with code 1\n"


def test_reason_is_reported_when_sandbox_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    restricted = ("setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin")
    confined = ConfinedGluster(tmp_path, lambda argv, streams: Child((*restricted, *argv), streams))
    failure = confined.describe_failure(CLIENT)
    assert "unshare: Operation not permitted" in failure
    assert '"confine_storage": false' in failure

    monkeypatch.setattr(gluster, "_has_unconfined_daemon", lambda: True)
    upgraded = gluster.Gluster(NodeId("n"), tmp_path, tmp_path / "mount", tmp_path, confined)
    assert upgraded._why_unconfined() == f"{gluster.CANNOT_RESTART}: {failure}"


def test_state_is_moved_without_scripts_or_links(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    for name in ("vols/skep/info", "peers/a", "glusterd.info", "hooks/1/script"):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text(name)
    (tmp_path / "canary").touch()
    for name in ("options", "vols/skep/link"):
        (source / name).symlink_to(tmp_path / "canary")
    for _ in range(2):
        move_state(source, target)
        moved = [str(path.relative_to(target)) for path in target.rglob("*") if path.is_file()]
        assert sorted(moved) == ["glusterd.info", "peers/a", "vols/skep/info"]
    assert os.listdir(source) == ["hooks"]
    assert (tmp_path / "canary").exists()
