"""`skep cluster backup` and `skep cluster verify`."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

from skep import client
from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import ClusterBackupOptions, ClusterVerifyOptions
from skep.cli.terminal import output, passphrase
from skep.client import Cluster
from skep.client.backupfile import read_backup
from skep.domain.base import SECOND_NS
from skep.domain.messages.managers import BackupHead
from skep.errors import Fatal, Rejected
from skep.explain.text import counted
from skep.manager.store.core.command import Database
from skep.manager.store.core.snapshot import Loader
from skep.manager.store.core.tables import TABLES

STDOUT = "-"
# An election may interrupt a backup; several of them mean that something is wrong.
ATTEMPTS = 3
# Tables that mean nothing to users.
INTERNAL = ("cluster", "unlock_key", "request", "storage_pool")


def create(options: ClusterBackupOptions) -> None:
    """Save the cluster's database to a file."""
    if options.unencrypted and options.passphrase_file is not None:
        raise Failure("give --passphrase-file or --unencrypted, not both", Exit.USAGE)
    word = "" if options.unencrypted else _new_passphrase(options.passphrase_file)
    if options.file != STDOUT and os.path.lexists(options.file) and not options.overwrite:
        raise Failure(
            f"{options.file} exists; name another file, or give --overwrite", Exit.REFUSED
        )

    async def script(cluster: Cluster) -> None:
        for attempt in range(1, ATTEMPTS + 1):
            try:
                with written(options.file) as file:
                    async for data in cluster.backup(passphrase=word):
                        file.write(data)
                return
            except client.Unavailable:
                # What was written to stdout can't be repeated.
                if attempt == ATTEMPTS or options.file == STDOUT:
                    raise

    session.run(options, script)
    if options.unencrypted:
        output.note("skep: note: the file contains all secrets of the cluster")


def _new_passphrase(path: str | None) -> str:
    if path is None and not sys.stdin.isatty():
        raise Failure(
            "a backup holds all secrets, so it is encrypted with a passphrase, and there is no "
            "terminal to ask for one: give --passphrase-file, or --unencrypted",
            Exit.USAGE,
        )
    return passphrase.new(path)


@contextlib.contextmanager
def written(path: str) -> Iterator[BinaryIO]:
    """A file that only its owner can read, and that appears when it is complete. Raises OSError."""
    if path == STDOUT:
        yield sys.stdout.buffer
        return
    target = Path(path)
    temporary = target.with_name(f".{target.name}.{os.getpid()}.new")
    # Other users may write to the folder, such as /tmp: an existing file isn't used.
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(fd, "wb") as file:
            yield file
            file.flush()
            os.fsync(fd)
        temporary.replace(target)
    finally:
        temporary.unlink(missing_ok=True)
    folder = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def verify(options: ClusterVerifyOptions) -> None:
    """Verify a backup, and print what it contains."""
    head, database = load(options.file, options.passphrase_file)
    taken = datetime.fromtimestamp(head.wall_ns / SECOND_NS).astimezone()
    print(f"{options.file}: whole and sound")
    print(f"  cluster  {head.cluster_id}")
    print(f"  taken    {taken:%Y-%m-%d %H:%M:%S %z}, at version {head.version}")
    print(f"  by       release {head.release}")
    print(f"  holds    {content(database)}")


def content(database: Database) -> str:
    """How many objects of each kind it contains."""
    counts = {name: database.tables.count(kind) for name, kind in TABLES.items()}
    found = [counted(n, name) for name, n in counts.items() if n and name not in INTERNAL]
    return ", ".join(found) or "nothing"


def load(path: str, passphrase_file: str | None) -> tuple[BackupHead, Database]:
    """The head and the database of a backup, which is verified as a whole. Raises Failure."""
    loader = Loader()
    head = None
    with open(path, "rb") as file:
        try:
            for part in read_backup(file.read, lambda: passphrase.known(passphrase_file)):
                head = part.head or head
                if part.piece:
                    loader.add(part.piece)
        except (Rejected, Fatal) as error:
            raise Failure(f"{path}: {error}", Exit.USAGE) from None
    assert head is not None
    return head, loader.finish(head.version)
