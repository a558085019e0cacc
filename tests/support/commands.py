"""Runs the `skep` command in an isolated environment."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from tests.support import forked
from tests.support.forked import ROOT


class Commands:
    """Runs commands with the environment `environ`.

    `prefix` is prepended to each command line, for example to drop privileges.
    """

    def __init__(self, environ: dict[str, str], prefix: tuple[str, ...] = ()) -> None:
        self.environ = environ
        self._prefix = prefix

    def run(self, *words: str, within_s: float = 60.0) -> subprocess.CompletedProcess[str]:
        """Run `skep words...` and return the result, regardless of the exit code."""
        if forked.is_enabled() and (not self._prefix or self._prefix[0] == "nsenter"):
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
        result = self.run(*words, within_s=within_s)
        assert result.returncode == 0, f"skep {' '.join(words)}: {result.stderr}\n{result.stdout}"
        return result.stdout

    def rows(self, *words: str) -> list[dict[str, Any]]:
        """Run `skep words... --format json` and return the parsed rows."""
        rows: list[dict[str, Any]] = json.loads(self.skep(*words, "--format", "json"))
        return rows
