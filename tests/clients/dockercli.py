"""A wrapper that runs the `docker` CLI against a server."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.clients.servers import Server
from tests.support.local_cluster import eventually

# The binary from Debian 12's docker.io package, which other installations may shadow on PATH.
SYSTEM_DOCKER = "/usr/bin/docker"
# Flags for a service whose image is in no registry and whose command ignores SIGTERM.
PLAIN = ("--no-resolve-image", "--stop-signal", "KILL")
IDLE = ("sleep", "10000")
COMMAND_S = 60.0
STOPPED_S = 60.0


class Docker:
    """One version of the `docker` CLI, isolated from the user's configuration."""

    def __init__(self, command: Sequence[str], server: Server, config_dir: Path) -> None:
        self._command = command
        self.server = server
        settings = {"DOCKER_HOST": server.host, "DOCKER_CONFIG": str(config_dir)}
        self.environ = {**os.environ, **server.environ, **settings}

    def run(
        self, *words: str, stdin: str = "", within_s: float = COMMAND_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a `docker` command and return its result, regardless of the exit code."""
        return subprocess.run(
            [*self._command, *words],
            input=stdin,
            env=self.environ,
            capture_output=True,
            text=True,
            timeout=within_s,
            check=False,
        )

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start a long-running command."""
        return subprocess.Popen(
            [*self._command, *words], env=self.environ, stdout=subprocess.PIPE, text=True
        )

    def write_wrapper(self, directory: Path) -> Path:
        """Create a directory containing a `docker` wrapper script, and return the directory."""
        directory.mkdir()
        (directory / "docker").write_text(f'#!/bin/sh\nexec {shlex.join(self._command)} "$@"\n')
        (directory / "docker").chmod(0o755)
        return directory

    def __call__(self, *words: str, stdin: str = "") -> str:
        """Run a command that must succeed, and return its output without trailing newlines."""
        result = self.run(*words, stdin=stdin)
        assert result.returncode == 0, f"docker {' '.join(words)}: {result.stderr}\n{result.stdout}"
        return result.stdout.rstrip("\n")

    def error(self, *words: str, stdin: str = "") -> str:
        """Run a command that must exit with code 1, and return its stderr."""
        result = self.run(*words, stdin=stdin)
        assert result.returncode == 1, f"docker {' '.join(words)}: {result.stdout}"
        return result.stderr.strip()

    def table(self, *words: str) -> list[list[str]]:
        """Run a command and parse the table that it prints, header row first.

        Columns must be separated by at least three spaces.
        """
        lines = self(*words).splitlines()
        starts = [at for at in range(len(lines[0])) if lines[0][at - 3 : at] == "   "]
        columns = [at for at in (0, *starts) if lines[0][at] != " "]
        ends = [*columns[1:], None]
        return [
            [line[at:end].strip() for at, end in zip(columns, ends, strict=True)] for line in lines
        ]

    def rows(self, *words: str) -> list[dict[str, str]]:
        """Run a list command and return its rows, as `--format json` does in newer versions."""
        return [json.loads(line) for line in self(*words, "--format", "{{json .}}").splitlines()]

    def inspect(self, kind: str, name: str) -> dict[str, Any]:
        """Return the single object that `docker KIND inspect NAME` prints."""
        (result,) = json.loads(self(kind, "inspect", name))
        return dict(result)

    def worker(self) -> str:
        """Return the name of a node that runs tasks."""
        rows = self.rows("node", "ls")
        return next((row for row in rows if not row["ManagerStatus"]), rows[0])["Hostname"]

    def clear(self) -> None:
        """Remove all services, configs, secrets and overlay networks."""
        self._remove("service", "service", "ls", "-q")
        self._remove("config", "config", "ls", "-q")
        self._remove("secret", "secret", "ls", "-q")
        # Networks stay in use until their tasks have stopped.
        eventually(self._has_no_networks, STOPPED_S)

    def _has_no_networks(self) -> bool:
        listed = self("network", "ls", "--filter", "driver=overlay", "--format", "{{.Name}}")
        remaining = set(listed.split()) - {"ingress"}
        for name in remaining:
            self.run("network", "rm", name)
        return not remaining

    def _remove(self, kind: str, *words: str) -> None:
        if ids := self(*words).split():
            self(kind, "rm", *ids)
