"""Fixtures for testing the restic runner and a node's backup jobs without a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import socket
import stat
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.domain.messages.backups import BackupAction, BackupJob, BackupResult, Repository
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint
from skep.restic.runner import Restic
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from skep.worker.volumes.adapters.operations import VolumeOperations
from skep.worker.volumes.core.jobs import (
    decode,
)
from tests.support import conda
from tests.support.local_cluster import eventually
from tests.support.s3 import S3Server
from tests.unit.worker.engine.process.adapters.harness import new_env
from tests.unit.worker.engine.process.adapters.launching import Launcher
from tests.unit.worker.volume_jobs import run_job

PASSWORD = "repository-password"


@pytest.fixture(params=["debian", "recent"])
def version(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Put each supported version of restic first in PATH, where any user can run it."""
    path = Path("/usr/bin/restic")
    if request.param == "recent":
        path = conda.install("restic", "0.18.1") / "bin/restic"
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        shutil.copy(path, directory)
        monkeypatch.setenv("PATH", directory, prepend=":")
        yield request.param


@pytest.fixture
def repository(version: str, s3: S3Server) -> Repository:
    """An initialized repository on the `s3` server."""
    repository = s3_repository(s3)
    assert asyncio.run(Restic(repository).init())
    return repository


def s3_repository(server: S3Server, path: str = "repository") -> Repository:
    credentials = BackupCredentials(user=server.manager[0], secret=server.manager[1])
    endpoint = BackupEndpoint(url=server.url())
    return Repository(path=path, password=PASSWORD, endpoint=endpoint, credentials=credentials)


@contextlib.contextmanager
def sftp_repository(directory: Path) -> Iterator[Repository]:
    """Run OpenSSH, and yield an uninitialized repository in `directory`/storage."""
    for name in ("host", "user"):
        subprocess.run(("ssh-keygen", "-qted25519", "-N", "", "-f", directory / name), check=True)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    os.makedirs("/run/sshd", exist_ok=True)
    (directory / "config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {directory}/host\nPidFile {directory}/pid\n"
        f"AuthorizedKeysFile {directory}/user.pub\nStrictModes no\nSubsystem sftp internal-sftp\n"
    )
    endpoint = BackupEndpoint(
        url=f"sftp://localhost:{port}/{directory}/storage",
        host_key=(directory / "host.pub").read_text(),
    )
    key = BackupCredentials(user="root", secret=(directory / "user").read_text())
    with subprocess.Popen(("/usr/sbin/sshd", "-Df", directory / "config")) as server:
        try:
            eventually((directory / "pid").exists, 60.0)
            yield Repository(path="a/b", password=PASSWORD, endpoint=endpoint, credentials=key)
        finally:
            server.kill()


@contextlib.contextmanager
def mounted(directory: Path, *arguments: str) -> Iterator[Path]:
    directory.mkdir(exist_ok=True)
    subprocess.run(("mount", *arguments, directory), check=True)
    try:
        yield directory
    finally:
        subprocess.run(("umount", "--lazy", directory), check=True)


async def stream(*chunks: bytes) -> AsyncIterator[bytes]:
    for chunk in chunks:
        yield chunk


class Node:
    """A node with the local volume "files". Its launcher and helpers run as `uid`."""

    def __init__(self, repository: Repository, uid: int = 0) -> None:
        self.directory = Path(tempfile.mkdtemp())
        self.volume = self.directory / "volumes/files"
        self.volume.mkdir(parents=True)
        self.shared = self.directory / "shared"
        self.repository = repository
        subprocess.run(("chown", "-R", f"{uid}:{uid}", self.directory), check=True)
        self.as_user = ("setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups")
        self._launcher = Launcher(self.directory, self.as_user)

    def close(self) -> None:
        self._launcher.close()
        shutil.rmtree(self.directory)

    def shell(self, script: str) -> None:
        subprocess.run((*self.as_user, "bash", "-ec", script), cwd=self.volume, check=True)

    async def run_async(self, action: BackupAction, **fields: Any) -> BackupResult:
        env, storage = new_env(), Storage(DriverPlaces(str(self.directory), str(self.shared)))
        jobs = VolumeOperations(env, storage, {}, self._launcher.path)
        fields = {"operation_id": "op1", "volume": "files", "repository": self.repository, **fields}
        return await run_job(jobs, decode(BackupJob(action=action, **fields)))

    def run(self, action: BackupAction, **fields: Any) -> BackupResult:
        return asyncio.run(self.run_async(action, **fields))

    def save(self, **fields: Any) -> str:
        return self.run(BackupAction.SAVE_FILES, **fields).snapshot_id

    def restore(self, snapshot_id: str, **fields: Any) -> None:
        """Restore a snapshot. All jobs have the same operation ID, so nothing is retained."""
        for action in (BackupAction.STAGE, BackupAction.SWAP, BackupAction.COMMIT):
            self.run(action, snapshot_id=snapshot_id, retain=False, **fields)


def describe_tree(root: Path) -> dict[str, tuple[object, ...]]:
    """Return everything about each file that a restore must preserve."""
    tree: dict[str, tuple[object, ...]] = {}
    for path in (root, *root.rglob("*")):
        status = path.lstat()
        is_file = stat.S_ISREG(status.st_mode)
        names = os.listxattr(path, follow_symlinks=False)
        tree[str(path.relative_to(root))] = (
            *(status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns, status.st_rdev),
            is_file and (status.st_nlink, hashlib.sha256(path.read_bytes()).hexdigest()),
            path.is_symlink() and os.readlink(path),
            {name: os.getxattr(path, name) for name in names},
        )
    return tree
