"""Runs `skep` commands in the test's process, against an in-process cluster."""

from __future__ import annotations

import asyncio
import io
import json
import os
import re
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from skep import client
from skep.cli.main import main
from skep.cli.terminal import output
from skep.client import Cluster
from skep.domain.base import replace
from tests.support.inprocess.cluster import ADDRESSES, InProcessCluster

STACK = """\
services:
  web: {command: serve, ports: ["8080:80"], deploy: {replicas: 3}}
  clock: {command: tick}
"""


class Shell:
    """A terminal with a private home directory. `out` and `err` are the last command's output.

    The line that names the cluster is in `announcement` instead of `err`.
    """

    def __init__(
        self,
        cluster: InProcessCluster,
        directory: Path,
        monkeypatch: pytest.MonkeyPatch,
        capsys: pytest.CaptureFixture[str],
    ) -> None:
        self.cluster = cluster
        self.directory = directory
        self.capsys = capsys
        self.out = self.err = self.announcement = self.before_announcement = ""
        real_connect = client.connect

        def connect(addresses: Sequence[str], **options: Any) -> client.Cluster:
            # The leader's own clients already have an environment.
            options.pop("identity", None)
            options.setdefault("env", cluster.env)
            return real_connect(addresses, **options)

        monkeypatch.setattr(client, "connect", connect)
        monkeypatch.setenv("SKEP_ADDRESS", ",".join(ADDRESSES))
        monkeypatch.setenv("SKEP_CONFIG", str(directory / "config.json"))
        monkeypatch.delenv("SKEP_CONTEXT", raising=False)
        monkeypatch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
        monkeypatch.setenv("SKEP_HOME", str(directory / "home"))

    def skep(self, line: str, *more: str) -> int:
        """Run a command, let the cluster settle, and return the exit code."""
        try:
            # Global flags such as --progress set variables.
            with mock.patch.dict(os.environ):
                code = main([*line.split(), *more])
        except SystemExit as error:
            code = int(error.code or 0)
        self.out, self.err = self.capsys.readouterr()
        name = re.search(r"^cluster: .*\n", self.err, re.MULTILINE)
        self.announcement = name[0].strip() if name else ""
        self.before_announcement = self.err[: name.start()] if name else ""
        self.err = self.err.replace(name[0], "", 1) if name else self.err
        assert "Traceback" not in self.err
        if self.cluster.is_running:
            self.cluster.settle()
        return code

    def watch(self, line: str) -> int:
        """Run a command as on a terminal. `err` then has every progress line that it drew."""
        drawn: list[str] = []

        def draw(progress: output.Progress, texts: Sequence[str]) -> None:
            for text in (text for text in texts if text not in drawn):
                output.note(text)
            drawn[:] = texts

        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("NO_COLOR", "1")
            patch.setattr(output, "can_redraw", lambda: True)
            patch.setattr(output.Progress, "lines", draw)
            return self.skep(line)

    def rows(self, line: str) -> list[dict[str, object]]:
        """Run a command with `--format json`, and return the parsed output."""
        assert self.skep(f"{line} --format json") == 0, self.err
        rows: list[dict[str, object]] = json.loads(self.out)
        return rows

    def file(self, text: str, name: str = "shop.yml") -> str:
        """Write a file in the shell's directory, and return its path."""
        (self.directory / name).write_text(text)
        return str(self.directory / name)


def columns(line: str) -> list[str]:
    """Split a table row into its cells."""
    return re.split(r" {3,}", line.strip())


def succeed(shell: Shell, line: str) -> str:
    assert shell.skep(line) == 0, shell.err
    return shell.out.strip()


def fail(shell: Shell, line: str) -> str:
    assert shell.skep(line) != 0, shell.out
    return shell.err


def set_planes(shell: Shell, **by_node: str) -> None:
    for name, plane in by_node.items():
        row = shell.cluster.node(name)
        description = replace(row.description, plane=plane)
        shell.cluster.put(row, description=description)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def call(shell: Shell, script: Callable[[Cluster], Awaitable[Any]]) -> Any:
    async def run() -> Any:
        return await script(client.connect(ADDRESSES))

    result = asyncio.run(run())
    shell.cluster.settle()
    return result
