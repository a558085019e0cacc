"""`skep init`, `join` and `leave` on a machine with the data of a former node."""

from __future__ import annotations

import json
import socket
import sys
from pathlib import Path

import pytest

from skep.cli.commands import machine
from skep.discovery.layout import Layout
from skep.domain.identity import Role
from skep.domain.messages.joining import JoinToken
from skep.manager.raft.storage import journal
from skep.nodesetup import host
from tests.support.identities import Identities
from tests.support.inprocess.shell import Shell
from tests.support.tlslistener import tls_listener

TOKEN = JoinToken(root=b"r" * 32, secret=b"s" * 32).text
PLACE = "--name n1 --advertise-addr 127.32.0.9"


@pytest.fixture
def data(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of nodes' data on a machine that has none yet."""
    monkeypatch.setenv("SKEP_ROOT", str(shell.folder))
    return shell.folder / "var/lib"


@pytest.mark.parametrize("line", [f"init {PLACE}", f"join {PLACE} {TOKEN} 127.0.0.1:1"])
def test_a_machine_without_libnftables_becomes_no_node(
    shell: Shell, data: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    """Networks wouldn't be isolated there."""
    real = Layout(str(shell.folder))
    real.is_real = True
    monkeypatch.setattr(machine, "this_machine", lambda: real)
    monkeypatch.setattr("ctypes.util.find_library", lambda name: None)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert shell.skep(line) == 5
    assert "libnftables is missing: apt install libnftables1" in shell.err
    assert not data.exists()


@pytest.mark.parametrize("line", [f"init {PLACE}", f"join {PLACE} {TOKEN} 127.0.0.1:1"])
def test_a_lost_configuration_does_not_cost_the_database(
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


def test_a_node_without_its_configuration_leaves(shell: Shell, data: Path) -> None:
    made = Identities(shell.folder / "made").make(Role.WORKER, "n1-id")
    (data / "skep-agent/agent").mkdir(parents=True)
    made.rename(data / "skep-agent/identity")
    assert shell.skep(f"init {PLACE}") == 5
    assert shell.skep("leave") == 4
    assert "run this on a manager: skep node rm n1-id" in shell.err
    assert shell.skep("leave --force") == 0, shell.err
    assert shell.skep(f"init {PLACE}") == 0, shell.err


def test_an_interrupted_restore_can_be_repeated(shell: Shell, data: Path) -> None:
    """No manager has run with the database that it left."""
    snapshot = data / "skep-manager/raft/snapshot"
    snapshot.parent.mkdir(parents=True)
    snapshot.touch()
    assert shell.skep(f"init {PLACE}") == 0, shell.err
    assert not snapshot.exists()
    # From now on, it only has to be started.
    assert shell.skep("init --restore old.skep") == 5
    assert "run 'skep init' without --restore" in shell.err
    assert shell.skep("init") == 0, shell.err


def test_without_systemd_it_prints_what_is_left_to_do(shell: Shell, data: Path) -> None:
    assert data
    assert shell.skep(f"init {PLACE}") == 0, shell.err
    commands = [line for line in shell.out.splitlines() if "--config" in line]
    assert len(commands) == 3
    assert all(line.startswith(f"  {sys.executable} -P -m skep.") for line in commands)
    # Repeated, it changes nothing, and the options still don't get lost.
    assert shell.skep("init --autolock --storage --availability drain") == 0, shell.err
    assert shell.out.splitlines()[-3:] == [
        "  skep node update --availability drain n1",
        "  skep storage enable",
        "  skep cluster autolock on",
    ]


def test_setup_docker_has_an_older_node_run_containers(
    shell: Shell, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Docker was installed after `skep init`."""
    engine = shell.folder / "docker.sock"
    monkeypatch.setattr(host, "DOCKER_SOCKET", engine)
    etc = shell.folder / "etc"
    files = f"--folder {etc}/lib --daemon-file {etc}/daemon.json --pid-file {etc}/none"
    assert shell.skep(f"init {PLACE}") == 0, shell.err
    config = etc / "skep/agent.json"
    before = json.loads(config.read_text())
    assert before["docker"] == ""
    assert shell.skep(f"node setup-docker {files}") == 0, shell.err
    assert "start Docker and run this command again" in shell.out
    assert json.loads(config.read_text()) == before
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(engine))
        assert shell.skep(f"node setup-docker {files}") == 0, shell.err
        assert "restart the agent" in shell.out
        assert json.loads(config.read_text()) == {**before, "docker": f"unix://{engine}"}
        assert shell.skep(f"node setup-docker {files}") == 0, shell.err
        assert "agent" not in shell.out


def test_joining_at_another_port_names_the_usual_one(shell: Shell, data: Path) -> None:
    """The port of a manager's Raft, which has the cluster's certificates as well."""
    identity = Identities(shell.folder / "made").make(Role.MANAGER, "m1")
    with tls_listener(identity) as address:
        assert shell.skep(f"join {PLACE} {TOKEN} {address}") == 4
    assert f"cannot connect to a manager at {address}" in shell.err
    assert "managers usually listen on port 7410" in shell.err


def test_no_task_can_keep_a_machine_from_being_changed(tmp_path: Path) -> None:
    """They see the folder of its configuration, and who can read a file can lock it."""
    of = Layout(str(tmp_path))
    with host.locked(of):
        assert [path.stat().st_mode & 0o077 for path in of.config.iterdir()] == [0]
