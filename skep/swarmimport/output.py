"""Write the output directory of an import.

Existing files are preserved by default. They may have been edited, or may record how many tasks a
service had before it was stopped in the Swarm.
"""

from __future__ import annotations

import os
from pathlib import Path

_SECRET_MODE, _MODE, _EXECUTABLE_MODE = 0o600, 0o644, 0o755


class OutputDirectory:
    """The directory that an import is written to.

    `written` lists the files that were created or replaced, `unchanged` the files that already had
    the same content, and `skipped` the files that differ but were not overwritten.
    """

    def __init__(self, path: str, *, overwrite: bool) -> None:
        self.path = Path(path)
        self.written: list[str] = []
        self.unchanged: list[str] = []
        self.skipped: list[str] = []
        self._overwrite = overwrite

    def would_skip(self, name: str) -> bool:
        """Return whether the file exists and would not be overwritten."""
        return (self.path / name).exists() and not self._overwrite

    def write(self, name: str, data: bytes, *, executable: bool = False) -> None:
        """Write a file. An existing file is replaced only if overwriting is enabled."""
        self._write(name, data, _EXECUTABLE_MODE if executable else _MODE)

    def write_secret(self, name: str, data: bytes) -> None:
        """Write a file with owner-only permissions."""
        self._write(name, data, _SECRET_MODE)

    def make_private(self, name: str) -> None:
        """Create a subdirectory with owner-only permissions."""
        (self.path / name).mkdir(mode=0o700, exist_ok=True)

    def _write(self, name: str, data: bytes, mode: int) -> None:
        path = self.path / name
        if path.exists():
            if path.read_bytes() == data:
                self.unchanged.append(name)
                return
            if not self._overwrite:
                self.skipped.append(name)
                return
            path.unlink()
        # Environment variables in stack files often contain secrets too.
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.parent.mkdir(exist_ok=True)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(data)
        self.written.append(name)
