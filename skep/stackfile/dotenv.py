"""Files of variables (`.env`), as Compose reads them.

`NAME=value` lines, perhaps after `export`; `#` begins a comment at a line's start or after a value
and a space. In single quotes a value is taken as it is, but for an escaped quote; in double quotes
it may have escapes; quoted values may go over several lines, and another variable may follow one.
Variables are put in but for single quotes.
"""

from __future__ import annotations

import bisect
import functools
import re
from collections import ChainMap
from collections.abc import Callable, Mapping

from skep.domain.messages.control import STACK_FILE_LIMIT_BYTES
from skep.stackfile import keys
from skep.stackfile.errors import Mark, StackFileError, at, error_at
from skep.stackfile.interpolate import BadVariable, Budget, interpolate
from skep.stackfile.paths import path_of
from skep.stackfile.reader import Place

_START = re.compile(r"[ \t]*(?:export[ \t]+)?(?P<name>[A-Za-z0-9_.\[\]-]+)[ \t]*")
_BLANK = re.compile(r"[ \t]*(?:#[^\n]*)?(?:\n|\Z)")
_SINGLE = re.compile(r"'(?P<value>(?:[^'\\]|\\.)*)'", re.DOTALL)
_DOUBLE = re.compile(r'"(?P<value>(?:[^"\\]|\\.)*)"', re.DOTALL)
# A backslash before anything else is one.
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
    warn: Callable[[str], None],
    skips_odd_lines: bool = False,
) -> dict[str, str]:
    """The variables of a file. Values may name those of `environ`, which win, and earlier ones.
    A name without "=" has the environment's value, and is left out where that has none. Raises
    StackFileError; with `skips_odd_lines`, a line that can't be read is left out with a warning."""
    run = _Run(text.replace("\r\n", "\n"), file, environ, warn)
    if len(text) > STACK_FILE_LIMIT_BYTES:
        raise run.error(0, f"more than {STACK_FILE_LIMIT_BYTES} characters; use fewer variables")
    position = 0
    while position < len(run.text):
        try:
            position = run.variable(position)
        except StackFileError as error:
            if not skips_odd_lines:
                raise
            warn(f"{error}; the line is left out")
            position = run.next_line(position)
    return run.found


class _Run:
    def __init__(
        self, text: str, file: str, environ: Mapping[str, str], warn: Callable[[str], None]
    ) -> None:
        self.text = text
        self.found: dict[str, str] = {}
        self._file = file
        self._budget = Budget()
        self._environ = environ
        self._known = ChainMap(dict(environ), self.found)
        self._breaks = [found.start() for found in re.finditer("\n", self.text)]
        self._warn = warn
        self._told: set[str] = set()

    def error(self, position: int, message: str) -> StackFileError:
        return error_at(self._mark(position), message)

    def _mark(self, position: int) -> Mark:
        line = bisect.bisect_left(self._breaks, position)
        return Mark(line + 1, position - (self._breaks[line - 1] if line else -1), self._file)

    def next_line(self, position: int) -> int:
        """Where the line after that of a position begins."""
        end = self.text.find("\n", position)
        return len(self.text) if end < 0 else end + 1

    def variable(self, position: int) -> int:
        """Read one variable, or a line without any; returns where the text goes on."""
        blank = _BLANK.match(self.text, position)
        if blank:
            return blank.end()
        start = _START.match(self.text, position)
        if start is None:
            raise self.error(position, "no variable; write NAME=value, or '#' before a comment")
        position = start.end()
        if self.text[position : position + 1] not in ("=", ":"):
            blank = _BLANK.match(self.text, position)
            if blank:
                if start["name"] in self._environ:
                    self.found[start["name"]] = self._environ[start["name"]]
                return blank.end()
            raise self.error(position, f"'=' is missing after '{start['name'][:60]}'")
        position += 1
        while self.text[position : position + 1] in (" ", "\t"):
            position += 1
        value, position = self._value(position)
        self.found[start["name"]] = value
        return position

    def _value(self, position: int) -> tuple[str, int]:
        text = self.text
        quote = text[position : position + 1]
        if quote not in ("'", '"'):
            end = self.next_line(position)
            raw = text[position:end].partition(" #")[0].rstrip()
            return self._interpolated(raw, position), end
        found = (_SINGLE if quote == "'" else _DOUBLE).match(text, position)
        if found is None:
            raise self.error(position, f"the quote {quote} is never closed; add another")
        if quote == "'":
            return found["value"].replace("\\'", "'"), found.end()
        raw = _ESCAPE.sub(lambda escape: _ESCAPES[escape[1]], found["value"])
        return self._interpolated(raw, position), found.end()

    def _interpolated(self, raw: str, position: int) -> str:
        if "$" not in raw:
            return raw
        try:
            value, unset = interpolate(raw, self._known, self._budget)
        except BadVariable as error:
            raise self.error(position, str(error)) from None
        for name in unset:
            if name not in self._told:
                self._told.add(name)
                where = at(self._mark(position))
                self._warn(f"{where}: variable '{name}' is not set; it becomes empty")
        return value


_RAW = "raw"


def read_env_files(place: Place) -> dict[str, str]:
    """The variables of one or several files; later ones win."""
    found: dict[str, str] = {}
    for item in place.items() if place.is_list else [place]:
        nothing: dict[str, str] = {}
        found |= item.attempt(functools.partial(_file, dict(found)), nothing)
    return found


def _file(before: dict[str, str], place: Place) -> dict[str, str]:
    if place.is_scalar:
        return _read(place, place.text(), before, is_raw=False)
    fields = place.fields(keys.ENV_FILE)
    if "path" not in fields:
        raise place.error("a file of variables needs 'path'")
    is_required = fields.read("required", Place.truth, True)
    form = fields.read("format", Place.text, "")
    if form not in ("", _RAW):
        raise fields["format"].error(f"format must be 'raw', but this is '{form[:40]}'")
    path = fields["path"]
    if not is_required and _is_missing(path, path_of(path, path.text())):
        return {}
    return _read(path, path.text(), before, is_raw=form == _RAW)


def _is_missing(place: Place, path: str) -> bool:
    try:
        place.source.open(path)
    except FileNotFoundError:
        return True
    except (OSError, ValueError):
        pass
    return False


def _read(place: Place, name: str, before: dict[str, str], *, is_raw: bool) -> dict[str, str]:
    path = path_of(place, name)
    try:
        text = place.file(path).decode("utf-8-sig")
    except UnicodeDecodeError:
        raise place.error(f"{path}: not UTF-8 text") from None
    if is_raw:
        return read_raw(text, place.source.environ)
    try:
        known = {**before, **place.source.environ}
        return read_dotenv(text, file=name, environ=known, warn=place.source.warn)
    except StackFileError as error:
        # The place in that file is in the text; this one's is where the reader looks first.
        raise place.error(str(error)) from None


def read_raw(text: str, environ: Mapping[str, str]) -> dict[str, str]:
    """The variables of a file for `docker run --env-file`: a line is NAME=VALUE as it stands, with
    no quotes or escapes; a name alone is passed on from the environment, if it is set there."""
    found: dict[str, str] = {}
    for line in text.splitlines():
        name, sign, value = line.lstrip().partition("=")
        name = name.strip()
        if not name or name.startswith("#"):
            continue
        if sign:
            found[name] = value
        elif name in environ:
            found[name] = environ[name]
    return found
