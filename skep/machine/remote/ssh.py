"""Runs commands on a machine over SSH, as root if they need it.

It reads ~/.ssh/config, as ssh does. Host keys must be in known_hosts; users can accept a new one,
which is added there, but not one that has changed.
"""

from __future__ import annotations

import os
import shlex
import warnings
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from skep.errors import ErrorKind, OperationError

with warnings.catch_warnings():
    # It still has DSA, which cryptography is about to drop.
    warnings.simplefilter("ignore")
    import asyncssh

# Users may have to touch a security key.
CONNECT_DEADLINE_S = 30.0
# After three of them without an answer, the connection is closed.
KEEPALIVE_S = 15.0
# sudo looks up the hostname, and waits for unreachable name servers.
SUDO_DEADLINE_S = 60.0
LINES_SHOWN = 3
# As ssh does.
PASSWORD_TRIES = 3


class Address(NamedTuple):
    """Where to log in; None for the values of ~/.ssh/config or ssh's defaults."""

    host: str
    user: str | None = None
    port: int | None = None
    key: str | None = None

    def __str__(self) -> str:
        """As an argument of ssh."""
        return f"{self.user}@{self.host}" if self.user else self.host


def parse_address(text: str, port: int | None, key: str | None) -> Address:
    """The parts of USER@HOST. Raises OperationError."""
    user, at, host = text.rpartition("@")
    if host.count(":") == 1:
        name, _, number = host.partition(":")
        raise OperationError(
            f"'{text}': the port goes apart: {user}{at}{name} --port {number}", ErrorKind.INVALID
        )
    host = host.removeprefix("[").removesuffix("]")
    if not host or (at and not user) or host.startswith("-") or any(map(str.isspace, text)):
        raise OperationError(
            f"'{text}' is no machine to log in to; write USER@HOST", ErrorKind.INVALID
        )
    if key is not None and not Path(key).expanduser().is_file():
        raise OperationError(f"--identity-file {key}: there is no such file", ErrorKind.INVALID)
    return Address(host, user or None, port, key)


class HostKey(NamedTuple):
    """A machine's key; `host` is its name in known_hosts."""

    host: str
    port: int
    key: asyncssh.SSHKey


class _Client(asyncssh.SSHClient):
    """Accepts only host keys in known_hosts, and the one that the user `accepted`."""

    def __init__(self, accepted: HostKey | None) -> None:
        self.accepted = accepted
        self.shown: HostKey | None = None

    def validate_host_public_key(
        self, host: str, addr: str, port: int, key: asyncssh.SSHKey
    ) -> bool:
        """Called for an unknown key."""
        self.shown = HostKey(host, port, key)
        return self.accepted is not None and key == self.accepted.key


# ----------------------------------------------------------------------------------- logging in


@asynccontextmanager
async def log_in(
    to: Address, accept: Callable[[str], bool], ask: Callable[[str], str | None]
) -> AsyncIterator[Host]:
    """Log in. `accept` asks the user about an unknown host key, and `ask` for passwords; it returns
    None without a terminal. Raises OperationError."""
    arguments = _arguments(to)
    accepted: HostKey | None = None
    tries = 0
    while True:
        client = _Client(accepted)
        try:
            connection = await _connect(to, arguments, client)
            break
        except asyncssh.HostKeyNotVerifiable as error:
            if client.shown is not None and accepted is None:
                _check_new(arguments, client.shown)
            if "server_host_key_algs" not in arguments:
                # Ask for the key that ssh shows and people publish, and for no certificate.
                arguments["server_host_key_algs"] = "^ssh-ed25519"
                continue
            if client.shown is None or accepted is not None:
                raise OperationError(
                    f"{to.host}: {error.reason}; log in by 'ssh' once", ErrorKind.REFUSED
                ) from None
            accepted = client.shown
            if not accept(f"{to.host} has this {_kind(accepted.key)} key: {_print(accepted)}"):
                raise OperationError(
                    f"{to.host}: its key was not accepted", ErrorKind.REFUSED
                ) from None
        except asyncssh.PermissionDenied:
            # Typing may take longer than the deadline of a connection, so connect again after it.
            password = None if tries == PASSWORD_TRIES else ask(f"Password of {to}: ")
            if password is None:
                refused = "every password" if tries else "every key"
                without = "" if tries else ", and there is no terminal to ask for a password here"
                raise OperationError(
                    f"{to.host} refused {refused} for {to.user or 'you'}{without}; name a key by "
                    "--identity-file, and add one with a passphrase to your agent: ssh-add FILE",
                    ErrorKind.REFUSED,
                ) from None
            tries += 1
            arguments["password"] = password
    async with connection:
        if accepted is not None:
            _remember(arguments, accepted)
        yield Host(to.host, connection, ask)


def _arguments(to: Address) -> dict[str, Any]:
    given = {"username": to.user, "port": to.port, "client_keys": to.key}
    return {
        "host": to.host,
        # Keys with a passphrase may be in the agent.
        "ignore_encrypted": True,
        "connect_timeout": CONNECT_DEADLINE_S,
        "keepalive_interval": KEEPALIVE_S,
        **{name: value for name, value in given.items() if value is not None},
    }


async def _connect(
    to: Address, arguments: dict[str, Any], client: _Client
) -> asyncssh.SSHClientConnection:
    """Raises OperationError, HostKeyNotVerifiable, PermissionDenied."""
    try:
        return await asyncssh.connect(**arguments, client_factory=lambda: client)
    except (asyncssh.HostKeyNotVerifiable, asyncssh.PermissionDenied):
        raise
    except (asyncssh.KeyImportError, asyncssh.ConfigParseError) as error:
        raise OperationError(f"{to.key or '~/.ssh/config'}: {error}", ErrorKind.INVALID) from None
    except (asyncssh.Error, OSError, TimeoutError) as error:
        why = getattr(error, "strerror", None) or str(error) or "it doesn't answer"
        raise OperationError(f"no SSH with {to.host}: {why}", ErrorKind.UNREACHABLE) from None


# ------------------------------------------------------------------------------------ host keys


def _kind(key: asyncssh.SSHKey) -> str:
    return key.algorithm.decode().removeprefix("ssh-").split("-")[0].upper()


def _print(of: HostKey) -> str:
    return str(of.key.get_fingerprint())


def _known_hosts(arguments: dict[str, Any]) -> list[str]:
    """The files that asyncssh reads; new keys are added to the first."""
    given = asyncssh.SSHClientConnectionOptions(**arguments).known_hosts
    if isinstance(given, list) and given:
        return [str(each) for each in given]
    return [str(Path.home() / ".ssh/known_hosts")]


def _check_new(arguments: dict[str, Any], shown: HostKey) -> None:
    """Raise OperationError if known_hosts has another key for this machine."""
    files = [name for name in _known_hosts(arguments) if os.access(name, os.R_OK)]
    port = None if shown.port == asyncssh.DEFAULT_PORT else shown.port
    # Only by name: addresses may be reused for other machines.
    if files and asyncssh.match_known_hosts(files, shown.host, "", port)[0]:
        raise OperationError(
            f"{shown.host} has another key than in {files[0]}: this may be an attack. If it was "
            f"reinstalled, remove the old key: ssh-keygen -R '{_name(shown)}'",
            ErrorKind.REFUSED,
        )


def _name(shown: HostKey) -> str:
    if shown.port == asyncssh.DEFAULT_PORT:
        return shown.host
    return f"[{shown.host}]:{shown.port}"


def _remember(arguments: dict[str, Any], shown: HostKey) -> None:
    path = Path(_known_hosts(arguments)[0]).expanduser()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    before = path.read_bytes() if path.exists() else b""
    start = "" if before.endswith(b"\n") or not before else "\n"
    key = shown.key.export_public_key("openssh").decode().split()
    with path.open("a") as file:
        file.write(f"{start}{_name(shown)} {key[0]} {key[1]}\n")


# ------------------------------------------------------------------------------------- commands


class Host:
    """A machine with an open connection."""

    def __init__(
        self,
        name: str,
        connection: asyncssh.SSHClientConnection,
        ask: Callable[[str], str | None],
    ) -> None:
        self.name = name
        self._connection = connection
        self._ask = ask
        # The beginning of commands that run as root, and of their input.
        self._sudo: tuple[str, ...] = ()
        self._password = b""

    async def become_root(self, uid: int) -> None:
        """Find out how to run commands as root. Raises OperationError."""
        if uid == 0:
            return
        # sudo may allow some commands without a password, so this has the same form as later ones.
        nothing = ("sh", "-c", ":")
        sudo = ("env", "LC_ALL=C", "sudo")
        self._sudo = (*sudo, "-n", "--")
        code, _, said = await self._run((*self._sudo, *nothing), b"", SUDO_DEADLINE_S)
        if code == 0:
            return
        advice = "log in as root, or let this user run all commands by sudo"
        if "password" not in said:
            raise OperationError(
                f"{self.name}: {_last(said) or 'no sudo'}; {advice}", ErrorKind.REFUSED
            )
        password = self._ask(f"Password for sudo on {self.name}: ")
        if password is None:
            raise OperationError(
                f"{self.name}: sudo asks for a password, and there is no terminal to ask for it "
                f"here; {advice} without one",
                ErrorKind.REFUSED,
            )
        # Test it without further input, which sudo would read as the next try. With -k, sudo always
        # reads the password, and never leaves it to the command.
        self._sudo = (*sudo, "-k", "-S", "-p", "", "--")
        self._password = f"{password}\n".encode()
        code, _, said = await self._run((*self._sudo, *nothing), self._password, SUDO_DEADLINE_S)
        if code:
            raise OperationError(f"{self.name}: {_last(said)}; {advice}", ErrorKind.REFUSED)

    async def look(self, script: str, *words: str, within_s: float) -> str:
        """Run a shell script as the user who has logged in; returns its output. Raises
        OperationError."""
        return await self._script((), script, words, b"", within_s)

    async def run(self, script: str, *words: str, data: bytes = b"", within_s: float) -> str:
        """Run a shell script as root, with `data` as input; returns its output. Raises
        OperationError."""
        return await self._script(self._sudo, script, words, self._password + data, within_s)

    async def _script(
        self,
        before: tuple[str, ...],
        script: str,
        words: tuple[str, ...],
        data: bytes,
        within_s: float,
    ) -> str:
        command = (*before, "sh", "-c", script, "skep", *words)
        code, out, said = await self._run(command, data, within_s)
        if code:
            why = _last(said, LINES_SHOWN) or _last(out, LINES_SHOWN) or f"exit code {code}"
            raise OperationError(f"{self.name}: {why}")
        return out

    async def _run(
        self, command: tuple[str, ...], data: bytes, within_s: float
    ) -> tuple[int, str, str]:
        source = {"input": data} if data else {"stdin": asyncssh.DEVNULL}
        try:
            done = await self._connection.run(
                shlex.join(command), encoding=None, timeout=within_s, **source
            )
        except asyncssh.TimeoutError:
            raise OperationError(
                f"{self.name} has not done it within {within_s:g} s; look there, then repeat this",
                ErrorKind.TIMED_OUT,
            ) from None
        except (asyncssh.Error, OSError) as error:
            raise OperationError(
                f"the connection to {self.name} was lost ({error}); repeat this",
                ErrorKind.UNREACHABLE,
            ) from None
        out, said = (
            each.decode(errors="replace") if isinstance(each, bytes) else ""
            for each in (done.stdout, done.stderr)
        )
        return -1 if done.returncode is None else done.returncode, out, said


def _last(text: str, count: int = 1) -> str:
    """The last lines, joined."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return " ".join(lines[-count:]).removeprefix("skep: error: ")
