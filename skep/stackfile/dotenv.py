"""Parses environment files (`.env`) the way Compose does.

Each line is `NAME=value`, optionally preceded by `export`. A `#` starts a comment at the start of a
line or after a space. Single-quoted values are literal, except for an escaped quote. Double-quoted
values support escape sequences. Quoted values can span lines and can be followed by another
variable. Variables are interpolated everywhere except in single quotes.
"""

from __future__ import annotations

import bisect
import functools
import re
from collections import ChainMap
from collections.abc import Mapping

from skep.domain.messages.control import STACK_FILE_LIMIT_BYTES
from skep.stackfile import keys
from skep.stackfile.errors import Mark, StackFileError, error_at, format_location
from skep.stackfile.interpolate import Budget, InterpolationError, describe_unset, interpolate
from skep.stackfile.paths import resolve_path
from skep.stackfile.reader import Cursor
from skep.stackfile.warnings import StackWarning, Warn, note_omitted, warn_unset

_START = re.compile(r"[ \t]*(?:export[ \t]+)?(?P<name>[A-Za-z0-9_.\[\]-]+)[ \t]*")
_BLANK = re.compile(r"[ \t]*(?:#[^\n]*)?(?:\n|\Z)")
_SINGLE = re.compile(r"'(?P<value>(?:[^'\\]|\\.)*)'", re.DOTALL)
_DOUBLE = re.compile(r'"(?P<value>(?:[^"\\]|\\.)*)"', re.DOTALL)
# A backslash before any other character is literal.
_ESCAPE = re.compile(r"\\([abfnrtv$\"\\])")
_ESCAPES = {
    **{"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"},
    **{"$": "$$", '"': '"', "\\": "\\"},
}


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
        StackFileError: The file is too large or contains an invalid line.
    """
    parser = _DotenvParser(text.replace("\r\n", "\n"), file, environ, warn)
    if len(text) > STACK_FILE_LIMIT_BYTES:
        raise parser.error(
            0, f"file exceeds the limit of {STACK_FILE_LIMIT_BYTES} characters; use fewer variables"
        )
    position = 0
    while position < len(parser.text):
        try:
            position = parser.parse_variable(position)
        except StackFileError as error:
            if not skip_invalid_lines:
                raise
            warn(StackWarning(f"{error}; skipping this line"))
            position = parser.next_line(position)
    return parser.variables


class _DotenvParser:
    def __init__(self, text: str, file: str, environ: Mapping[str, str], warn: Warn) -> None:
        self.text = text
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
                if start["name"] in self._environ:
                    self.variables[start["name"]] = self._environ[start["name"]]
                elif start["name"] not in self.variables:
                    self._warn(note_omitted(start["name"], format_location(self._mark(position))))
                return blank.end()
            raise self.error(position, "missing '=' after the variable name")
        position += 1
        while self.text[position : position + 1] in (" ", "\t"):
            position += 1
        value, position = self._value(position)
        self.variables[start["name"]] = value
        return position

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
            raise self.error(position, str(error)) from None
        for name, dollar in unset.items():
            if name not in self._warned:
                self._warned.add(name)
                where = format_location(self._mark(position))
                text = describe_unset(raw, name, dollar, is_confidential=True)
                self._warn(warn_unset(text, where))
        return value


_RAW = "raw"
_BARE_NAME = re.compile(r"^[ \t]*(\w+)\r?$", re.MULTILINE)


def read_env_files(cursor: Cursor) -> dict[str, str]:
    """Read the variables from one or more files. Later files take precedence."""
    variables: dict[str, str] = {}
    for item in cursor.items() if cursor.is_list else [cursor]:
        empty: dict[str, str] = {}
        variables |= item.attempt(functools.partial(_read_env_file, dict(variables)), empty)
    return variables


def _read_env_file(earlier: dict[str, str], cursor: Cursor) -> dict[str, str]:
    if cursor.is_scalar:
        return _read(cursor, cursor.text(), earlier, raw=False)
    fields = cursor.fields(keys.ENV_FILE)
    if "path" not in fields:
        raise cursor.error("an env file entry requires 'path'")
    is_required = fields.read("required", Cursor.boolean, True)
    file_format = fields.read("format", Cursor.text, "")
    if file_format not in ("", _RAW):
        raise fields["format"].error(f"format must be 'raw', got '{file_format[:40]}'")
    path = fields["path"]
    if not is_required and _is_missing(path, resolve_path(path, path.text())):
        return {}
    return _read(path, path.text(), earlier, raw=file_format == _RAW)


def _is_missing(cursor: Cursor, path: str) -> bool:
    try:
        cursor.source.open(path)
    except FileNotFoundError:
        return True
    except (OSError, ValueError):
        pass
    return False


def _read(cursor: Cursor, name: str, earlier: dict[str, str], *, raw: bool) -> dict[str, str]:
    path = resolve_path(cursor, name)
    try:
        text = cursor.read_file(path).decode("utf-8-sig")
    except UnicodeDecodeError:
        raise cursor.error(f"{path}: not valid UTF-8") from None
    if raw:
        variables = read_raw(text, cursor.source.environ)
        for bare in sorted(set(_BARE_NAME.findall(text)) - variables.keys()):
            cursor.source.warn(note_omitted(bare, cursor.location()))
        return variables
    try:
        scope = {**earlier, **cursor.source.environ}
        return read_dotenv(text, file=name, environ=scope, warn=cursor.source.warn)
    except StackFileError as error:
        # Prefix the stack file location. The message already includes the env file location.
        raise cursor.error(str(error)) from None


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
        elif name in environ:
            variables[name] = environ[name]
    return variables
