"""Backup jobs that involve an engine: dumps in tasks, and Docker's volumes. Requires root."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.backups import BackupAction, BackupJob, Repository
from skep.errors import Rejected
from skep.restic.errors import ResticError
from skep.restic.runner import Restic
from skep.worker.engine.protocol import Engine
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.copies import ForeignMount
from skep.worker.storage.core.driver import DriverPlaces
from skep.worker.volumes.adapters.operations import VolumeOperations
from skep.worker.volumes.core.jobs import (
    decode,
)
from tests.backups.node import repository as repository
from tests.backups.node import version as version
from tests.e2e.dockerbench import bench
from tests.support.dockerd import Dockerd, dockerd
from tests.support.s3 import S3Server
from tests.support.tasktext import raises_revealed
from tests.unit.worker.engine.process.adapters.harness import new_env, open_harness
from tests.unit.worker.volume_jobs import run_job

SAVE, LOAD = BackupAction.SAVE_DUMP, BackupAction.LOAD_DUMP


@pytest.fixture(scope="module")
def docker() -> Iterator[Dockerd]:
    with dockerd() as engine:
        yield engine


class Jobs:
    def __init__(self, engine: Engine, repository: Repository, directory: Path) -> None:
        self.repository = repository
        storage = Storage(DriverPlaces(str(directory)))
        self._jobs = VolumeOperations(new_env(), storage, {engine.name: engine}, "")

    async def run(self, action: BackupAction, command: str = "", **fields: Any) -> str:
        fields = {"operation_id": "op", "volume": "files", "task_id": "t1", **fields}
        job = BackupJob(action=action, command=command, repository=self.repository, **fields)
        return (await run_job(self._jobs, decode(job))).snapshot_id


async def check_dumps(jobs: Jobs, s3: S3Server, file: str) -> None:
    for command, message in (
        ("echo half; echo reason >&2; exit 4", "the dump command exited with code 4\nreason"),
        ("false | gzip", "exited with code 1"),
        ("false; echo done", "exited with code 1"),
        ("echo half; kill -9 $$", "exited with code 137"),
        ("cat", "the dump is empty"),
    ):
        with raises_revealed((Rejected, ResticError), match=message):
            await jobs.run(SAVE, command)
    assert await Restic(jobs.repository).snapshots() == []
    snapshot_id = await jobs.run(SAVE, f"head -c 30000000 /dev/urandom | tee {file}")
    await jobs.run(LOAD, f"tee /dev/stderr | cmp - {file}", snapshot_id=snapshot_id)
    for command, message in (("exit 5", "exited with code 5"), ("true", "read only 0 of")):
        with pytest.raises(Rejected, match=message):
            await jobs.run(LOAD, command, snapshot_id=snapshot_id)
    pack = max(s3.directory.glob("*/data/*/*"), key=lambda path: path.stat().st_size)
    pack.write_bytes(bytes(8) + pack.read_bytes()[8:])
    with pytest.raises(ResticError, match="damaged"):
        await jobs.run(LOAD, f"cat >/dev/null; rm {file}", snapshot_id=snapshot_id)
    # The command never saw the end of its input.
    await jobs.run(SAVE, f"ls {file}")


def test_dumps_of_a_process(repository: Repository, s3: S3Server, tmp_path: Path) -> None:
    async def body() -> None:
        async with open_harness(tmp_path / "tasks") as harness:
            await harness.run("t1", "sleep", "1000")
            await check_dumps(Jobs(harness.engine, repository, tmp_path), s3, f"{tmp_path}/file")

    asyncio.run(body())


@pytest.mark.parametrize("version", ["debian"], indirect=True)
def test_dumps_of_a_container(
    repository: Repository, s3: S3Server, docker: Dockerd, tmp_path: Path
) -> None:
    async def body() -> None:
        async with bench(tmp_path, docker) as harness:
            await harness.run("t1", "sleep", "1000")
            await check_dumps(Jobs(harness.engine, repository, tmp_path), s3, "/tmp/file")
            # The command is faster than restic, and its output must not pile up in the agent.
            before_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            jobs = Jobs(harness.engine, repository, tmp_path)
            snapshot_id = await jobs.run(SAVE, "dd if=/dev/zero bs=1M count=400")
            await jobs.run(LOAD, f"test $(wc -c) = {400 << 20}", snapshot_id=snapshot_id)
            assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib < 50_000

    asyncio.run(body())


@pytest.mark.parametrize("version", ["debian"], indirect=True)
def test_docker_volume(repository: Repository, docker: Dockerd, tmp_path: Path) -> None:
    file = docker.data / "volumes/files/_data/file"

    async def body() -> None:
        async with bench(tmp_path, docker) as harness:
            engine = harness.engine
            jobs = Jobs(engine, repository, tmp_path)
            with pytest.raises(Rejected, match="does not exist"):
                await jobs.run(BackupAction.SAVE_FILES, engine="docker")
            docker.call("POST", "/volumes/create", {"Name": "files"})
            file.write_text("saved")
            snapshot_id = await jobs.run(BackupAction.SAVE_FILES, engine="docker")
            await engine.remove_volume("files")
            for action in (BackupAction.REVERT, BackupAction.STAGE, BackupAction.SWAP):
                await jobs.run(action, engine="docker", snapshot_id=snapshot_id)
            assert file.read_text() == "saved"
            await engine.remove_volume("files")
            assert not file.parents[1].exists()

    asyncio.run(body())


def test_foreign_mounts(docker: Dockerd, tmp_path: Path) -> None:
    async def body() -> None:
        async with bench(tmp_path, docker) as harness:
            await harness.run("t1", "sleep", "1000")
            image = docker.containers()[0]["Image"]
            for name, bind in (("writer", "aa:/a"), ("reader", "bb:/b:ro"), ("created", "aa:/a")):
                host = {"Binds": [bind], "NetworkMode": "none"}
                config = {"Image": image, "Cmd": ["sleep", "1000"], "HostConfig": host}
                docker.call("POST", f"/containers/create?name={name}", config)
                if name != "created":
                    docker.call("POST", f"/containers/{name}/start")
            writer, reader = (
                ForeignMount(volume=name, directory=f"{docker.data}/volumes/{name}/_data")
                for name in ("aa", "bb")
            )

            async def list_mounts(volumes: tuple[str, ...]) -> list[ForeignMount]:
                """Omit the containers of other engines on this machine, which are foreign too."""
                mounts = await harness.engine.volumes.list_foreign_mounts(volumes)
                return [mount for mount in mounts if mount.directory.startswith(f"{docker.data}/")]

            assert set(await list_mounts(())) == {writer, replace(reader, is_writable=False)}
            assert await list_mounts(("aa", "missing")) == [writer]

    asyncio.run(body())
