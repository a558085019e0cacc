"""Tests for identity directories, which must never be readable by other users."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from skep.domain.base import replace as changed
from skep.domain.identity import IssuedIdentity, Role
from skep.errors import Rejected
from skep.identity.adapters.credentials import replace_file, write_identity
from skep.runtime import diskwork
from tests.support.identities import Identities


@pytest.mark.parametrize("replace", [replace_file, diskwork.replace])
def test_file_stays_private_despite_preexisting_temp_file(
    replace: Callable[[Path, bytes], None], tmp_path: Path
) -> None:
    victim, path = tmp_path / "victim", tmp_path / "own" / "key.pem"
    path.parent.mkdir()
    victim.write_text("another's")
    (path.parent / ".key.pem.new").symlink_to(victim)
    replace(path, b"key")
    assert victim.read_text() == "another's"
    # If the file were reused, anyone who holds it open could read the key.
    leftover = path.parent / ".key.pem.new"
    leftover.write_text("")
    leftover.chmod(0o644)
    with leftover.open() as reader:
        replace(path, b"newer")
        assert reader.read() == ""
    assert path.read_bytes() == b"newer"
    assert os.stat(path).st_mode & 0o777 == 0o600
    assert not leftover.exists()


def test_identity_with_invalid_uri_overwrites_nothing(tmp_path: Path) -> None:
    uri = "spiffe://c1/worker/w1"
    issued = IssuedIdentity(uri=uri, starts_at_ns=1, expires_at_ns=2, certificate=b"c", roots=b"r")
    write_identity(tmp_path, issued, b"key")
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(Rejected):
        write_identity(tmp_path, changed(issued, uri="w1", certificate=b"newer"), b"newer")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_watch_detects_removed_root(tmp_path: Path) -> None:
    credentials = Identities(tmp_path).credentials(Role.WORKER, "w1")
    old = credentials.tls_material.roots
    # The trusted roots at each poll of the directory.
    upcoming, seen = [old + b"newer", b"newer", b"newer"], list[bytes]()

    async def sleep(_: float) -> None:
        if not upcoming:
            raise asyncio.CancelledError
        (credentials.directory / "ca.pem").write_bytes(upcoming.pop(0))

    env: Any = SimpleNamespace(until_tick=float, clock=SimpleNamespace(sleep=sleep))
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(credentials.watch(env, lambda: seen.append(credentials.tls_material.roots)))
    assert seen == [b"newer"]
