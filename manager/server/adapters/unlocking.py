"""Unix socket in the data directory, used to send the unlock key to a locked manager.

The client sends the key as one line. The response is one line: "unlocked" or an error message.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path

from skep.errors import Rejected
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.runtime.unixsocket import KEEP_PATH, bind, short_path

SOCKET = "unlock.sock"
UNLOCKED = "unlocked"
DEADLINE_S = 5.0
_LINE_LIMIT_BYTES = 1024


async def wait_for_key(data_dir: Path, keys: KeyStore) -> None:
    """Serve the unlock socket until the correct key is received.

    Raises:
        OSError: The socket cannot be created.
    """
    unlocked = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, TimeoutError, ValueError):
            async with asyncio.timeout(DEADLINE_S):
                response = _try_unlock(keys, (await reader.readline()).decode())
                writer.write(f"{response}\n".encode())
                await writer.drain()
        writer.close()
        if not keys.is_locked:
            unlocked.set()

    path = data_dir / SOCKET
    server = await asyncio.start_unix_server(
        serve, sock=bind(path), limit=_LINE_LIMIT_BYTES, **KEEP_PATH
    )
    try:
        await unlocked.wait()
    finally:
        server.close()
        path.unlink(missing_ok=True)


def _try_unlock(keys: KeyStore, line: str) -> str:
    try:
        keys.unlock(line)
    except Rejected as error:
        return str(error)
    return UNLOCKED


def unlock(data_dir: Path, unlock_key: str) -> None:
    """Send the unlock key to a local manager, identified by its data directory.

    Raises:
        Rejected: The key is incorrect, or the manager exited before responding.
        FileNotFoundError: The unlock socket does not exist.
        ConnectionRefusedError: No manager is listening on the socket.
    """
    with short_path(data_dir / SOCKET) as path, socket.socket(socket.AF_UNIX) as channel:
        channel.settimeout(DEADLINE_S)
        channel.connect(path)
        channel.sendall(f"{unlock_key.strip()}\n".encode())
        with channel.makefile(encoding="utf-8") as reader:
            response = reader.readline().strip()
    if response != UNLOCKED:
        raise Rejected(response or "the manager exited before responding")


def is_waiting(data_dir: Path) -> bool:
    """Return whether a local manager is waiting for its unlock key."""
    try:
        with short_path(data_dir / SOCKET) as path, socket.socket(socket.AF_UNIX) as channel:
            channel.connect(path)
    except OSError:
        return False
    return True
