"""Shared volumes on the cluster's built-in GlusterFS storage.

One cluster runs all scenarios, because starting it takes longer than they do: growing from one copy
to three, two concurrent writers, and permanently lost or removed nodes. It uses one-minute
certificates and rotates the root CA.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sqlite3
from pathlib import Path

import pytest

from skep.worker.storage.adapters.gluster import NEEDS_RESTART
from skep.worker.storage.core.gluster import brick_port
from tests.support import writers
from tests.support.local_cluster import eventually
from tests.support.storing import (
    READY_S,
    StorageMachine,
    storage_cluster,
    storage_machines,
    unavailable_reason,
    wait_stored,
)

pytestmark = [
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason()),
]

FOLDER = "/srv/skep-test"


def create(first: StorageMachine, kind: str, notes: Path, *options: str) -> None:
    """Create a service with two writers on two nodes, and wait for it."""
    mount = f"source=files,target={FOLDER},volume-driver=shared"
    first.skep(
        *("service", "create", "--timeout", f"{READY_S:g}s", "--name", kind, "--engine", "process"),
        *("--replicas", "2", "--replicas-max-per-node", "1", "--mount", mount, *options),
        *("python3", "-S", writers.__file__, kind, FOLDER, str(notes)),
        within_s=READY_S,
    )


def check_concurrent_writes(first: StorageMachine, files: str, folder: Path) -> None:
    """Check that no concurrent write was lost, and that no node read stale data."""
    lines = first.execute("cat", f"{files}/lines").splitlines()
    assert len(set(lines)) == len(lines) == 2 * writers.LINES
    first.execute("cp", f"{files}/rows", str(folder / "rows"))
    table = sqlite3.connect(folder / "rows")
    assert table.execute("select count(*) from t").fetchone() == (2 * writers.ROWS,)
    table.close()
    assert (folder / "stale").read_text() == "0"


def check_grown(first: StorageMachine, second: StorageMachine) -> None:
    """Check that new copies receive data written only to the first, which GlusterFS does not
    detect.
    """
    assert "storage=grown" in first.log("agent")
    write = "cd /run/skep-shared/*/volumes; mkdir early; echo new >early/file"
    first.execute("sh", "-c", write)
    missed = second.brick / "early/file"
    missed.write_text("old\n")
    # Simulate the state right after copies were added.
    growing = first.files / "var/lib/skep-agent/storage/growing"
    growing.touch()
    os.utime(growing, (0, 0))
    eventually(lambda: missed.read_text() == "new\n", READY_S, "the second copy is complete")


def check_confined(machine: StorageMachine) -> None:
    """Check that no GlusterFS process can see the host's files or has the node's key."""
    canary = machine.root / "canary"
    machine.execute("touch", str(canary))
    node_key = (machine.files / "var/lib/skep-agent/identity/key.pem").read_bytes()
    names = set()
    for pid in machine.pids():
        # Short-lived commands come and go.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name = Path(f"/proc/{pid}/comm").read_text().strip()
            if name.startswith("gluster"):
                assert not Path(f"/proc/{pid}/root{canary}").exists(), name
                for keys in ("etc/ssl", "usr/lib/ssl"):
                    assert Path(f"/proc/{pid}/root/{keys}/glusterfs.key").read_bytes() != node_key
                names.add(name)
    assert names >= {"glusterd", "glusterfsd", "glusterfs"}
    assert not machine.has_file("/etc/ssl/glusterfs.key")


def check_groups(machine: StorageMachine) -> None:
    """Check that the servers learn a caller's supplementary groups from the confined client."""
    script = (
        "cd /run/skep-shared/*/volumes; mkdir -m 770 team; chgrp 77 team; cd team; "
        "setpriv --reuid 1000 --regid 1000 --groups 77 touch file"
    )
    machine.execute("sh", "-ec", script)


def check_daemon_restarts(machine: StorageMachine) -> None:
    """Check that the brick process survives a glusterd crash and is adopted by the new daemon."""
    copy, daemon = machine.find_pid("glusterfsd"), machine.find_pid("glusterd")
    os.kill(daemon, signal.SIGKILL)
    eventually(lambda: daemon not in machine.pids(), READY_S)
    command = f"{machine.root}/var/lib/skep-agent/storage/gluster"
    eventually(
        lambda: "<status>1</status>" in machine.execute(command, "--xml", "volume", "status"),
        READY_S,
        "the new daemon reports the copy as online",
    )
    assert machine.find_pid("glusterfsd") == copy


def test_an_unconfined_copy_is_sandboxed_when_its_machine_restarts(tmp_path: Path) -> None:
    """The admin opts out of confinement, and later opts in again."""
    with storage_machines(tmp_path, 1) as (machine,):
        machine.init()
        config = machine.files / "etc/skep/agent.json"
        default = config.read_text()
        config.write_text(json.dumps({**json.loads(default), "confine_storage": False}))
        machine.start("manager", "agent")
        eventually(lambda: machine.run("cluster", "update", "--storage").returncode == 0, READY_S)
        eventually(lambda: machine.has_file("/run/skep-shared/*/volumes"), READY_S)
        machine.execute("sh", "-c", "cd /run/skep-shared/*/volumes && echo kept >file")
        copy = machine.find_pid("glusterfsd")

        machine.processes["agent"].kill()
        machine.processes["agent"].wait(READY_S)
        config.write_text(default)
        machine.start("agent")
        eventually(lambda: NEEDS_RESTART in machine.skep("cluster", "status"), READY_S)
        assert machine.find_pid("glusterfsd") == copy

        machine.kill()
        machine.start("manager", "agent")
        eventually(lambda: machine.has_file("/run/skep-shared/*/volumes/file"), READY_S)
        assert machine.execute("sh", "-c", "cat /run/skep-shared/*/volumes/file") == "kept\n"
        check_confined(machine)
        check_daemon_restarts(machine)


# Opens a file, and locks and unlocks it after a line of input.
LOCKER = """
import fcntl, sys
with open(sys.argv[1], sys.argv[2]) as file:
    print("open", flush=True)
    input()
    fcntl.lockf(file, fcntl.LOCK_EX)
    fcntl.lockf(file, fcntl.LOCK_UN)
    print("locked")
"""


def count_open(machine: StorageMachine, name: str) -> int:
    """Return the number of descriptors that a machine's replica has for a file."""
    count = 0
    for path in Path(f"/proc/{machine.find_pid('glusterfsd')}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            count += path.samefile(machine.brick / name)
    return count


@pytest.mark.long
def test_files_that_were_opened_without_one_replica_can_be_locked_without_another(
    tmp_path: Path,
) -> None:
    with storage_cluster(tmp_path, 3) as (first, second, third), contextlib.ExitStack() as stack:
        volumes = first.execute("sh", "-c", "echo /run/skep-shared/*/volumes").strip()
        lockers = []
        with second.disconnect():
            for name, mode in (("shm", "a+"), ("shm", "a+"), ("lock", "w")):
                # Like a task, it has a bind mount in a separate namespace.
                script = f'mount --bind {volumes} /srv && exec "$@"'
                command = ("python3", "-c", LOCKER, f"/srv/{name}", mode)
                locker = first.spawn("unshare", "--mount", "sh", "-c", script, "sh", *command)
                lockers.append(stack.enter_context(locker))
                assert locker.stdout is not None
                assert locker.stdout.readline() == "open\n"
            assert (count_open(second, "shm"), count_open(third, "shm")) == (0, 2)
        eventually(lambda: count_open(second, "shm") + count_open(second, "lock") == 3, 60.0)
        with third.disconnect():
            assert [locker.communicate("\n", READY_S)[0] for locker in lockers] == ["locked\n"] * 3


def test_shared_volumes_on_built_in_storage(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    notes.mkdir()
    with storage_cluster(tmp_path, 4) as machines:
        first, second, third, fourth = machines
        check_grown(first, second)
        check_confined(first)
        check_groups(second)
        create(first, "together", tmp_path, "--mode", "replicated-job")
        files = first.execute("sh", "-c", "echo /run/skep-shared/*/volumes/files").strip()
        check_concurrent_writes(first, files, tmp_path)
        # Nothing accesses this file again, so only a full heal finds it.
        first.execute("sh", "-c", f"cd {files}/../.. && mkdir cold && echo kept >cold/file")
        # When two nodes create a directory at once, GlusterFS may leave one copy without it.
        wait_stored(first, "n1", "n2", "n3")

        create(first, "synced", notes, "--constraint", "node.hostname!=n1")
        second.power_off()
        # The next copy is created while nodes have certificates from both root CAs.
        first.skep("ca", "--rotate", "--detach")
        wait_stored(first, "n1", "n4", "n3", is_whole=False)
        # GlusterFS is slow to heal a file that is being written continuously.
        first.skep("service", "scale", "synced=0", within_s=READY_S)
        wait_stored(first, "n1", "n4", "n3")
        assert (fourth.brick.parent / "cold/file").read_text() == "kept\n"
        for machine in (first, third, fourth):
            has_accused = "storage=accused places=[1]" in machine.log("agent")
            assert has_accused == (machine is not fourth)
        for note in notes.iterdir():
            acknowledged = set(note.read_text().split())
            assert acknowledged
            for copy in (first, fourth):
                assert acknowledged <= set((copy.brick / "files" / note.name).read_text().split())

        assert third.has_file("/run/skep-shared/*/volumes/files")
        first.skep("node", "rm", "--force", "n3")
        eventually(
            lambda: not third.has_file("/run/skep-shared/*/volumes/files"),
            READY_S,
            "the removed node has lost access",
        )
        # The removed node cannot open new connections either, whichever key it has.
        port = brick_port(Path(f"/proc/{first.find_pid('glusterfsd')}/cmdline").read_text())
        connect = f"import socket; socket.create_connection(('{first.address}', {port}), 2)"
        output = third.execute("sh", "-c", f'python3 -c "{connect}" 2>&1 || true')
        assert "TimeoutError" in output
