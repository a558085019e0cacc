"""Discovers a node's devices, and verifies those of a task before and after it starts."""

from __future__ import annotations

import contextlib
import json
import os
import posixpath
import shutil
import stat
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from skep.domain.base import replace
from skep.domain.devices import LISTED_DIRECTORIES, NVIDIA_GPU, is_listed_path
from skep.domain.rows.devices import (
    DEVICE_DETAILS_LIMIT,
    DEVICE_PATH,
    DEVICE_PATHS_LIMIT,
    DEVICE_WARNINGS_LIMIT,
    DeviceGrant,
    DeviceInventory,
    NodeDevice,
)
from skep.errors import Rejected
from skep.worker.engine.docker.core import cdi
from skep.worker.engine.docker.core.cdi import CdiName, DeviceNode
from skep.worker.engine.docker.core.devices import CdiSupport, DeviceSettings, InventoryHistory

GPU_HOOK = "nvidia-container-runtime-hook"
# NVIDIA's specification for eight cards has about 50 KiB.
FILE_LIMIT_BYTES = 4 << 20
TEXT_LIMIT = 256
_SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

_Stamp = tuple[int, int, int]


class DeviceScanner:
    """The devices of one engine. Methods read files, so call them in a thread.

    `is_local` says whether the engine sees the same device files as the agent.
    """

    def __init__(self, *, is_local: bool) -> None:
        self.has_counted_gpus = False
        self._is_local = is_local
        self._lock = threading.Lock()
        self._history = InventoryHistory()
        self._support = CdiSupport()
        self._engine: object = None
        self._files: dict[str, tuple[_Stamp | None, list[CdiName] | str]] = {}
        self._directories: list[_Stamp | None] = []
        # dockerd looks up a device's number once, until a specification changes.
        self._numbers: dict[str, int] = {}

    def set_engine(self, engine: object, support: CdiSupport) -> None:
        """Record what the engine reports. `engine` is a new object whenever it has restarted."""
        if engine is not self._engine:
            self._engine, self._numbers = engine, {}
        self._support = support

    def has_changed(self) -> bool:
        """Return whether a device or specification has been added or removed since `read`."""
        return self._stamp_directories() != self._directories

    def read(self) -> DeviceInventory:
        """Return the inventory to report."""
        with self._lock:
            self._directories = self._stamp_directories()
            names, warnings = self._read_names()
            devices = [
                self._complete(device, names) for device in cdi.group_devices(names.values())
            ]
            paths = _list_paths() if self._is_local else None
            has_hook = self._support.can_use_hook and _has_hook()
            inventory = self._history.add(
                DeviceInventory(
                    devices=tuple(devices),
                    has_gpu_hook=has_hook,
                    lists_paths=paths is not None,
                    paths=paths or (),
                    warnings=tuple(text[:TEXT_LIMIT] for text in warnings[:DEVICE_WARNINGS_LIMIT]),
                )
            )
        self.has_counted_gpus = any(device.kind == NVIDIA_GPU for device in inventory.devices)
        return inventory

    def verify(self, grants: Sequence[DeviceGrant], paths: Sequence[str] = ()) -> DeviceSettings:
        """Return the settings for a task's devices. Raises Rejected if one of them is missing."""
        for path in paths if self._is_local else ():
            if _is_absent(path):
                raise Rejected(f"device {path} not found on this node")
        entries = self._find(grants)
        nodes = [(node, _stat(node.source)) for entry in entries for node in entry.nodes]
        gids = [gid for entry in entries for gid in entry.gids]
        gids += filter(None, (_find_group(*node) for node in nodes))
        return DeviceSettings(
            env=tuple(variable for entry in entries for variable in entry.env),
            gids=tuple(dict.fromkeys(gids)),
            has_counted_gpus=self.has_counted_gpus,
        )

    def check_container(self, pid: int, grants: Sequence[DeviceGrant], *, is_cached: bool) -> None:
        """Raise Rejected if a running container has another device than the one it was granted.

        `is_cached` says whether the engine will keep using the same device numbers.
        """
        with self._lock:
            names = self._read_names()[0]
            for entry in filter(None, (names.get(grant.name) for grant in grants)):
                for node in entry.nodes:
                    inside = _stat(f"/proc/{pid}/root{node.path}", follow=False)
                    outside = _stat(node.source)
                    if inside is None or outside is None or not _is_device(inside):
                        continue
                    if is_cached:
                        self._numbers[node.source] = inside.st_rdev
                    if _is_device(outside) and inside.st_rdev != outside.st_rdev:
                        raise Rejected(f"CDI device {entry.name}: {_describe_renumbered(node)}")

    def _find(self, grants: Sequence[DeviceGrant]) -> list[CdiName]:
        wanted = [grant for grant in grants if grant.is_cdi]
        with self._lock:
            names = self._read_names()[0] if wanted else {}
            for grant in wanted:
                if (name := grant.name) not in names:
                    reason = self._support.problem and f": {self._support.problem}"
                    raise Rejected(f"CDI device {name} not found on this node{reason}")
                if problem := self._find_problem(names[name]):
                    raise Rejected(f"CDI device {name} is missing: {problem}")
                if grant.paths and names[name].identity.isdisjoint(grant.paths):
                    raise Rejected(f"CDI device {name} was renumbered after it had been assigned")
        return [names[grant.name] for grant in wanted]

    def _stamp_directories(self) -> list[_Stamp | None]:
        return [_stamp(path) for path in (*LISTED_DIRECTORIES, *self._support.directories)]

    def _read_names(self) -> tuple[dict[str, CdiName], list[str]]:
        """Return the names that the engine can resolve, and the problems with any others."""
        support, previous, self._files = self._support, self._files, {}
        directories, warnings = [], []
        for directory in support.directories:
            entries: list[CdiName] = []
            for path in (p for p in _list(directory) if p.endswith((".json", ".yaml"))):
                stamp, cached = _stamp(path), previous.get(path)
                is_known = cached is not None and cached[0] == stamp
                self._files[path] = cached if cached and is_known else (stamp, _parse(path))
                if isinstance(result := self._files[path][1], str):
                    warnings.append(f"{path} is invalid: {result}")
                else:
                    entries += result
            directories.append(entries)
        if self._files != previous:
            self._numbers = {}
        names, conflicts = cdi.merge_directories(directories)
        if support.problem:
            return {}, [support.problem] if self._files else []
        warnings += [f"{name} is defined more than once" for name in conflicts[:1]]
        usable = {e.name: e for e in names if support.names is None or e.name in support.names}
        if unknown := [entry.name for entry in names if entry.name not in usable]:
            warnings.append(
                f"the engine has not loaded {unknown[0]}; write its specification again, in a "
                "version that the engine supports"
            )
        return usable, [*warnings, *support.warnings]

    def _complete(self, device: NodeDevice, names: Mapping[str, CdiName]) -> NodeDevice:
        """Add what only the file system knows to a device."""
        entries = [names[f"{device.kind}={id_}"] for id_ in (device.id, *device.aliases)]
        statuses = (_stat(node.source) for entry in entries for node in entry.nodes)
        has_disk = any(status and stat.S_ISBLK(status.st_mode) for status in statuses)
        paths = filter(DEVICE_PATH.fullmatch, dict.fromkeys(_list_equivalents(device.paths)))
        return replace(
            device,
            paths=tuple(paths)[:DEVICE_DETAILS_LIMIT],
            problem=self._find_problem(entries[0])[:TEXT_LIMIT],
            is_admin_only=has_disk or any(entry.exposes_host for entry in entries),
        )

    def _find_problem(self, entry: CdiName) -> str:
        if not self._is_local:
            return ""
        for node in entry.nodes:
            number = os.makedev(node.major & 0xFFF, node.minor & 0xFFFFF) if node.major else None
            if _is_absent(node.source) and not _exists_by_number(node):
                return f"{node.source} does not exist"
            status, expected = _stat(node.source), number or self._numbers.get(node.source)
            if status and _is_device(status) and expected not in (None, status.st_rdev):
                return _describe_renumbered(node)
        sources = (mount.host_path for mount in entry.mounts if mount.host_path.startswith("/"))
        return next((f"{path} does not exist" for path in sources if _is_absent(path)), "")


def _describe_renumbered(node: DeviceNode) -> str:
    return f"{node.source} has a new device number; generate the CDI specification again"


def _parse(path: str) -> list[CdiName] | str:
    """Return the names in a specification, or why it is invalid."""
    # Most nodes have no specifications.
    import yaml

    try:
        if not Path(path).is_file() or Path(path).stat().st_size > FILE_LIMIT_BYTES:
            return "it is not a regular file, or is too large"
        data = Path(path).read_bytes()
        document: Any = json.loads(data) if path.endswith(".json") else yaml.safe_load(data)
        return cdi.parse_specification(document)
    except (OSError, ValueError, RecursionError, yaml.YAMLError) as error:
        return " ".join(str(error).split())


def _has_hook() -> bool:
    return shutil.which(GPU_HOOK, path=f"{os.environ.get('PATH', '')}:{_SYSTEM_PATH}") is not None


def _list(directory: str) -> list[str]:
    with contextlib.suppress(OSError):
        return sorted(f"{directory}/{name}" for name in os.listdir(directory))
    return []


def _list_paths() -> tuple[str, ...] | None:
    """Return the paths that nodes report, or None if there are too many."""
    paths = (path for directory in LISTED_DIRECTORIES for path in _list(directory))
    listed = tuple(path for path in paths if is_listed_path(path))
    # The report also has the paths of the previous reading.
    return listed if len(listed) <= DEVICE_PATHS_LIMIT // 2 else None


def _list_equivalents(paths: Sequence[str]) -> Iterator[str]:
    """Yield device paths, followed by the other paths that lead to the same files."""
    targets = [os.path.realpath(path) for path in paths]
    yield from (*paths, *targets)
    directories = dict.fromkeys((*LISTED_DIRECTORIES, *map(posixpath.dirname, targets)))
    for directory in directories if paths else ():
        with contextlib.suppress(OSError), os.scandir(directory) as entries:
            links = sorted(entry.path for entry in entries if entry.is_symlink())
            yield from (link for link in links if os.path.realpath(link) in targets)


def _stat(path: str, *, follow: bool = True) -> os.stat_result | None:
    with contextlib.suppress(OSError, ValueError):
        return os.stat(path, follow_symlinks=follow)
    return None


def _stamp(path: str) -> _Stamp | None:
    status = _stat(path)
    return None if status is None else (status.st_ino, status.st_mtime_ns, status.st_size)


def _is_absent(path: str) -> bool:
    """Return whether a path is known not to exist. An agent without root may be denied access."""
    try:
        os.stat(path)
    except (OSError, ValueError) as error:
        return not isinstance(error, PermissionError)
    return False


def _is_device(status: os.stat_result) -> bool:
    return stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode)


def _exists_by_number(node: DeviceNode) -> bool:
    """Return whether a node needs no file on the host, because it has the number of a device."""
    kind = "block" if node.type == "b" else "char"
    is_numbered = node.type == "p" or os.path.exists(f"/sys/dev/{kind}/{node.major}:{node.minor}")
    return not node.host_path and is_numbered


def _find_group(node: DeviceNode, status: os.stat_result | None) -> int | None:
    """Return the group that a process needs to open a node, if only that group may."""
    is_restricted = status is not None and status.st_mode & 0o066 == 0o060
    return node.gid or (status.st_gid if status is not None and is_restricted else None)
