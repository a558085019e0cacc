"""Parses a container's resource usage from cgroup and procfs files."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from skep.domain.filesystems import parse_mounts
from skep.domain.messages.execution import TaskUsage

MICROSECOND_NS = 1_000
# Matches container cgroup names: "/docker/<id>", "docker-<id>.scope", "libpod-<id>.scope".
_CONTAINER = re.compile(r"(?:^|[/-])([0-9a-f]{64})(?:\.scope)?(?:/|$)")
# The cgroup v1 files to read, as (controller, file name).
V1_FILES = (
    ("cpuacct", "cpuacct.usage"),
    ("cpu", "cpu.stat"),
    ("memory", "memory.usage_in_bytes"),
    ("memory", "memory.stat"),
    ("memory", "memory.limit_in_bytes"),
    ("pids", "pids.current"),
    ("blkio", "blkio.throttle.io_service_bytes_recursive"),
)
# The cgroup v2 files to read, each with the v1 controller that supersedes it in hybrid mode.
V2_FILES = (
    ("", "cpu.stat"),
    ("memory", "memory.current"),
    ("memory", "memory.stat"),
    ("memory", "memory.max"),
    ("pids", "pids.current"),
    ("blkio", "io.stat"),
)


@dataclass(frozen=True, slots=True)
class CgroupMounts:
    """The mounted cgroup hierarchies, each as (root within the hierarchy, mount point)."""

    v1: Mapping[str, tuple[str, str]]
    """The v1 mounts, by controller."""
    v2: tuple[str, str] | None
    """The v2 mount, if any."""


def read_mounts(mountinfo: str) -> CgroupMounts:
    """Parse /proc/self/mountinfo. If several mounts share a mount point, the last one is used."""
    v1: dict[str, tuple[str, str]] = {}
    v2 = None
    for entry in parse_mounts(mountinfo):
        mount = entry.root, entry.point
        if entry.type == "cgroup2":
            v2 = mount if v2 is None or v2[1] == mount[1] else v2
        elif entry.type == "cgroup":
            for controller in entry.options:
                if v1.get(controller, mount)[1] == mount[1]:
                    v1[controller] = mount
    return CgroupMounts(v1, v2)


def _parse_cgroups(cgroup: str) -> tuple[dict[str, str], str]:
    """Return a process's v1 cgroups by controller, and its v2 cgroup."""
    v1, v2 = {}, ""
    for line in cgroup.splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if not controllers:
            v2 = path
        for controller in controllers.split(","):
            v1[controller] = path
    return v1, v2


def find_oom_kill_file(cgroup: str, mounts: CgroupMounts, task_id: str) -> str:
    """Return the path of a task's OOM kill counter, or "" if the task has no dedicated cgroup.

    `cgroup` is the content of /proc/<pid>/cgroup for the task's main process.
    """
    v1, v2 = _parse_cgroups(cgroup)
    for mount, path, name in (
        (mounts.v1.get("memory"), v1.get("memory", ""), "memory.oom_control"),
        (mounts.v2, v2, "memory.events"),
    ):
        if mount is not None and (_CONTAINER.search(path) or path.endswith(f"/{task_id}")):
            return f"{_cgroup_directory(mount, path)}/{name}"
    return ""


def parse_oom_kills(text: str) -> int:
    """Return the OOM kill count from memory.oom_control or memory.events."""
    return _value(text, "oom_kill") or 0


def find_usage_files(cgroup: str, mounts: CgroupMounts) -> dict[str, str]:
    """Return the paths of a container's usage files by name, or {} outside a container.

    `cgroup` is the content of /proc/<pid>/cgroup for a process in the container.
    """
    v1, v2 = _parse_cgroups(cgroup)
    paths = {}
    if mounts.v2 is not None and _CONTAINER.search(v2):
        directory = _cgroup_directory(mounts.v2, v2)
        paths = {
            name: f"{directory}/{name}"
            for v1_controller, name in V2_FILES
            if v1_controller not in mounts.v1
        }
    for controller, name in V1_FILES:
        path = v1.get(controller, "")
        if controller in mounts.v1 and _CONTAINER.search(path):
            # In hybrid mode, a controller that is mounted as v1 reports usage only in the v1
            # hierarchy.
            paths[name] = f"{_cgroup_directory(mounts.v1[controller], path)}/{name}"
    return paths


def parse_usage(texts: Mapping[str, str], machine_bytes: int, devices: str | None) -> TaskUsage:
    """Parse resource usage from file contents, keyed by file name.

    `devices` is the content of /proc/<pid>/net/dev, or None with host networking.
    """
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
        # Computed the same way as in the Docker CLI.
        working_set_bytes=memory - inactive if memory and memory > inactive else memory,
        memory_limit_bytes=None if memory is None else limit,
        pids=_number(texts.get("pids.current")),
        read_bytes=read,
        written_bytes=written,
        received_bytes=received,
        sent_bytes=sent,
        throttled_ns=_throttled_ns(texts.get("cpu.stat", "")),
    )


def _cgroup_directory(mount: tuple[str, str], path: str) -> str:
    """Return a cgroup's directory. Paths outside the cgroup namespace start with "/.."."""
    root, directory = mount
    relative_path = posixpath.relpath(path, root) if path.startswith(root) else path.lstrip("/")
    return posixpath.normpath(f"{directory}/{relative_path}")


def _cpu_ns(texts: Mapping[str, str]) -> int | None:
    if "cpuacct.usage" in texts:
        return _number(texts["cpuacct.usage"])
    used_us = _value(texts.get("cpu.stat", ""), "usage_usec")
    return None if used_us is None else used_us * MICROSECOND_NS


def _throttled_ns(stat: str) -> int | None:
    """Return the throttled time. cgroup v1 reports nanoseconds, and v2 microseconds."""
    throttled_us = _value(stat, "throttled_usec")
    return _value(stat, "throttled_time") if throttled_us is None else throttled_us * MICROSECOND_NS


def _block_bytes(texts: Mapping[str, str]) -> tuple[int | None, int | None]:
    if (v1 := texts.get("blkio.throttle.io_service_bytes_recursive")) is not None:
        words = [line.split() for line in v1.splitlines()]
        rows = [(fields[1], fields[2]) for fields in words if len(fields) == 3]
        return _total(rows, "Read"), _total(rows, "Write")
    if (v2 := texts.get("io.stat")) is not None:
        rows = [
            (name, value)
            for word in v2.split()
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
    return sum(_number(value) or 0 for key, value in rows if key == name)


def _value(text: str, name: str) -> int | None:
    """Return the value for a key in a file of "key value" lines."""
    _, _, rest = f"\n{text}".partition(f"\n{name} ")
    return _number(rest.partition("\n")[0])


def _number(text: str | None) -> int | None:
    """Parse an integer. Return None for "max" or any other non-numeric text."""
    text = (text or "").strip()
    return int(text) if text.isdecimal() else None
