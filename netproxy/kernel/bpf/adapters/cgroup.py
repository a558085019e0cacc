"""The node's cgroup v2 directory and the Skep programs attached to it."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from skep.netproxy.kernel.bpf.adapters import bpf
from skep.runtime.diskwork import open_fd

# Mount points of the cgroup v2 hierarchy in unified and hybrid mode.
ROOTS = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))
_MKDIR_ATTEMPTS = 10
# Matches programs from any release. The hex digits are a hash of the programs and their maps.
PROGRAM_NAME = re.compile(r"skep[0-9a-f]{7}_[a-z][a-z0-9]")


@dataclass(frozen=True, slots=True)
class AttachedProgram:
    """A Skep program attached to a cgroup. The caller owns the file descriptor."""

    attach_type: int
    fd: int
    info: bpf.ProgramInfo


def root() -> Path | None:
    """Return the mount point of the cgroup v2 hierarchy, or None if it is not mounted."""
    return next((root for root in ROOTS if (root / "cgroup.controllers").exists()), None)


def create(directory: Path) -> None:
    """Create the cgroup if it does not exist. Raises OSError."""
    for _ in range(_MKDIR_ATTEMPTS):
        # Another node's `remove` may delete the parent directory concurrently.
        with contextlib.suppress(FileNotFoundError):
            directory.mkdir(parents=True, exist_ok=True)
            return
    directory.mkdir(parents=True, exist_ok=True)


def remove(directory: Path) -> None:
    """Remove a cgroup, its descendants and its parent, skipping any that are still in use."""
    directories = [Path(path) for path, _, _ in os.walk(directory, topdown=False)]
    for path in (*directories, directory.parent):
        with contextlib.suppress(OSError):
            path.rmdir()


def opened(directory: Path) -> contextlib.AbstractContextManager[int]:
    """Yield a file descriptor of the cgroup for attaching programs. Raises OSError."""
    return open_fd(directory, os.O_RDONLY | os.O_DIRECTORY)


def programs_on(cgroup: int, attach_types: Iterable[int]) -> list[AttachedProgram]:
    """Return the Skep programs attached directly to a cgroup, in execution order.

    This includes programs from other Skep versions.
    """
    programs = []
    for attach_type in attach_types:
        for program_id in bpf.attached(cgroup, attach_type):
            try:
                fd = bpf.program_by_id(program_id)
            except FileNotFoundError:
                continue  # detached concurrently
            info = bpf.program_info(fd)
            if PROGRAM_NAME.fullmatch(info.name):
                programs.append(AttachedProgram(attach_type, fd, info))
            else:
                os.close(fd)
    return programs


def program_names(directory: Path, attach_types: Iterable[int]) -> list[str]:
    """Return the names of the Skep programs attached to a cgroup. Raises OSError."""
    with opened(directory) as cgroup:
        programs = programs_on(cgroup, attach_types)
    for program in programs:
        os.close(program.fd)
    return [program.info.name for program in programs]


def load(cgroup: int, name: str, code: bytes, attach_type: int) -> None:
    """Load a program and attach it. Raises OSError."""
    fd = bpf.load_program(name, code, attach_type)
    try:
        bpf.attach(cgroup, fd, attach_type)
    finally:
        os.close(fd)


def detach(cgroup: int, program: AttachedProgram) -> None:
    """Detach a program and close its descriptor."""
    bpf.detach(cgroup, program.fd, program.attach_type)
    os.close(program.fd)


def maps_of(program: AttachedProgram) -> dict[str, bpf.Map]:
    """Open the program's maps and return them by name."""
    return dict(map(bpf.map_by_id, program.info.map_ids))
