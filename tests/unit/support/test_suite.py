"""Tests for running commands with the packages of another Debian release."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.suite import with_suite


@pytest.mark.host("root")
def test_overlay_is_visible_only_to_the_wrapped_process(tmp_path: Path) -> None:
    program = tmp_path / "usr" / "bin" / "skt-hello"
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\necho hello $1 && command -v env\n")
    program.chmod(0o755)
    result = subprocess.run(
        with_suite(tmp_path, "skt-hello", "you there"), capture_output=True, text=True, check=False
    )
    assert result.stdout == "hello you there\n/usr/bin/env\n", result.stderr
    assert shutil.which("skt-hello") is None
