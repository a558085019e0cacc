"""Variable interpolation: `$VAR`, `${VAR}` with default or required values, and `$$`.

The grammar is Compose's (compose-spec, 12-interpolation). A dollar sign that does not start a name
is literal, and a default can contain balanced braces. Only the branch that is taken can fail:
`${A:-${B:?}}` requires B only if A is empty.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from skep import portability
from skep.domain.base import Record
from skep.patterns import Pattern

# Deep enough for any realistic nesting of defaults, while keeping recursion shallow.
DEPTH_LIMIT = 16
# Variables may refer to each other, so a short file could expand to gigabytes. This is four times
# the size limit of a stack file.
EXPANSION_LIMIT = 4 << 20

_NAME = Pattern(r"[A-Za-z_][A-Za-z0-9_]*")
_USE = Pattern(rf"\$(?:(\$)|({_NAME.pattern})|\{{({_NAME.pattern}):?([-?+])?)")
_BRACE = Pattern(r"[{}]")
_OPERATORS = (":-", ":?", ":+", "-", "?", "+")


class InterpolationError(ValueError):
    """Interpolation failed. `position` is the offset of the dollar sign."""

    def __init__(self, message: str, position: int) -> None:
        super().__init__(message)
        self.position = position


class MissingVariables(InterpolationError):
    """Required variables are not set. `messages` has the error for each, by its position."""

    def __init__(self, messages: Mapping[int, str]) -> None:
        super().__init__(messages[min(messages)], min(messages))
        self.messages = messages


class Interpolated(NamedTuple):
    """The result of interpolation.

    `unset` maps each variable that has neither a value nor a default to the offset of its dollar
    sign. As in Compose, such variables expand to an empty string.
    """

    text: str
    unset: Mapping[str, int]


class Budget(Record):
    """The remaining character budget for variable expansion in a file."""

    remaining: int = EXPANSION_LIMIT


def interpolate(
    text: str, environ: Mapping[str, str], budget: Budget | None = None
) -> Interpolated:
    """Replace the variables in `text` with their values.

    Raises:
        InterpolationError: The syntax is invalid, a required variable is not set, or the values
            exceed `budget`.
    """
    interpolator = _Interpolator(text, environ, budget or Budget())
    result, _ = interpolator.expand(0, depth=0, is_taken=True)
    if interpolator.missing:
        raise MissingVariables(interpolator.missing)
    return Interpolated(result, interpolator.unset)


def describe_unset(text: str, name: str, dollar: int, *, is_confidential: bool) -> str:
    """Return the warning about an entry of `Interpolated.unset`.

    In a confidential value, a name without braces may be the end of a password such as "pa$word".
    """
    if is_confidential and not text.startswith("${", dollar):
        return (
            "the variable after '$' is not set; defaulting to an empty string; use '$$' for a "
            "literal dollar sign"
        )
    return f"variable '{name}' is not set; defaulting to an empty string"


def list_variables(text: str) -> list[tuple[str, str, str]]:
    """Return the name, operator ("-", "?", "+" or "") and operand of each variable in `text`."""
    closing, variables = _closing_braces(text), []
    for use in _USE.finditer(text):
        if use[2]:
            variables.append((use[2], "", ""))
        elif use[3]:
            operand = text[use.end() : closing.get(use.start() + 1, use.end())]
            variables.append((use[3], use[4] or "", operand))
    return variables


def _closing_braces(text: str) -> dict[int, int]:
    """Map the offset of each opening brace to that of its closing brace."""
    closing: dict[int, int] = {}
    opened: list[int] = []
    for brace in _BRACE.finditer(text):
        if brace.group() == "{":
            opened.append(brace.start())
        elif opened:
            closing[opened.pop()] = brace.start()
    return closing


class _Interpolator:
    def __init__(self, text: str, environ: Mapping[str, str], budget: Budget) -> None:
        self.text = text
        self.budget = budget
        self.environ = environ
        self.unset: dict[str, int] = {}
        self.missing: dict[int, str] = {}
        self.dollar = 0
        self.closing = _closing_braces(text)

    def _error(self, message: str, dollar: int | None = None) -> InterpolationError:
        return InterpolationError(message, self.dollar if dollar is None else dollar)

    def _spend(self, value: str) -> str:
        self.budget.remaining -= len(value)
        if self.budget.remaining < 0:
            raise self._error(
                f"variables expand to more than {EXPANSION_LIMIT >> 20} MiB; move large values to "
                "configs or secrets"
            )
        return value

    def expand(
        self, position: int, *, depth: int, is_taken: bool, end: int | None = None
    ) -> tuple[str, int]:
        """Expand the text from `position`, and return the result and the offset where it stopped.

        At depth 0, this stops at the end of the text. When nested, it stops at the closing brace at
        `end`, or at the next one if the braces are unbalanced.
        """
        if depth > DEPTH_LIMIT:
            raise self._error(f"variables are nested more than {DEPTH_LIMIT} levels deep")
        out: list[str] = []
        start = self.dollar
        text = self.text
        while position < len(text):
            char = text[position]
            if char == "}" and depth and end in (None, position):
                return "".join(out), position
            if char != "$":
                out.append(char)
                position += 1
            elif text.startswith("$$", position):
                out.append("$")
                position += 2
            elif text.startswith("${", position):
                self.dollar = position
                value, position = self._braced(position + 2, depth, is_taken)
                out.append(self._spend(value))
            elif match := _NAME.match(text, position + 1):
                self.dollar = position
                value = self._value(match.group(), is_taken, position)
                out.append(self._spend(value))
                position = match.end()
            else:
                out.append(char)
                position += 1
        if depth:
            raise self._error(
                "unterminated '${'; add a closing '}', or use '$$' for a literal dollar sign", start
            )
        return "".join(out), position

    def _braced(self, position: int, depth: int, is_taken: bool) -> tuple[str, int]:
        dollar = self.dollar
        closing = self.closing.get(position - 1)
        match = _NAME.match(self.text, position)
        if not match:
            raise self._error(
                "'${' must be followed by a variable name; use '$$' for a literal dollar sign"
            )
        name, position = match.group(), match.end()
        operator = next((o for o in _OPERATORS if self.text.startswith(o, position)), "")
        value = portability.find_variable(self.environ, name)
        if operator.startswith(":"):
            value = value or None
        kind = operator[-1:]
        wants_word = is_taken and ((value is None) != (kind == "+"))
        word, end = self.expand(
            position + len(operator),
            depth=depth + 1,
            is_taken=wants_word and bool(kind),
            end=closing,
        )
        if not kind and end != position:
            raise self._error(
                "unexpected character after the variable name; use '${NAME}', "
                "'${NAME:-default}' or '${NAME:?message}'",
                dollar,
            )
        if not kind:
            return self._value(name, is_taken, dollar), end + 1
        if kind == "+":
            return ("" if value is None else word), end + 1
        if value is not None:
            return value, end + 1
        if kind == "?" and is_taken:
            reason = f": {word}" if word else ""
            self.missing[dollar] = self._spend(
                f"variable '{name}' must be set{reason}; set it in the environment or with "
                "--env-file"
            )
            return "", end + 1
        return word, end + 1

    def _value(self, name: str, is_taken: bool, dollar: int) -> str:
        value = portability.find_variable(self.environ, name)
        if value is None and is_taken:
            self.unset.setdefault(name, dollar)
        return value or ""
