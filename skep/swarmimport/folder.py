"""Writes the folder of an import. Files that exist are kept: they may have been edited, or say how
many tasks a service had before it was stopped in the Swarm."""

from __future__ import annotations

import os
from pathlib import Path

_SECRET_MODE, _MODE, _PROGRAM_MODE = 0o600, 0o644, 0o755


class Folder:
    """The folder. `written`, `same` and `kept` are the files that are new or replaced, that had
    this content, and that have another one."""

    def __init__(self, path: str, *, overwrites: bool) -> None:
        self.path = Path(path)
        self.written: list[str] = []
        self.same: list[str] = []
        self.kept: list[str] = []
        self._overwrites = overwrites

    def has(self, name: str) -> bool:
        """Whether there is a file that stays as it is."""
        return (self.path / name).exists() and not self._overwrites

    def write(self, name: str, data: bytes, *, is_program: bool = False) -> None:
        """Write a file, unless it exists. Raises OSError."""
        self._write(name, data, _PROGRAM_MODE if is_program else _MODE)

    def write_secret(self, name: str, data: bytes) -> None:
        """Write a file that only its owner can read. Raises OSError."""
        self._write(name, data, _SECRET_MODE)

    def make_private(self, name: str) -> None:
        """Create a folder in this one that only its owner can enter. Raises OSError."""
        (self.path / name).mkdir(mode=0o700, exist_ok=True)

    def _write(self, name: str, data: bytes, mode: int) -> None:
        path = self.path / name
        if path.exists():
            if path.read_bytes() == data:
                self.same.append(name)
                return
            if not self._overwrites:
                self.kept.append(name)
                return
            path.unlink()
        # The values of environments are often secrets, too.
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.parent.mkdir(exist_ok=True)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(data)
        self.written.append(name)
