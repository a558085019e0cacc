"""Reads `x-backup`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from skep.domain.base import pairs
from skep.domain.options.backups import BACKUP, POLICY, RETENTION
from skep.domain.spec.backups import BackupPolicy, BackupSpec, Retention
from skep.domain.spec.storage import BACKUP_LABEL, Mount
from skep.stackfile import keys
from skep.stackfile.mounts import Volumes
from skep.stackfile.reader import Cursor

KEY = "x-backup"
_OPTIONS = tuple(option for option in BACKUP if option.key and "." not in option.field)


def read_backup(cursor: Cursor, settings: Mapping[str, Any], volumes: Volumes) -> dict[str, Any]:
    """Return the spec fields that `x-backup` sets, given the service's other `settings`.

    `before` and `after` are stored as labels, so that any client can set them.
    """
    if cursor.is_scalar:
        if cursor.text().lower() not in ("false", "no", "off"):
            raise cursor.error(f"'{KEY}' must be false, or a map such as {{schedule: '@daily'}}")
        return {"backup": BackupSpec(is_disabled=True)}
    fields, mounts = cursor.fields(keys.BACKUP), settings.get("task.run.mounts", ())

    def read_targets(child: Cursor) -> tuple[str, ...]:
        if not child.items():
            raise child.error(f"'volumes' must not be empty; to opt out, use '{KEY}: false'")
        items = (_read_targets(item, mounts, volumes) for item in child.items())
        return tuple(dict.fromkeys(target for targets in items for target in targets))

    # An unset variable must not silently disable backups, or send them elsewhere.
    for key in ("schedule", "destination", "dump"):
        if key in fields and not fields[key].text():
            fields[key].warn(f"'{key}' is empty and is ignored")
    policy = BackupPolicy(**fields.values(POLICY), keep=fields.read("keep", _read_retention, None))
    backup = BackupSpec(policy=policy, **fields.values(_OPTIONS, {"volumes": read_targets}))
    hooks = {BACKUP_LABEL + key: fields[key].text() for key in ("before", "after") if key in fields}
    return {
        "backup": None if backup == BackupSpec() else backup,
        "labels": pairs({**dict(settings["labels"]), **hooks}),
    }


def _read_retention(cursor: Cursor) -> Retention:
    if cursor.is_scalar:
        return Retention(last=cursor.value(RETENTION[0].type))
    return Retention(**cursor.fields(keys.RETENTION).values(RETENTION))


def _read_targets(cursor: Cursor, mounts: Sequence[Mount], volumes: Volumes) -> list[str]:
    """Read a mount target, or the key of a volume that the service mounts."""
    text = cursor.text()
    if text.startswith("/"):
        return [text]
    volume = volumes.by_key.get(text)
    if matches := [mount for mount in mounts if volume and mount.source == volume.name]:
        return [mount.target for mount in matches if not mount.is_read_only] or [matches[0].target]
    raise cursor.error(
        f"this service does not mount a volume '{text[:60]}'; specify one of its named volumes, "
        "or the path where a volume is mounted"
    )
