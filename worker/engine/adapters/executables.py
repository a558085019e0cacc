"""Follows the kernel's steps in executing a task's command, without executing anything.

Each engine provides the files as the task will see them. Whatever cannot be determined counts as
working, so that a check never rejects a task that would have started.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from skep.domain.rows.problems import ProblemCode
from skep.domain.tasktext import Text, quote
from skep.worker.engine.core.causes import TaskRejected, build_cause
from skep.worker.engine.core.executables import Format, has_handler, parse_executable

_HANDLERS = Path("/proc/sys/fs/binfmt_misc")
# The kernel's limit on interpreters that are scripts themselves.
_DEPTH_LIMIT = 5


class File(NamedTuple):
    """A file as a task sees it. The defaults describe a file that could not be inspected."""

    is_executable: bool = True
    head: bytes | None = None
    """The first `HEAD_BYTES` of its content."""
    is_readable: bool = True
    """Whether the task's user can open it. This matters only for scripts."""


@dataclass(frozen=True)
class CommandChecker:
    """Checks the commands of one task."""

    inspect: Callable[[str], Awaitable[File | None]]
    """Returns the file at an absolute path, or None if there is none."""
    search_path: str
    working_dir: str
    place: str
    """Where the files are, such as "in the image"."""
    code: ProblemCode
    has_shell_fallback: bool
    """Whether a file in an unknown format is run as a shell script, as by execvp(3)."""

    async def check(self, program: str, depth: int = 0) -> None:
        """Raise Rejected if executing `program` is certain to fail."""
        path, file = await self._find(program)
        if file is None:
            raise self._reject(f'executable "{program}" not found {self.place} (exit code 127)')
        if not file.is_executable:
            raise self._reject(f'"{program}" {self.place} is not executable (exit code 126)')
        await self._check_content(f'"{program}" {self.place}', path, file, depth)

    async def _find(self, program: str) -> tuple[str, File | None]:
        candidate: tuple[str, File | None] = program, None
        for directory in [""] if "/" in program else self.search_path.split(":"):
            path = posixpath.join(self.working_dir, directory, program)
            if (file := await self.inspect(path)) is not None:
                candidate = path, file
                if file.is_executable:
                    break
        return candidate

    async def _check_content(self, subject: str, path: str, file: File, depth: int) -> None:
        if file.head is None or depth >= _DEPTH_LIMIT:
            return
        executable = parse_executable(file.head, os.uname().machine)
        is_unusable = executable.format is Format.FOREIGN or (
            executable.format is Format.UNKNOWN and not self.has_shell_fallback
        )
        if is_unusable and not has_handler(file.head, path, _read_handlers()):
            reason = (
                "is built for another architecture"
                if executable.format is Format.FOREIGN
                else "is not a binary, and has no shebang line such as #!/bin/sh"
            )
            message = f"{subject} {reason} (exec format error)"
            raise TaskRejected(message, build_cause(ProblemCode.WRONG_PLATFORM))
        if executable.format is Format.SCRIPT and not file.is_readable:
            raise self._reject(f"{subject} is a script that the task's user cannot read")
        # The kernel does not search PATH.
        interpreter = executable.interpreter and posixpath.join(".", executable.interpreter)
        for needed in filter(None, (interpreter, executable.program)):
            resolved, other = await self._find(needed)
            if other is None or not other.is_executable:
                raise self._reject(_describe_missing(subject, needed, executable.format))
            await self._check_content(f"the interpreter of {subject}", resolved, other, depth + 1)

    def _reject(self, message: Text) -> TaskRejected:
        return TaskRejected(message, build_cause(self.code))


def _describe_missing(subject: str, needed: str, kind: Format) -> Text:
    if needed.endswith("\r"):
        return f"{subject} has Windows line endings (CRLF); convert them to LF"
    role = "interpreter" if kind is Format.SCRIPT else "dynamic loader"
    return f"{subject} needs the {role} " + quote(needed) + ", which is missing or not executable"


def _read_handlers() -> list[str]:
    handlers = []
    with contextlib.suppress(OSError):
        for path in _HANDLERS.iterdir():
            if path.name not in ("register", "status"):
                handlers.append(path.read_text(errors="replace"))
    return handlers
