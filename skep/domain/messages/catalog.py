"""Requests and responses for listing and starting backups."""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.rows.backups import Backup, BackupHealth, BackupSeries, UncoveredData


class ListBackupsRequest(Struct, frozen=True, kw_only=True):
    """Lists the backups of the caller's stacks."""

    ref: str = ""
    """The name of a volume, service or stack, which may have been removed, or "cluster"."""
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListBackupsResponse(Struct, frozen=True, kw_only=True):
    """The catalog of backups."""

    series: tuple[BackupSeries, ...] = ()
    health: tuple[BackupHealth, ...] = ()
    """The health of each series, in the same order."""
    backups: tuple[Backup, ...] = ()
    """The backups, latest first."""
    uncovered: tuple[UncoveredData, ...] = ()
    is_paused: bool = False
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class RunBackupRequest(Struct, frozen=True, kw_only=True):
    """Starts backups now."""

    request_id: str
    ref: str = ""
    """The name of a volume, service or stack, or "cluster". Defaults to the caller's volumes."""
    check: bool = False
    """Also read all earlier backups, to detect corruption."""
