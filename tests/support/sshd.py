"""OpenSSH's server in front of a simulated machine.

The machine is a directory with a real shell. Commands that would change the system (apt-get, skep,
sudo, ...) are replaced by scripts that record their arguments.
"""

from __future__ import annotations

import getpass
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.debs import write_package
from tests.support.local_cluster import eventually
from tests.support.ports import find_free_port

USER, PASSWORD = getpass.getuser(), "correct 'horse'"
SSHD = shutil.which("sshd", path="/usr/sbin:/usr/local/sbin")
START_S = 30.0

TOOLS = "sh bash cat chmod cp date env flock grep head mkdir mktemp rm sed seq tail timeout touch"
PROGRAMS = {
    "id": 'cat "$SKEP_ROOT/uid"',
    "uname": 'if [ "$1" = -n ]; then cat "$SKEP_ROOT/hostname"; else echo x86_64; fi',
    "ip": 'if [ "$2" = get ]; then cat "$SKEP_ROOT/route"; else cat "$SKEP_ROOT/routes"; fi',
    "dpkg": '[ "$1" != --print-architecture ] || cat "$SKEP_ROOT/arch"',
    "dpkg-query": '[ -e "$SKEP_ROOT/release" ] && echo "installed $(cat "$SKEP_ROOT/release")"',
    "apt-cache": '[ "$2" != docker-cli ] || echo "  Candidate: 26.1"',
    "apt-get": """
        for last in "$@"; do :; done
        [ -e "$SKEP_ROOT/lists" ] || [ "$last" = update ] || { echo "E: no lists"; exit 100; }
        if [ "$last" = update ]; then touch "$SKEP_ROOT/lists"; exit; fi
        echo "$@" >>"$SKEP_ROOT/installed"
        [ -f "$last" ] || exit 0
        cp "$last" "$SKEP_ROOT/skep.deb"
        echo 0.9 >"$SKEP_ROOT/release"
    """,
    "systemctl": '[ "$1" != is-active ]',
    "ufw": 'echo "ufw $*" >>"$SKEP_ROOT/rules"',
    "skep": """
        [ "$1" = join ] || exit 1
        read -r token
        echo "$token" >>"$SKEP_ROOT/token"
        echo "$@" >>"$SKEP_ROOT/joined"
        mkdir -p "$SKEP_ROOT/etc/skep"
        echo '{"name": "w1", "node_id": "w1-id"}' >"$SKEP_ROOT/etc/skep/agent.json"
    """,
    # Emulates the password prompt of sudo(8).
    "sudo": f"""
        echo "$@" >>"$SKEP_ROOT/commands"
        if [ "$3" = -n ]; then echo "sudo: a password is required" >&2; exit 1; fi
        [ "$1 $2 $3 $4 $5 $6" = "-H -k -S -p  --" ] || exit 2
        read -r password
        [ "$password" = "{PASSWORD}" ] || {{ echo "sudo: 1 incorrect attempt" >&2; exit 1; }}
        shift 6
        exec "$@"
    """,
}


def write_key(path: Path) -> str:
    """Generate a host or user key pair, and return the public key."""
    subprocess.run(
        ("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", path), check=True
    )
    return path.with_suffix(".pub").read_text().strip()


class SshServer:
    """The server and its machine. Its login prints text, as rc files do."""

    def __init__(self, root: Path) -> None:
        if SSHD is None or shutil.which("ssh") is None:
            pytest.skip("requires OpenSSH's client and server")
        self.root, self.key = root, root / "id"
        self.port = find_free_port()
        self.host_key = write_key(root / "host")
        write_key(self.key)
        (root / "bin").mkdir()
        for name in (*TOOLS.split(), "wc"):
            (root / "bin" / name).symlink_to(shutil.which(name) or name)
        for name, text in PROGRAMS.items():
            self.write_program(f"bin/{name}", text)
        self.write_program(
            "login",
            f"""
            echo "$SSH_ORIGINAL_COMMAND" >>{root}/logins
            printf 'Welcome!\\nskep:uid=0\\nno newline'
            echo 'stty: not a terminal' >&2
            exec env -i PATH={root}/bin SKEP_ROOT={root} sh -c "$SSH_ORIGINAL_COMMAND"
            """,
        )
        (root / "run/systemd/system").mkdir(parents=True)
        self.write("uid", "0")
        self.write("hostname", "server")
        self.write("arch", "amd64")
        self.write("route", "127.0.0.1 dev eth0 src 10.1.2.3 uid 0")

    @property
    def logins(self) -> list[str]:
        """The remote command of each login."""
        return self.read("logins").splitlines()

    def write(self, name: str, text: str) -> None:
        """Write one line to a file on the machine."""
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(f"{text}\n")

    def write_program(self, name: str, script: str) -> None:
        """Write an executable shell script on the machine."""
        self.write(name, f"#!/bin/sh\n{script}")
        (self.root / name).chmod(0o755)

    def read(self, name: str) -> str:
        """Return the contents of a file on the machine, or "" if it does not exist."""
        path = self.root / name
        return path.read_text() if path.exists() else ""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Accept logins of the current user with `key`."""
        assert SSHD is not None
        if os.geteuid() == 0:
            Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
        settings = (
            f"ListenAddress 127.0.0.1:{self.port}",
            f"HostKey {self.root}/host",
            f"AuthorizedKeysFile {self.key}.pub",
            f"ForceCommand {self.root}/login",
            *("PidFile none", "StrictModes no", "PasswordAuthentication no"),
        )
        self.write("sshd_config", "\n".join(settings))
        command = (SSHD, "-D", "-f", f"{self.root}/sshd_config", "-E", f"{self.root}/log")
        with subprocess.Popen(command) as server:
            try:
                eventually(lambda: "listening" in self.read("log"), START_S, "sshd")
                yield
            finally:
                server.terminate()


def write_client(directory: Path, settings: str = "") -> None:
    """Write an `ssh` that uses only `settings` and the directory's known_hosts.

    ssh ignores $HOME, so the directory must be put on $PATH instead.
    """
    (directory / "ssh_config").write_text(
        f"{settings}\nUserKnownHostsFile {directory}/known_hosts\nIdentityAgent none\n"
    )
    program = directory / "ssh"
    program.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {directory}/ssh_config "$@"\n')
    program.chmod(0o755)


def package(path: Path, release: str = "0.9", arch: str = "amd64") -> str:
    """Write a Skep Debian package without files, and return its path."""
    control = f"Package: skep\nVersion: {release}\nArchitecture: {arch}\n"
    return str(write_package(path, control))
