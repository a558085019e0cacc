"""Manages the BPF program that counts VIP traffic. It keeps running after netproxy exits.

It reads a map of the VIP programs, which must be attached to the same cgroup.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from skep.errors import Retryable
from skep.netproxy.kernel.bpf.adapters import bpf, cgroup
from skep.netproxy.kernel.vips.core import programs, traffic
from skep.netproxy.kernel.vips.core.programs import ATTACH_TYPES, Kind


@contextlib.contextmanager
def open_traffic(cgroup_path: Path) -> Iterator[bpf.Map]:
    """Attach the program, or adopt it from a previous process, and yield the counter map.

    Raises:
        Retryable: The VIP programs are not attached.
        OSError: A system call failed.
    """
    table = None
    with cgroup.opened(cgroup_path) as cgroup_fd:
        origins_id = _origins_id(cgroup_fd)
        for program in cgroup.programs_on(cgroup_fd, (traffic.ATTACH_TYPE,)):
            # A program that still references the maps of detached VIP programs would count nothing.
            is_alive = origins_id in program.info.map_ids
            if is_alive and program.info.name == traffic.name() and table is None:
                table = _keep_counters(cgroup.maps_of(program))
                os.close(program.fd)
            else:
                cgroup.detach(cgroup_fd, program)
        table = table or _load(cgroup_fd, origins_id)
    with contextlib.closing(table):
        yield table


def stop_traffic(cgroup_path: Path) -> None:
    """Detach the program and discard its counters. Idempotent. Raises OSError."""
    with cgroup.opened(cgroup_path) as cgroup_fd:
        for program in cgroup.programs_on(cgroup_fd, (traffic.ATTACH_TYPE,)):
            cgroup.detach(cgroup_fd, program)


def _origins_id(cgroup_fd: int) -> int:
    """Return the ID of the map that stores each socket's original VIP."""
    attached = cgroup.programs_on(cgroup_fd, (ATTACH_TYPES[Kind.GETPEERNAME4],))
    for program in attached:
        os.close(program.fd)
    for program in attached:
        if program.info.name == programs.name(Kind.GETPEERNAME4):
            return program.info.map_ids[0]  # the only map it uses
    raise Retryable("the VIP programs are not attached")


def _load(cgroup_fd: int, origins_id: int) -> bpf.Map:
    tables = {name: bpf.Map.create(name, spec) for name, spec in traffic.MAPS.items()}
    _, tables[traffic.ORIGINS] = bpf.map_by_id(origins_id)
    code = traffic.build({name: table.fd for name, table in tables.items()})
    try:
        cgroup.load(cgroup_fd, traffic.name(), code, traffic.ATTACH_TYPE)
    except BaseException:
        _keep_counters(tables).close()
        raise
    return _keep_counters(tables)


def _keep_counters(tables: dict[str, bpf.Map]) -> bpf.Map:
    """Return the counter map and close all other maps."""
    table = tables.pop(traffic.COUNTERS)
    for unused in tables.values():
        unused.close()
    return table
