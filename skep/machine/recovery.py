"""Finds and reads a cluster's saved database at a backup destination, without writing anything."""

from __future__ import annotations

import io
from collections.abc import Callable

from skep.client.backupfile import BackupCorrupt, read_backup
from skep.domain.base import replace
from skep.domain.messages.backups import Repository
from skep.domain.rows.backups import (
    CLUSTER_FILE,
    CLUSTER_REPOSITORY,
    Backup,
    BackupDestination,
    BackupKind,
)
from skep.domain.tasktext import error_text, reveal
from skep.errors import ErrorKind, Fatal, OperationError, Rejected
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.snapshot import Loader
from skep.manager.operations.backups.core.settings import derive_password
from skep.restic.errors import Failure, ResticError
from skep.restic.runner import Restic, Snapshot

Warn = Callable[[str], None]
# A repository may have been replaced because it was deleted, which leaves a gap in the numbers.
GAP_LIMIT = 3
_HINTS = {
    Failure.WRONG_PASSWORD: "; check the recovery key",
    Failure.DENIED: "; check the storage credentials",
    Failure.MISSING: "; use the URL that was given to 'skep backup destination set'",
}


async def fetch_database(first: Repository, at_ns: int | None, warn: Warn) -> tuple[str, Database]:
    """Return the latest complete database, and the path of its repository.

    Args:
        first: The destination's `CLUSTER_REPOSITORY`.
        at_ns: If set, later backups are ignored.
        warn: Called for each incomplete or corrupt backup that is skipped.

    Raises:
        OperationError: The destination cannot be read, or has no usable backup.
    """
    try:
        for restic, snapshot in await _list_snapshots(first, warn):
            if at_ns is not None and snapshot.time_ns > at_ns:
                continue
            try:
                return restic.repository.path, await _read_database(restic, snapshot)
            except (BackupCorrupt, ResticError) as error:
                # A network error is no reason to settle for older data.
                if isinstance(error, ResticError) and error.failure is not Failure.DAMAGED:
                    raise
                time = f"{snapshot.time:%Y-%m-%d %H:%M:%S %z}"
                warn(f"skipping the backup of {time}: {_describe(error)}")
    except ResticError as error:
        kind = ErrorKind.UNREACHABLE if error.failure is Failure.UNREACHABLE else ErrorKind.REFUSED
        hint = _HINTS.get(error.failure, "")
        raise OperationError(f"nothing was restored: {_describe(error)}{hint}", kind) from None
    except (Rejected, Fatal) as error:
        raise OperationError(f"nothing was restored: {error}", ErrorKind.REFUSED) from None
    when = "" if at_ns is None else " from that time or earlier"
    raise OperationError(
        f"nothing was restored: the destination has no complete cluster backup{when}",
        ErrorKind.REFUSED,
    )


async def check_worker_access(database: Database, destination: BackupDestination, key: str) -> None:
    """Raise OperationError if the server rejects the credentials that restore volumes."""
    backups = [
        row
        for row in database.tables.all(Backup)
        if row.repository.destination == destination.id and row.kind is not BackupKind.CLUSTER
    ]
    if not backups or destination.worker_credentials == destination.manager_credentials:
        return
    path = max(backups, key=lambda row: row.taken_at_ns).repository.path
    repository = Repository(
        path=path,
        password=derive_password(key, path),
        endpoint=destination.endpoint,
        credentials=destination.worker_credentials,
    )
    try:
        await Restic(repository).snapshots()
    except ResticError as error:
        # Any other error may affect only this volume, and its restore will report it.
        if error.failure is Failure.DENIED:
            raise OperationError(
                f"nothing was restored: the worker credentials do not work ({_describe(error)}); "
                "pass the current credentials with --worker-credentials",
                ErrorKind.REFUSED,
            ) from None


async def _list_snapshots(first: Repository, warn: Warn) -> list[tuple[Restic, Snapshot]]:
    """Return the databases in the first repository and in its replacements, latest first."""
    snapshots: list[tuple[Restic, Snapshot]] = []
    errors: dict[str, ResticError] = {}
    number = last_existing = 0
    while (number := number + 1) <= last_existing + GAP_LIMIT:
        path = first.path if number == 1 else f"{CLUSTER_REPOSITORY}-{number}"
        restic = Restic(replace(first, path=path))
        try:
            rows = await restic.snapshots()
        except ResticError as error:
            if error.failure is Failure.MISSING:
                continue
            if error.failure not in (Failure.DAMAGED, Failure.WRONG_PASSWORD):
                raise
            errors[path], rows = error, []
        last_existing = number
        snapshots += [(restic, row) for row in rows if f"/{CLUSTER_FILE}" in row.paths]
    if not last_existing:
        raise ResticError(Failure.MISSING, first.path)
    for path, skipped in errors.items():
        if not snapshots:
            raise skipped
        warn(f"skipping repository {path}: {_describe(skipped)}")
    return sorted(snapshots, key=lambda entry: entry[1].time_ns, reverse=True)


async def _read_database(restic: Restic, snapshot: Snapshot) -> Database:
    # The database contains every secret, so it stays in memory.
    async with restic.dump(snapshot.id, CLUSTER_FILE) as chunks:
        file = io.BytesIO(b"".join([chunk async for chunk in chunks]))
    loader, saved_at_ns = Loader(), 0
    for part in read_backup(file.read, str):
        saved_at_ns = saved_at_ns if part.head is None else part.head.wall_ns
        if part.chunk:
            loader.add(part.chunk)
    database = loader.finish(0)
    database.wall_ns = max(database.wall_ns, saved_at_ns)
    return database


def _describe(error: Exception) -> str:
    """Return an error with restic's output. The user has the recovery key, and may see it."""
    return reveal(error_text(error))
