"""A laptop that reaches the test machines with SSH keys."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.pages.shell import KeyInput, Shell
from tests.support.local_cluster import eventually
from tests.support.sshd import write_client, write_key
from tests.support.testmachines import ADDRESSES, inside

LAPTOP = "w1"
"""The test machine that acts as the reader's laptop. It has the package, but is not a node."""
TUTORIAL_NAMES = {
    f"root@203.0.113.{number}": f"root@{ADDRESSES[name]} --yes"
    for number, name in enumerate(("m1", "m2", "m3"), 10)
}
WITHIN_S = 900.0


def authorize(server: str, public_key: str, user: str = "root") -> None:
    """Let a key log in to a machine."""
    script = f"mkdir -p ~/.ssh; echo '{public_key}' >>~/.ssh/authorized_keys"
    inside(server, "su", "-", user, "-s", "/bin/sh", "-c", script)


def authorize_laptop(*servers: str) -> None:
    """Give `LAPTOP` a new key for the servers, and make it forget their host keys."""
    script = "rm -rf ~/.ssh; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/*.pub"
    public_key = inside(LAPTOP, "sh", "-ec", script).strip()
    for server in servers:
        authorize(server, public_key)


class Laptop:
    """A user on this host, with separate contexts and SSH settings, and this clone's client."""

    def __init__(self, home: Path, sockets: str, **variables: str) -> None:
        self.home, self.public_key = home, write_key(home / "id")
        write_client(home, f"IdentityFile {home}/id")
        self.environ = {
            **{name: value for name, value in os.environ.items() if not name.startswith("SKEP_")},
            "HOME": str(home),
            "PATH": f"{home}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "XDG_RUNTIME_DIR": sockets,
            **variables,
        }

    def run(self, command: str, *replies: tuple[str, str], code: int = 0) -> str:
        """Run a command, on a terminal if there are pairs of a prompt and its reply."""
        with closing(Shell(environ=self.environ, directory=str(self.home))) as shell:
            keys = [KeyInput(prompt, f"{reply}\n") for prompt, reply in replies]
            if keys:
                result = shell.type(command, *keys, within_s=WITHIN_S)
            else:
                result = shell.run(command, WITHIN_S)
        print(f"$ {command}\n{result.output}")
        assert result.code == code, result.output
        return result.output

    def interrupt(self, command: str, is_due: Callable[[], object]) -> None:
        """Run a command, and kill it once a condition holds."""
        arguments = shlex.split(command)
        with subprocess.Popen(arguments, env=self.environ, stdin=subprocess.DEVNULL) as process:
            try:
                eventually(lambda: process.poll() is not None or is_due(), WITHIN_S, command)
                assert process.returncode is None
            finally:
                process.kill()


@contextmanager
def laptop(home: Path, **variables: str) -> Iterator[Laptop]:
    """Yield a laptop, and close its shared connections afterward."""
    home.mkdir()
    with tempfile.TemporaryDirectory(dir="/tmp") as sockets:
        try:
            yield Laptop(home, sockets, **variables)
        finally:
            # The names of forwarded sockets have a suffix.
            for path in Path(sockets).glob(f"*/{'?' * 16}"):
                subprocess.run(("ssh", "-S", path, "-O", "exit", "server"), check=False)
