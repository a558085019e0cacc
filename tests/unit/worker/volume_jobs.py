"""Builds volume and archive jobs, and runs them with real subprocesses."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult
from skep.domain.messages.execution import ExecOutput, VolumeAction, VolumeJob
from skep.worker.engine.protocol import Execution
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from skep.worker.volumes.adapters.operations import VolumeOperations
from skep.worker.volumes.core.jobs import (
    Job,
    decode,
)
from tests.unit.worker.engine.process.adapters.harness import new_env

# Larger than any pipe or stream buffer.
LARGE = os.urandom(3 << 20)


def volume_job(
    action: VolumeAction, name: str = "data", driver: str = "shared", **fields: Any
) -> Job:
    return decode(VolumeJob(action=action, name=name, driver=driver, **fields))


async def read_until_exit(work: Execution) -> tuple[bytes, ExecOutput]:
    """Return all output and the final message, then close the execution."""
    data = b""
    try:
        while True:
            output = await work.receive()
            data += output.data
            if output.exit_code is not None or output.problem:
                return data, output
    finally:
        await work.close()


def create_jobs(directory: Path, launcher: str = "") -> VolumeOperations:
    storage = Storage(DriverPlaces(str(directory), str(directory)))
    return VolumeOperations(new_env(), storage, {}, launcher)


def backup_job(action: BackupAction, retained_id: str = "", **fields: Any) -> Job:
    fields = {"operation_id": "op", "volume": "data", "driver": "shared", **fields}
    return decode(BackupJob(action=action, retained_id=retained_id, **fields))


async def run_job(jobs: VolumeOperations, job: Job) -> BackupResult:
    """Run a backup job, and raise its error rather than encode it."""
    return await jobs._backups.run(job, await jobs._locate(job))


async def import_archive(directory: Path, archive: bytes, launcher: str = "") -> None:
    jobs = create_jobs(directory, launcher)
    staging = await jobs.start(backup_job(BackupAction.STAGE_ARCHIVE))
    await staging.send(archive)
    await staging.end_input()
    assert (await read_until_exit(staging))[1].problem == ""
    for action in (BackupAction.SWAP, BackupAction.COMMIT):
        await run_job(jobs, backup_job(action))


def create_archive(directory: Path, *arguments: str) -> bytes:
    command = ("tar", "-C", str(directory), "-c", *arguments)
    return subprocess.run(command, capture_output=True, check=True).stdout
