"""The local environment in which a stack file is parsed."""

from __future__ import annotations

import stat
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from skep.stackfile.errors import ErrorCollector


@dataclass(frozen=True)
class Source:
    """The parsing context: its inputs, and the sinks for warnings and errors.

    `directory` is the base for relative paths, and `directories_by_file` overrides it for included
    files. See `ReadOptions` for `open`, `mode` and `can_build`.
    """

    directory: str
    environ: Mapping[str, str]
    warn: Callable[[str], None]
    problems: ErrorCollector
    open: Callable[[str], bytes]
    mode: Callable[[str], int]
    directories_by_file: dict[str, str] = field(default_factory=dict)
    can_build: bool = False
    created_paths: set[str] = field(default_factory=set)
    """Collects `StackSpec.created_paths`."""

    def file_mode(self, path: str) -> int:
        """Return the stat(2) mode of a regular file, or 0 if there is none at `path`."""
        try:
            mode = self.mode(path)
        except (OSError, ValueError):
            return 0
        return mode if stat.S_ISREG(mode) else 0
