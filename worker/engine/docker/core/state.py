"""Translates container state from the Docker API into task state."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.signals import signal_name
from skep.domain.spec.service import HealthCheck
from skep.worker.engine.core.causes import Explanation, build_cause
from skep.worker.engine.core.exits import EXIT_KILLED
from skep.worker.engine.docker.core.records import ContainerRecord
from skep.worker.engine.protocol import Exit, Started

# States of a container that is running or will resume on its own.
LIVE = frozenset({"running", "paused", "restarting"})
REMOVED_EXTERNALLY = "the container was removed outside of Skep"
UNLISTED = "the Docker engine no longer lists the container"
_INTERRUPTED = Cause(code=ProblemCode.INTERRUPTED)
EXITED_WHILE_ENGINE_DOWN = Explanation(
    "the container exited while the Docker engine was down, which is expected without live-restore",
    _INTERRUPTED,
)

_TIME = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d+))?([Zz]|[+-]\d\d:\d\d)", re.ASCII)


def is_live(state: Mapping[str, Any]) -> bool:
    """Return whether a container in this state has processes."""
    return state.get("Status", "") in LIVE


def parse_started(state: Mapping[str, Any], health: HealthCheck | None) -> Started | None:
    """Return a container's start information, or None if it was never started."""
    started_at_ns = parse_time_ns(state.get("StartedAt") or "")
    if started_at_ns is None:
        return None
    return Started(pid=int(state.get("Pid") or 0), started_at_ns=started_at_ns, health=health)


def parse_exit(
    state: Mapping[str, Any], record: ContainerRecord, now_ns: int, known: Explanation | None = None
) -> Exit:
    """Return the exit status of a stopped container.

    `known` is used as the explanation unless the container was OOM-killed.
    """
    code = int(state.get("ExitCode") or 0)
    if code < 0:
        # Podman reports a negative code if it missed the exit because conmon was also killed.
        code = EXIT_KILLED
    finished_at_ns = parse_time_ns(state.get("FinishedAt") or "") or now_ns
    if state.get("OOMKilled"):
        known = explain_oom(code, record.memory_bytes)
    reason, cause = known or Explanation(_error(state))
    return Exit(exit_code=code, finished_at_ns=finished_at_ns, reason=reason, cause=cause)


def _error(state: Mapping[str, Any]) -> str:
    """Return the error from a failed start, or ""."""
    message = str(state.get("Error") or "")
    # Podman never clears the error from an attempt to start an already running container.
    return "" if message.endswith(": container is running") else message


def explain_oom(code: int, memory_bytes: int | None) -> Explanation:
    """Explain the exit of a task in which a process was OOM-killed."""
    limit = f": its limit is {memory_bytes} bytes" if memory_bytes is not None else ""
    victim = "" if code == EXIT_KILLED else "; one of its processes was killed"
    cause = build_cause(ProblemCode.OUT_OF_MEMORY, limit=memory_bytes)
    return Explanation(f"out of memory{limit}{victim} (OOM)", cause)


def removed_exit(now_ns: int) -> Exit:
    """Return the exit status of a task that was killed by the removal of its container."""
    return Exit(exit_code=EXIT_KILLED, finished_at_ns=now_ns, reason=REMOVED_EXTERNALLY)


def explain_external_signal(signal: str) -> Explanation:
    """Explain the exit of a task that received a signal from outside Skep.

    `signal` is the signal number, or "" if it is unknown.
    """
    number = int(signal) if signal.isdecimal() else 0
    name = signal_name(number) if number else signal or "a signal"
    return Explanation(
        f"the Docker engine sent {name}: a user stopped the container, or the engine shut down "
        "without live-restore",
        _INTERRUPTED,
    )


def parse_time_ns(text: str) -> int | None:
    """Parse an RFC 3339 time into Unix nanoseconds. Return None if invalid or Go's zero time."""
    match = _TIME.fullmatch(text)
    if match is None:
        return None
    seconds, fraction, zone = match.groups()
    try:
        timestamp = datetime.fromisoformat(seconds + ("+00:00" if zone in "Zz" else zone))
    except ValueError:
        return None
    if timestamp.year == 1:
        return None
    return int(timestamp.timestamp()) * SECOND_NS + int((fraction or "0").ljust(9, "0")[:9])
