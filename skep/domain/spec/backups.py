"""Backup settings of a service (`x-backup`) and of the cluster."""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.confidential import Confidential

NODES_DESTINATION = "nodes"
"""The built-in default destination, which stores backups on other nodes of the cluster."""


class Retention(Struct, frozen=True, kw_only=True):
    """The backups to retain. As in `restic forget`, a backup is retained if any rule selects it.

    `last` selects the latest backups. Each other rule selects the latest backup in each of that
    many periods, counting only periods that have a backup.
    """

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    yearly: int = 0


DEFAULT_RETENTION = Retention(last=3, daily=7, weekly=4)
DEFAULT_SCHEDULE = "0 3 * * *"
"""The schedule of a new cluster policy."""


class BackupPolicy(Struct, frozen=True, kw_only=True):
    """When and where to back up. A service inherits unset fields from the cluster's policy."""

    schedule: str = ""
    """A cron expression. Without one, backups run only on request."""
    timezone: str = ""
    """The time zone of the schedule and of retention periods. Defaults to UTC."""
    keep: Retention | None = None
    """Defaults to `DEFAULT_RETENTION`."""
    destination: str = ""
    """The name of a destination. Defaults to `NODES_DESTINATION`."""


class BackupSpec(Struct, frozen=True, kw_only=True):
    """How a service's volumes are backed up. Commands run with `/bin/sh -c` in a task."""

    policy: BackupPolicy = BackupPolicy()
    is_disabled: bool = False
    """Whether the service opts out of the cluster's policy."""
    volumes: tuple[str, ...] = ()
    """Mount targets of the volumes that these settings apply to. Defaults to all writable ones."""
    dump: Confidential[str] = ""
    """A command that writes a dump to stdout, which is saved instead of the volume's files."""
    restore: Confidential[str] = ""
    """A command that loads a dump from stdin, in a task that started with an empty volume."""
    stop: bool = False
    """Stop the tasks that use the volume while its files are read."""
    verify: Confidential[str] = ""
    """The default check for `skep backup verify`."""
