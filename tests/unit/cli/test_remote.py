"""`skep machine`: by a real SSH server, into a folder that stands for a machine."""

from __future__ import annotations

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
from tests.support.sshd import PASSWORD, USER, Machine, new_key, package

TOKEN = "SKEP-1-" + "x" * 86


@pytest.fixture
def machine(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    (tmp_path / "machine").mkdir()
    made = Machine(tmp_path / "machine")

    def token(q: j.GetJoinTokenRequest) -> j.GetJoinTokenResponse:
        # There is but one port that surely answers: its own.
        there = (f"127.0.0.1:{made.port}",)
        return j.GetJoinTokenResponse(token=f"{TOKEN[:-1]}{q.role.value[0]}", managers=there)

    def set_role(request: j.SetNodeRoleRequest) -> None:
        # The scripted agent cannot start a manager, so list one in its place.
        def add(response: ListManagersResponse) -> ListManagersResponse:
            new = replace(response.managers[0], node_id=NodeId(request.ref), role=ManagerRole.VOTER)
            return replace(response, managers=(*response.managers, new))

        shell.cluster.transport.edit("ListManagers", ListManagersResponse, add)

    shell.cluster.transport.intercept("GetJoinToken", token)
    shell.cluster.transport.intercept("SetNodeRole", set_role)
    with made.running():
        yield made


def add(shell: Shell, machine: Machine, *more: str, user: str = "root", by_key: bool = True) -> int:
    key = ("--identity-file", str(machine.key)) if by_key else ()
    port = str(machine.port)
    return shell.skep("machine add", f"{user}@127.0.0.1", "--port", port, *key, *more)


def test_a_bare_machine_becomes_a_node_and_nothing_is_done_twice(
    shell: Shell, machine: Machine, tmp_path: Path
) -> None:
    deb = package(tmp_path / "skep.deb")
    assert add(shell, machine, "--package", deb, "--name", "w1", "--yes") == 0, shell.err
    assert shell.out == "w1 (127.32.0.4) is ready as a worker.\n"
    assert machine.host_key.get_fingerprint() in shell.err
    assert "Skep not installed" in shell.err
    assert (machine.root / "skep.deb").read_bytes() == Path(deb).read_bytes()
    assert machine.read("joined") == f"join - 127.0.0.1:{machine.port} --name w1\n"
    assert machine.read("token") == f"{TOKEN[:-1]}w\n"
    assert not any(TOKEN[:20] in command for command in machine.commands)

    # The key is known now, and the package there.
    (machine.root / "skep.deb").unlink()
    assert add(shell, machine, "--package", deb) == 0, shell.err
    assert not (machine.root / "skep.deb").exists()

    # Nodes get new releases in an order that is the cluster's.
    newer = package(tmp_path / "newer.deb", "1.0")
    assert add(shell, machine, "--package", newer) == 0, shell.err
    assert "127.0.0.1 is already a node and stays on Skep 0.9" in shell.err
    assert not (machine.root / "skep.deb").exists()


def test_a_worker_becomes_a_manager(shell: Shell, machine: Machine) -> None:
    machine.write("release", "0.9")
    assert add(shell, machine, "--yes") == 0, shell.err
    assert add(shell, machine, "--role", "manager") == 0, shell.err
    assert shell.out == ("w1 (127.32.0.4) is ready as a manager, and also runs tasks.\n")
    assert shell.cluster.node("w1").desired_role is NodeRole.MANAGER


def test_passwords_go_to_ssh_and_sudo_and_not_into_the_input_of_commands(
    shell: Shell, machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.write("release", "0.9")
    machine.write("uid", "1000")
    assert add(shell, machine, "--yes", user=USER, by_key=False) == 5
    assert "rejected every key for ada, and there is no terminal to prompt" in shell.err

    answers: list[str] = []
    monkeypatch.setattr(remote, "_ask_password", lambda question: answers.pop(0))
    answers[:] = ["wrong", "wrong", "wrong"]
    assert add(shell, machine, "--yes", user=USER, by_key=False) == 5
    assert "rejected every password for ada" in shell.err

    answers[:] = ["mistyped", PASSWORD, "wrong"]
    assert add(shell, machine, "--yes", user=USER, by_key=False) == 5
    assert "127.0.0.1: sudo: 1 incorrect attempt; log in as root" in shell.err
    assert not machine.read("joined")

    answers[:] = [PASSWORD, PASSWORD]
    assert add(shell, machine, "--yes", user=USER, by_key=False) == 0, shell.err
    assert machine.read("token") == f"{TOKEN[:-1]}w\n"


def test_an_unknown_key_is_asked_about_and_a_changed_one_refused(
    shell: Shell, machine: Machine, tmp_path: Path
) -> None:
    assert add(shell, machine) == 5
    assert machine.host_key.get_fingerprint() in shell.err
    assert "unknown host key" in shell.err
    assert not machine.commands

    known = tmp_path / ".ssh/known_hosts"
    known.parent.mkdir()
    line = f"[127.0.0.1]:{machine.port} {new_key().export_public_key().decode()}"
    known.write_text(line)
    assert add(shell, machine, "--yes") == 5
    assert "the host key of 127.0.0.1 does not match" in shell.err
    assert f"ssh-keygen -R '[127.0.0.1]:{machine.port}'" in shell.err
    assert known.read_text() == line
    assert not machine.commands


def test_all_that_is_in_the_way_is_shown_before_anything_is_changed(
    shell: Shell, machine: Machine, tmp_path: Path
) -> None:
    (machine.root / "run/systemd/system").rmdir()
    machine.write("arch", "arm64")
    deb = package(tmp_path / "skep.deb")
    assert add(shell, machine, "--yes", "--package", deb) == 5
    assert "systemd is not running" in shell.err
    assert "the machine is arm64, but the package is for amd64" in shell.err
    assert add(shell, machine) == 5
    assert "Skep is not installed; specify a package" in shell.err
    assert not machine.read("joined")
    assert len(machine.commands) == 2


def test_a_node_of_another_cluster_is_left_alone(shell: Shell, machine: Machine) -> None:
    machine.write("release", "0.9")
    (machine.root / "etc/skep").mkdir(parents=True)
    machine.write("etc/skep/agent.json", '{"name": "x7", "node_id": "elsewhere"}')
    assert add(shell, machine, "--yes") == 5
    assert "is node 'x7' of another cluster" in shell.err
    assert not machine.read("joined")


def test_what_cant_be_reached_or_understood(shell: Shell, machine: Machine, tmp_path: Path) -> None:
    assert shell.skep("machine add root@127.0.0.1:22") == 2
    assert "specify the port separately: root@127.0.0.1 --port 22" in shell.err
    assert shell.skep("machine add root@127.0.0.1 --identity-file nowhere") == 2
    assert shell.skep("machine add root@127.0.0.1", "--package", shell.file("no package")) == 2
    assert shell.skep("machine add root@127.0.0.1 --port 1") == 4
    assert "cannot connect to 127.0.0.1 over SSH" in shell.err


@pytest.mark.parametrize(("clock_s", "ahead_s"), [(99, 0), (102, 0), (90, -9), (500, 397)])
def test_a_clock_is_wrong_only_beyond_the_time_that_asking_took(clock_s: int, ahead_s: int) -> None:
    text = f"hello\nskep:clock={clock_s}\nskep:uid=0\nskep:system=Debian\nskep:arch=amd64\n"
    text += "skep:machine=x86_64\nskep:python=\nskep:release=skep 0.9\n"
    found = facts.read(text, 100.0, 102.5)
    assert found is not None
    assert (found.clock_skew_s, found.release) == (ahead_s, "0.9")


def test_user_data_joins_by_the_first_manager_that_takes_it(
    shell: Shell, machine: Machine, tmp_path: Path
) -> None:
    url = "https://example.org/skep.deb#sha256=" + "0" * 64
    assert shell.skep(f"machine cloud-init --role manager --package-url {url}") == 0, shell.err
    assert shell.out.startswith("#cloud-config\n")
    files = {each["path"]: each["content"] for each in yaml.safe_load(shell.out)["write_files"]}
    assert files["/etc/skep/join-token"] == f"{TOKEN[:-1]}m\n"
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

    assert shell.skep("machine cloud-init --package-url http://example.org/skep.deb") == 2
    assert "http does not protect the package" in shell.err
