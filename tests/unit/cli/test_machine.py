"""Tests for `skep init`, `join` and `leave`, including on a machine with a former node's data."""

from __future__ import annotations

import json
import socket
import sys
from pathlib import Path

import pytest

from skep.cli.commands import machine
from skep.discovery.layout import MANAGER, Layout
from skep.domain.identity import Role
from skep.domain.messages.joining import JoinToken
from skep.manager.database.raft.storage import journal
from skep.nodesetup import host
from tests.support.identities import Identities
from tests.support.inprocess.shell import Shell
from tests.support.tlslistener import tls_listener

TOKEN = JoinToken(root=b"r" * 32, secret=b"s" * 32).text
NODE_FLAGS = "--name n1 --advertise-addr 127.32.0.9"


@pytest.fixture
def data(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The node data directory of a fresh machine."""
    monkeypatch.setenv("SKEP_ROOT", str(shell.directory))
    return shell.directory / "var/lib"


@pytest.mark.parametrize("line", [f"init {NODE_FLAGS}", f"join {NODE_FLAGS} {TOKEN} 127.0.0.1:1"])
def test_init_and_join_require_libnftables(
    shell: Shell, data: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    """Networks cannot be isolated without it."""
    layout = Layout(str(shell.directory))
    layout.is_real = True
    monkeypatch.setattr(machine, "this_machine", lambda: layout)
    monkeypatch.setattr("ctypes.util.find_library", lambda name: None)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert shell.skep(line) == 5
    assert "libnftables is missing: apt install libnftables1" in shell.err
    assert not data.exists()


@pytest.mark.parametrize("line", [f"init {NODE_FLAGS}", f"join {NODE_FLAGS} {TOKEN} 127.0.0.1:1"])
def test_missing_configuration_does_not_delete_the_database(
    shell: Shell, data: Path, line: str
) -> None:
    label = data / "skep-manager" / journal.LABEL
    label.parent.mkdir(parents=True)
    label.touch()
    assert shell.skep(line) == 5
    assert "contains node data, but the node's configuration in" in shell.err
    assert shell.skep("leave") == 5
    assert "use --force to delete the database" in shell.err
    assert label.exists()
    assert shell.skep("leave --force") == 0, shell.err
    assert not label.exists()
    assert shell.skep("leave") == 0
    assert "is not part of a cluster" in shell.out


def test_node_without_configuration_can_leave(shell: Shell, data: Path) -> None:
    identity = Identities(shell.directory / "made").make(Role.WORKER, "n1-id")
    (data / "skep-agent/agent").mkdir(parents=True)
    identity.rename(data / "skep-agent/identity")
    assert shell.skep(f"init {NODE_FLAGS}") == 5
    assert shell.skep("leave") == 4
    assert "run this on a manager: skep node rm n1-id" in shell.err
    assert shell.skep("leave --force") == 0, shell.err
    assert shell.skep(f"init {NODE_FLAGS}") == 0, shell.err


def test_an_interrupted_restore_can_be_repeated(shell: Shell, data: Path) -> None:
    """No manager has run with the database that the restore left behind."""
    snapshot = data / "skep-manager/raft/snapshot"
    snapshot.parent.mkdir(parents=True)
    snapshot.touch()
    assert shell.skep(f"init {NODE_FLAGS}") == 0, shell.err
    assert not snapshot.exists()
    # The node now only needs to be started.
    assert shell.skep("init --restore old.skep") == 5
    assert "run 'skep init' without --restore" in shell.err
    assert shell.skep("init") == 0, shell.err


def test_init_without_systemd_prints_the_remaining_steps(shell: Shell, data: Path) -> None:
    assert data
    assert shell.skep(f"init {NODE_FLAGS}") == 0, shell.err
    commands = [line for line in shell.out.splitlines() if "--config" in line]
    assert len(commands) == 3
    assert all(line.startswith(f"  {sys.executable} -P -m skep.") for line in commands)
    # Repeating the command changes nothing, but still prints the steps for its options.
    assert shell.skep("init --autolock --storage --availability drain") == 0, shell.err
    assert shell.out.splitlines()[-3:] == [
        "  skep node update --availability drain n1",
        "  skep cluster update --storage",
        "  skep cluster update --autolock",
    ]


def test_init_with_storage_requires_glusterfs_before_any_change(
    shell: Shell, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.nodesetup.host.has_systemd", lambda _: True)
    monkeypatch.setattr("skep.nodesetup.host.start", lambda *_: False)
    monkeypatch.setattr("skep.worker.storage.adapters.gluster.find_glusterd", lambda: "")
    assert shell.skep(f"init {NODE_FLAGS} --storage") == 5
    assert "apt-get install glusterfs-server" in shell.err
    assert not Layout(str(shell.directory)).config_file(MANAGER).exists()


def test_setup_docker_enables_containers_on_an_existing_node(
    shell: Shell, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Docker was installed after `skep init`."""
    engine = shell.directory / "docker.sock"
    monkeypatch.setattr(host, "DOCKER_SOCKET", engine)
    etc = shell.directory / "etc"
    files = f"--to {etc}/lib --config {etc}/daemon.json --pid-file {etc}/none"
    assert shell.skep(f"init {NODE_FLAGS}") == 0, shell.err
    config = etc / "skep/agent.json"
    before = json.loads(config.read_text())
    assert before["docker"] == ""
    assert shell.skep(f"node setup {files}") == 0, shell.err
    assert "start Docker and run this command again" in shell.out
    assert json.loads(config.read_text()) == before
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(engine))
        assert shell.skep(f"node setup {files}") == 0, shell.err
        assert "restart the agent" in shell.out
        assert json.loads(config.read_text()) == {**before, "docker": f"unix://{engine}"}
        assert shell.skep(f"node setup {files}") == 0, shell.err
        assert "agent" not in shell.out


def test_join_at_the_wrong_port_suggests_the_default_port(shell: Shell, data: Path) -> None:
    """A manager's Raft port also presents the cluster's certificates."""
    identity = Identities(shell.directory / "made").make(Role.MANAGER, "m1")
    with tls_listener(identity) as address:
        assert shell.skep(f"join {NODE_FLAGS} {TOKEN} {address}") == 4
    assert f"cannot connect to a manager at {address}" in shell.err
    assert "managers usually listen on port 7410" in shell.err


def test_tasks_cannot_take_the_machine_lock(tmp_path: Path) -> None:
    """Tasks can see the configuration directory, and anyone who can read a file can lock it."""
    layout = Layout(str(tmp_path))
    with host.locked(layout):
        assert [path.stat().st_mode & 0o077 for path in layout.config.iterdir()] == [0]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["agent", "manager", "netproxy"])
def test_forced_leave_completes_with_a_corrupt_configuration(
    shell: Shell, data: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr("skep.client.adapters.join.CALL_DEADLINE_S", 0.0)
    assert shell.skep(f"init {NODE_FLAGS}") == 0, shell.err
    (shell.directory / f"etc/skep/{name}.json").write_text("{")
    assert shell.skep("leave --force") == 0, shell.err
    assert "could not remove the cluster's record of this node" in shell.err
    assert not [*data.iterdir(), *(shell.directory / "etc/skep").iterdir()]


def test_repeated_init_rejects_other_network_options(shell: Shell, data: Path) -> None:
    assert data
    assert shell.skep(f"init {NODE_FLAGS} --wireguard-port 51821") == 0, shell.err
    assert shell.skep("init --wireguard-port 51821") == 0, shell.err
    assert shell.skep("init --wireguard-port 51822") == 5
    assert shell.skep("init --mesh") == 5
    assert "cannot be switched" in shell.err
