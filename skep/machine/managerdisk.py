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
from skep.manager.raft.offline import bootstrap
from skep.manager.store.core.command import Database
from skep.manager.store.core.snapshot import pieces
from skep.runtime.disk import RealDisk


@contextmanager
def manager_disk(folder: Path) -> Iterator[RealDisk]:
    """Open it for a command. Raises Rejected and OSError, also where the manager runs.

    Everything is done as the folder's own user, which root becomes meanwhile, and others can't:
    what another one wrote, the manager could not read any more, and it may be the last copy of a
    database.
    """
    with _as_owner(folder):
        disk = RealDisk(folder)
        try:
            yield disk
        finally:
            disk.close()


@contextmanager
def _as_owner(folder: Path) -> Iterator[None]:
    if not folder.exists() or (found := folder.stat()).st_uid == os.geteuid():
        yield
        return
    if os.geteuid() != 0:
        try:
            owner = pwd.getpwuid(found.st_uid).pw_name
        except KeyError:
            owner = f"#{found.st_uid}"
        raise Rejected(f"{folder} belongs to another user; run this as that one: sudo -u {owner}")
    group = os.getegid()
    os.setegid(found.st_gid)
    os.seteuid(found.st_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)


def plant_database(folder: Path, database: Database) -> None:
    """Write the database with which a new manager starts. Raises OperationError."""
    try:
        with manager_disk(folder) as disk:
            asyncio.run(bootstrap(disk, SystemRandom(), database.version, pieces(database)))
    except (OSError, Rejected) as error:
        raise OperationError(f"nothing was restored: {error}", ErrorKind.REFUSED) from None
