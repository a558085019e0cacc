"""An in-process SSH server for a simulated machine.

The machine is a directory with a real shell. Commands that would change the system (apt-get, skep,
sudo, ...) are replaced by scripts that record their arguments.
"""

from __future__ import annotations

import asyncio
import subprocess
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.debs import write_package

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import asyncssh

USER, PASSWORD = "ada", "correct horse"

PROGRAMS = {
    "id": 'cat "$SKEP_ROOT/uid"',
    "ip": 'cat "$SKEP_ROOT/routes"',
    "dpkg": '[ "$1" != --print-architecture ] || cat "$SKEP_ROOT/arch"',
    "dpkg-query": '[ -e "$SKEP_ROOT/release" ] && echo "installed $(cat "$SKEP_ROOT/release")"',
    "apt-get": """
        for last in "$@"; do :; done
        [ -e "$SKEP_ROOT/lists" ] || [ "$last" = update ] || { echo "E: no lists"; exit 100; }
        if [ "$last" = update ]; then touch "$SKEP_ROOT/lists"; exit; fi
        cp "$last" "$SKEP_ROOT/skep.deb"
        echo 0.9 >"$SKEP_ROOT/release"
    """,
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
        if [ "$1" = -n ]; then echo "sudo: a password is required" >&2; exit 1; fi
        [ "$1 $2 $3 $4 $5" = "-k -S -p  --" ] || exit 2
        read -r password
        [ "$password" = "{PASSWORD}" ] || {{ echo "sudo: 1 incorrect attempt" >&2; exit 1; }}
        shift 5
        exec "$@"
    """,
}


def new_key() -> asyncssh.SSHKey:
    """Generate a host or user key pair."""
    return asyncssh.generate_private_key("ssh-ed25519")


class SshServer:
    """The server and its machine. `commands` lists the commands that it has received."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.port = 0
        self.commands: list[str] = []
        self.host_key = new_key()
        self.key = root / "id"
        new_key().write_private_key(self.key)
        for name, text in PROGRAMS.items():
            path = root / "bin" / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(f"#!/bin/sh\n{text}\n")
            path.chmod(0o755)
        (root / "run/systemd/system").mkdir(parents=True)
        self.write("uid", "0")
        self.write("arch", "amd64")

    def write(self, name: str, text: str) -> None:
        """Write one line to a file on the machine."""
        (self.root / name).write_text(f"{text}\n")

    def read(self, name: str) -> str:
        """Return the contents of a file on the machine, or "" if it does not exist."""
        path = self.root / name
        return path.read_text() if path.exists() else ""

    async def _serve(self, process: asyncssh.SSHServerProcess[bytes]) -> None:
        command = process.command or ""
        self.commands.append(command)
        path = f"{self.root}/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        shell = await asyncio.create_subprocess_exec(
            *("sh", "-c", command),
            env={"PATH": path, "SKEP_ROOT": str(self.root)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        out, err = await shell.communicate(await process.stdin.read())
        process.stdout.write(out)
        process.stderr.write(err)
        process.exit(shell.returncode or 0)

    async def _run(self, is_up: threading.Event, stop: asyncio.Event) -> None:
        class Server(asyncssh.SSHServer):
            def password_auth_supported(self) -> bool:
                return True

            def validate_password(self, username: str, password: str) -> bool:
                return (username, password) == (USER, PASSWORD)

        async with await asyncssh.listen(
            "127.0.0.1",
            self.port,
            server_factory=Server,
            server_host_keys=[asyncssh.generate_private_key("ecdsa-sha2-nistp256"), self.host_key],
            authorized_client_keys=asyncssh.import_authorized_keys(
                asyncssh.read_private_key(self.key).export_public_key().decode()
            ),
            process_factory=self._serve,
            encoding=None,
        ) as server:
            self.port = server.get_port()
            is_up.set()
            await stop.wait()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Accept connections on a separate event loop, because the commands under test run their
        own.
        """
        is_up, stop = threading.Event(), asyncio.Event()
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_until_complete, args=(self._run(is_up, stop),))
        thread.start()
        try:
            assert is_up.wait(30)
            yield
        finally:
            loop.call_soon_threadsafe(stop.set)
            thread.join()
            loop.close()


def package(path: Path, release: str = "0.9", arch: str = "amd64") -> str:
    """Write a Skep Debian package without files, and return its path."""
    control = f"Package: skep\nVersion: {release}\nArchitecture: {arch}\n"
    return str(write_package(path, control))
