"""Access to the disk of a stopped manager."""

from __future__ import annotations

import asyncio
import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import SystemRandom

from skep.errors import ErrorKind, OperationError, Rejected
from skep.manager.database.raft.offline import bootstrap
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.snapshot import snapshot_chunks
from skep.runtime.disk import RealDisk


@contextmanager
def manager_disk(directory: Path) -> Iterator[RealDisk]:
    """Open a stopped manager's disk as the user that owns the directory.

    When run as root, this temporarily switches to that user. Any other user is rejected. Otherwise,
    the manager could not read the files that are written, which may be the only copy of the
    database.

    Raises:
        Rejected, OSError: The disk cannot be opened, for example because the manager is running or
            the directory belongs to another user.
    """
    with _as_owner(directory):
        disk = RealDisk(directory)
        try:
            yield disk
        finally:
            disk.close()


@contextmanager
def _as_owner(directory: Path) -> Iterator[None]:
    if not directory.exists() or (status := directory.stat()).st_uid == os.geteuid():
        yield
        return
    if os.geteuid() != 0:
        try:
            owner = pwd.getpwuid(status.st_uid).pw_name
        except KeyError:
            owner = f"#{status.st_uid}"
        raise Rejected(
            f"{directory} is owned by another user; run this command as that user: sudo -u {owner}"
        )
    group = os.getegid()
    os.setegid(status.st_gid)
    os.seteuid(status.st_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)


def write_initial_database(directory: Path, database: Database) -> None:
    """Write a new manager's initial database. Raise OperationError on failure."""
    try:
        with manager_disk(directory) as disk:
            asyncio.run(
                bootstrap(disk, SystemRandom(), database.version, snapshot_chunks(database))
            )
    except (OSError, Rejected) as error:
        raise OperationError(f"nothing was restored: {error}", ErrorKind.REFUSED) from None
