"""Tests for reading a backup passphrase from a terminal or a file."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from pathlib import Path

import pytest

from skep.cli.errors import Failure
from skep.cli.terminal import passphrase

PROGRAM = """
from skep.cli.terminal import passphrase
from skep.cli.errors import Failure
try:
    print(f"<{passphrase.read_new(None)}>")
except Failure as error:
    print(f"refused: {error}")
"""


def run_prompt(*replies: str) -> str:
    """Type one reply at each prompt, and return everything that the terminal displayed."""
    master, slave = pty.openpty()
    process = subprocess.Popen(
        (sys.executable, "-c", PROGRAM),
        stdin=slave,
        stdout=slave,
        stderr=slave,
        start_new_session=True,
    )
    os.close(slave)
    output = b""
    try:
        for reply in replies:
            prompt_count = output.count(b": ")
            while output.count(b": ") == prompt_count:
                output += os.read(master, 1024)
            os.write(master, f"{reply}\n".encode())
        while not re.search(rb"(<.*>|refused.*)\r\n$", output):
            output += os.read(master, 1024)
        assert process.wait(60.0) == 0
    finally:
        process.kill()
        process.wait()
        os.close(master)
    return output.decode()


@pytest.mark.process
def test_passphrase_is_prompted_twice_without_echo() -> None:
    output = run_prompt("horse", "horse")
    assert output.endswith("<horse>\r\n")
    assert output.count("horse") == 1


@pytest.mark.process
def test_mismatched_passphrases_are_rejected() -> None:
    assert "refused: passphrases do not match" in run_prompt("horse", "house")


def test_passphrase_file_is_read_without_its_trailing_newline(tmp_path: Path) -> None:
    file = tmp_path / "passphrase"
    file.write_text("correct horse\n")
    assert passphrase.read_new(str(file)) == passphrase.read_existing(str(file)) == "correct horse"
    file.write_text("\n")
    with pytest.raises(Failure, match="empty"):
        passphrase.read_new(str(file))
