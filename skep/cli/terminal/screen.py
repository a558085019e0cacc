"""Full-screen terminal mode. The terminal is restored on exit."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from types import TracebackType

from skep import portability

# Switch to the alternate screen, hide the cursor, and disable line wrapping.
_ENTER = "\x1b[?1049h\x1b[?25l\x1b[?7l"
_LEAVE = "\x1b[?7h\x1b[?25h\x1b[?1049l"


class Screen:
    """A full-screen terminal on stdout. Keystrokes are read from stdin if it is also a terminal."""

    def __init__(self) -> None:
        self._keys = contextlib.ExitStack()
        self.has_keys = sys.stdin is not None and sys.stdin.isatty()

    def __enter__(self) -> Screen:
        self.enter()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.leave()

    def enter(self) -> None:
        """Switch to full-screen mode."""
        if self.has_keys:
            self._keys.enter_context(portability.read_keys(raw=False))
        self._write(_ENTER)

    def leave(self) -> None:
        """Restore the terminal."""
        with self._keys:
            self._write(_LEAVE)

    def size(self) -> tuple[int, int]:
        """Return the terminal's size as (columns, lines)."""
        size = os.get_terminal_size(sys.stdout.fileno())
        # Some terminals report a size of zero.
        return size.columns or 80, size.lines or 24

    def draw(self, lines: Sequence[str]) -> None:
        """Replace the screen's contents in a single write, to avoid flicker."""
        # Clear each line before writing it, because after a full line the cursor is still on its
        # last character.
        self._write("\x1b[H" + "\r\n".join(f"\x1b[K{line}" for line in lines) + "\x1b[0m")

    def _write(self, text: str) -> None:
        # Replace characters that the terminal cannot encode with a placeholder of the same width.
        encoding = sys.stdout.encoding or "ascii"
        sys.stdout.write(text.encode(encoding, "replace").decode(encoding))
        sys.stdout.flush()
