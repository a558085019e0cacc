"""Tests for `skep node add`, using a real SSH server and a directory that simulates a machine."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from skep.cli.commands import remote
from skep.domain.base import NodeId, replace
from skep.domain.messages import joining as j
from skep.domain.messages.managers import ListManagersResponse, ManagerRole
from skep.domain.rows.nodes import NodeRole
from skep.machine.remote import facts
from tests.support.inprocess.shell import Shell
from tests.support.sshd import PASSWORD, USER, SshServer, new_key, package

TOKEN = "SKEP-1-" + "x" * 86


@pytest.fixture
def machine(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SshServer]:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    (tmp_path / "machine").mkdir()
    fake_machine = SshServer(tmp_path / "machine")

    def token(request: j.GetJoinTokenRequest) -> j.GetJoinTokenResponse:
        # The SSH server's own port is the only one that is certain to accept connections.
        managers = (f"127.0.0.1:{fake_machine.port}",)
        return j.GetJoinTokenResponse(
            token=f"{TOKEN[:-1]}{request.role.value[0]}", managers=managers
        )

    def set_role(request: j.SetNodeRoleRequest) -> None:
        # The scripted agent cannot start a manager, so list one in its place.
        def add(response: ListManagersResponse) -> ListManagersResponse:
            new = replace(response.managers[0], node_id=NodeId(request.ref), role=ManagerRole.VOTER)
            return replace(response, managers=(*response.managers, new))

        shell.cluster.transport.edit("ListManagers", ListManagersResponse, add)

    shell.cluster.transport.intercept("GetJoinToken", token)
    shell.cluster.transport.intercept("SetNodeRole", set_role)
    with fake_machine.running():
        yield fake_machine


def add_machine(
    shell: Shell, machine: SshServer, *args: str, user: str = "root", use_key: bool = True
) -> int:
    key = ("--identity-file", str(machine.key)) if use_key else ()
    port = str(machine.port)
    return shell.skep("node add", f"{user}@127.0.0.1", "--port", port, *key, *args)


@pytest.mark.slow
def test_add_installs_and_joins_a_machine_and_is_idempotent(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    deb = package(tmp_path / "skep.deb")
    assert add_machine(shell, machine, "--package", deb, "--name", "w1", "--yes") == 0, shell.err
    assert shell.out == "w1 (127.32.0.4) is ready as a worker.\n"
    assert machine.host_key.get_fingerprint() in shell.err
    assert "Skep not installed" in shell.err
    assert (machine.root / "skep.deb").read_bytes() == Path(deb).read_bytes()
    assert machine.read("joined") == f"join - 127.0.0.1:{machine.port} --name w1\n"
    assert machine.read("token") == f"{TOKEN[:-1]}w\n"
    assert not any(TOKEN[:20] in command for command in machine.commands)

    # The host key is now known, and the package is installed.
    (machine.root / "skep.deb").unlink()
    assert add_machine(shell, machine, "--package", deb) == 0, shell.err
    assert not (machine.root / "skep.deb").exists()

    # Existing nodes are upgraded by the cluster, in its own order.
    newer = package(tmp_path / "newer.deb", "1.0")
    assert add_machine(shell, machine, "--package", newer) == 0, shell.err
    assert "127.0.0.1 is already a node and stays on Skep 0.9" in shell.err
    assert not (machine.root / "skep.deb").exists()


@pytest.mark.slow
def test_add_with_manager_role_promotes_a_worker(shell: Shell, machine: SshServer) -> None:
    machine.write("release", "0.9")
    assert add_machine(shell, machine, "--yes") == 0, shell.err
    assert add_machine(shell, machine, "--role", "manager") == 0, shell.err
    assert shell.out == "w1 (127.32.0.4) is ready as a manager, and also runs tasks.\n"
    assert shell.cluster.node("w1").desired_role is NodeRole.MANAGER


def test_passwords_go_to_ssh_and_sudo_but_not_to_command_input(
    shell: Shell, machine: SshServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.write("release", "0.9")
    machine.write("uid", "1000")
    assert add_machine(shell, machine, "--yes", user=USER, use_key=False) == 5
    assert "rejected every key for ada, and there is no terminal to prompt" in shell.err

    passwords: list[str] = []
    monkeypatch.setattr(remote, "_ask_password", lambda question: passwords.pop(0))
    passwords[:] = ["wrong", "wrong", "wrong"]
    assert add_machine(shell, machine, "--yes", user=USER, use_key=False) == 5
    assert "rejected every password for ada" in shell.err

    passwords[:] = ["mistyped", PASSWORD, "wrong"]
    assert add_machine(shell, machine, "--yes", user=USER, use_key=False) == 5
    assert "127.0.0.1: sudo: 1 incorrect attempt; log in as root" in shell.err
    assert not machine.read("joined")

    passwords[:] = [PASSWORD, PASSWORD]
    assert add_machine(shell, machine, "--yes", user=USER, use_key=False) == 0, shell.err
    assert machine.read("token") == f"{TOKEN[:-1]}w\n"


def test_unknown_host_key_needs_confirmation_and_changed_key_is_rejected(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    assert add_machine(shell, machine) == 5
    assert machine.host_key.get_fingerprint() in shell.err
    assert "unknown host key" in shell.err
    assert not machine.commands

    known_hosts = tmp_path / ".ssh/known_hosts"
    known_hosts.parent.mkdir()
    line = f"[127.0.0.1]:{machine.port} {new_key().export_public_key().decode()}"
    known_hosts.write_text(line)
    assert add_machine(shell, machine, "--yes") == 5
    assert "the host key of 127.0.0.1 does not match" in shell.err
    assert f"ssh-keygen -R '[127.0.0.1]:{machine.port}'" in shell.err
    assert known_hosts.read_text() == line
    assert not machine.commands


@pytest.mark.slow
def test_all_preflight_failures_are_reported_before_any_change(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    (machine.root / "run/systemd/system").rmdir()
    machine.write("arch", "arm64")
    deb = package(tmp_path / "skep.deb")
    assert add_machine(shell, machine, "--yes", "--package", deb) == 5
    assert "systemd is not running" in shell.err
    assert "the machine is arm64, but the package is for amd64" in shell.err
    assert add_machine(shell, machine) == 5
    assert "Skep is not installed; specify a package" in shell.err
    assert not machine.read("joined")
    assert len(machine.commands) == 2


def test_conflicting_route_is_reported_before_the_installation(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    routes = [
        {"dst": "default", "gateway": "192.168.1.1", "dev": "eth0"},
        {"type": "blackhole", "dst": "172.16.0.0/12"},
        {"dst": "10.0.0.0/8", "dev": "tun0", "table": "52"},
    ]
    machine.write("routes", json.dumps(routes))
    arguments = ("--yes", "--package", package(tmp_path / "skep.deb"))
    assert add_machine(shell, machine, *arguments) == 5
    assert "overlaps this machine's route to 10.0.0.0/8 on tun0" in shell.err
    assert len(machine.commands) == 1
    assert "--ingress-subnet 172.16." in shell.err


def test_node_of_another_cluster_is_not_modified(shell: Shell, machine: SshServer) -> None:
    machine.write("release", "0.9")
    (machine.root / "etc/skep").mkdir(parents=True)
    machine.write("etc/skep/agent.json", '{"name": "x7", "node_id": "elsewhere"}')
    assert add_machine(shell, machine, "--yes") == 5
    assert "is node 'x7' of another cluster" in shell.err
    assert not machine.read("joined")


def test_invalid_arguments_and_unreachable_host(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    assert shell.skep("node add root@127.0.0.1:22") == 2
    assert "specify the port separately: root@127.0.0.1 --port 22" in shell.err
    assert shell.skep("node add root@127.0.0.1 --identity-file nowhere") == 2
    assert shell.skep("node add root@127.0.0.1", "--package", shell.file("no package")) == 2
    assert shell.skep("node add root@127.0.0.1 --port 1") == 4
    assert "cannot connect to 127.0.0.1 over SSH" in shell.err


@pytest.mark.parametrize(("clock_s", "ahead_s"), [(99, 0), (102, 0), (90, -9), (500, 397)])
def test_clock_skew_excludes_the_round_trip_time(clock_s: int, ahead_s: int) -> None:
    text = f"hello\nskep:clock={clock_s}\nskep:uid=0\nskep:system=Debian\nskep:arch=amd64\n"
    text += "skep:machine=x86_64\nskep:python=\nskep:release=skep 0.9\n"
    machine_facts = facts.read(text, 100.0, 102.5)
    assert machine_facts is not None
    assert (machine_facts.clock_skew_s, machine_facts.release) == (ahead_s, "0.9")


def test_cloud_init_script_joins_the_cluster(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    url = "https://example.org/skep.deb#sha256=" + "0" * 64
    assert shell.skep("join-token manager --format cloud-init") == 2
    assert (shell.out, "skep node promote" in shell.err) == ("", True)
    assert shell.skep(f"join-token worker --format cloud-init --package {url}") == 0, shell.err
    assert shell.out.startswith("#cloud-config\n")
    files = {entry["path"]: entry["content"] for entry in yaml.safe_load(shell.out)["write_files"]}
    assert files["/etc/skep/join-token"] == f"{TOKEN[:-1]}w\n"
    script = files["/etc/skep/join"]
    assert "https://example.org/skep.deb\n" in script

    machine.write("release", "0.9")
    machine.write("join-token", files["/etc/skep/join-token"].strip())
    machine.write("join", script.replace("/etc/skep", str(machine.root)))
    (machine.root / "bin/systemctl").symlink_to("/bin/true")
    machine.write("bin/dpkg-query", "#!/bin/sh\nprintf installed")
    environ = {"PATH": f"{machine.root}/bin:/usr/bin:/bin", "SKEP_ROOT": str(machine.root)}
    subprocess.run(["sh", machine.root / "join"], env=environ, check=True)
    assert machine.read("joined") == f"join - 127.0.0.1:{machine.port}\n"
    assert not (machine.root / "join-token").exists()

    assert (
        shell.skep("join-token worker --format cloud-init --package http://example.org/skep.deb")
        == 2
    )
    assert "http does not protect the package" in shell.err
