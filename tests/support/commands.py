"""Runs the `skep` command with an environment of its own."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from tests.support import forked
from tests.support.forked import ROOT


class Commands:
    """Runs commands in `environ`. `prefix` is put before command lines, for instance to drop
    privileges."""

    def __init__(self, environ: dict[str, str], prefix: tuple[str, ...] = ()) -> None:
        self.environ = environ
        self._prefix = prefix

    def run(self, *words: str, within_s: float = 60.0) -> subprocess.CompletedProcess[str]:
        """Run `skep words...` and return the result, successful or not."""
        if forked.are_wanted() and (not self._prefix or self._prefix[0] == "nsenter"):
            return forked.run(words, self.environ, within_s, self._prefix)
        return subprocess.run(
            [*self._prefix, sys.executable, "-m", "skep.cli.main", *words],
            env=self.environ,
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=within_s,
            stdin=subprocess.DEVNULL,
            check=False,
        )

    def skep(self, *words: str, within_s: float = 60.0) -> str:
        """Run `skep words...`, which must succeed, and return its output."""
        done = self.run(*words, within_s=within_s)
        assert done.returncode == 0, f"skep {' '.join(words)}: {done.stderr}\n{done.stdout}"
        return done.stdout

    def rows(self, *words: str) -> list[dict[str, Any]]:
        """The rows printed by `skep words... --format json`."""
        rows: list[dict[str, Any]] = json.loads(self.skep(*words, "--format", "json"))
        return rows
