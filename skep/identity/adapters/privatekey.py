"""A manager's private key on disk, which is encrypted while autolock is enabled.

The key is always stored as PKCS #8 PEM, so that other tools can read it. It is encrypted with a
secret that the manager stores alongside its data keys (`KeyStore.identity_secret`) and never
changes. Rotating the unlock key therefore rewrites a single file, and a crash cannot leave two
files encrypted with different keys.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from pathlib import Path

from skep.errors import Fatal, Locked
from skep.runtime import diskwork
from skep.runtime.unixsocket import KEEP_PATH, bind, short_path

log = logging.getLogger(__name__)


_ENCRYPTED = b"-----BEGIN ENCRYPTED PRIVATE KEY-----"


class PrivateKeyUnreadable(Fatal):
    """The private key cannot be decrypted."""


def is_encrypted_key(pem: bytes) -> bool:
    """Return whether a PEM private key is encrypted."""
    return _ENCRYPTED in pem


def decrypt_private_key(pem: bytes, secret: bytes) -> bytes:
    """Return a private key as unencrypted PEM. Raise PrivateKeyUnreadable if decryption fails."""
    return _reencode(pem, secret, encrypt=False) if _ENCRYPTED in pem else pem


def protect_private_key(path: Path, secret: bytes, *, encrypt: bool) -> None:
    """Atomically encrypt or decrypt a key file, unless it is already in the desired state.

    Raises:
        PrivateKeyUnreadable: The key cannot be decrypted with `secret`.
        OSError: The file cannot be read or written.
    """
    pem = path.read_bytes()
    if (_ENCRYPTED in pem) != encrypt:
        diskwork.replace(path, _reencode(pem, secret, encrypt=encrypt))


def _reencode(pem: bytes, secret: bytes, *, encrypt: bool) -> bytes:
    # Imported lazily: only managers have encrypted keys, but the CLI loads this module too.
    from cryptography.hazmat.primitives import serialization

    # OpenSSL expects the password to be text.
    password = secret.hex().encode()
    try:
        key = serialization.load_pem_private_key(pem, password if _ENCRYPTED in pem else None)
    except ValueError as error:
        raise PrivateKeyUnreadable(f"cannot read the manager's private key: {error}") from None
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(password)
        if encrypt
        else serialization.NoEncryption(),
    )


# The socket that serves a manager's private key to local processes when autolock encrypts it.
#
# The running manager holds the decrypted key only in memory, and sends it to clients of a Unix
# socket next to the encrypted file. Only root and the manager's user can read the file or connect
# to the socket, so root can use the manager's identity whether or not autolock is enabled.

KEY_SOCKET = "key.sock"
# The manager responds immediately unless the machine is overloaded.
KEY_REQUEST_TIMEOUT_S = 5.0


async def serve_key(directory: Path, key: Callable[[], bytes]) -> None:
    """Serve the private key on the Unix socket in `directory` until canceled."""

    def send(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(key())
        writer.close()

    path = directory / KEY_SOCKET
    try:
        server = await asyncio.start_unix_server(send, sock=bind(path), **KEEP_PATH)
    except OSError as error:
        log.warning("socket=%s failed to listen why=%s", path, error)
        return
    try:
        await server.serve_forever()
    finally:
        path.unlink(missing_ok=True)


def request_key(directory: Path) -> bytes:
    """Request the unencrypted private key from the manager that owns this identity directory.

    Raises:
        Locked: The manager is locked or not running.
    """
    key = b""
    try:
        with short_path(directory / KEY_SOCKET) as path, socket.socket(socket.AF_UNIX) as channel:
            channel.settimeout(KEY_REQUEST_TIMEOUT_S)
            channel.connect(path)
            with channel.makefile("rb") as response:
                key = response.read()
    except OSError as error:
        log.debug("socket=%s no response why=%s", directory / KEY_SOCKET, error)
    if not key:
        raise Locked(
            f"the manager on this machine is locked or not running, and {directory}/key.pem is "
            "encrypted; to unlock it, run: skep unlock"
        )
    return key
