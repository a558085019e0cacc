"""Autolock on a real cluster: encryption at rest, and unlocking restarted managers."""

from __future__ import annotations

import base64
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.client import ClientError
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import FileReference, SecretSpec
from skep.manager.server.adapters import unlocking
from tests.support.local_cluster import LocalCluster, contents, eventually, local_cluster
from tests.support.machines import DirectoryMachine, machines

STARTED_S = 60.0
MANAGERS = ("m1", "m2", "m3")
IDENTITY = "var/lib/skep-manager/identity"
SECRET, OTHER_SECRET = b"planted secret 7Hq2", b"planted secret of old"
PASSWORD = "planted password Xw81"


@pytest.fixture(scope="module")
def locked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three managers and a worker, with autolock."""
    home = tmp_path_factory.mktemp("locked")
    with local_cluster(home, "--workers", "1", "--autolock", stack=None) as cluster:
        yield cluster


def data_directory(cluster: LocalCluster, manager: str) -> Path:
    """Return a manager's data directory."""
    [keys] = cluster.home.glob(f"*/nodes/{manager}/**/raft/keys")
    return keys.parent.parent


def unlock(cluster: LocalCluster, key: str) -> subprocess.CompletedProcess[str]:
    """Run `skep unlock` with the key on standard input."""
    return subprocess.run(
        [sys.executable, "-m", "skep.cli.main", "unlock", "--key-file", "-"],
        env=cluster.environ,
        input=f"{key}\n",
        capture_output=True,
        text=True,
        timeout=STARTED_S,
        check=False,
    )


def restart(cluster: LocalCluster, *names: str) -> None:
    """Kill and restart managers, and wait until they require the unlock key."""
    cluster.kill(*names)
    cluster.start(*names)
    for name in names:
        directory = data_directory(cluster, name)
        eventually(lambda: unlocking.is_waiting(directory), STARTED_S, f"{name} waits for the key")  # noqa: B023


def find_leaks(data: bytes, *planted: bytes) -> list[bytes]:
    """Return the secrets that appear in `data` as plain text, hex or base64."""
    return [
        secret
        for secret in planted
        if secret in data or secret.hex().encode() in data or base64.b64encode(secret)[:-4] in data
    ]


def metrics(cluster: LocalCluster) -> bytes:
    """Return the concatenated metrics of all processes."""
    text = b""
    for process in cluster.processes():
        with urllib.request.urlopen(f"http://{process['metrics']}/metrics", timeout=10) as response:
            text += response.read()
    return text


def collect_errors(cluster: LocalCluster) -> str:
    """Return the error messages of invalid requests that contain the test's secrets."""
    sdk, messages = cluster.sdk, []
    run = RunSpec(image="img", secrets=(FileReference(name="tls", target="/proc/x"),))
    spec = ServiceSpec(name="s", task=TaskSpec(run=run))
    for request in (
        lambda: sdk.secrets.create(SecretSpec(name="tls", data=OTHER_SECRET)),
        lambda: sdk.secrets.create(SecretSpec(name="a b", data=SECRET)),
        lambda: sdk.registries.login("a b", "me", PASSWORD),
        lambda: sdk.services.create(spec),
    ):
        with pytest.raises(ClientError) as caught:
            request()
        messages.append(f"{caught.value} {caught.value!r}")
    return "\n".join(messages)


def test_secrets_appear_in_no_file_or_output(locked: LocalCluster) -> None:
    sdk = locked.sdk
    from_version = sdk.info().version
    sdk.secrets.create(SecretSpec(name="tls", data=SECRET))
    sdk.secrets.create(SecretSpec(name="old", data=OTHER_SECRET))
    sdk.secrets.remove("old")
    sdk.registries.login("registry.example.com", "me", PASSWORD)
    key = sdk.autolock.rotate()
    planted = SECRET, OTHER_SECRET, PASSWORD.encode(), key.encode()
    outputs = [
        collect_errors(locked),
        locked.diagnostics(),
        locked.skep("secret", "inspect", "tls"),
    ]
    outputs += [locked.skep("cluster", "status"), repr(sdk.registries.list())]
    watching = sdk.watch(from_version=from_version)
    events = [next(watching) for _ in range(4)]
    assert any(event.secret is not None for event in events)
    outputs.append(repr(events))
    assert find_leaks("\n".join(outputs).encode(), *planted) == []
    assert find_leaks(metrics(locked), *planted) == []
    # Wait until no manager's key file contains a planted secret.
    for name in MANAGERS:
        eventually(
            lambda: b"planted" not in (data_directory(locked, name) / "raft/keys").read_bytes(),  # noqa: B023
            STARTED_S,
        )
    files = contents(locked.home)
    assert sum("raft/log" in str(path) for path in files) >= len(MANAGERS)
    leaks = {str(path): find_leaks(data, *planted) for path, data in files.items()}
    assert {path: words for path, words in leaks.items() if words} == {}


def test_restarted_managers_wait_for_unlock_key(locked: LocalCluster) -> None:
    key = locked.sdk.autolock.unlock_key()
    restart(locked, *MANAGERS)
    rejected = locked.run("local", "up")
    assert rejected.returncode == 5
    assert "is locked: the unlock key is required by m1, m2, m3" in rejected.stderr
    assert b"skep_manager_locked 1.0" in metrics(locked)
    wrong = unlock(locked, key[:-2] + ("AA" if key[-2:] != "AA" else "BA"))
    assert wrong.returncode == 5
    assert "this manager is locked with key" in wrong.stderr
    result = unlock(locked, key)
    assert result.stdout.split("\n")[:3] == [f"{name} is unlocked" for name in MANAGERS]
    eventually(locked.has_leader, STARTED_S, "a leader is elected")
    assert locked.sdk.autolock.unlock_key() == key


def test_manager_down_during_rotation_requires_previous_key(
    locked: LocalCluster,
) -> None:
    before = locked.sdk.autolock.unlock_key()
    restart(locked, "m1")
    eventually(locked.has_leader, STARTED_S)
    after = locked.sdk.autolock.rotate()
    rejected = unlock(locked, after)
    assert "down when the key was rotated" in rejected.stderr
    old = (data_directory(locked, "m1") / "raft/keys").read_bytes()
    assert unlock(locked, before).returncode == 0
    eventually(
        lambda: (data_directory(locked, "m1") / "raft/keys").read_bytes() != old,
        STARTED_S,
        "m1 applies the rotation",
    )
    restart(locked, "m1")
    assert unlock(locked, after).returncode == 0
    locked.skep("cluster", "update", "--autolock=false")
    keys = data_directory(locked, "m1") / "raft/keys"
    eventually(lambda: b"identity_secret" in keys.read_bytes(), STARTED_S, "m1 is no longer locked")
    locked.kill("m1")
    locked.start("m1")
    eventually(
        lambda: all(view.is_reachable for view in locked.sdk.managers.list()),
        STARTED_S,
        "m1 starts without the unlock key",
    )


def test_new_cluster_can_replace_locked_cluster(tmp_path: Path) -> None:
    """The directories are reused, including one that contains a manager's old keys."""
    flags = "--managers", "1", "--workers", "1"
    with local_cluster(tmp_path, *flags, "--autolock", stack=None) as cluster:
        keys = data_directory(cluster, "m1") / "raft/keys"
        eventually(
            lambda: b"identity_secret" not in keys.read_bytes(), STARTED_S, "the manager is locked"
        )
        stale_keys = keys.read_bytes()
    keys.parent.mkdir(parents=True)
    keys.write_bytes(stale_keys)
    with local_cluster(tmp_path, *flags, stack=None) as cluster:
        assert cluster.has_leader()


def can_use(machine: DirectoryMachine) -> bool:
    """Return whether commands work on the machine without extra options."""
    return machine.run("node", "ls").returncode == 0


def is_encrypted(machine: DirectoryMachine) -> bool:
    """Return whether the private key of the machine's manager is encrypted."""
    return b"ENCRYPTED" in (machine.root / IDENTITY / "key.pem").read_bytes()


def test_root_can_run_commands_on_unlocked_manager(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (machine, new):
        flags = ("--name", "a", "--advertise-addr")
        machine.skep("init", *flags, machine.address)
        plain = (machine.root / IDENTITY / "key.pem").read_bytes().splitlines()[1]
        machine.start()
        eventually(lambda: can_use(machine), STARTED_S, "the cluster is ready")
        machine.skep("cluster", "update", "--autolock")
        eventually(lambda: is_encrypted(machine), STARTED_S, "the private key is encrypted")
        key = machine.skep("cluster", "unlock-key", "--quiet")
        files = contents(machine.root)
        assert [path for path, data in files.items() if plain in data] == []
        backup = str(tmp_path / "old.skep")
        machine.skep("cluster", "export", "--unencrypted", backup)

        machine.stop()
        machine.start()
        state = machine.root / "var/lib/skep-manager"
        eventually(lambda: unlocking.is_waiting(state), STARTED_S, "the manager waits for the key")
        rejected = machine.run("node", "ls")
        assert (rejected.returncode, "skep unlock" in rejected.stderr) == (5, True), rejected.stderr
        unlocking.unlock(state, key)
        eventually(lambda: can_use(machine), STARTED_S, "the manager is unlocked")

        # The restored cluster has autolock enabled from the start.
        new.skep("init", *flags, new.address, "--restore", backup)
        new.start()
        eventually(lambda: is_encrypted(new), STARTED_S, "the restored cluster is locked")
        eventually(lambda: can_use(new), STARTED_S, "the restored cluster is ready")
        assert new.skep("cluster", "unlock-key", "--quiet") == key
        new.skep("cluster", "update", "--autolock=false")
        eventually(lambda: not is_encrypted(new), STARTED_S, "the private key is decrypted")
        assert can_use(new)


def test_manager_with_autolock_can_leave(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (first, second):
        first.skep("init", "--name", "a", "--advertise-addr", first.address)
        first.start()
        eventually(lambda: can_use(first), STARTED_S, "the cluster is ready")
        first.skep("cluster", "update", "--autolock")
        token = first.skep("join-token", "manager", "--quiet").strip()
        flags = ("--name", "b", "--advertise-addr", second.address)
        second.skep("join", *flags, token, first.address)
        second.start()
        eventually(lambda: is_encrypted(second), STARTED_S, "the new manager is locked")
        for program in ("agent", "netproxy"):
            process = second.processes.pop(program)
            process.terminate()
            process.wait(STARTED_S)
        # The manager may exit before it confirms its removal.
        assert "left the cluster" in second.skep("leave")
        eventually(lambda: len(first.rows("node", "ls")) == 1, STARTED_S, "one node is left")
