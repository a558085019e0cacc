"""Translates the API's state of a container into that of its task."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.signals import signal_name
from skep.domain.spec.service import HealthCheck
from skep.worker.engine.core import causes
from skep.worker.engine.core.exits import EXIT_KILLED, describe_exit
from skep.worker.engine.docker.core.records import ContainerRecord
from skep.worker.engine.protocol import Exit, Started

# The states of a container that runs, or will run again without a request.
LIVE = frozenset({"running", "paused", "restarting"})
TAKEN_AWAY = "its container was removed, but not by Skep"
WHILE_AWAY = "it ended while the Docker engine was down, as containers do without live-restore"

_TIME = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d+))?([Zz]|[+-]\d\d:\d\d)", re.ASCII)


def is_live(state: Mapping[str, Any]) -> bool:
    """Whether a container with this state has processes."""
    return state.get("Status", "") in LIVE


def started_of(state: Mapping[str, Any], health: HealthCheck | None) -> Started | None:
    """The start of a container's process; None if it was never started."""
    started_ns = parse_time_ns(state.get("StartedAt") or "")
    if started_ns is None:
        return None
    return Started(pid=int(state.get("Pid") or 0), started_ns=started_ns, health=health)


def exit_of(state: Mapping[str, Any], record: ContainerRecord, now_ns: int, why: str = "") -> Exit:
    """The exit of a container that isn't live any more. `why` is a reason known from elsewhere."""
    code = int(state.get("ExitCode") or 0)
    if code < 0:
        # Podman's code for an end that it has missed, since its own process was killed as well.
        code = EXIT_KILLED
    ended_ns = parse_time_ns(state.get("FinishedAt") or "") or now_ns
    if state.get("OOMKilled"):
        reason = out_of_memory(code, record.memory_bytes)
    elif why:
        reason = why
    else:
        reason = _error(state) or describe_exit(code)
    return Exit(exit_code=code, ended_ns=ended_ns, reason=reason)


def _error(state: Mapping[str, Any]) -> str:
    """Why the start has failed, or ""."""
    said = str(state.get("Error") or "")
    # Podman's error for starting a running container stays there for ever.
    return "" if said.endswith(": container is running") else said


def out_of_memory(code: int, memory_bytes: int | None) -> str:
    """The reason for a task with a process that was killed for its memory. `code` is the task's."""
    limit = f": its limit is {memory_bytes} bytes" if memory_bytes is not None else ""
    if code == EXIT_KILLED:
        return f"{causes.OUT_OF_MEMORY}{limit} (OOM)"
    return f"{causes.OUT_OF_MEMORY}{limit}; a process of it was killed (OOM)"


def taken_away(now_ns: int) -> Exit:
    """The exit of a task whose container was removed, which kills it."""
    return Exit(exit_code=EXIT_KILLED, ended_ns=now_ns, reason=TAKEN_AWAY)


def by_others(signal: str) -> str:
    """The reason for a task that ended after a signal that Skep hasn't sent. `signal` is its
    number, or "" if unknown."""
    number = int(signal) if signal.isdecimal() else 0
    name = signal_name(number) if number else signal or "a signal"
    return (
        f"the Docker engine sent it {name}: a user stopped it, or the engine ended without "
        "live-restore"
    )


def parse_time_ns(text: str) -> int | None:
    """A time by RFC 3339 in nanoseconds since the epoch; None for Go's zero and for invalid
    text."""
    found = _TIME.fullmatch(text)
    if found is None:
        return None
    seconds, fraction, zone = found.groups()
    try:
        moment = datetime.fromisoformat(seconds + ("+00:00" if zone in "Zz" else zone))
    except ValueError:
        return None
    if moment.year == 1:
        return None
    return int(moment.timestamp()) * SECOND_NS + int((fraction or "0").ljust(9, "0")[:9])
