"""The restic runner, with each supported version and real servers."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
from typing import Any

import pytest
import uvloop

from skep.domain.base import replace
from skep.domain.messages.backups import Repository
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.domain.tasktext import error_text, reveal
from skep.restic.errors import Failure, ResticError
from skep.restic.process import Limits
from skep.restic.runner import Restic, Volume
from tests.backups.node import PASSWORD, mounted, s3_repository, sftp_repository, stream
from tests.backups.node import repository as repository
from tests.backups.node import version as version
from tests.support.local_cluster import eventually, is_alive
from tests.support.s3 import S3Server

pytestmark = pytest.mark.usefixtures("version")
DATA = os.urandom(3 << 20)
IMPATIENT = Limits(retry_s=1.0, connect_s=1.0)


def assert_fails(failure: Failure, call: Coroutine[Any, Any, object]) -> None:
    with pytest.raises(ResticError) as raised:
        uvloop.run(call)
    assert raised.value.failure is failure, raised.value
    assert PASSWORD not in reveal(error_text(raised.value))


def save(restic: Restic, data: bytes = DATA) -> str:
    return asyncio.run(restic.save_stream(stream(data), "dump", tags=("run",))).snapshot_id


def test_life_cycle(repository: Repository, s3: S3Server) -> None:
    restic = Restic(repository)
    first, second = save(restic), save(restic, b"second")

    async def body() -> None:
        assert not await restic.init()
        assert await restic.read_back(first) == len(DATA)
        async with restic.dump(first, "dump") as chunks:
            assert b"".join([chunk async for chunk in chunks]) == DATA
        async with restic.dump(first, "dump") as chunks:
            assert await anext(chunks)
        await restic.forget([first, "0" * 64])
        [snapshot] = await restic.snapshots()
        assert (snapshot.id, snapshot.paths, snapshot.tags) == (second, ("/dump",), ("run",))
        await restic.check()

    # Managers use uvloop.
    uvloop.run(body())
    assert max(path.stat().st_size for path in s3.directory.rglob("*")) < len(DATA) / 10
    assert_fails(Failure.DAMAGED, restic.read_back(first))


def test_empty_and_failed_streams_save_nothing(repository: Repository) -> None:
    async def truncated() -> AsyncIterator[bytes]:
        yield DATA
        raise EOFError

    restic = Restic(repository)
    assert_fails(Failure.INCOMPLETE, restic.save_stream(stream(), "dump"))
    with pytest.raises(EOFError):
        asyncio.run(restic.save_stream(truncated(), "dump"))
    assert asyncio.run(restic.snapshots()) == []


def test_failures_to_open_a_repository(repository: Repository, s3: S3Server) -> None:
    wrong_key = replace(repository.credentials, secret="wrong")
    for failure, changed in (
        (Failure.MISSING, replace(repository, path="other")),
        (Failure.WRONG_PASSWORD, replace(repository, password="another-password")),
        (Failure.DENIED, replace(repository, credentials=wrong_key)),
    ):
        assert_fails(failure, Restic(changed, limits=IMPATIENT).save_stream(stream(DATA), "dump"))
    s3.stop()
    assert_fails(Failure.UNREACHABLE, Restic(repository, limits=IMPATIENT).init())


def test_silent_server_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"rest:http://127.0.0.1:{server.getsockname()[1]}"
        repository = Repository(path="a", password=PASSWORD, endpoint=BackupEndpoint(url=url))
        restic = Restic(repository, Limits(stall_s=1.0))
        assert_fails(Failure.UNREACHABLE, restic.snapshots())


def test_restic_dies_with_its_parent() -> None:
    script = (
        "import asyncio, sys; from skep.restic.runner import *\n"
        "from skep.domain.rows.backups import *\n"
        "endpoint = BackupEndpoint(url=sys.argv[1])\n"
        "login = BackupCredentials(user='user', secret='secret')\n"
        "repository = Repository(path='a', password='secret', endpoint=endpoint, "
        "credentials=login)\n"
        "asyncio.run(Restic(repository).init())"
    )
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"rest:http://127.0.0.1:{server.getsockname()[1]}"
        with subprocess.Popen((sys.executable, "-c", script, url)) as parent, server.accept()[0]:
            pid = int(Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text())
            arguments = Path(f"/proc/{pid}/cmdline").read_text()
            parent.kill()
            eventually(lambda: not is_alive(pid), 60.0)
    assert "secret" not in arguments


# restic's error depends on whether a pack is truncated within the blob that it reads, or before it.
@pytest.mark.parametrize("data", [DATA[:1000], DATA], ids=["one-blob", "large"])
def test_damaged_packs_are_reported(
    repository: Repository, s3: S3Server, tmp_path: Path, data: bytes
) -> None:
    restic = Restic(repository, limits=IMPATIENT)
    (tmp_path / "a/b").mkdir(parents=True)
    (tmp_path / "a/b/file").write_bytes(data)
    snapshot_id = asyncio.run(restic.save_directory(Volume(str(tmp_path))))
    packs = list(s3.directory.glob("*/data/*/*"))
    assert len(packs) >= 2
    # In the pack of trees, the first blob is the innermost directory.
    for pack in packs:
        content = pack.read_bytes()
        pack.write_bytes(content[:50] + bytes((content[50] ^ 1,)) + content[51:])
        assert_fails(Failure.DAMAGED, restic.read_back(snapshot_id))
        assert_fails(Failure.DAMAGED, restic.check())
        pack.write_bytes(content[:10])
        assert_fails(Failure.DAMAGED, restic.read_back(snapshot_id))
        pack.unlink()
        assert_fails(Failure.DAMAGED, restic.read_back(snapshot_id))
        pack.write_bytes(content)


@pytest.mark.parametrize("corrupt_copy", [None, 0, 1])
def test_pruning_never_deletes_the_only_intact_copy(
    repository: Repository, s3: S3Server, tmp_path: Path, corrupt_copy: int | None
) -> None:
    restic, data = Restic(repository, limits=IMPATIENT), DATA[:100_000]
    retained = save(restic, data)
    # A writer that has not seen the first index stores the same data again.
    [index] = s3.directory.glob("*/index/*")
    s3.stop()
    index.rename(tmp_path / "index")
    s3.start()
    expired = save(restic, data)
    s3.stop()
    (tmp_path / "index").rename(index)
    s3.start()
    packs = [path for path in s3.directory.glob("*/data/*/*") if path.stat().st_size > len(data)]
    assert len(packs) == 2
    if corrupt_copy is None:
        asyncio.run(restic.forget([expired]))
        assert sum(path.exists() for path in packs) == 1
    else:
        content = packs[corrupt_copy].read_bytes()
        packs[corrupt_copy].write_bytes(bytes((content[0] ^ 1,)) + content[1:])
        assert_fails(Failure.DAMAGED, restic.forget([expired]))
    assert asyncio.run(restic.read_back(retained)) == len(data)


def test_lock_of_a_killed_process_is_removed(repository: Repository, s3: S3Server) -> None:
    environment = {**os.environ, **s3.manager.environ, "RESTIC_PASSWORD": PASSWORD}
    # This takes an exclusive lock, and then waits for the new password.
    command = ("restic", "--no-cache", "-r", s3.url(repository.path), "key", "passwd")
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE) as process:
        eventually(lambda: any(p.stat().st_size for p in s3.directory.glob("*/locks/*")), 60.0)
        process.kill()
    restic = Restic(repository)
    assert_fails(Failure.LOCKED, restic.save_stream(stream(DATA), "dump"))
    asyncio.run(restic.unlock(remove_all=True))
    save(restic)


def test_rejected_deletion_is_an_error(s3_with_policies: S3Server, version: str) -> None:
    repository = s3_repository(s3_with_policies, version)
    asyncio.run(Restic(repository).init())
    user, secret = s3_with_policies.worker
    credentials = BackupCredentials(user=user, secret=secret)
    restic = Restic(replace(repository, credentials=credentials), limits=IMPATIENT)
    assert_fails(Failure.DENIED, restic.forget([save(restic)]))


def test_sftp_with_a_wrong_host_key_and_a_full_disk(tmp_path: Path) -> None:
    with (
        mounted(tmp_path / "storage", "-t", "tmpfs", "-o", "size=5m", "skep-test"),
        sftp_repository(tmp_path) as repository,
    ):
        restic = Restic(repository, limits=IMPATIENT)
        assert asyncio.run(restic.init())
        assert repository.endpoint is not None
        impostor = replace(repository.endpoint, host_key=(tmp_path / "user.pub").read_text())
        assert_fails(Failure.DENIED, Restic(replace(repository, endpoint=impostor)).snapshots())
        snapshot_id = save(restic)
        assert_fails(Failure.FULL, restic.save_stream(stream(DATA[::-1]), "dump"))
        assert asyncio.run(restic.read_back(snapshot_id)) == len(DATA)
        asyncio.run(restic.forget([snapshot_id]))
        save(restic, DATA[::-1])
