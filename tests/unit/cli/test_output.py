"""Tests for progress output, with and without a terminal."""

from __future__ import annotations

import io
import os
import re
import sys

import pytest

from skep.cli.terminal.output import Progress


class Screen(io.StringIO):
    """A terminal with ten columns and four lines; `rows` is its visible content."""

    def isatty(self) -> bool:
        return True

    def fileno(self) -> int:
        return 2

    @property
    def rows(self) -> list[str]:
        lines, row = [""], 0
        for part in re.findall("\x1b\\[[0-9]*[AJm]|\r|\n|[^\x1b\r\n]+", self.getvalue()):
            if part == "\n":
                row += 1
                lines += [""] * (row - len(lines) + 1)
            elif part.endswith("A") and part.startswith("\x1b"):
                row -= int(part[2:-1])
                assert row >= 0, "the cursor moved above the first line"
            elif part == "\x1b[J":
                lines[row:] = [""]
            elif not part.startswith("\x1b") and part != "\r":
                lines[row] += part
        return lines


def terminal(monkeypatch: pytest.MonkeyPatch) -> Screen:
    # Not a fixture, because pytest restores its own stderr between fixtures and the test.
    screen = Screen()
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((10, 4)))
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    return screen


def test_lines_are_rewritten_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = terminal(monkeypatch)
    progress = Progress()
    progress.lines(["a 1/3", "b 0/1"])
    progress.lines(["a 2/3", "b 0/1"])
    assert screen.rows == ["a 2/3", "b 0/1"]
    progress.lines(["a 3/3"])
    assert screen.rows == ["a 3/3"]
    progress.keep()
    progress.done("well")
    assert screen.rows == ["a 3/3", "well", ""]
    assert "\x1b[32mwell\x1b[0m" in screen.getvalue()


def test_final_message_replaces_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = terminal(monkeypatch)
    progress = Progress()
    progress.update("a")
    progress.update("b")
    progress.done("c")
    assert screen.rows == ["c", ""]
    progress.done()
    assert screen.rows == ["c", ""]


def test_progress_is_truncated_to_the_terminal_size(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = terminal(monkeypatch)
    progress = Progress()
    progress.lines(["0123456789", "b", "c", "d", "e"])
    assert screen.rows == ["01234567…", "b", "... and …"]


def test_unchanged_progress_is_not_redrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = terminal(monkeypatch)
    progress = Progress()
    progress.lines(["a"])
    before = screen.getvalue()
    progress.lines(["a"])
    assert screen.getvalue() == before


def test_no_color_disables_colors(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = terminal(monkeypatch)
    monkeypatch.setenv("NO_COLOR", "1")
    Progress().done("well")
    assert screen.getvalue() == "well\n"


def test_a_dumb_terminal_gets_plain_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = terminal(monkeypatch)
    monkeypatch.setenv("TERM", "dumb")
    progress = Progress()
    progress.lines(["a 1/3", "b 0/1"])
    progress.lines(["a 1/3", "b 1/1"])
    progress.keep()
    progress.done("well")
    assert screen.getvalue() == "a 1/3\nb 0/1\nb 1/1\nwell\n"


def test_quiet_prints_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = terminal(monkeypatch)
    progress = Progress(quiet=True)
    progress.lines(["a"])
    progress.keep()
    progress.done("well")
    assert screen.getvalue() == ""


def test_note_stays_above_the_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = terminal(monkeypatch)
    progress = Progress()
    progress.lines(["a 0/1", "b 0/1"])
    progress.note("a is done")
    progress.lines(["b 0/1"])
    assert screen.rows == ["a is done", "b 0/1"]
