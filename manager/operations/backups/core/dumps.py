"""Decides which parts of a volume are saved as dumps, and which as files.

A dump stands for exactly one mount of one service. Everything else in the volume is saved as files,
including whatever is mounted from below a dump's directory. If it is not certain which files a dump
stands for, it stands for none.
"""

from __future__ import annotations

import itertools
import posixpath
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from skep.domain.rows.backups import SavedMount
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import named_targets, normalize_path, writable_storage_of

MOVE_TO_VOLUME = "move the data to a named volume, because a dump cannot be restored anywhere else"
MOUNTS_LIMIT = 32
"""Maximum number of mounts that a backup records."""


class VolumeUser(NamedTuple):
    """A revision of a service, with its mounts of one volume."""

    spec: ServiceSpec
    mounts: Sequence[Mount]
    dump_mounts: Sequence[Mount] = ()
    """The result of `list_dump_mounts`, if the dump of this revision is to be used."""


class Layout(NamedTuple):
    """How a volume is saved. Paths are relative to the volume, and "" is its root."""

    dumps: dict[str, str]
    """The path that each dump stands for, by the name of its service."""
    emptied_paths: tuple[str, ...] = ()
    """See `BackupJob.emptied_paths`."""
    kept_paths: tuple[str, ...] = ()
    problem: str = ""
    """Why a dump is not used, and how to fix that."""
    mounts: tuple[SavedMount, ...] = ()
    """See `Backup.mounts`."""

    @property
    def is_dump_only(self) -> bool:
        """Whether one dump stands for all files."""
        return self.emptied_paths == ("",) and not self.kept_paths


def get_path(mount: Mount) -> str:
    """Return the normalized path of a mount within its volume."""
    return normalize_path(mount.subpath)[1:]


def list_dump_mounts(spec: ServiceSpec, retained: Iterable[str] = ()) -> list[Mount]:
    """Return the distinct mounts that a service's dump may stand for.

    `retained` has the targets of its retained anonymous volumes, which its image may declare. If
    the image declares one below a selected mount, that is where it keeps its data.
    """
    if spec.backup is None or not spec.backup.dump:
        return []
    mounts = [item.mount for item in writable_storage_of(spec) if not item.is_behind_volume]
    anonymous = sorted(set(retained) - named_targets(spec))
    mounts += (Mount(kind=MountKind.VOLUME, target=target) for target in anonymous)
    targets = set(map(normalize_path, spec.backup.volumes))
    declared = set(anonymous) - {normalize_path(mount.target) for mount in spec.task.run.mounts}
    targets |= {inner for inner in declared for outer in targets if _is_below(inner, outer)}
    distinct = {
        (mount.source or normalize_path(mount.target), get_path(mount)): mount
        for mount in mounts
        if (normalize_path(mount.target) in targets if targets else not _is_implied(mount))
    }
    return list(distinct.values())


def describe_ambiguity(mounts: Sequence[Mount]) -> str:
    """Return the error for a dump that may stand for several mounts."""
    targets = ", ".join(mount.target[:100] for mount in mounts[:5])
    problem = f"a dump stands for one mount, but there are several ({targets})"
    for inner, outer in itertools.permutations(mounts, 2):
        if not inner.source and _is_below(inner.target, outer.target):
            return (
                f"{problem}; {inner.target[:100]} is a separate volume, so if the data is there, "
                f"set x-backup.volumes to [{inner.target[:100]}]"
            )
    advice = "select one with x-backup.volumes: the one in which the dumped data is stored"
    if any(mount.kind is MountKind.BIND for mount in mounts):
        advice += f"; if that is a bind mount, {MOVE_TO_VOLUME}"
    return f"{problem}; {advice}"


def describe_fallback(service: str, reason: str) -> str:
    """Return the warning for a dump that is not used."""
    return f"files are saved instead of the dump of {service}, because {reason}"


def find_other_writer(users: Iterable[VolumeUser], service: str, path: str) -> str:
    """Return the name of another service that stores files at exactly this path, or ""."""
    names = (
        user.spec.name
        for user in users
        if user.spec.name != service
        for mount in user.mounts
        if get_path(mount) == path and _stores_files(user, mount)
    )
    return min(names, default="")


def _stores_files(user: VolumeUser, mount: Mount) -> bool:
    is_disabled = user.spec.backup is not None and user.spec.backup.is_disabled
    # An implied mount is part of an ancestor's mount, like a directory of a merged volume.
    return not (is_disabled or mount.is_read_only or _is_implied(mount))


def is_abandoned(saved: SavedMount, users: Iterable[VolumeUser], dumped: Collection[str]) -> bool:
    """Return whether a mount no longer exists, and its files are now in a path in `dumped`."""
    mounts = {(user.spec.name, get_path(mount)) for user in users for mount in user.mounts}
    paths = {*dumped, *(path for _, path in mounts)}
    nearest = saved.path if saved.path in paths else _climb(saved.path, paths.__contains__)[-1]
    return nearest in dumped and (saved.service, saved.path) not in mounts


def divide(users: Sequence[VolumeUser]) -> Layout:
    """Return the layout of a volume, given every revision that mounts it."""
    dumps, problems = {}, []
    for user in users:
        name, targets = user.spec.name, {normalize_path(mount.target) for mount in user.mounts}
        own = [mount for mount in user.dump_mounts if normalize_path(mount.target) in targets]
        if not own:
            continue
        problem = ""
        if len(user.dump_mounts) > 1:
            problem = describe_ambiguity(user.dump_mounts)
        elif other := find_other_writer(users, name, get_path(own[0])):
            problem = (
                f"{other} writes to the same directory; if it stores no files there, mount it "
                f"read-only, or set 'x-backup: false' on {other}"
            )
        if problem:
            problems.append(describe_fallback(name, problem))
        else:
            dumps[name] = get_path(own[0])
    mounted = {get_path(mount) for user in users for mount in user.mounts}
    emptied, kept = set(dumps.values()), set[str]()
    for path in mounted:
        chain = _climb(path, mounted.__contains__)
        if chain[-1] in dumps.values():
            kept.update(chain[:-1])
            emptied.update(chain[1:])
    saved = {
        (user.spec.name, get_path(mount))
        for user in users
        for mount in user.mounts
        if (_stores_files(user, mount) or get_path(mount) in kept)
        and get_path(mount) not in dumps.values()
        and list_dump_mounts(user.spec) != [mount]
    }
    mounts = (SavedMount(service=name, path=path) for name, path in sorted(saved)[:MOUNTS_LIMIT])
    return Layout(dumps, _sort(emptied), _sort(kept), "; ".join(problems), tuple(mounts))


def _climb(path: str, is_end: Callable[[str], bool]) -> list[str]:
    """Return a path and its ancestors, up to the first ancestor that `is_end` accepts."""
    chain = [path]
    while chain[-1] and not (len(chain) > 1 and is_end(chain[-1])):
        chain.append(posixpath.dirname(chain[-1]))
    return chain


def _is_below(inner: str, outer: str) -> bool:
    return normalize_path(inner).startswith(f"{normalize_path(outer)}/")


def _sort(paths: Collection[str]) -> tuple[str, ...]:
    return tuple(sorted(paths))


def _is_implied(mount: Mount) -> bool:
    return mount.project is not None and mount.project.is_implied
