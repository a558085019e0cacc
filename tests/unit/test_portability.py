"""The client keeps its platform differences in one module, and works on a simulated macOS."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from skep.client.adapters.scanning import check_line_endings
from skep.stackfile.warnings import StackWarning
from tests.platforms.laptops import HERE, simulate_macos
from tests.support.sources import ROOT, sources

CLIENT = ("build", "cli", "client", "discovery", "explain", "listing", "stackfile", "support", "ui")
# These run only on nodes, or for local clusters.
NODE_FILES = re.compile(r"skep/discovery/local/|skep/cli/commands/(local|machine|nodesetup)")
PLATFORM_CHECK = re.compile(r"\b(sys\.platform|os\.name|platform\.system|_IS_WINDOWS)\b")
NOT_PORTABLE = re.compile(
    r"^\s*(import|from) (fcntl|termios|tty|pty|pwd|grp|resource|select|uvloop|msvcrt|ctypes)\b"
    r"|\bos\.(gete?[ug]id|environb|uname|fork|killpg|fch(mod|own)|getloadavg|statvfs)\b"
    r"|\bos\.O_(?!RDONLY|WRONLY|RDWR|CREAT|EXCL|TRUNC|APPEND)"
    r"|\.(add_signal_handler|add_reader|add_writer)\b|\bSO_REUSEADDR\b"
    r"|[\"']/(proc/|dev/std|bin/sh)",
    re.MULTILINE,
)


def find(pattern: re.Pattern[str], *directories: str) -> list[str]:
    return [
        f"{path}: {match[0].strip()}"
        for path in sources(*directories)
        for match in pattern.finditer((ROOT / path).read_text())
        if str(path) != "skep/portability.py"
    ]


def test_only_one_module_checks_the_platform() -> None:
    assert find(PLATFORM_CHECK, "skep") == []


def test_client_uses_nothing_that_a_platform_is_missing() -> None:
    violations = find(NOT_PORTABLE, *(f"skep/{name}" for name in CLIENT))
    assert [line for line in violations if not NODE_FILES.match(line)] == []


def test_module_loads_nothing_slow() -> None:
    code = (
        "import __future__, contextlib, errno, io, sys; before = set(sys.modules); "
        "import skep.portability; print(*sorted(sys.modules.keys() - before))"
    )
    output = subprocess.check_output((sys.executable, "-c", code), cwd=ROOT, text=True)
    assert output.split() == ["skep", "skep.portability"]


@pytest.mark.slow
def test_simulated_macos_without_a_cluster(tmp_path: Path) -> None:
    simulate_macos(tmp_path).run(str(HERE / "offline.py"))


@pytest.mark.parametrize(
    ("name", "data", "is_executable", "is_reported"),
    [
        ("init.sh", b"set -e\r\n", False, True),
        ("entrypoint", b"#!/usr/bin/env bash\r\n", False, True),
        ("manage.py", b"#!/usr/bin/env python\r\n", True, True),
        ("manage.py", b"#!/usr/bin/env python\r\n", False, False),
        ("init.sh", b"#!/bin/sh\nprintf '\r\n'\n", True, False),
        ("nginx.conf", b"events {}\r\n", True, False),
    ],
)
def test_line_endings(name: str, data: bytes, *, is_executable: bool, is_reported: bool) -> None:
    warnings: list[StackWarning] = []
    check_line_endings(name, data, warnings.append, is_executable=is_executable)
    assert bool(warnings) is is_reported
