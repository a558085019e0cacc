"""Parses a service's health, readiness and safe-to-stop checks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from skep.domain.base import replace
from skep.domain.options.health import CHECK, HEALTH, READY_DEFAULTS, SAFE_TO_STOP_DEFAULTS
from skep.domain.options.option import Option
from skep.domain.spec.service import DOCKER, INHERITED_TIMINGS, HealthCheck
from skep.stackfile import keys
from skep.stackfile.reader import USE_DOCKER_HINT, Cursor, Fields

NO_TEST = ("NONE",)
_TEST_KINDS = ("CMD", "CMD-SHELL", "NONE")


def read_health(cursor: Cursor) -> HealthCheck:
    """Read a service's `healthcheck` section."""
    fields = cursor.fields(keys.HEALTHCHECK)
    if _is_disabled(fields):
        return HealthCheck(test=NO_TEST)
    probes = fields.read_settings("x-probe", _read_probes)
    test = _read_test(Fields({**fields.by_key, **probes}), HEALTH)
    if not test and cursor.engine != DOCKER and "x-probe" not in fields:
        raise cursor.needs_container(
            "healthcheck without test",
            f"there is no image to inherit a test from: add 'test', or {USE_DOCKER_HINT}",
        )
    timings = _read_timings(fields)
    unset = () if test else tuple(name for name in INHERITED_TIMINGS if name not in timings)
    return HealthCheck(test=test, unset=unset, **timings)


def _read_probes(cursor: Cursor) -> dict[str, Cursor]:
    """Return the entries of `x-probe`, keyed by their paths in `healthcheck`."""
    error_count = cursor.source.problems.count
    probes = cursor.fields(keys.PROBE).by_key
    if not probes and cursor.source.problems.count == error_count:
        raise cursor.error("nothing to check; add 'http' or 'tcp'")
    return {f"x-probe.{kind}": address for kind, address in probes.items()}


def read_ready(cursor: Cursor) -> HealthCheck | None:
    """Read a service's `x-ready` section. Return None if it is disabled."""
    return read_check(cursor, READY_DEFAULTS)


def read_safe_to_stop(cursor: Cursor) -> HealthCheck | None:
    """Read a service's `x-safe-to-stop` section. Return None if it is disabled."""
    return read_check(cursor, SAFE_TO_STOP_DEFAULTS, keys.SAFE_TO_STOP)


def read_check(
    cursor: Cursor, defaults: HealthCheck, section: keys.Section = keys.CHECK
) -> HealthCheck | None:
    """Read a check that is either a command or a map. Return None if it is disabled."""
    timings: dict[str, Any] = {}
    if cursor.is_list:
        words = cursor.texts()
        has_kind = not words or words[0] in _TEST_KINDS
        test = _read_command(cursor) if has_kind else ("CMD", *words)
    elif cursor.is_scalar:
        # These are also shell commands, which would always or never succeed.
        if cursor.text().strip().lower() in ("true", "false") or cursor.text().isdigit():
            raise cursor.error(
                f"'{cursor.text()[:20]}' is not a check; use a command, or a map with 'test', "
                "'http' or 'tcp'"
            )
        test = _read_command(cursor)
    else:
        fields = cursor.fields(section)
        if _is_disabled(fields):
            return None
        test, timings = _read_test(fields, CHECK), _read_timings(fields)
    if not test or (test[0] == "CMD-SHELL" and not test[1].strip()):
        raise cursor.error("nothing to check; add a command in 'test', or 'http' or 'tcp'")
    return None if test == NO_TEST else replace(defaults, test=test, **timings)


def _is_disabled(fields: Fields) -> bool:
    return "disable" in fields and fields["disable"].attempt(Cursor.boolean, True)


def _read_test(fields: Fields, options: Sequence[Option]) -> tuple[str, ...]:
    """Read the command or the built-in probe of a check. Return () if it has neither."""
    command = fields.get("test")
    # As in Docker, an empty list means "not set".
    empty_list = (
        command if command is not None and command.is_list and not command.items() else None
    )
    specified = [
        (option, cursor)
        for option in options
        if option.field == "test"
        and (cursor := fields.get(option.key)) is not None
        and cursor is not empty_list
    ]
    if not specified:
        return ()
    option, cursor = specified[-1]
    if len(specified) > 1:
        raise cursor.error(
            f"'{option.key}' cannot be combined with '{specified[0][0].key}'; remove one of them"
        )
    if cursor is command:
        # A placeholder lets the remaining keys be read, so that all errors are reported at once.
        return cursor.attempt(_read_command, NO_TEST)
    return cursor.attempt(lambda child: child.parse_with(option.type.parse), NO_TEST)


def _read_timings(fields: Fields) -> dict[str, Any]:
    if "start_interval" in fields and "start_period" not in fields:
        fields["start_interval"].note("start_interval has no effect without start_period")
    return fields.values(option for option in CHECK if option.field != "test")


def _read_command(cursor: Cursor) -> tuple[str, ...]:
    if cursor.is_scalar:
        return ("CMD-SHELL", cursor.text())
    test = cursor.texts()
    match test:
        case () | ("NONE",) | ("CMD-SHELL", _):
            return test
        case ("CMD", program, *_) if program:
            return test
    raise cursor.error(
        "test must be a shell command string, or a list that starts with 'CMD' (followed by the "
        "executable and its arguments), 'CMD-SHELL' (followed by one string) or 'NONE'"
    )
