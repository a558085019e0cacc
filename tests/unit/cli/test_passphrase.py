"""What seals a backup, asked for at a terminal."""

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
    print(f"<{passphrase.new(None)}>")
except Failure as error:
    print(f"refused: {error}")
"""


def said_at_terminal(*answers: str) -> str:
    """What the terminal shows in the end; each answer is given to a question of its own."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        (sys.executable, "-c", PROGRAM),
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
    )
    os.close(theirs)
    shown = b""
    try:
        for answer in answers:
            asked = shown.count(b": ")
            while shown.count(b": ") == asked:
                shown += os.read(ours, 1024)
            os.write(ours, f"{answer}\n".encode())
        while not re.search(rb"(<.*>|refused.*)\r\n$", shown):
            shown += os.read(ours, 1024)
        assert process.wait(60.0) == 0
    finally:
        process.kill()
        process.wait()
        os.close(ours)
    return shown.decode()


@pytest.mark.process
def test_it_is_asked_for_twice_and_not_shown() -> None:
    shown = said_at_terminal("horse", "horse")
    assert shown.endswith("<horse>\r\n")
    assert shown.count("horse") == 1


@pytest.mark.process
def test_two_that_differ_are_refused() -> None:
    assert "refused: passphrases do not match" in said_at_terminal("horse", "house")


def test_a_file_is_taken_without_the_end_of_its_line(tmp_path: Path) -> None:
    file = tmp_path / "passphrase"
    file.write_text("correct horse\n")
    assert passphrase.read_new(str(file)) == passphrase.read_existing(str(file)) == "correct horse"
    file.write_text("\n")
    with pytest.raises(Failure, match="empty"):
        passphrase.read_new(str(file))
