"""Calls a Docker engine, at any address that `docker --host` accepts."""

from __future__ import annotations

import http.client
import json
import os
import socket
import ssl
import subprocess
import urllib.parse
from pathlib import Path
from typing import Any

from skep.errors import ErrorKind, OperationError
from skep.localcluster.dockerhost import DEFAULT, UnixConnection

# A busy manager of a large Swarm needs a few seconds for the list of its tasks.
CALL_DEADLINE_S = 60.0
_TLS_PORT, _PORT = 2376, 2375
# Before each piece of a program's output: its stream, three unused bytes, and its length.
_FRAME_HEADER = 8
_STDOUT = 1


class RefusedError(Exception):
    """The engine has answered with an error."""


class Engine:
    """One engine, to which there is one connection. Calls raise OperationError if it doesn't
    answer, and RefusedError for its errors."""

    def __init__(self, host: str | None) -> None:
        """Choose the engine at this address, else at $DOCKER_HOST, else this machine's."""
        self.host = host or os.environ.get("DOCKER_HOST") or DEFAULT
        if not _is_address(self.host):
            raise OperationError(
                f"--host {self.host}: write unix:///SOCKET, tcp://HOST:PORT or ssh://USER@HOST",
                ErrorKind.INVALID,
            )
        self._connection = self._connected()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
        if isinstance(self._connection, _SshConnection):
            self._connection.end()

    def get(self, path: str) -> Any:
        """The answer of a path."""
        return json.loads(self._call("GET", path))

    def run(self, container: str, *command: str) -> bytes:
        """The output of a program in a running container, as root."""
        asked = {"AttachStdout": True, "AttachStderr": True, "Cmd": command, "User": "0"}
        made = json.loads(self._call("POST", f"/containers/{container}/exec", asked))["Id"]
        output = _split(self._call("POST", f"/exec/{made}/start", {"Detach": False, "Tty": False}))
        if self.get(f"/exec/{made}/json")["ExitCode"]:
            raise RefusedError(f"'{command[0]}' fails in container {container[:12]}")
        return output

    def _call(self, method: str, path: str, body: Any = None) -> bytes:
        try:
            headers = {} if body is None else {"Content-Type": "application/json"}
            sent = None if body is None else json.dumps(body)
            self._connection.request(method, path, sent, headers)
            answer = self._connection.getresponse()
            data = answer.read()
        except (OSError, http.client.HTTPException) as error:
            why = getattr(error, "strerror", None) or error or type(error).__name__
            raise OperationError(
                f"no Docker engine answers at {self.host} ({why}); name the one of a Swarm's "
                "manager: --host unix:///SOCKET or --host ssh://USER@HOST",
                ErrorKind.UNREACHABLE,
            ) from None
        if answer.status >= http.client.BAD_REQUEST:
            raise RefusedError(_message(data) or answer.reason)
        return data

    def _connected(self) -> http.client.HTTPConnection:
        place = urllib.parse.urlsplit(self.host)
        if place.scheme == "unix":
            return UnixConnection(place.path, CALL_DEADLINE_S)
        if place.scheme == "ssh":
            return _SshConnection(place)
        # Docker's own variables say whether to use TLS, and where its files are.
        has_tls = bool(os.environ.get("DOCKER_TLS_VERIFY"))
        port = place.port or (_TLS_PORT if has_tls else _PORT)
        name = place.hostname or ""
        if not has_tls:
            return http.client.HTTPConnection(name, port, timeout=CALL_DEADLINE_S)
        folder = Path(os.environ.get("DOCKER_CERT_PATH") or Path.home() / ".docker")
        context = ssl.create_default_context(cafile=folder / "ca.pem")
        context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
        return http.client.HTTPSConnection(name, port, timeout=CALL_DEADLINE_S, context=context)


class _SshConnection(http.client.HTTPConnection):
    """HTTP through `docker system dial-stdio` on another machine, as Docker's command does it."""

    def __init__(self, address: urllib.parse.SplitResult) -> None:
        super().__init__("localhost", timeout=CALL_DEADLINE_S)
        self._address = address
        self._process: subprocess.Popen[bytes] | None = None

    def connect(self) -> None:
        """Start `ssh`. Raises OSError."""
        self.end()
        at = self._address
        user = f"{at.username}@" if at.username else ""
        port = ("-p", str(at.port)) if at.port else ()
        command = ("ssh", *port, "--", f"{user}{at.hostname}", "docker", "system", "dial-stdio")
        self.sock, theirs = socket.socketpair()
        self.sock.settimeout(self.timeout)
        with theirs:
            self._process = subprocess.Popen(command, stdin=theirs.fileno(), stdout=theirs.fileno())

    def end(self) -> None:
        """Wait for the end of `ssh`, which follows that of the last answer."""
        if self._process is not None:
            self._process.wait(CALL_DEADLINE_S)
            self._process = None


def _is_address(text: str) -> bool:
    try:
        place = urllib.parse.urlsplit(text)
        _ = place.port  # raises ValueError for a wrong one
    except ValueError:
        return False
    return bool(place.path if place.scheme == "unix" else place.hostname) and (
        place.scheme in ("unix", "tcp", "ssh")
    )


def _message(data: bytes) -> str:
    try:
        return str(json.loads(data)["message"])
    except (ValueError, KeyError, TypeError):
        return ""


def _split(data: bytes) -> bytes:
    """The part of a program's output that it has written to stdout."""
    found, at = [], 0
    while at < len(data):
        size = int.from_bytes(data[at + 4 : at + _FRAME_HEADER], "big")
        if data[at] == _STDOUT:
            found.append(data[at + _FRAME_HEADER : at + _FRAME_HEADER + size])
        at += _FRAME_HEADER + size
    return b"".join(found)
