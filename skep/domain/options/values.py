"""Parsers for single values: durations, sizes, CPUs, ports. All raise BadValue.

The formats are Docker's: Go durations ("1m30s") with Compose's days and weeks, sizes in powers of
1024 ("100M"), and CPUs as a decimal number ("0.5").
"""

from __future__ import annotations

import ipaddress
import re
from fractions import Fraction

from skep.domain import signals
from skep.errors import Rejected
from skep.patterns import Pattern

_UNITS_NS = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "\u03bcs": 1_000,  # The Greek letter looks the same as the micro sign above.
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
    "d": 86_400_000_000_000,
    "w": 604_800_000_000_000,
}
_NUMBER = r"([0-9]{1,18}(?:\.[0-9]{0,18})?|\.[0-9]{1,18})"
_DURATION_PART = Pattern(rf"{_NUMBER}(ns|us|µs|μs|ms|s|m|h|d|w)")
_SIZE = Pattern(rf"{_NUMBER} ?([kKmMgGtTpP]?)(?:i?[bB])?")
_SIZE_LETTERS = " kmgtp"
_CPUS = Pattern(r"[0-9]{0,9}(?:\.[0-9]{0,18})?")
_INTEGER = Pattern(r"[+-]?[0-9]{1,18}")
_FILE_MODE = Pattern(r"(?:0[oO]?)?([0-7]{1,4})")
_RATIO = Pattern(r"(?:[0-9]{1,18}(?:\.[0-9]{0,30})?|\.[0-9]{1,30})(?:[eE][+-]?[0-9]{1,3})?")
_PLATFORM = Pattern(r"[a-z0-9_.-]{1,32}")
# Go's names. Any other single word is an architecture.
_SYSTEMS = frozenset({"linux", "windows", "darwin", "freebsd", "netbsd", "openbsd"})
_BLANKS = Pattern(r"[ \t\r\n]*")
_BLANKS_AND_COMMENTS = Pattern(r"(?:[ \t\r\n]+|#[^\n]*)*")
_WORD_PART = Pattern(
    r"""'(?P<raw>[^']*)'|"(?P<quoted>(?:[^"\\]|\\.)*)"|\\(?P<escaped>.)"""
    r"""|(?P<plain>[^ \t\r\n'"\\]+)""",
    re.DOTALL,
)
_ESCAPED = Pattern(r"\\(.)", re.DOTALL)
_INT64_MAX = 2**63 - 1
PORT_MAX = 65535


# These patterns never backtrack exponentially, so long invalid names are rejected quickly.
FILE_NAME = Pattern(r"[A-Za-z0-9](?:[A-Za-z0-9_.-]*[A-Za-z0-9])?")
# Swarm's rule. Its own pattern takes exponential time on some names.
NAME = Pattern(r"[A-Za-z0-9](?:[A-Za-z0-9_-]*[A-Za-z0-9])?")
NAME_LIMIT = 63
_DNS_PART = r"[A-Za-z0-9](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9])?"
DNS_NAME = Pattern(rf"(?=.{{1,253}}\Z){_DNS_PART}(?:\.{_DNS_PART})*")


class BadValue(ValueError):
    """A value is invalid. The message usually includes a valid example."""


def duration_ns(text: str) -> int:
    """Parse a duration such as "1m30s", "500ms" or "1w2d" into nanoseconds. "0" needs no unit."""
    if text in ("0", "+0"):
        return 0
    total = Fraction(0)
    position = 0
    while match := _DURATION_PART.match(text, position):
        number = match.group(1)
        total += (
            Fraction("0" + number if number.startswith(".") else number.rstrip("."))
            * (_UNITS_NS[match.group(2)])
        )
        position = match.end()
    if position == 0 or position != len(text):
        if _INTEGER.fullmatch(text):
            raise BadValue(f"missing unit in duration '{text}'; use '{text}s' for seconds")
        raise BadValue(
            f"invalid duration '{text[:40]}': expected a value such as '10s', '1m30s' or '500ms'"
        )
    if total > _INT64_MAX:
        raise BadValue(f"duration '{text}' is too long; the maximum is 2562047h")
    return int(total)


def duration_text(ns: int) -> str:
    """Format a duration, such as "1m30s" or "1.5s", so that `duration_ns` parses it losslessly."""
    parts = ""
    for unit in ("h", "m"):
        count, ns = divmod(ns, _UNITS_NS[unit])
        parts += f"{count}{unit}" if count else ""
    for unit in ("s", "ms", "us", "ns"):
        if ns >= _UNITS_NS[unit]:
            return f"{parts}{_decimal_text(ns, _UNITS_NS[unit])}{unit}"
    return parts or "0s"


def _decimal_text(amount: int, unit: int) -> str:
    whole, rest = divmod(amount, unit)
    digits = len(str(unit)) - 1
    return f"{whole}.{rest:0{digits}}".rstrip("0").rstrip(".") if rest else str(whole)


def size_bytes(text: str) -> int:
    """Parse a size such as "100M", "1.5GiB" or "512" to bytes. K is 1024, as in Docker."""
    match = _SIZE.fullmatch(text)
    if not match:
        raise BadValue(
            f"invalid size '{text[:40]}': expected a value such as '100M', '1.5G' or '64k'"
        )
    letter = match.group(2).lower() or " "
    total = int(Fraction(match.group(1)) * 1024 ** _SIZE_LETTERS.index(letter))
    if total > _INT64_MAX:
        raise BadValue(f"'{text}' is too large")
    return total


def size_text(size: int) -> str:
    """Format a size, such as "100M", so that `size_bytes` parses it losslessly."""
    power = 0
    while power < 5 and size and size % 1024 == 0:
        size //= 1024
        power += 1
    return f"{size}{' KMGTP'[power].strip()}"


def cpu_text(nano: int) -> str:
    """Format a number of CPUs so that `cpu_nano` parses it losslessly."""
    return _decimal_text(nano, 10**9)


def cpu_nano(text: str) -> int:
    """Parse a decimal number of CPUs to billionths of a CPU."""
    if not _CPUS.fullmatch(text) or not re.search("[0-9]", text):
        raise BadValue(
            f"invalid number of CPUs '{text[:40]}': expected a value such as '0.5' or '2'"
        )
    whole, _, part = text.partition(".")
    amount = Fraction(f"{whole or 0}.{part or 0}") * 1_000_000_000
    if 0 < amount < 1:
        raise BadValue(f"'{text}' is too precise; the smallest unit is a billionth of a CPU")
    # Jsonnet writes 0.1 as 0.10000000000000001.
    return round(amount)


def integer(text: str, minimum: int, maximum: int) -> int:
    """Parse a decimal integer between two bounds, inclusive."""
    if not _INTEGER.fullmatch(text):
        is_large = text.isascii() and text.isdigit()
        problem = f"is too large; the limit is {maximum}" if is_large else "is not an integer"
        raise BadValue(f"'{text[:40]}' {problem}")
    number = _decimal(text)
    if not minimum <= number <= maximum:
        raise BadValue(f"{number} is out of range: must be between {minimum} and {maximum}")
    return number


def _decimal(text: str) -> int:
    digits = text.lstrip("+-")
    if digits != "0" and digits.startswith("0"):
        # YAML 1.1 parses 010 as 8, while YAML 1.2 and most users read it as 10.
        raise BadValue(f"'{text}' has a leading zero and could be read as octal; remove the zero")
    return int(text)


def file_mode(text: str) -> int:
    """Parse octal file permissions, such as "0440" or "440"."""
    match = _FILE_MODE.fullmatch(text)
    if not match:
        raise BadValue(f"invalid file mode '{text[:40]}': expected an octal value such as 0440")
    return int(match[1], 8)


def ratio(text: str) -> float:
    """Parse a number between 0 and 1, inclusive."""
    if text.endswith("%"):
        raise BadValue(f"'{text[:40]}' is a percentage; use 0.25 for 25%")
    if not _RATIO.fullmatch(text) or not 0 <= float(text) <= 1:
        raise BadValue(f"invalid ratio '{text[:40]}': must be between 0 and 1, such as '0.25'")
    return float(text)


def platform(text: str) -> tuple[str, str, str]:
    """Parse a platform into (OS, architecture, variant), with missing parts empty.

    Examples: "linux/arm/v7", "linux/amd64", "linux", "amd64".
    """
    parts = text.lower().split("/")
    if len(parts) > 3 or not all(_PLATFORM.fullmatch(part) for part in parts):
        raise BadValue(f"invalid platform '{text[:40]}': expected a value such as 'linux/amd64'")
    if len(parts) == 1 and parts[0] not in _SYSTEMS:
        return "", parts[0], ""
    system, arch, variant = (*parts, "", "")[:3]
    return system, arch, variant


def port(text: str) -> int:
    """Parse a port number."""
    if not _INTEGER.fullmatch(text):
        raise BadValue(f"'{text[:40]}' is not a port number")
    number = _decimal(text)
    if not 1 <= number <= PORT_MAX:
        raise BadValue(f"port {number} is out of range: must be between 1 and {PORT_MAX}")
    return number


def port_range(text: str) -> range:
    """Parse "80" or "8000-8009" to a range that includes the last port."""
    first_text, dash, last_text = text.partition("-")
    first = port(first_text)
    last = port(last_text) if dash else first
    if last < first:
        raise BadValue(f"invalid port range '{text}': the first port must not exceed the last")
    return range(first, last + 1)


def host_ip(text: str) -> str:
    """Parse and normalize a host address to listen on."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        raise BadValue(
            f"invalid IP address '{text[:40]}': expected a value such as '127.0.0.1'"
        ) from None
    # A zone would disguise the wildcard as a single address.
    return str(address).partition("%")[0] if address.is_unspecified else str(address)


def name_problem(kind: str, name: str) -> str:
    """Describe why a stack, service or network name is invalid, or return "" if it is valid."""
    # As in Compose, only stack names cannot contain dots.
    labels = [name] if kind == "stack" else name.split(".")
    if kind == "service" and name.lower().startswith("tasks."):
        return f"'{name[:80]}' is not a valid service name; the prefix 'tasks.' is reserved for DNS"
    if len(name) <= NAME_LIMIT and all(map(NAME.fullmatch, labels)):
        return ""
    dots = "; dots may separate such names" if kind != "stack" and len(labels) > 1 else ""
    return (
        f"'{name[:80]}' is not a valid {kind} name; use up to {NAME_LIMIT} letters, digits, '-' "
        f"and '_', starting and ending with a letter or digit{dots}"
    )


def on_disconnect(text: str) -> int | None:
    """Parse a disconnect policy: None for "keep", or nanoseconds for "stop-after 30s".

    An "=" may replace the space, which avoids quoting in a shell.
    """
    word, _, span = text.strip().replace("=", " ", 1).partition(" ")
    if word == "keep" and not span:
        return None
    if word != "stop-after" or not span:
        raise BadValue(
            f"invalid value '{text[:40]}': must be 'keep' or 'stop-after DURATION', such as "
            "'stop-after 30s'"
        )
    return duration_ns(span.strip())


def on_disconnect_text(span_ns: int) -> str:
    """Format a timeout as text that `on_disconnect` accepts."""
    return f"stop-after {duration_text(span_ns)}"


def signal_name(text: str) -> str:
    """Return the full name of a signal given as "SIGTERM", "TERM" or "15"."""
    try:
        return signals.signal_name(signals.parse_signal(text, ""))
    except Rejected:
        raise BadValue(
            f"invalid signal '{text[:40]}': expected a name such as 'SIGTERM' or 'SIGINT'"
        ) from None


def split_command(text: str) -> tuple[str, ...]:
    """Split a command line as Docker's tools do, honoring quotes and backslashes only.

    In multi-line text, a "#" at the start of a word starts a comment.
    """
    separator = _BLANKS_AND_COMMENTS if "\n" in text.strip() else _BLANKS
    args: list[str] = []
    position = _end(separator, text, 0)
    while position < len(text):
        word, position = _word(text, position)
        args.append(word)
        position = _end(separator, text, position)
    return tuple(args)


def _end(pattern: Pattern[str], text: str, position: int) -> int:
    match = pattern.match(text, position)
    assert match, pattern
    return match.end()


def _word(text: str, position: int) -> tuple[str, int]:
    """Return the word that starts at a position, and the position after it."""
    parts: list[str] = []
    while part := _WORD_PART.match(text, position):
        position = part.end()
        kind = part.lastgroup
        assert kind, part
        parts.append(_ESCAPED.sub(r"\1", part[kind]) if kind == "quoted" else part[kind])
    rest = text[position : position + 1]
    if rest in ("'", '"', "\\"):
        reason = "trailing backslash" if rest == "\\" else f"unclosed quote {rest}"
        raise BadValue(f"cannot split command line: {reason}; specify it as a list")
    return "".join(parts), position


def split_templated_command(text: str) -> tuple[str, ...]:
    """Split a command line that may contain templates. Reject templates that span several words."""
    args = split_command(text)
    for number, word in enumerate(args, 1):
        if word.count("{{") != word.count("}}"):
            raise BadValue(
                f"template is split by a space in word {number}; quote the template or remove "
                "the spaces inside its braces"
            )
    return args


def encryption(word: str) -> bool | None:
    """Parse the `encrypted` driver option of a network. Return None if the value is unrecognized.

    Swarm encrypts the network whatever the value is, so many stack files use "yes".
    """
    return _ENCRYPTION.get(word.strip().lower())


_ENCRYPTION = {
    **dict.fromkeys(("", "true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}
