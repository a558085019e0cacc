"""Tests for setting up servers, using a real SSH server and a directory as the machine."""

from __future__ import annotations

import io
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from skep import __version__
from skep.cli.cluster import servers
from skep.cli.commands import bootstrap
from skep.cli.parser import command_line
from skep.cli.parser.machine import InitOptions
from skep.domain.base import NodeId, replace
from skep.domain.messages import joining as j
from skep.domain.messages.managers import ListManagersResponse, ManagerRole
from skep.domain.rows.nodes import NodeRole
from skep.errors import OperationError
from skep.machine.packages import PackageFile
from skep.machine.remote import facts, setup, sources
from tests.support.inprocess.shell import Shell
from tests.support.sshd import PASSWORD, USER, SshServer, package, write_client, write_key

TOKEN = "SKEP-1-" + "x" * 86

needs_ssh = pytest.mark.host("ssh", "sshd")


@pytest.fixture
def machine(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SshServer]:
    (tmp_path / "machine").mkdir()
    fake_machine = SshServer(tmp_path / "machine")
    write_client(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    # As on Windows, connections cannot be shared.
    monkeypatch.setenv("XDG_RUNTIME_DIR", os.devnull)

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
    shell: Shell, machine: SshServer, *args: str, user: str = USER, use_key: bool = True
) -> int:
    key = ("--identity-file", str(machine.key)) if use_key else ()
    port = str(machine.port)
    return shell.skep("node add", f"{user}@127.0.0.1", "--port", port, *key, *args)


@pytest.mark.slow
@needs_ssh
def test_add_installs_and_joins_a_machine_and_is_idempotent(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    deb = package(tmp_path / "skep.deb")
    assert add_machine(shell, machine, "--package", deb, "--name", "new", "--yes") == 0, shell.err
    assert shell.out == "w1 (127.32.0.4) is ready as a worker.\n"
    assert "docker.io ca-certificates docker-cli" in machine.read("installed")
    assert "docker-buildx" not in machine.read("installed")
    assert "Skep not installed" in shell.err
    assert (machine.root / "skep.deb").read_bytes() == Path(deb).read_bytes()
    assert machine.read("joined") == f"join - 127.0.0.1:{machine.port} --name new\n"
    assert machine.read("token") == f"{TOKEN[:-1]}w\n"
    assert machine.logins == ["sh"]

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
@needs_ssh
def test_add_with_manager_role_promotes_a_worker(shell: Shell, machine: SshServer) -> None:
    machine.write("release", "0.9")
    assert add_machine(shell, machine, "--yes") == 0, shell.err
    assert add_machine(shell, machine, "--role", "manager") == 0, shell.err
    assert shell.out == "w1 (127.32.0.4) is ready as a manager, and also runs tasks.\n"
    assert shell.cluster.node("w1").desired_role is NodeRole.MANAGER


@needs_ssh
def test_secrets_appear_in_no_command_line_and_in_no_other_input(
    shell: Shell, machine: SshServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.write("release", "0.9")
    machine.write("uid", "1000")
    assert add_machine(shell, machine, "--yes", use_key=False) == 5
    assert f"rejected every key for {USER}, and there is no terminal to prompt" in shell.err
    assert add_machine(shell, machine, "--yes") == 5
    assert "sudo requires a password, but there is no terminal" in shell.err

    passwords = ["wrong", PASSWORD]
    monkeypatch.setattr(servers, "_ask_password", lambda question: passwords.pop(0))
    assert add_machine(shell, machine, "--yes") == 5
    assert "127.0.0.1: sudo: 1 incorrect attempt; log in as root" in shell.err
    assert not machine.read("joined")

    assert add_machine(shell, machine, "--yes") == 0, shell.err
    assert machine.read("token") == f"{TOKEN[:-1]}w\n"
    assert "join - 127.0.0.1" in machine.read("commands")
    assert not any(secret in machine.read("commands") for secret in (TOKEN[:20], "horse"))


@needs_ssh
def test_unknown_host_key_needs_confirmation_and_changed_key_is_rejected(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    assert add_machine(shell, machine) == 5
    assert "the host key of 127.0.0.1 is unknown" in shell.err

    line = f"[127.0.0.1]:{machine.port} {write_key(tmp_path / 'other')}\n"
    (tmp_path / "known_hosts").write_text(line)
    assert add_machine(shell, machine, "--yes") == 5
    assert "the host key of 127.0.0.1 has changed" in shell.err
    assert f"[127.0.0.1]:{machine.port}" in shell.err
    with (tmp_path / "ssh_config").open("a") as file:
        file.write("StrictHostKeyChecking no\n")
    assert add_machine(shell, machine) == 5
    assert (tmp_path / "known_hosts").read_text() == line
    assert not machine.logins


@needs_ssh
def test_questions_precede_all_changes_and_can_be_declined(
    shell: Shell, machine: SshServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "known_hosts").write_text(f"[127.0.0.1]:{machine.port} {machine.host_key}\n")
    machine.write("etc/ufw/ufw.conf", "ENABLED=yes")
    arguments = ("--package", package(tmp_path / "skep.deb"))
    assert add_machine(shell, machine, *arguments) == 2
    assert "Install the distribution's Docker? Cannot prompt" in shell.err
    assert not machine.read("installed") + machine.read("rules")

    terminal = io.StringIO("n\nn\ny\n")
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    assert add_machine(shell, machine, *arguments) == 0, shell.err
    assert "cannot run containers" in shell.err
    assert "docker" not in machine.read("installed")
    assert not machine.read("rules")
    assert "    ufw allow 80,443/tcp\n" in shell.err
    # The context does not reach the other nodes over SSH.
    assert "    ufw allow proto tcp from 10.1.2.3 to any port 7410:7418\n" in shell.err

    assert add_machine(shell, machine) == 0, shell.err
    assert "ufw allow proto tcp from 127.32.0.4 to any port 7410:7418\n" in machine.read("rules")


@needs_ssh
def test_storage_ports_are_offered_once_storage_is_enabled(
    shell: Shell, machine: SshServer
) -> None:
    machine.write("release", "0.9")
    machine.write("etc/ufw/ufw.conf", "ENABLED=yes")
    assert add_machine(shell, machine, "--yes") == 0, shell.err
    assert "49152" not in machine.read("rules") + shell.err
    shell.cluster.put(shell.cluster.node("w2"), storage_role="copy")
    assert add_machine(shell, machine, "--yes") == 0, shell.err
    assert "from 127.32.0.4 to any port 7410:7418,24007,49152:60999\n" in machine.read("rules")


@pytest.mark.parametrize(("program", "code"), [("podman", 0), ("dockerd", 5)])
@needs_ssh
def test_existing_engine_is_left_alone(
    shell: Shell, machine: SshServer, program: str, code: int
) -> None:
    machine.write("release", "0.9")
    machine.write_program(f"bin/{program}", "")
    assert add_machine(shell, machine, "--yes") == code, shell.err
    assert not machine.read("installed")


@needs_ssh
def test_unread_input_is_not_executed_and_errors_are_relayed(
    shell: Shell, machine: SshServer
) -> None:
    machine.write("release", "0.9")
    machine.write_program("bin/skep", "echo joining >&2; echo 'skep: error: no disk' >&2; exit 5")
    machine.write_program(f"bin/{TOKEN[:-1]}w", 'touch "$SKEP_ROOT/executed"')
    assert add_machine(shell, machine, "--yes") == 1
    assert shell.err.endswith("skep: error: 127.0.0.1: no disk\n")
    assert not (machine.root / "executed").exists()


def test_only_a_release_of_the_cluster_is_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    bundle = sources.SourceBundle("0.5.0", b"")
    monkeypatch.setattr(sources, "find_sources", Path)
    monkeypatch.setattr(sources, "pack", lambda root: bundle)
    bare = facts.Facts(0, "Debian", "amd64", "x86_64", "", "", "", 0, True, False)
    old = bare._replace(release="0.4.0")
    assert setup.select_package(bare, None, ["0.5.1"]) == bundle
    assert setup.select_package(old, None, ["0.5.1"]) == bundle
    assert setup.select_package(old, None, ["0.4.0"]) is None
    for given in (None, PackageFile("0.5.0", "amd64", b"")):
        with pytest.raises(OperationError, match=r"Skep 0\.5\.0, but the cluster needs 0\.4\.0"):
            setup.select_package(bare, given, ["0.4.0"])


def test_init_forwards_or_rejects_every_flag(shell: Shell) -> None:
    flags = (
        "--name=-a --advertise-addr eth1 --listen-addr ::1 --data-path-addr eth2 --site home "
        "--public-addr 203.0.113.7 --public-addr 2001:db8::7 --availability drain --mesh --no-mesh "
        "--cluster-name shop --mesh-mtu 0 --wireguard-port 1 --default-addr-pool 10.8.0.0/16 "
        "--default-addr-pool-mask-length 25 --cert-expiry 2160h --node-timeout 7.5s --storage "
        "--autolock"
    )
    _, options = command_line.parse(["init", *flags.split()])
    assert isinstance(options, InitOptions)
    _, forwarded = command_line.parse(["init", *bootstrap.format_flags(options)])
    assert vars(forwarded) == vars(options)
    _, defaults = command_line.parse(["init"])
    unset = {name for name, value in vars(defaults).items() if getattr(options, name) == value}
    local = {"machine", "package", "port", "identity_file", "yes", "quiet"}
    assert unset & {*InitOptions.__annotations__} - local == {"restore"}
    for flag in ("--restore", "--key-file", "--credentials", "--ca-file", "--worker-credentials"):
        assert shell.skep("init root@127.0.0.1", flag, "file") == 2
        assert f"{flag} cannot be used with USER@HOST" in shell.err


@needs_ssh
def test_init_rejects_another_release_before_any_change(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    login = (f"{USER}@127.0.0.1", "-p", str(machine.port), "-i", str(machine.key), "--yes")
    assert shell.skep("init", *login, "--package", package(tmp_path / "skep.deb", "0.4.0")) == 5
    assert f"needs {__version__}" in shell.err
    assert not machine.read("installed")


@needs_ssh
def test_init_on_a_node_that_joined_changes_nothing(shell: Shell, machine: SshServer) -> None:
    login = (f"{USER}@127.0.0.1", "-p", str(machine.port), "-i", str(machine.key), "--yes")
    machine.write("release", __version__)
    machine.write("etc/ufw/ufw.conf", "ENABLED=yes")
    machine.write("etc/skep/agent.json", "{}")
    machine.write("var/lib/skep-agent/agent/state", "")
    assert shell.skep("init", *login) == 5
    assert "is already a worker; to get access to its cluster, run this command" in shell.err

    # Any manager can create an admin, for example after the first server was lost.
    machine.write("etc/skep/manager.json", '{"joins": true}')
    machine.write("opt/skep/bin/python3", "")
    machine.write_program("opt/skep/bin/python3", "echo 'called the manager' >&2; exit 1")
    shell.skep("init", *login)
    assert "called the manager" in shell.err
    assert not machine.read("rules")


def test_upgrade_without_a_package_or_ssh_names_the_alternative(shell: Shell) -> None:
    assert shell.skep("upgrade --all") == 2
    assert "specify it with --package" in shell.err


@pytest.mark.slow
@needs_ssh
def test_all_preflight_failures_are_reported_before_any_change(
    shell: Shell, machine: SshServer, tmp_path: Path
) -> None:
    (machine.root / "run/systemd/system").rmdir()
    machine.write("arch", "arm64")
    deb = package(tmp_path / "skep.deb")
    assert add_machine(shell, machine, "--yes", "--package", deb) == 5
    assert "systemd is not running" in shell.err
    assert "the machine is arm64, but the package is for amd64" in shell.err
    assert not machine.read("joined") + machine.read("installed")


@needs_ssh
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
    assert not machine.read("installed")
    assert "--ingress-subnet 172.16." in shell.err


@pytest.mark.parametrize(("hostname", "flags"), [("w1.example.org", ()), ("new", ("--name", "w1"))])
@needs_ssh
def test_name_conflict_is_reported_before_any_change(
    shell: Shell, machine: SshServer, tmp_path: Path, hostname: str, flags: tuple[str, ...]
) -> None:
    machine.write("etc/ufw/ufw.conf", "ENABLED=yes")
    machine.write("hostname", hostname)
    deb = package(tmp_path / "skep.deb")
    assert add_machine(shell, machine, "--yes", "--package", deb, *flags) == 5
    assert "127.0.0.1: a node named 'w1' already exists" in shell.err
    assert not machine.read("installed") + machine.read("rules")


@needs_ssh
def test_node_of_another_cluster_is_not_modified(shell: Shell, machine: SshServer) -> None:
    machine.write("release", "0.9")
    (machine.root / "etc/skep").mkdir(parents=True)
    machine.write("etc/skep/agent.json", '{"name": "x7", "node_id": "elsewhere"}')
    assert add_machine(shell, machine, "--yes") == 5
    assert "is node 'x7' of another cluster" in shell.err
    assert not machine.read("joined")


@needs_ssh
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


@needs_ssh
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
