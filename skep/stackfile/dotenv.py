"""Parses environment files (`.env`) the way Compose does.

Each line is `NAME=value`, optionally preceded by `export`. A `#` starts a comment at the start of a
line or after a space. Single-quoted values are literal, except for an escaped quote. Double-quoted
values support escape sequences. Quoted values can span lines and can be followed by another
variable. Variables are interpolated everywhere except in single quotes.
"""

from __future__ import annotations

import bisect
import re
from collections import ChainMap
from collections.abc import Callable, Mapping

from skep import portability
from skep.domain.base import Record
from skep.domain.ciphertext import has_ciphertext
from skep.domain.messages.control import STACK_FILE_LIMIT_BYTES
from skep.patterns import Pattern
from skep.stackfile.errors import Mark, StackFileError, error_at, format_location
from skep.stackfile.interpolate import Budget, InterpolationError, describe_unset, interpolate
from skep.stackfile.warnings import StackWarning, Warn, note_omitted, warn_unset

_START = Pattern(r"[ \t]*(?:export[ \t]+)?(?P<name>[A-Za-z0-9_.\[\]-]+)[ \t]*")
_BLANK = Pattern(r"[ \t]*(?:#[^\n]*)?(?:\n|\Z)")
_SINGLE = Pattern(r"'(?P<value>(?:[^'\\]|\\.)*)'", re.DOTALL)
_DOUBLE = Pattern(r'"(?P<value>(?:[^"\\]|\\.)*)"', re.DOTALL)
# A backslash before any other character is literal.
_ESCAPE = Pattern(r"\\([abfnrtv$\"\\])")
_ESCAPES = {
    **{"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"},
    **{"$": "$$", '"': '"', "\\": "\\"},
}


ENCRYPTED_NAME = "(encrypted)"
"""Stands for a decrypted name without a value in messages, since it may be a stray password."""
_UNSET_IN_DECRYPTED = (
    "a variable in this encrypted value is not set; defaulting to an empty string; use '$$' for a "
    "literal dollar sign"
)
_INVALID_IN_DECRYPTED = (
    "this encrypted value has an invalid '${', or requires a variable that is not set; use '$$' "
    "for a literal dollar sign"
)


class Definition(Record, frozen=True):
    """A variable and the line where it starts."""

    name: str
    value: str
    line: int
    is_multiline: bool = False


def read_dotenv(
    text: str,
    *,
    file: str,
    environ: Mapping[str, str],
    warn: Warn,
    skip_invalid_lines: bool = False,
) -> dict[str, str]:
    """Parse an environment file and return its variables.

    Args:
        text: The content of the file.
        file: The file name to use in messages.
        environ: Variables that values can reference. They take precedence over earlier variables in
            the file. A name without "=" takes its value from here, and is omitted if it is not set.
        warn: Receives warnings.
        skip_invalid_lines: Warn about invalid lines instead of raising an error.

    Raises:
        StackFileError: The file is too large or encrypted, or contains an invalid line.
    """
    parser = _DotenvParser(text.replace("\r\n", "\n"), file, environ, warn)
    if has_ciphertext(text):
        raise parser.error(0, "the file is encrypted with sops, and cannot be decrypted here")
    return _parse(parser, warn if skip_invalid_lines else None)


def read_decrypted(
    text: str,
    *,
    file: str,
    environ: Mapping[str, str],
    warn: Warn,
    define: Callable[[Definition], str],
) -> dict[str, str]:
    """Parse text like `read_dotenv`, but never quote it. `define` replaces each value."""
    return _parse(_DotenvParser(text.replace("\r\n", "\n"), file, environ, warn, define), None)


def _parse(parser: _DotenvParser, warn_invalid: Warn | None) -> dict[str, str]:
    if len(parser.text) > STACK_FILE_LIMIT_BYTES:
        raise parser.error(
            0, f"file exceeds the limit of {STACK_FILE_LIMIT_BYTES} characters; use fewer variables"
        )
    position = 0
    while position < len(parser.text):
        try:
            position = parser.parse_variable(position)
        except StackFileError as error:
            if warn_invalid is None:
                raise
            warn_invalid(StackWarning(f"{error}; skipping this line"))
            position = parser.next_line(position)
    return parser.variables


class _DotenvParser:
    def __init__(
        self,
        text: str,
        file: str,
        environ: Mapping[str, str],
        warn: Warn,
        define: Callable[[Definition], str] | None = None,
    ) -> None:
        self.text = text
        self._define = define
        self.variables: dict[str, str] = {}
        self._file = file
        self._budget = Budget()
        self._environ = environ
        self._scope = ChainMap(dict(environ), self.variables)
        self._newlines = [match.start() for match in re.finditer("\n", self.text)]
        self._warn = warn
        self._warned: set[str] = set()

    def error(self, position: int, message: str) -> StackFileError:
        return error_at(self._mark(position), message)

    def _mark(self, position: int) -> Mark:
        line = bisect.bisect_left(self._newlines, position)
        return Mark(line + 1, position - (self._newlines[line - 1] if line else -1), self._file)

    def next_line(self, position: int) -> int:
        """Return the offset of the line after the one that contains `position`."""
        end = self.text.find("\n", position)
        return len(self.text) if end < 0 else end + 1

    def parse_variable(self, position: int) -> int:
        """Parse one variable, blank line or comment, and return the offset that follows it."""
        blank = _BLANK.match(self.text, position)
        if blank:
            return blank.end()
        start = _START.match(self.text, position)
        if start is None:
            raise self.error(position, "invalid line; use NAME=value, or start a comment with '#'")
        position = start.end()
        if self.text[position : position + 1] not in ("=", ":"):
            blank = _BLANK.match(self.text, position)
            if blank:
                if (
                    inherited := portability.find_variable(self._environ, start["name"])
                ) is not None:
                    self.variables[start["name"]] = inherited
                elif start["name"] not in self.variables:
                    name = ENCRYPTED_NAME if self._define else start["name"]
                    self._warn(note_omitted(name, format_location(self._mark(position))))
                return blank.end()
            raise self.error(position, "missing '=' after the variable name")
        position += 1
        while self.text[position : position + 1] in (" ", "\t"):
            position += 1
        value, end = self._value(position)
        if self._define is not None:
            is_multiline = "\n" in self.text[position : end - 1]
            line = self._mark(position).line
            value = self._define(Definition(start["name"], value, line, is_multiline))
        self.variables[start["name"]] = value
        return end

    def _value(self, position: int) -> tuple[str, int]:
        text = self.text
        quote = text[position : position + 1]
        if quote not in ("'", '"'):
            end = self.next_line(position)
            raw = text[position:end].partition(" #")[0].rstrip()
            return self._interpolated(raw, position), end
        match = (_SINGLE if quote == "'" else _DOUBLE).match(text, position)
        if match is None:
            raise self.error(position, f"unterminated quoted value; add a closing {quote}")
        if quote == "'":
            return match["value"].replace("\\'", "'"), match.end()
        raw = _ESCAPE.sub(lambda escape: _ESCAPES[escape[1]], match["value"])
        return self._interpolated(raw, position), match.end()

    def _interpolated(self, raw: str, position: int) -> str:
        if "$" not in raw:
            return raw
        try:
            value, unset = interpolate(raw, self._scope, self._budget)
        except InterpolationError as error:
            message = _INVALID_IN_DECRYPTED if self._define else str(error)
            raise self.error(position, message) from None
        for name, dollar in unset.items():
            if name not in self._warned:
                self._warned.add(name)
                where = format_location(self._mark(position))
                text = describe_unset(raw, name, dollar, is_confidential=True)
                self._warn(warn_unset(_UNSET_IN_DECRYPTED if self._define else text, where))
        return value


def read_raw(text: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Parse a file in the format of `docker run --env-file`.

    Each line is a literal NAME=VALUE, without quoting or escapes. A bare name takes its value from
    `environ`, if it is set there.
    """
    variables: dict[str, str] = {}
    for line in text.splitlines():
        name, separator, value = line.lstrip().partition("=")
        name = name.strip()
        if not name or name.startswith("#"):
            continue
        if separator:
            variables[name] = value
        elif (inherited := portability.find_variable(environ, name)) is not None:
            variables[name] = inherited
    return variables
