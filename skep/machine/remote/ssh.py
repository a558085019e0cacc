"""Run scripts on a machine with the system's ssh, as root if necessary.

One login starts one `sh`, which receives all scripts on its standard input. The login shell
therefore parses nothing but "sh", and passwords and tokens never appear in a command line. A random
marker separates the responses from each other, and from whatever the user's rc files print.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import re
import secrets
import shlex
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import IO, NamedTuple

from skep.errors import ErrorKind, OperationError
from skep.explain.text import printable
from skep.ssh import Destination, build_command, format_address, parse_address

CONNECT_DEADLINE_S = 30
# Leaves time for the user to compare a fingerprint and to type a password.
LOGIN_DEADLINE_S = 600.0
# sudo resolves the hostname, which is slow if the name servers are unreachable.
SUDO_DEADLINE_S = 60.0
# Enough for the end of a build's log.
LINES_SHOWN = 16
_CHUNK_BYTES = 1 << 16

# `sh` reads ahead, so the input of a command is sent only after the first marker. `cat` discards
# the input that the command leaves unread, which `sh` would otherwise execute.
_REQUEST = """{{ echo {marker}
errors=$(head -c {size} | {{ {command} 2>&1 >&3 3>&-; code=$?; cat >/dev/null; exit $code; }})
printf '{marker}\\n%s %s{marker}\\n' $? "$errors"; }} 3>&1
"""

PasswordPrompt = Callable[[str], str | None]
"""Prompts for a password. Returns None if there is no terminal."""


def parse_destination(text: str, port: int | None, key: str | None) -> Destination:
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
    path = None if key is None else Path(key).expanduser().absolute()
    if path is not None and not path.is_file():
        raise OperationError(f"--identity-file {key}: no such file", ErrorKind.INVALID)
    destination = Destination(host, user if at else None, port, None if path is None else str(path))
    # A context must be able to store it.
    with contextlib.suppress(ValueError):
        if parse_address(format_address(destination)).destination == destination:
            return destination
    raise OperationError(
        f"invalid SSH destination '{text}': must be USER@HOST, with a --port from 1 to 65535",
        ErrorKind.INVALID,
    )


def _read_configuration(destination: Destination) -> dict[str, str]:
    """Return the settings that ssh would use, by their lowercase names."""
    try:
        command = build_command(destination, "-G")
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    except FileNotFoundError:
        raise OperationError("'ssh' not found; install OpenSSH's client") from None
    lines = result.stdout.decode(errors="replace").splitlines()
    return {name: value for name, _, value in (line.partition(" ") for line in lines)}


def resolve_ipv4(destination: Destination) -> str:
    """Return the IPv4 address of the SSH server, or "" if it has none that resolves here."""
    name = _read_configuration(destination).get("hostname", destination.host)
    with contextlib.suppress(OSError, ValueError):
        return str(ipaddress.IPv4Address(socket.gethostbyname(name)))
    return ""


@contextlib.asynccontextmanager
async def log_in(destination: Destination, *, accept_new_key: bool) -> AsyncIterator[Host]:
    """Log in to a machine. On a terminal, ssh prompts as usual, and prints its own errors.

    Args:
        destination: The machine to log in to.
        accept_new_key: Trust an unknown host key. A changed key is rejected in any case.

    Raises:
        OperationError: The connection, host key verification or authentication failed.
    """
    is_interactive = sys.stdin is not None and sys.stdin.isatty()
    settings = [f"ConnectTimeout={CONNECT_DEADLINE_S}", "RemoteCommand=none"]
    if accept_new_key or _read_configuration(destination).get("stricthostkeychecking") == "false":
        settings.append("StrictHostKeyChecking=accept-new")
    if not is_interactive:
        settings.append("BatchMode=yes")
    command = build_command(destination, "-T", *(f"-o{setting}" for setting in settings))
    # A shared connection outlives this process, and could keep a pipe open.
    with tempfile.TemporaryFile() as errors:
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                "sh",
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=None if is_interactive else errors,
            )
        except FileNotFoundError:
            raise OperationError("'ssh' not found; install OpenSSH's client") from None
        try:
            host = Host(destination, process)
            try:
                await host.run_as_user(":", timeout_s=LOGIN_DEADLINE_S)
            except OperationError:
                raise _describe_login_failure(destination, errors) from None
            yield host
        finally:
            assert process.stdin is not None
            process.stdin.close()
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await process.wait()


def _describe_login_failure(destination: Destination, errors: IO[bytes]) -> OperationError:
    errors.seek(0)
    text, host = errors.read().decode(errors="replace"), destination.host
    lines = _list_lines(text)
    if "IDENTIFICATION HAS CHANGED" in text:
        removal = next((line for line in lines if line.startswith("ssh-keygen")), "ssh-keygen -R")
        problem = (
            f"the host key of {host} has changed, which may be an attack; if the machine was "
            f"reinstalled, remove the old key: {removal}"
        )
    elif "Host key verification failed" in text:
        problem = (
            f"the host key of {host} is unknown; run this command in a terminal to verify the key, "
            "or trust it with --yes"
        )
    elif "Permission denied" in text:
        problem = (
            f"{host} rejected every key for {destination.user or 'the current user'}, and there is "
            "no terminal to prompt for a password; specify a key with --identity-file, or add it "
            "to your agent: ssh-add FILE"
        )
    else:
        reason = lines[-1] if lines else f"check that 'ssh {destination}' opens a shell"
        message = f"cannot connect to {host} over SSH: {reason}"
        return OperationError(message, ErrorKind.UNREACHABLE)
    return OperationError(problem, ErrorKind.REFUSED)


class Result(NamedTuple):
    """The exit code and the output of a remote command."""

    code: int
    stdout: bytes
    stderr: str


class Host:
    """A machine with an open SSH session, which runs one script at a time."""

    def __init__(self, destination: Destination, process: asyncio.subprocess.Process) -> None:
        self.destination, self.name = destination, destination.host
        assert process.stdin is not None
        assert process.stdout is not None
        self._stdin, self._stdout = process.stdin, process.stdout
        self._marker = secrets.token_hex(16)
        self._received = bytearray()
        # Prefixes for the command line and the input of commands that run as root.
        self._sudo: tuple[str, ...] = ()
        self._password = b""

    async def become_root(self, uid: int, prompt: PasswordPrompt) -> None:
        """Set up sudo for later commands, unless the login user is root.

        Raises:
            OperationError: The user cannot run commands with sudo.
        """
        if uid == 0 or self._sudo:
            return
        # sudo may allow only some commands without a password, so test with the form used later.
        noop = ("sh", "-c", ":")
        sudo = ("env", "LC_ALL=C", "sudo", "-H", "-k")
        self._sudo = (*sudo, "-n", "--")
        result = await self._call((*self._sudo, *noop), b"", SUDO_DEADLINE_S)
        hint = "log in as root, or allow this user to run all commands with sudo"
        if result.code and re.search("password|authentication", result.stderr):
            password = prompt(f"Password for sudo on {self.name}: ")
            if password is None:
                raise OperationError(
                    f"{self.name}: sudo requires a password, but there is no terminal to prompt "
                    f"for it; {hint} without a password",
                    ErrorKind.REFUSED,
                )
            # Test the password with no further input, which sudo would read as another attempt.
            # With -k, sudo always consumes the password, so it never reaches the command.
            self._sudo = (*sudo, "-S", "-p", "", "--")
            self._password = f"{password}\n".encode()
            result = await self._call((*self._sudo, *noop), self._password, SUDO_DEADLINE_S)
        if result.code:
            reason = "".join(_list_lines(result.stderr)[-1:]) or "no sudo"
            raise OperationError(f"{self.name}: {reason}; {hint}", ErrorKind.REFUSED)

    async def run_as_user(self, script: str, *args: str, timeout_s: float) -> Result:
        """Run a shell script as the login user.

        Raises:
            OperationError: The script failed or timed out, or the connection was lost.
        """
        return self._check(await self._call(("sh", "-c", script, "skep", *args), b"", timeout_s))

    async def run(self, script: str, *args: str, data: bytes = b"", timeout_s: float) -> Result:
        """Run a shell script as root, with `data` on stdin. Arguments must not be secret.

        Raises:
            OperationError: The script failed or timed out, or the connection was lost.
        """
        command = (*self._sudo, "sh", "-c", f"PATH=$PATH:/usr/sbin:/sbin\n{script}", "skep", *args)
        return self._check(await self._call(command, self._password + data, timeout_s))

    def _check(self, result: Result) -> Result:
        """Raise OperationError if a command failed, with its last words."""
        if not result.code:
            return result
        lines = _list_lines(result.stderr) or _list_lines(result.stdout.decode(errors="replace"))
        prefix = "skep: error: "
        if own := [line.removeprefix(prefix) for line in lines if line.startswith(prefix)]:
            first, *others = (f"{self.name}: {line}" for line in own)
            raise OperationError(first, others=tuple(others))
        *log, reason = lines[-LINES_SHOWN:] or [f"exit code {result.code}"]
        block = "".join(f"\n    {line}" for line in log)
        raise OperationError(f"{self.name}: {reason}" + (block and f"\n{block}"))

    async def _call(self, command: tuple[str, ...], data: bytes, timeout_s: float) -> Result:
        request = _REQUEST.format(marker=self._marker, size=len(data), command=shlex.join(command))
        try:
            async with asyncio.timeout(timeout_s):
                self._stdin.write(request.encode())
                await self._read_section()
                self._stdin.write(data)
                stdout, status = await self._read_section(), await self._read_section()
        except TimeoutError:
            raise OperationError(
                f"command on {self.name} timed out after {timeout_s:g} s; check the machine, then "
                "try again",
                ErrorKind.TIMED_OUT,
            ) from None
        code, _, stderr = status.decode(errors="replace").partition(" ")
        return Result(int(code), stdout, stderr)

    async def _read_section(self) -> bytes:
        """Return the output before the next marker."""
        marker, start = f"{self._marker}\n".encode(), 0
        while (end := self._received.find(marker, start)) < 0:
            start = max(0, len(self._received) - len(marker))
            if not (chunk := await self._stdout.read(_CHUNK_BYTES)):
                raise OperationError(
                    f"the connection to {self.name} was lost; run the command again to resume",
                    ErrorKind.UNREACHABLE,
                )
            self._received += chunk
        section = bytes(self._received[:end])
        del self._received[: end + len(marker)]
        return section


def _list_lines(text: str) -> list[str]:
    return [printable(line.strip()) for line in text.splitlines() if line.strip()]
