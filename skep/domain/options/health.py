"""The options of health, readiness and safe-to-stop checks."""

from __future__ import annotations

from functools import partial

from skep.domain.base import SECOND_NS
from skep.domain.options import dockervalues, values
from skep.domain.options.option import Option, Type
from skep.domain.options.types import amount, duration
from skep.domain.spec.probes import HTTP, TCP, parse_probe
from skep.domain.spec.service import HealthCheck
from skep.errors import Rejected

# Readiness decides where traffic goes, so it must react much sooner than Docker's 30 s. The timeout
# leaves room for the slow command-line tools of some databases and brokers.
READY_DEFAULTS = HealthCheck(interval_ns=2 * SECOND_NS, timeout_ns=5 * SECOND_NS)
# This check runs rarely, and usually queries a whole cluster.
SAFE_TO_STOP_DEFAULTS = HealthCheck(interval_ns=2 * SECOND_NS, timeout_ns=30 * SECOND_NS)


def _parse_command(line: str) -> tuple[str, str]:
    if not line.strip():
        raise values.BadValue(
            "command must not be empty; use --no-healthcheck, --no-ready or --no-safe-to-stop to "
            "disable a check"
        )
    return "CMD-SHELL", line


def _write_command(test: tuple[str, ...]) -> str | list[str] | None:
    if test[0] in (HTTP, TCP):
        return None
    return test[1] if test[0] == "CMD-SHELL" else list(test)


def _test_problem(test: tuple[str, ...]) -> str:
    match test:
        case ("NONE", *_) | ("CMD", _, *_) | ("CMD-SHELL", _):
            return ""
        case ("CMD",) | ("CMD-SHELL",):
            return f"{test[0]} requires a command"
        case ("CMD-SHELL", *_):
            return "CMD-SHELL takes exactly one string"
        case ("HTTP" | "TCP" as kind, address):
            try:
                parse_probe(kind, address)
            except Rejected as error:
                return str(error)
            return ""
        case ("HTTP" | "TCP" as kind, *_):
            return f"{kind} takes exactly one address"
    return "must start with NONE, CMD or CMD-SHELL"


def _parse_address(kind: str, address: str) -> tuple[str, str]:
    try:
        return parse_probe(kind, address).test
    except Rejected as error:
        raise values.BadValue(str(error)) from None


def _probe_type(kind: str, metavar: str) -> Type:
    return Type(
        metavar=metavar,
        parse=partial(_parse_address, kind),
        write=lambda test: test[1] if test[0] == kind else None,
    )


# The three types share the field `test`, and each writes only its own kind of test.
_TEST = Type(
    metavar="LINE",
    parse=_parse_command,
    write=_write_command,
    problem=_test_problem,
    to_docker=lambda test: list(test or ()),
    from_docker=dockervalues.texts,
)
_HTTP = _probe_type(HTTP, "PORT/PATH")
_TCP = _probe_type(TCP, "PORT")
_PERIOD = duration(10**6, zero_is_default=True)


def _check_options(flag: str, noun: str, state: str, extension: str = "") -> tuple[Option, ...]:
    """Return the options of a check.

    Args:
        flag: The prefix of the flags.
        noun: The name of the check in help texts.
        state: The state of a task that passes the check.
        extension: The prefix of the keys that Compose does not define.
    """
    options = (
        Option("test", _TEST, "test", "Test").with_flag(
            f"{flag}-cmd", help=f"shell command that exits with 0 while a task is {state}"
        ),
        Option("test", _HTTP, f"{extension}http").with_flag(
            f"{flag}-http", help=f"URL in the task that returns 2xx or 3xx while it is {state}"
        ),
        Option("test", _TCP, f"{extension}tcp").with_flag(
            f"{flag}-tcp", help=f"port on which a task accepts connections while it is {state}"
        ),
        Option("interval_ns", _PERIOD, "interval", "Interval").with_flag(
            f"{flag}-interval", help=f"time between {noun}s"
        ),
        Option("timeout_ns", _PERIOD, "timeout", "Timeout").with_flag(
            f"{flag}-timeout", help=f"maximum duration of a {noun}"
        ),
        Option("start_period_ns", duration(), "start_period", "StartPeriod").with_flag(
            f"{flag}-start-period", help="startup period during which failed checks are not counted"
        ),
        Option("start_interval_ns", _PERIOD, "start_interval", "StartInterval").with_flag(
            f"{flag}-start-interval", help=f"time between {noun}s during the start period"
        ),
        Option("retries", amount(), "retries", "Retries").with_flag(
            f"{flag}-retries", help=f"consecutive failures after which a task is not {state}"
        ),
    )
    return tuple(option.allow_deployers() for option in options)


HEALTH = _check_options("health", "health check", "healthy", "x-probe.")
READY = tuple(
    option._replace(docker="") for option in _check_options("ready", "readiness check", "ready")
)
SAFE_TO_STOP = tuple(
    option._replace(docker="")
    for option in _check_options("safe-to-stop", "safe-to-stop check", "safe to stop")
    if option.field in ("test", "interval_ns", "timeout_ns")
)
CHECK = tuple(option._replace(flag=None) for option in READY)
"""The options of a check that can be set only in stack files."""
