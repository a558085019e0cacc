"""A container's resource usage, parsed from the kernel's files."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from skep.domain.messages.execution import TaskUsage

MICROSECOND_NS = 1_000
# Engines' names for a container's group: "/docker/<id>", "docker-<id>.scope", "libpod-<id>.scope".
_CONTAINER = re.compile(r"(?:^|[/-])([0-9a-f]{64})(?:\.scope)?(?:/|$)")
# The files to read, by the version of the kernel's interface and its controller.
V1_FILES = (
    ("cpuacct", "cpuacct.usage"),
    ("cpu", "cpu.stat"),
    ("memory", "memory.usage_in_bytes"),
    ("memory", "memory.stat"),
    ("memory", "memory.limit_in_bytes"),
    ("pids", "pids.current"),
    ("blkio", "blkio.throttle.io_service_bytes_recursive"),
)
# With the controller of version 1 that takes each file's place in a mixed tree.
V2_FILES = (
    ("", "cpu.stat"),
    ("memory", "memory.current"),
    ("memory", "memory.stat"),
    ("memory", "memory.max"),
    ("pids", "pids.current"),
    ("blkio", "io.stat"),
)


@dataclass(frozen=True, slots=True)
class Mounts:
    """The mounts of control groups: for each controller of version 1 and for version 2, the visible
    part of the tree and the folder where it is mounted."""

    one: Mapping[str, tuple[str, str]]
    two: tuple[str, str] | None


def read_mounts(mountinfo: str) -> Mounts:
    """Read /proc/self/mountinfo. Of several mounts at one place, the last one is visible."""
    one: dict[str, tuple[str, str]] = {}
    two = None
    for line in mountinfo.splitlines():
        before, _, after = line.partition(" - ")
        fields, (kind, *rest) = before.split(), after.split() or [""]
        if len(fields) < 5:
            continue
        place = (fields[3], fields[4])
        if kind == "cgroup2":
            two = place if two is None or two[1] == place[1] else two
        elif kind == "cgroup" and len(rest) > 1:
            for controller in rest[1].split(","):
                if one.get(controller, place)[1] == place[1]:
                    one[controller] = place
    return Mounts(one, two)


def _groups(cgroup: str) -> tuple[dict[str, str], str]:
    """A process's control groups: by controller in version 1, and in version 2."""
    one, two = {}, ""
    for line in cgroup.splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if not controllers:
            two = path
        for controller in controllers.split(","):
            one[controller] = path
    return one, two


def kills_file(cgroup: str, mounts: Mounts, task_id: str) -> str:
    """The file with the number of a task's processes that the kernel has killed for memory; "" if
    the task has no control group of its own. `cgroup` is the /proc/<pid>/cgroup of its first
    process."""
    one, two = _groups(cgroup)
    for mount, path, name in (
        (mounts.one.get("memory"), one.get("memory", ""), "memory.oom_control"),
        (mounts.two, two, "memory.events"),
    ):
        if mount is not None and (_CONTAINER.search(path) or path.endswith(f"/{task_id}")):
            return f"{_folder(mount, path)}/{name}"
    return ""


def kills_in(text: str) -> int:
    """The number in that file."""
    return _value(text, "oom_kill") or 0


def files_of(cgroup: str, mounts: Mounts) -> dict[str, str]:
    """The paths of the files for a process's container, by their names; {} if it is in none.
    `cgroup` is its /proc/<pid>/cgroup."""
    one, two = _groups(cgroup)
    found = {}
    if mounts.two is not None and _CONTAINER.search(two):
        folder = _folder(mounts.two, two)
        found = {name: f"{folder}/{name}" for other, name in V2_FILES if other not in mounts.one}
    for controller, name in V1_FILES:
        path = one.get(controller, "")
        if controller in mounts.one and _CONTAINER.search(path):
            # In a mixed tree the controllers that are under version 1 count there alone.
            found[name] = f"{_folder(mounts.one[controller], path)}/{name}"
    return found


def usage_of(texts: Mapping[str, str], machine_bytes: int, devices: str | None) -> TaskUsage:
    """The usage from the contents of files, by their names. `devices` is the /proc/<pid>/net/dev of
    a container with a network namespace of its own."""
    memory = _number(texts.get("memory.usage_in_bytes") or texts.get("memory.current"))
    stat = texts.get("memory.stat", "")
    inactive = _value(stat, "total_inactive_file") or _value(stat, "inactive_file") or 0
    limit = _number(texts.get("memory.limit_in_bytes") or texts.get("memory.max"))
    limit = min(limit or machine_bytes, machine_bytes)
    read, written = _block_bytes(texts)
    received, sent = (None, None) if devices is None else _network_bytes(devices)
    return TaskUsage(
        cpu_ns=_cpu_ns(texts),
        memory_bytes=memory,
        # As Docker's own client reckons.
        working_set_bytes=memory - inactive if memory and memory > inactive else memory,
        memory_limit_bytes=None if memory is None else limit,
        pids=_number(texts.get("pids.current")),
        read_bytes=read,
        written_bytes=written,
        received_bytes=received,
        sent_bytes=sent,
        throttled_ns=_throttled_ns(texts.get("cpu.stat", "")),
    )


def _folder(mount: tuple[str, str], path: str) -> str:
    """The folder of a group. A path outside of the namespace begins with "/.."."""
    root, folder = mount
    inside = posixpath.relpath(path, root) if path.startswith(root) else path.lstrip("/")
    return posixpath.normpath(f"{folder}/{inside}")


def _cpu_ns(texts: Mapping[str, str]) -> int | None:
    if "cpuacct.usage" in texts:
        return _number(texts["cpuacct.usage"])
    used_us = _value(texts.get("cpu.stat", ""), "usage_usec")
    return None if used_us is None else used_us * MICROSECOND_NS


def _throttled_ns(stat: str) -> int | None:
    """Version 1 counts nanoseconds, and version 2 microseconds."""
    throttled_us = _value(stat, "throttled_usec")
    return _value(stat, "throttled_time") if throttled_us is None else throttled_us * MICROSECOND_NS


def _block_bytes(texts: Mapping[str, str]) -> tuple[int | None, int | None]:
    if (one := texts.get("blkio.throttle.io_service_bytes_recursive")) is not None:
        words = [line.split() for line in one.splitlines()]
        rows = [(each[1], each[2]) for each in words if len(each) == 3]
        return _total(rows, "Read"), _total(rows, "Write")
    if (two := texts.get("io.stat")) is not None:
        rows = [
            (name, value)
            for word in two.split()
            for name, equals, value in (word.partition("="),)
            if equals
        ]
        return _total(rows, "rbytes"), _total(rows, "wbytes")
    return None, None


def _network_bytes(devices: str) -> tuple[int, int]:
    received = sent = 0
    for line in devices.splitlines():
        name, colon, rest = line.partition(":")
        counts = rest.split()
        if colon and name.strip() != "lo" and len(counts) > 8:
            received += _number(counts[0]) or 0
            sent += _number(counts[8]) or 0
    return received, sent


def _total(rows: Iterable[tuple[str, str]], name: str) -> int:
    return sum(_number(value) or 0 for each, value in rows if each == name)


def _value(text: str, name: str) -> int | None:
    """The number after a name, in lines that each have one of both."""
    _, _, rest = f"\n{text}".partition(f"\n{name} ")
    return _number(rest.partition("\n")[0])


def _number(text: str | None) -> int | None:
    """A number; None for "max" and anything else."""
    text = (text or "").strip()
    return int(text) if text.isdecimal() else None
