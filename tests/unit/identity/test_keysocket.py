"""An encrypted private key, as other programs of the manager's machine get it."""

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


def test_a_running_manager_decrypts_its_key_for_other_programs(tmp_path: Path) -> None:
    folder = Identities(tmp_path).make(Role.MANAGER, "m1")
    plain = Credentials(folder).tls_material
    protect_private_key(folder / "key.pem", SECRET, encrypt=True)
    with pytest.raises(Locked, match="to unlock it, run: skep unlock"):
        Credentials(folder)

    async def body() -> None:
        manager = Credentials(folder, partial(decrypt_private_key, secret=SECRET))
        serving = LoopSpawn().spawn(
            "key", serve_key(manager.directory, lambda: manager.tls_material.key)
        )
        await asyncio.sleep(0)
        assert (folder / KEY_SOCKET).stat().st_mode & 0o777 == 0o600
        assert (await asyncio.to_thread(Credentials, folder)).tls_material == plain
        serving.cancel()
        await asyncio.wait((serving,))

    uvloop.run(body())
    assert not (folder / KEY_SOCKET).exists()
    assert plain.key not in b"".join(path.read_bytes() for path in folder.iterdir())
    with pytest.raises(Locked):
        Credentials(folder)


def test_a_manager_runs_without_the_socket(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    manager = Identities(tmp_path).credentials(Role.MANAGER, "m1")
    (manager.directory / KEY_SOCKET / "in the way").mkdir(parents=True)
    uvloop.run(serve_key(manager.directory, lambda: manager.tls_material.key))
    assert "failed to listen" in caplog.text
