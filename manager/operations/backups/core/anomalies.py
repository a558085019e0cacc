"""Notices backups that may have lost data, and pins the last good backup before them.

Such a backup is complete and readable, so it joins the catalog. Without the pin, a few more like it
would make retention delete the only backup that has the data.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.backups import Backup, BackupKind, BackupSeries
from skep.explain.text import data_size
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import catalog

PIN_NS = 30 * 24 * 3600 * SECOND_NS
# Lock files and counters change their size all the time.
MIN_COMPARED_BYTES = 1024
PINS_LIMIT = 10
"""Maximum number of pins in a series, which bounds the backups of a volume that often shrinks."""


def assess(tx: Transaction, backup: Backup) -> Backup:
    """Return a new backup with its anomaly, if it has one, and pin the backup before it.

    A pin is never moved or renewed. Until it ends, later backups are also compared with the pinned
    backup, so that repeating a bad backup does not make it good.
    """
    series = catalog.get_series(tx, backup.series_id)
    previous = catalog.find_latest_good(tx, series.id)
    if previous is None or not series.volume:
        return backup
    anomaly = _compare(series, previous, backup)
    if anomaly or (backup.anomaly and backup.anomaly != previous.anomaly):
        _pin(tx, previous)
    good = tx.get(Backup, previous.last_good_id)
    is_comparable = good and _list_sizes(good).keys() == _list_sizes(backup).keys()
    if good and is_comparable and good.pinned_until_ns > tx.now_ns:
        earlier = _compare(series, good, backup, is_same_origin=good.copy_id == previous.copy_id)
        if earlier:
            return _mark(backup, earlier, good)
    return _mark(backup, anomaly, previous) if anomaly else backup


def _mark(backup: Backup, anomaly: str, good: Backup) -> Backup:
    anomaly = "; ".join(filter(None, (anomaly, backup.anomaly)))
    return replace(backup, anomaly=anomaly, last_good_id=good.id)


def _pin(tx: Transaction, backup: Backup) -> None:
    pinned = [row for row in catalog.list_backups(tx, backup.series_id) if row.pinned_until_ns]
    for row in pinned[PINS_LIMIT - 1 :]:
        tx.update(replace(row, pinned_until_ns=0))
    tx.update(replace(backup, pinned_until_ns=backup.pinned_until_ns or tx.now_ns + PIN_NS))


def _compare(series: BackupSeries, old: Backup, new: Backup, is_same_origin: bool = False) -> str:
    """Return why `new` may be missing data that `old` has, or "".

    `is_same_origin` is whether a change of the copy has been judged already.
    """
    before, after = _list_sizes(old), _list_sizes(new)
    if before.keys() != after.keys():
        before, after = {"it": old.size_bytes}, {"it": new.size_bytes}
    for name, size_bytes in before.items():
        if size_bytes >= MIN_COMPARED_BYTES and 2 * after[name] <= size_bytes:
            return f"{name} shrank from {data_size(size_bytes)} to {data_size(after[name])}"
    is_other_copy = old.copy_id and new.copy_id and old.copy_id != new.copy_id
    if is_other_copy and not (series.is_copy_succeeded or is_same_origin):
        return "it comes from another copy of the volume, which no move or restore explains"
    return ""


def _list_sizes(backup: Backup) -> dict[str, int]:
    """Return the size of each part, so that large files cannot hide the loss of a database."""
    if backup.kind is BackupKind.DUMP:
        return {"the dump": backup.size_bytes}
    sizes = {f"the dump of {dump.path or '.'}": dump.size_bytes for dump in backup.dumps}
    return {**sizes, "the files": backup.size_bytes - sum(sizes.values())}
