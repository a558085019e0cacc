"""Matches log lines against a user's pattern, in linear time and bounded memory."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from skep.errors import Rejected

MAX_PATTERN_LENGTH = 1000
# In the worst case, matching takes one step for each instruction and byte. One Unicode class, such
# as \pL, has about 1,500 instructions.
MAX_INSTRUCTIONS = 4000
# Compiling holds the GIL, for about a millisecond per Unicode class.
MAX_UNICODE_CLASSES = 20
MAX_MEMORY_BYTES = 2 << 20
# This many steps take a few dozen milliseconds.
SLICE_STEPS = 4 << 20
# A call for each line costs as much as the worst case of this many instructions.
_CALL_INSTRUCTIONS = 256
# Syntax that can tell a line from a block of lines: \A, \z, \C, and turning off the flag m. A false
# positive, such as an escaped backslash before an A, only makes the search slower.
_LINE_SYNTAX = re.compile(r"\\[AzC]|\(\?[a-zA-Z]*-[a-zA-Z]*m")
_PLAIN = re.compile(r"(\(\?i\))?([\w .,:;=/@#%&!<>'\"|-]|\\[ -/:-@\[-^`{-~]){0,200}", re.ASCII)


def is_plain(pattern: str) -> bool:
    """Return whether a pattern is so simple that it is known to be valid without compiling it."""
    return _PLAIN.fullmatch(pattern) is not None


def validate(pattern: str) -> None:
    """Raise Rejected if a pattern is invalid, too long or too complex."""
    LineMatcher(pattern)


class LineMatcher:
    """A compiled pattern in RE2 syntax. The empty pattern matches every line, and loads nothing.

    Matching releases the GIL. Daemons call it in a thread, because the worst pattern takes about a
    second on the longest line.

    Raises:
        Rejected: The pattern is invalid, too long or too complex.
    """

    def __init__(self, pattern: str) -> None:
        self._line = _compile(pattern) if pattern else None
        self._block = None
        if pattern and not _LINE_SYNTAX.search(pattern):
            self._line = self._block = _compile(pattern, flags="(?m)")
        instructions = self._line.programsize if self._line else 1
        if self._line and not self._block:
            instructions += _CALL_INSTRUCTIONS
        self.slice_bytes: int = SLICE_STEPS // max(instructions, 1)
        """How much text can be searched in a few dozen milliseconds, whatever it contains."""

    def is_match(self, line: bytes) -> bool:
        """Return whether the pattern matches part of a line."""
        return self._line is None or self._line.search(line) is not None

    def find_lines(self, text: bytes, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each line in `text[start:end]` for which `is_match` is true.

        The range consists of whole lines, each followed by a newline. Most patterns need only one
        call to RE2 for all the lines up to the next match.
        """
        while start < end:
            if self._block is not None:
                if (match := self._block.search(text, start, end - 1)) is None:
                    return
                start = max(start, text.rfind(b"\n", start, match.start()) + 1)
            stop = text.index(b"\n", start)
            if self._block is not None or self.is_match(text[start:stop]):
                yield start, stop
            start = stop + 1


def _compile(pattern: str, flags: str = "") -> Any:
    if len(pattern) > MAX_PATTERN_LENGTH:
        raise _reject(f"it has {len(pattern)} characters; use at most {MAX_PATTERN_LENGTH}")
    if pattern.lower().count(r"\p") > MAX_UNICODE_CLASSES:
        raise _reject(f"it is too complex; use at most {MAX_UNICODE_CLASSES} Unicode classes")
    import re2

    options = re2.Options()
    options.max_mem = MAX_MEMORY_BYTES
    options.log_errors = False
    options.never_nl = True
    options.never_capture = True
    too_complex = "it is too complex; use smaller repetition counts or fewer Unicode classes"
    try:
        compiled = re2.compile((flags + pattern).encode(), options)
    except UnicodeEncodeError:
        raise _reject("it is not valid UTF-8") from None
    except re2.error as error:
        detail = error.args[0]
        reason = detail.decode(errors="replace") if isinstance(detail, bytes) else str(detail)
        if "too large" in reason:
            raise _reject(too_complex) from None
        advice = r"use RE2 syntax, and put \ before a special character to match it literally"
        raise _reject(f"{reason}; {advice}") from None
    finally:
        # The module would cache 128 patterns, each with the memory that its searches have used.
        re2.purge()
    if compiled.programsize > MAX_INSTRUCTIONS:
        raise _reject(too_complex)
    return compiled


def _reject(reason: str) -> Rejected:
    return Rejected(f"invalid log pattern: {reason}", field="pattern")
