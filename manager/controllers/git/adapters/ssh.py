"""Git's protocol over SSH, with a key from memory and without any of the machine's SSH settings."""

from __future__ import annotations

import asyncio
import contextlib
import warnings
from collections.abc import Awaitable
from typing import TypeVar

from skep.manager.controllers.git.adapters import sockets
from skep.manager.controllers.git.core.reports import (
    SILENCE_LIMIT_S,
    GitFailed,
    Unreachable,
    quote_server,
)
from skep.manager.controllers.git.core.repositories import Remote
from skep.manager.controllers.git.core.urls import GitUrl

with warnings.catch_warnings():
    # asyncssh still supports DSA, which cryptography has deprecated.
    warnings.simplefilter("ignore")
    import asyncssh

T = TypeVar("T")

# The signature algorithms for each type of host key, in order of preference.
_ALGORITHMS = {
    "ssh-ed25519": ("ssh-ed25519",),
    **{f"ecdsa-sha2-nistp{bits}": (f"ecdsa-sha2-nistp{bits}",) for bits in (256, 384, 521)},
    "ssh-rsa": ("rsa-sha2-512", "rsa-sha2-256"),
}
_CHUNK_BYTES = 256 * 1024
_STDERR_LIMIT_BYTES = 4096


class _Client(asyncssh.SSHClient):
    """Accepts the pinned host key, or any key if none is pinned."""

    def __init__(self, pinned: str) -> None:
        self._pinned = pinned
        self.presented = self.fingerprint = ""

    def validate_host_public_key(
        self, host: str, addr: str, port: int, key: asyncssh.SSHKey
    ) -> bool:
        self.presented = b" ".join(key.export_public_key().split()[:2]).decode()
        self.fingerprint = key.get_fingerprint()
        # The server presents its key again whenever the session's keys are renewed.
        self._pinned = self._pinned or self.presented
        return self.presented == self._pinned


class SshConnection:
    """The `Connection` for an SSH URL. It runs a private event loop during each call."""

    def __init__(self, url: GitUrl, remote: Remote) -> None:
        self.host_key = ""
        self._url = url
        self._remote = remote
        self._loop = asyncio.new_event_loop()
        self._connection: asyncssh.SSHClientConnection | None = None
        self._process: asyncssh.SSHClientProcess[bytes] | None = None
        self._buffer = bytearray()

    def open(self) -> None:
        self._connection = connection = self._loop.run_until_complete(self._log_in())
        # Restricted shells, such as git-shell, require exactly this quoting.
        path = self._url.ssh_path.replace("'", "'\\''").replace("!", "'\\!'")
        command, environment = f"git-upload-pack '{path}'", {"GIT_PROTOCOL": "version=2"}
        self._process = self._run(
            connection.create_process(command, env=environment, encoding=None)
        )

    def send(self, request: bytes) -> None:
        assert self._process is not None
        # If the command has exited, the next read reports why.
        with contextlib.suppress(OSError):
            self._process.stdin.write(request)

    def read(self, size: int) -> bytes:
        assert self._process is not None
        while len(self._buffer) < size:
            if not (chunk := self._run(self._process.stdout.read(_CHUNK_BYTES))):
                raise self._explain_exit(self._run(self._process.stderr.read(_STDERR_LIMIT_BYTES)))
            self._buffer += chunk
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def release(self) -> None:
        # Without this flush packet, the server would log an error.
        self.send(b"0000")
        self.close()

    def close(self) -> None:
        if self._loop.is_closed():
            return
        if self._connection is not None:
            self._connection.close()
            with contextlib.suppress(GitFailed):
                self._run(self._connection.wait_closed())
        self._loop.close()

    async def _log_in(self) -> asyncssh.SSHClientConnection:
        url, pinned = self._url, self._remote.spec.host_key
        client, keys = _Client(pinned), self._import_keys()
        # A server with several keys must present the pinned one, if it still has that type.
        key_types = sorted(_ALGORITHMS, key=lambda key_type: not pinned.startswith(key_type))
        try:
            async with asyncio.timeout(None) as timeout:
                sock = sockets.connect(url, url.server, is_admin=self._remote.is_admin)
                timeout.reschedule(self._loop.time() + SILENCE_LIMIT_S)
                return await asyncssh.connect(
                    url.host,
                    url.port,
                    sock=sock,
                    config=None,
                    client_factory=lambda: client,
                    username=url.user,
                    client_keys=keys or None,
                    preferred_auth="publickey",
                    known_hosts=([], [], []),
                    server_host_key_algs=[name for key in key_types for name in _ALGORITHMS[key]],
                    compression_algs=None,
                    x509_trusted_certs=None,
                    agent_path=None,
                    gss_host=None,
                )
        except TimeoutError:
            error_type = GitFailed if client.presented else Unreachable
            raise error_type(sockets.describe_silence(url.server)) from None
        except (asyncssh.Error, OSError, ValueError) as error:
            raise GitFailed(self._describe_login(error, client)) from None
        finally:
            self.host_key = client.presented if pinned in ("", client.presented) else ""

    def _import_keys(self) -> list[asyncssh.SSHKey]:
        text = self._remote.credentials.ssh_key
        if not text:
            return []
        try:
            # Validating an RSA key costs 0.2 s per poll, and a bad one affects only its owner.
            return [asyncssh.import_private_key(text, unsafe_skip_rsa_key_validation=True)]
        except ValueError:
            raise GitFailed(
                "the SSH key is invalid or has a passphrase; create one with "
                "\"ssh-keygen -t ed25519 -N ''\", and follow the repository with it"
            ) from None

    def _describe_login(self, error: Exception, client: _Client) -> str:
        server = self._url.server
        if client.presented and self._remote.spec.host_key not in ("", client.presented):
            return (
                f"the host key of {server} has changed to {client.fingerprint}, so the connection "
                "may be intercepted; if the server's admin confirms this key, unfollow the "
                "repository and follow it again"
            )
        if not isinstance(error, asyncssh.PermissionDenied):
            return f"the SSH handshake with {server} failed; check that the port serves SSH"
        if not self._remote.credentials.ssh_key:
            return f"{server} requires an SSH key; follow the repository with one, or over HTTPS"
        return (
            f'{server} rejected the SSH key for user "{self._url.user}"; add its public key to the '
            "repository as a deploy key"
        )

    def _explain_exit(self, stderr: bytes) -> GitFailed:
        message = quote_server(stderr, self._remote.credentials) or "no reason given"
        return GitFailed(
            f"{self._url.server} did not serve the repository ({message}); check the URL, and that "
            "the SSH key may read the repository"
        )

    def _run(self, operation: Awaitable[T]) -> T:
        async def run_with_timeout() -> T:
            async with asyncio.timeout(SILENCE_LIMIT_S):
                return await operation

        server = self._url.server
        try:
            return self._loop.run_until_complete(run_with_timeout())
        except TimeoutError:
            raise GitFailed(sockets.describe_silence(server)) from None
        except (asyncssh.Error, OSError):
            raise GitFailed(f"{server} closed the connection early; check its log") from None
