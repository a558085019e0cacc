"""Tests for sharing a manager's encrypted private key with other local processes."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest
import uvloop

from skep.domain.identity import Role
from skep.errors import Locked
from skep.identity.adapters.credentials import Credentials
from skep.identity.adapters.privatekey import (
    KEY_SOCKET,
    decrypt_private_key,
    protect_private_key,
    serve_key,
)
from skep.runtime.env import LoopSpawn
from tests.support.identities import Identities

SECRET = bytes(range(32))


def test_running_manager_serves_decrypted_key(tmp_path: Path) -> None:
    directory = Identities(tmp_path).make(Role.MANAGER, "m1")
    plain = Credentials(directory).tls_material
    protect_private_key(directory / "key.pem", SECRET, encrypt=True)
    with pytest.raises(Locked, match="to unlock it, run: skep unlock"):
        Credentials(directory)

    async def body() -> None:
        manager = Credentials(directory, partial(decrypt_private_key, secret=SECRET))
        serving = LoopSpawn().spawn(
            "key", serve_key(manager.directory, lambda: manager.tls_material.key)
        )
        await asyncio.sleep(0)
        assert (directory / KEY_SOCKET).stat().st_mode & 0o777 == 0o600
        assert (await asyncio.to_thread(Credentials, directory)).tls_material == plain
        serving.cancel()
        await asyncio.wait((serving,))

    uvloop.run(body())
    assert not (directory / KEY_SOCKET).exists()
    assert plain.key not in b"".join(path.read_bytes() for path in directory.iterdir())
    with pytest.raises(Locked):
        Credentials(directory)


def test_failure_to_listen_is_logged_and_not_fatal(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    manager = Identities(tmp_path).credentials(Role.MANAGER, "m1")
    (manager.directory / KEY_SOCKET / "in the way").mkdir(parents=True)
    uvloop.run(serve_key(manager.directory, lambda: manager.tls_material.key))
    assert "failed to listen" in caplog.text
