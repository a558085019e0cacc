"""The options of `x-autoscale`."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from skep.domain.base import SECOND_NS
from skep.domain.confidential import REDACTED
from skep.domain.options.option import Option, Type, within
from skep.domain.options.types import between, duration, number
from skep.domain.options.values import BadValue
from skep.domain.spec.autoscale import AutoscaleSpec, QueueSpec
from skep.domain.spec.modes import REPLICAS_LIMIT

SHELL = ("/bin/sh", "-c")
TEXT_LIMIT = 4096
"""Maximum length of a queue's command, URL or field. They are sent to a node for every poll."""
_MIN_RATE, _MAX_RATE = 0.01, 1_000_000


def _parse_percent(text: str) -> int | None:
    # A bare number could also mean a number of CPUs, as it does in `cpus`.
    if text != "0" and not re.fullmatch(r"[0-9]{1,6} ?%", text):
        raise BadValue(f"invalid CPU target '{text[:40]}': must be a percentage, such as 70%")
    return int(text.removesuffix("%")) or None


def _parse_rate(text: str) -> float | None:
    if not re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", text):
        raise BadValue(f"invalid rate '{text[:40]}': must be a number, such as 50 or 0.5")
    return float(text) or None


def _find_rate_problem(rate: float) -> str:
    return "" if _MIN_RATE <= rate <= _MAX_RATE else f"must be between {_MIN_RATE} and {_MAX_RATE}"


def _find_text_problem(text: str) -> str:
    if len(text) > TEXT_LIMIT:
        return f"must not be longer than {TEXT_LIMIT} characters"
    return "must not contain a NUL character" if "\0" in text else ""


def _find_command_problem(argv: tuple[str, ...]) -> str:
    is_blank = not argv[0] or (argv[:-1] == SHELL and not argv[-1].strip())
    return "must not be blank" if is_blank else _find_text_problem(" ".join(argv))


def _find_url_problem(url: str) -> str:
    if url == REDACTED:
        return ""  # The managers replace it with the stored URL, or reject it.
    # The value is not quoted, because a URL can contain a password.
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        return "must be an HTTP or HTTPS URL, such as http://broker:8080/length"
    if not re.fullmatch(r"[!-~]+", url) or "{{" in url:
        return "templates are not supported, and special characters must be percent-encoded"
    return _find_text_problem(url)


_PERCENT = Type(
    metavar="PERCENT", parse=_parse_percent, write="{}%".format, problem=between(1, 100_000)
)
_RATE = Type(
    metavar="RATE",
    parse=_parse_rate,
    write=lambda rate: int(rate) if rate % 1 == 0 else rate,
    problem=_find_rate_problem,
)
_COMMAND = Type(
    metavar="LINE",
    parse=lambda line: (*SHELL, line) if line else None,
    write=lambda argv: argv[-1] if argv[:-1] == SHELL else list(argv),
    problem=_find_command_problem,
)
_PERIOD = duration(SECOND_NS)

AUTOSCALE_DEFAULTS = AutoscaleSpec(queue=QueueSpec())
QUEUE = (
    Option("target", number(1), "target").with_flag(
        "target", help="queued items per task", default="none"
    ),
    Option("command", _COMMAND, "command").with_flag(
        "cmd", help="shell command that prints the queue length ('' removes the queue)"
    ),
    Option("url", Type(problem=_find_url_problem), "url").with_flag(
        "url", "URL", "URL that returns the queue length ('' removes the queue)"
    ),
    Option("field", Type(problem=_find_text_problem), "field").with_flag(
        "field", "PATH", "path of the queue length in JSON output, such as queue.messages"
    ),
    Option("interval_ns", _PERIOD, "interval").with_flag(
        "interval", help="time between reads of the queue length"
    ),
    Option("timeout_ns", _PERIOD, "timeout").with_flag(
        "timeout", help="maximum time to read the queue length"
    ),
)
_OPTIONS = (
    Option("min_replicas", number(0, REPLICAS_LIMIT), "min").with_flag(
        "min", help="minimum number of tasks; with 0, an idle service scales to zero"
    ),
    Option("max_replicas", number(1, REPLICAS_LIMIT), "max").with_flag(
        "max", help="maximum number of tasks; enables autoscaling", default="none"
    ),
    Option("cpu_percent", _PERCENT, "cpu").with_flag(
        "cpu",
        help="target CPU usage, as a percentage of a task's reservation or limit (0 for none)",
    ),
    Option("requests_per_second", _RATE, "requests_per_second").with_flag(
        "requests", help="target HTTP requests per second per task (0 for none)"
    ),
    *within("queue", "queue.", "", QUEUE, "queue-"),
    Option("scale_down_delay_ns", duration(), "scale_down_delay").with_flag(
        "down-delay", help="time that the load must stay low before tasks are removed"
    ),
    Option("warmup_ns", duration(), "warmup").with_flag(
        "warmup", help="time during which a new task's CPU usage cannot cause a scale-up"
    ),
    Option("idle_timeout_ns", _PERIOD, "idle_timeout").with_flag(
        "idle-timeout", help="time that a service must be idle before it scales to zero"
    ),
    Option("wake_timeout_ns", _PERIOD, "wake_timeout").with_flag(
        "wake-timeout", help="maximum time that a connection waits for a sleeping service"
    ),
)
AUTOSCALE = tuple(option.allow_deployers() for option in _OPTIONS)
