"""Parses the mounts of a service: `volumes:` and `tmpfs:`."""

from __future__ import annotations

import functools
import re
from typing import Any

from skep.domain.base import pairs, replace
from skep.domain.options import values
from skep.domain.options.items import MOUNTS, PROPAGATIONS
from skep.domain.spec.storage import Mount, MountKind
from skep.stackfile import keys, nodes
from skep.stackfile.paths import resolve_path
from skep.stackfile.project import ProjectPaths
from skep.stackfile.reader import Cursor, Fields
from skep.stackfile.volumes import Volumes

# Fields that a mount takes from the volume's definition in the file.
_VOLUME_FIELDS = ("source", "driver", "driver_options", "labels", "is_movable")
_WINDOWS = re.compile(r"(?:^|:)[A-Za-z]:\\")
# Options for Docker Desktop and SELinux, which have no effect on nodes.
_IGNORED_OPTIONS = ("z", "Z", "cached", "delegated", "consistent")
_TMPFS_FLAGS = re.compile(
    r"(?:no)?(?:exec|suid|dev|atime|diratime|relatime)|strictatime|sync|async"
)
_BIND_FIELDS = {option.field for option in MOUNTS.options if option.key.startswith("bind.")}
_TMPFS_VALUES = ("uid", "gid", "nr_inodes", "nr_blocks", "mpol", "huge")


def read_mounts(fields: Fields, volumes: Volumes, paths: ProjectPaths) -> tuple[Mount, ...]:
    """Read a service's mounts in file order, and add its relative paths to `paths`.

    Duplicate targets are detected later, when the complete spec is validated.
    """
    mounts: list[Mount] = []
    empty: list[Cursor] = []
    for item in fields.read("volumes", Cursor.items, empty):
        mounts += item.attempt_list(functools.partial(_mounts, volumes, paths))
    tmpfs = fields.get("tmpfs")
    if tmpfs is not None:
        items = [tmpfs] if tmpfs.is_scalar else tmpfs.attempt(Cursor.items, empty)
        for item in items:
            mounts += item.attempt_list(lambda child: [child.parse_with(short_tmpfs)])
    return tuple(paths.split_ancestors(mounts))


def list_volume_names(cursor: Cursor, volumes: Volumes) -> set[str]:
    """Return the full names of the volumes in a service's `volumes:` that the files define."""
    items = (item for item in cursor.items() if _is_volume(item))
    names = {mount.source for item in items for mount in _mounts(volumes, ProjectPaths(""), item)}
    return names & {volume.name for volume in volumes.by_key.values()}


def has_only_named_volumes(cursor: Cursor) -> bool:
    """Return whether `volumes:` lists only named volumes, the only type that process services
    support.
    """
    return cursor.is_list and all(map(_is_volume, cursor.items()))


def _is_volume(cursor: Cursor) -> bool:
    if isinstance(cursor.node, nodes.Scalar):
        return re.match(r"[A-Za-z0-9{][^:/]*:/", cursor.node.text) is not None
    if not isinstance(cursor.node, nodes.Mapping):
        return False
    by_key = {key.text: child.node for key, child in cursor.entries()}
    kind, source = by_key.get("type"), by_key.get("source")
    is_volume = kind is None or (isinstance(kind, nodes.Scalar) and kind.text == "volume")
    return is_volume and source is not None


def _mounts(volumes: Volumes, paths: ProjectPaths, cursor: Cursor) -> list[Mount]:
    mounts, source = (
        _read_short_syntax(cursor, volumes)
        if cursor.is_scalar
        else _read_long_syntax(cursor, volumes)
    )
    return mounts if source is None else [paths.add(cursor, mount, source) for mount in mounts]


# ---------------------------------------------------------------------------- short syntax


def _read_short_syntax(cursor: Cursor, volumes: Volumes) -> tuple[list[Mount], str | None]:
    """Read a mount in the short syntax. Return it and, for a bind mount, its source as written."""
    text = cursor.text().strip()
    if _WINDOWS.search(text):
        raise cursor.error(
            f"'{text[:60]}' is a Windows path, but nodes run Linux; use a path such as /srv/data"
        )
    source, target, options = _split(cursor, text)
    is_bind = source.startswith(("/", "~", "."))
    settings = _options(cursor, options, is_bind=is_bind)
    if is_bind:
        path = resolve_path(cursor, source)
        if not source.startswith("."):
            cursor.source.created_paths.add(path)
        return [Mount(kind=MountKind.BIND, target=target, source=path, **settings)], source
    anonymous = Mount(kind=MountKind.VOLUME, target=target)
    return [
        replace(volumes.build_mount(cursor, source, target) if source else anonymous, **settings)
    ], None


def _split(cursor: Cursor, text: str) -> tuple[str, str, list[str]]:
    """Split the short syntax into source, target and options."""
    parts = text.split(":")
    if len(parts) > 3 or not all(parts):
        raise cursor.error(
            f"invalid mount '{text[:60]}': must be SOURCE:TARGET or SOURCE:TARGET:ro"
        )
    if len(parts) == 1:
        return "", parts[0], []
    if len(parts) == 2 and parts[0].startswith("/") and not parts[1].startswith("/"):
        return "", parts[0], parts[1].split(",")
    return parts[0], parts[1], parts[2].split(",") if len(parts) == 3 else []


def _options(cursor: Cursor, words: list[str], *, is_bind: bool) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for word in words:
        if word in ("ro", "rw"):
            settings["is_read_only"] = word == "ro"
        elif is_bind and word in PROPAGATIONS:
            settings["propagation"] = word
        elif not is_bind and word == "nocopy":
            settings["is_no_copy"] = True
        elif word in _IGNORED_OPTIONS:
            cursor.note(f"mount option '{word}' is ignored")
        else:
            hint = keys.did_you_mean(word, ("ro", "rw", "nocopy", *PROPAGATIONS))
            cursor.warn(f"ignoring unknown mount option '{word[:40]}'{hint}")
    return settings


def short_tmpfs(text: str) -> Mount:
    """Parse a tmpfs mount such as "/run" or "/run:size=64m,mode=1777,uid=1000,noexec".

    Raises:
        BadValue: An option is unknown or has an invalid value.
    """
    target, colon, rest = text.partition(":")
    settings: dict[str, Any] = {}
    driver_options: dict[str, str] = {}
    for word in rest.split(",") if colon else ():
        name, separator, value = word.partition("=")
        if name == "size" and separator:
            settings["size_bytes"] = values.size_bytes(value) or None
        elif name == "mode" and separator:
            settings["mode"] = values.file_mode(value)
        elif word in ("ro", "rw"):
            settings["is_read_only"] = word == "ro"
        elif (_TMPFS_FLAGS.fullmatch(name) and not separator) or (name in _TMPFS_VALUES and value):
            driver_options[name] = value
        else:
            raise values.BadValue(
                f"invalid tmpfs option '{name[:40]}'; use options such as 'size=64m,mode=1777'"
            )
    return Mount(
        kind=MountKind.TMPFS, target=target, driver_options=pairs(driver_options), **settings
    )


# ----------------------------------------------------------------------------- long syntax


def _read_long_syntax(cursor: Cursor, volumes: Volumes) -> tuple[list[Mount], str | None]:
    fields, settings = cursor.read_struct_fields(MOUNTS)
    source, kind = settings.get("source"), settings.get("kind", MountKind.VOLUME)
    if "type" in fields and "kind" not in settings:
        # The other keys cannot be validated without a valid type.
        return [], None
    if kind is MountKind.VOLUME and settings.keys() & _BIND_FIELDS:
        fields["bind"].warn("'bind' is ignored: it does not apply to volumes")
        settings = {name: value for name, value in settings.items() if name not in _BIND_FIELDS}
    if kind is MountKind.BIND:
        if source is None:
            raise cursor.error("a mount of type 'bind' requires 'source', a path on the node")
        settings["source"] = fields["source"].attempt(
            lambda child: resolve_path(child, source), "/"
        )
    elif kind is MountKind.VOLUME and source:
        volume = volumes.build_mount(fields["source"], source, settings.get("target", ""))
        settings = {name: getattr(volume, name) for name in _VOLUME_FIELDS} | settings
        settings["source"] = volume.source
    return [cursor.build_struct(MOUNTS, settings)], source if kind is MountKind.BIND else None
