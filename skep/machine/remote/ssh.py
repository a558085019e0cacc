"""Run commands on a machine over SSH, as root if necessary.

Like ssh(1), this reads ~/.ssh/config and verifies host keys against known_hosts. The user can
accept an unknown key, which is then added to that file, but a changed key is always rejected.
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
    # asyncssh still supports DSA, which cryptography has deprecated.
    warnings.simplefilter("ignore")
    import asyncssh

# Leaves time for the user to touch a security key.
CONNECT_DEADLINE_S = 30.0
# The connection is closed after three missed keepalives.
KEEPALIVE_S = 15.0
# sudo resolves the hostname, which is slow if the name servers are unreachable.
SUDO_DEADLINE_S = 60.0
LINES_SHOWN = 3
# The same limit as in ssh(1).
PASSWORD_ATTEMPTS = 3


class Address(NamedTuple):
    """An SSH destination. Fields that are None default to ~/.ssh/config or ssh's defaults."""

    host: str
    user: str | None = None
    port: int | None = None
    key: str | None = None

    def __str__(self) -> str:
        """Format the address as an ssh destination."""
        return f"{self.user}@{self.host}" if self.user else self.host


def parse_address(text: str, port: int | None, key: str | None) -> Address:
    """Parse a destination of the form USER@HOST.

    Raises:
        OperationError: The destination is invalid, or the key file does not exist.
    """
    user, at, host = text.rpartition("@")
    if host.count(":") == 1:
        name, _, number = host.partition(":")
        raise OperationError(
            f"'{text}': specify the port separately: {user}{at}{name} --port {number}",
            ErrorKind.INVALID,
        )
    host = host.removeprefix("[").removesuffix("]")
    if not host or (at and not user) or host.startswith("-") or any(map(str.isspace, text)):
        raise OperationError(
            f"invalid SSH destination '{text}': must be USER@HOST", ErrorKind.INVALID
        )
    if key is not None and not Path(key).expanduser().is_file():
        raise OperationError(f"--identity-file {key}: no such file", ErrorKind.INVALID)
    return Address(host, user or None, port, key)


class HostKey(NamedTuple):
    """A machine's host key. `host` is the machine's name in known_hosts."""

    host: str
    port: int
    key: asyncssh.SSHKey


class _Client(asyncssh.SSHClient):
    """An SSH client that trusts only the keys in known_hosts and the key the user accepted."""

    def __init__(self, accepted: HostKey | None) -> None:
        self.accepted = accepted
        self.presented: HostKey | None = None

    def validate_host_public_key(
        self, host: str, addr: str, port: int, key: asyncssh.SSHKey
    ) -> bool:
        """Record an unknown host key, and return whether the user has accepted it."""
        self.presented = HostKey(host, port, key)
        return self.accepted is not None and key == self.accepted.key


# ---------------------------------------------------------------------------------------- login


@asynccontextmanager
async def log_in(
    address: Address, confirm: Callable[[str], bool], prompt: Callable[[str], str | None]
) -> AsyncIterator[Host]:
    """Log in to a machine and yield the connected host.

    Args:
        address: The machine to log in to.
        confirm: Asks the user whether to trust an unknown host key.
        prompt: Prompts for a password. Returns None if there is no terminal.

    Raises:
        OperationError: The connection, host key verification or authentication failed.
    """
    arguments = _arguments(address)
    accepted: HostKey | None = None
    attempts = 0
    while True:
        client = _Client(accepted)
        try:
            connection = await _connect(address, arguments, client)
            break
        except asyncssh.HostKeyNotVerifiable as error:
            if client.presented is not None and accepted is None:
                _check_key_unchanged(arguments, client.presented)
            if "server_host_key_algs" not in arguments:
                # Request the key type that ssh displays and users publish, rather than a
                # certificate.
                arguments["server_host_key_algs"] = "^ssh-ed25519"
                continue
            if client.presented is None or accepted is not None:
                raise OperationError(
                    f"{address.host}: {error.reason}; connect once with 'ssh' first",
                    ErrorKind.REFUSED,
                ) from None
            accepted = client.presented
            if not confirm(
                f"the {_key_type(accepted.key)} key fingerprint of {address.host} is "
                f"{_fingerprint(accepted)}"
            ):
                raise OperationError(
                    f"{address.host}: host key not accepted", ErrorKind.REFUSED
                ) from None
        except asyncssh.PermissionDenied:
            # Typing can take longer than the connection timeout, so reconnect afterward.
            password = (
                None if attempts == PASSWORD_ATTEMPTS else prompt(f"Password for {address}: ")
            )
            if password is None:
                method = "every password" if attempts else "every key"
                no_terminal = (
                    "" if attempts else ", and there is no terminal to prompt for a password"
                )
                raise OperationError(
                    f"{address.host} rejected {method} for "
                    f"{address.user or 'the current user'}{no_terminal}; specify a key with "
                    "--identity-file, or add a passphrase-protected key to your agent: ssh-add "
                    "FILE",
                    ErrorKind.REFUSED,
                ) from None
            attempts += 1
            arguments["password"] = password
    async with connection:
        if accepted is not None:
            _add_known_host(arguments, accepted)
        yield Host(address.host, connection, prompt)


def _arguments(address: Address) -> dict[str, Any]:
    overrides = {"username": address.user, "port": address.port, "client_keys": address.key}
    return {
        "host": address.host,
        # Skip passphrase-protected keys, which may be available from the agent.
        "ignore_encrypted": True,
        "connect_timeout": CONNECT_DEADLINE_S,
        "keepalive_interval": KEEPALIVE_S,
        **{name: value for name, value in overrides.items() if value is not None},
    }


async def _connect(
    address: Address, arguments: dict[str, Any], client: _Client
) -> asyncssh.SSHClientConnection:
    """Open a connection.

    HostKeyNotVerifiable and PermissionDenied are propagated. Other failures raise OperationError.
    """
    try:
        return await asyncssh.connect(**arguments, client_factory=lambda: client)
    except (asyncssh.HostKeyNotVerifiable, asyncssh.PermissionDenied):
        raise
    except (asyncssh.KeyImportError, asyncssh.ConfigParseError) as error:
        raise OperationError(
            f"{address.key or '~/.ssh/config'}: {error}", ErrorKind.INVALID
        ) from None
    except (asyncssh.Error, OSError, TimeoutError) as error:
        reason = getattr(error, "strerror", None) or str(error) or "no response"
        raise OperationError(
            f"cannot connect to {address.host} over SSH: {reason}", ErrorKind.UNREACHABLE
        ) from None


# ------------------------------------------------------------------------------------ host keys


def _key_type(key: asyncssh.SSHKey) -> str:
    return key.algorithm.decode().removeprefix("ssh-").split("-")[0].upper()


def _fingerprint(host_key: HostKey) -> str:
    return str(host_key.key.get_fingerprint())


def _known_hosts(arguments: dict[str, Any]) -> list[str]:
    """Return the known_hosts files that asyncssh reads. New keys are added to the first."""
    configured = asyncssh.SSHClientConnectionOptions(**arguments).known_hosts
    if isinstance(configured, list) and configured:
        return [str(path) for path in configured]
    return [str(Path.home() / ".ssh/known_hosts")]


def _check_key_unchanged(arguments: dict[str, Any], host_key: HostKey) -> None:
    """Raise OperationError if known_hosts has a different key for this machine."""
    files = [name for name in _known_hosts(arguments) if os.access(name, os.R_OK)]
    port = None if host_key.port == asyncssh.DEFAULT_PORT else host_key.port
    # Match by name only, because an address can be reused for another machine.
    if files and asyncssh.match_known_hosts(files, host_key.host, "", port)[0]:
        raise OperationError(
            f"the host key of {host_key.host} does not match the one in {files[0]}; this may be an "
            "attack. If the machine was reinstalled, remove the old key: ssh-keygen -R "
            f"'{_known_hosts_name(host_key)}'",
            ErrorKind.REFUSED,
        )


def _known_hosts_name(host_key: HostKey) -> str:
    if host_key.port == asyncssh.DEFAULT_PORT:
        return host_key.host
    return f"[{host_key.host}]:{host_key.port}"


def _add_known_host(arguments: dict[str, Any], host_key: HostKey) -> None:
    path = Path(_known_hosts(arguments)[0]).expanduser()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    content = path.read_bytes() if path.exists() else b""
    separator = "" if content.endswith(b"\n") or not content else "\n"
    key = host_key.key.export_public_key("openssh").decode().split()
    with path.open("a") as file:
        file.write(f"{separator}{_known_hosts_name(host_key)} {key[0]} {key[1]}\n")


# ------------------------------------------------------------------------------------- commands


class Host:
    """A machine with an open SSH connection."""

    def __init__(
        self,
        name: str,
        connection: asyncssh.SSHClientConnection,
        prompt: Callable[[str], str | None],
    ) -> None:
        self.name = name
        self._connection = connection
        self._prompt = prompt
        # Prefixes for the command line and the input of commands that run as root.
        self._sudo: tuple[str, ...] = ()
        self._password = b""

    async def become_root(self, uid: int) -> None:
        """Set up sudo for later commands, unless the login user is root.

        Raises:
            OperationError: The user cannot run commands with sudo.
        """
        if uid == 0:
            return
        # sudo may allow only some commands without a password, so test with the form used later.
        noop = ("sh", "-c", ":")
        sudo = ("env", "LC_ALL=C", "sudo")
        self._sudo = (*sudo, "-n", "--")
        code, _, stderr = await self._run((*self._sudo, *noop), b"", SUDO_DEADLINE_S)
        if code == 0:
            return
        hint = "log in as root, or allow this user to run all commands with sudo"
        if "password" not in stderr:
            raise OperationError(
                f"{self.name}: {_last_lines(stderr) or 'no sudo'}; {hint}", ErrorKind.REFUSED
            )
        password = self._prompt(f"Password for sudo on {self.name}: ")
        if password is None:
            raise OperationError(
                f"{self.name}: sudo requires a password, but there is no terminal to prompt for "
                f"it; {hint} without a password",
                ErrorKind.REFUSED,
            )
        # Test the password with no further input, because sudo would read that as another attempt.
        # With -k, sudo always consumes the password, so it never reaches the command.
        self._sudo = (*sudo, "-k", "-S", "-p", "", "--")
        self._password = f"{password}\n".encode()
        code, _, stderr = await self._run((*self._sudo, *noop), self._password, SUDO_DEADLINE_S)
        if code:
            raise OperationError(f"{self.name}: {_last_lines(stderr)}; {hint}", ErrorKind.REFUSED)

    async def run_as_user(self, script: str, *args: str, timeout_s: float) -> str:
        """Run a shell script as the login user and return its output.

        Raises:
            OperationError: The script failed or timed out, or the connection was lost.
        """
        return await self._run_script((), script, args, b"", timeout_s)

    async def run(self, script: str, *args: str, data: bytes = b"", timeout_s: float) -> str:
        """Run a shell script as root, with `data` on stdin, and return its output.

        Raises:
            OperationError: The script failed or timed out, or the connection was lost.
        """
        return await self._run_script(self._sudo, script, args, self._password + data, timeout_s)

    async def _run_script(
        self,
        prefix: tuple[str, ...],
        script: str,
        args: tuple[str, ...],
        data: bytes,
        timeout_s: float,
    ) -> str:
        command = (*prefix, "sh", "-c", script, "skep", *args)
        code, stdout, stderr = await self._run(command, data, timeout_s)
        if code:
            reason = (
                _last_lines(stderr, LINES_SHOWN)
                or _last_lines(stdout, LINES_SHOWN)
                or f"exit code {code}"
            )
            raise OperationError(f"{self.name}: {reason}")
        return stdout

    async def _run(
        self, command: tuple[str, ...], data: bytes, timeout_s: float
    ) -> tuple[int, str, str]:
        source = {"input": data} if data else {"stdin": asyncssh.DEVNULL}
        try:
            result = await self._connection.run(
                shlex.join(command), encoding=None, timeout=timeout_s, **source
            )
        except asyncssh.TimeoutError:
            raise OperationError(
                f"command on {self.name} timed out after {timeout_s:g} s; check the machine, then "
                "try again",
                ErrorKind.TIMED_OUT,
            ) from None
        except (asyncssh.Error, OSError) as error:
            raise OperationError(
                f"the connection to {self.name} was lost ({error}); try again",
                ErrorKind.UNREACHABLE,
            ) from None
        stdout, stderr = (
            stream.decode(errors="replace") if isinstance(stream, bytes) else ""
            for stream in (result.stdout, result.stderr)
        )
        return -1 if result.returncode is None else result.returncode, stdout, stderr


def _last_lines(text: str, count: int = 1) -> str:
    """Return the last `count` non-empty lines, joined by spaces."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return " ".join(lines[-count:]).removeprefix("skep: error: ")
