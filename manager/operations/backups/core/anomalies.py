"""Notices backups that may have lost data, and pins the last good backup before them.

Such a backup is complete and readable, so it joins the catalog. Without the pin, a few more like it
would make retention delete the only backup that has the data.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.backups import Backup, BackupKind, BackupPart, BackupSeries
from skep.domain.rows.objects import Volume
from skep.explain.text import data_size
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import catalog, dumps
from skep.manager.operations.backups.core.coverage import list_users

PIN_NS = 30 * 24 * 3600 * SECOND_NS
# Lock files and counters change their size all the time.
MIN_COMPARED_BYTES = 1024
PINS_LIMIT = 10
"""Maximum number of pins in a series, which bounds the backups of a volume that often shrinks."""


def assess(tx: Transaction, backup: Backup) -> Backup:
    """Return a new backup with its anomaly, if it has one, and pin the backups that have the data.

    A pin is never moved or renewed. Until it ends, later backups are also compared with the pinned
    backup, so that repeating a bad backup does not make it good.
    """
    series = catalog.get_series(tx, backup.series_id)
    history = [row for row in catalog.list_backups(tx, series.id) if not row.is_corrupt]
    if not history or not series.volume:
        return backup
    previous, volume, findings = history[-1], tx.get(Volume, series.volume_id), []
    users = [] if volume is None else list_users(tx, volume, series.node_id, {})
    backup = _inherit_mounts(users, previous, backup)
    pins = {previous.id} if backup.anomaly and backup.anomaly != previous.anomaly else set()
    for old, compare in _list_comparisons(series, users, history, backup):
        if anomaly := compare(old):
            pins.add(old.id)
            findings.append((anomaly, old))
        good = tx.get(Backup, old.last_good_id)
        if good and good.pinned_until_ns > tx.now_ns and (anomaly := compare(good)):
            findings.append((anomaly, good))
    if pins:
        _pin(tx, series.id, pins)
    if not findings:
        return backup
    anomaly, good = min(findings, key=lambda finding: finding[1].taken_at_ns)
    anomaly = "; ".join(filter(None, (anomaly, backup.anomaly)))
    return replace(backup, anomaly=anomaly, last_good_id=good.id)


def _inherit_mounts(users: list[dumps.VolumeUser], previous: Backup, new: Backup) -> Backup:
    """Keep track of the files of former mounts for as long as they are saved in place of a dump."""
    has_dump = any(user.spec.backup and user.spec.backup.dump for user in users)
    if new.kind is BackupKind.DUMP or not has_dump:
        return new
    dumped = [dump.path for dump in new.dumps]
    saved = (mount for mount in previous.mounts if not dumps.is_abandoned(mount, users, dumped))
    names = {user.spec.name for user in users if user.mounts}
    mounts = (*new.mounts, *(mount for mount in saved if mount.service not in names))
    return replace(new, mounts=tuple(dict.fromkeys(mounts))[: dumps.MOUNTS_LIMIT])


def _pin(tx: Transaction, series_id: str, backup_ids: Collection[str]) -> None:
    backups = catalog.list_backups(tx, series_id)
    others = [row for row in backups if row.pinned_until_ns and row.id not in backup_ids]
    for row in others[max(PINS_LIMIT - len(backup_ids), 0) :]:
        tx.update(replace(row, pinned_until_ns=0))
    for row in backups:
        if row.id in backup_ids and not row.pinned_until_ns:
            tx.update(replace(row, pinned_until_ns=tx.now_ns + PIN_NS))


def _list_comparisons(
    series: BackupSeries, users: list[dumps.VolumeUser], history: list[Backup], new: Backup
) -> Iterator[tuple[Backup, Callable[[Backup], str]]]:
    """Yield earlier backups, each with a function that says why `new` may lack a backup's data.

    Parts are compared separately, so that large files cannot hide the loss of a database.
    """
    baselines, previous = catalog.find_baselines(history), history[-1]
    for part in new.part_sizes:
        if part in baselines:
            yield baselines[part], partial(_compare_sizes, new, part)
        yield previous, partial(_compare_sizes, new, part)
    yield previous, partial(_compare_copies, series, previous, new)
    yield previous, partial(_compare_mounts, users, new)


def _compare_sizes(new: Backup, part: BackupPart, old: Backup) -> str:
    after = new.part_sizes[part]
    for old_part, before in old.part_sizes.items():
        if isinstance(part, str):
            name, is_comparable = f"the dump of {part}" if part else "the dump", part == old_part
        else:
            # Files that omit fewer paths cannot be smaller for that reason.
            name, is_comparable = "the files", isinstance(old_part, frozenset) and part <= old_part
        if is_comparable and before >= MIN_COMPARED_BYTES and 2 * after <= before:
            return f"{name} shrank from {data_size(before)} to {data_size(after)}"
    return ""


def _compare_copies(series: BackupSeries, previous: Backup, new: Backup, old: Backup) -> str:
    is_other_copy = old.copy_id and new.copy_id and old.copy_id != new.copy_id
    # A pinned backup of the previous backup's copy adds nothing to the comparison with that one.
    is_judged = old.id != previous.id and old.copy_id == previous.copy_id
    if is_other_copy and not (series.is_copy_succeeded or is_judged):
        return "it comes from another copy of the volume, which no move or restore explains"
    return ""


def _compare_mounts(users: list[dumps.VolumeUser], new: Backup, old: Backup) -> str:
    dumped = [part for part in new.part_sizes if isinstance(part, str)]
    for mount in old.mounts:
        if dumps.is_abandoned(mount, users, dumped):
            return (
                f"it omits any files that {mount.service} has left in {mount.path or '.'!r}, "
                "because a dump now stands for that directory, so a restore would remove them"
            )
    return ""
