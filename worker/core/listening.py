"""Derives the readiness of a task without a check from its listening sockets.

See `skep.domain.listening`. All state is in the task's status, so a restarted agent continues.
"""

from __future__ import annotations

import math

from skep.domain.base import SECOND_NS, replace
from skep.domain.listening import OPEN_PORTS_LIMIT, describe_ports, is_any_open
from skep.domain.messages.session import Assignment
from skep.domain.rows.listening import Listening, ListenPolicy
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState
from skep.worker.engine.protocol import PortState, PortWatch

# Most servers listen sooner than this, and are never reported as not ready.
REPORT_AFTER_S = 2.0
# How long after its start a task that listens is likely to open further ports.
STARTUP_S = 60.0
# A server may start long after the other members of its group, for example after a migration.
# Until this age, it is noticed within a second, so that its deploy prints no stale warning.
GROUP_STARTUP_S = 900.0


def needs_restart(old: ListenPolicy | None, new: ListenPolicy | None) -> bool:
    """Return whether a new policy invalidates what is known about a running task's listeners."""
    if old is None or new is None:
        return old is not new
    is_released = new.is_shared and old.is_required and not new.is_required
    return old.is_shared != new.is_shared or is_released


def delays_start(policy: ListenPolicy | None, status: TaskStatus) -> bool:
    """Return whether a started task must stay STARTING because it does not listen yet."""
    return status.listening is Listening.AWAITED and not (policy and policy.is_shared)


def begin(policy: ListenPolicy | None, status: TaskStatus) -> TaskStatus:
    """Return the status of a started task before its sockets have been inspected."""
    if policy is None:
        return forget(status)
    if status.state is not TaskState.STARTING:
        return status
    if policy.wait_ns == 0:
        return _as_ready(status, Listening.WAIVED)
    bound_ns = 0 if policy.is_required else policy.wait_ns or 0
    return replace(status, listening=Listening.AWAITED, start_bound_ns=bound_ns)


def forget(status: TaskStatus) -> TaskStatus:
    """Return a task's status without any effect of its listeners."""
    is_known = status.listening is not Listening.UNKNOWN
    return _as_ready(replace(status, open_ports=()), Listening.UNKNOWN) if is_known else status


def build_watch(
    assignment: Assignment, status: TaskStatus, age_s: float, known: PortState | None
) -> PortWatch:
    """Return the next request to the engine for a task that started `age_s` ago.

    `known` is the response to the previous request, if the policy has not changed since.
    """
    policy = assignment.listen
    assert policy is not None, assignment.task.id
    until_s = _poll_until_s(policy, status, age_s)
    return PortWatch(
        ports=policy.ports,
        address="" if assignment.spec.task.run.container.network_mode else assignment.task.address,
        open_ports=None if known is None else known.open_ports,
        age_s=0.0 if status.listening is Listening.STOPPED else age_s,
        timeout_s=None if _has_passed(until_s, age_s) else until_s - age_s,
        is_shared=policy.is_shared,
    )


def _poll_until_s(policy: ListenPolicy, status: TaskStatus, age_s: float) -> float:
    """Return the age up to which a task is expected to open a port."""
    match status.listening:
        case Listening.AWAITED:
            # What the task waits for is reported soon, and then ever less often.
            limits_s = (2 * age_s + REPORT_AFTER_S, STARTUP_S, _get_wait_s(policy))
            return min(limit_s for limit_s in limits_s if not _has_passed(limit_s, age_s))
        case Listening.STOPPED:
            return math.inf
        case Listening.WAIVED if policy.is_shared:
            return GROUP_STARTUP_S
        case Listening.YES if len(status.open_ports) < len(policy.ports):
            return STARTUP_S
    return 0.0


def record_state(
    policy: ListenPolicy, status: TaskStatus, state: PortState, age_s: float
) -> TaskStatus:
    """Return a task's status after an inspection of its sockets."""
    listening = _decide(policy, status, state, age_s)
    if listening is Listening.AWAITED and not _has_passed(REPORT_AFTER_S, age_s):
        return status
    open_ports = sorted(state.open_ports, key=lambda port: port not in policy.routed_ports)
    status = replace(status, listening=listening, open_ports=tuple(open_ports[:OPEN_PORTS_LIMIT]))
    missing = _describe_missing(policy, state)
    if policy.is_shared:
        message = "" if listening is Listening.YES else f"nothing is listening on {missing}"
        return replace(status, message=message)
    if listening is Listening.AWAITED:
        return _as_unready(replace(status, awaits_readiness=True), f"not listening on {missing}")
    if listening is Listening.STOPPED:
        return _as_unready(status, f"stopped listening on {missing}")
    return _as_ready(status, listening)


def _decide(policy: ListenPolicy, status: TaskStatus, state: PortState, age_s: float) -> Listening:
    is_awaited = status.listening is Listening.AWAITED
    is_late = _has_passed(_get_wait_s(policy), age_s)
    if is_any_open(policy.main_ports, state.open_ports):
        is_complete = {*policy.expected_ports} <= {*state.open_ports}
        may_wait = policy.is_release or not (is_late or _has_passed(STARTUP_S, age_s))
        return Listening.AWAITED if is_awaited and may_wait and not is_complete else Listening.YES
    if is_awaited:
        return Listening.WAIVED if is_late and not policy.is_required else Listening.AWAITED
    # If the service's ports have changed instead of the task's, the task keeps its other traffic.
    has_closed = is_any_open(policy.main_ports, status.open_ports)
    is_stopped = has_closed or status.listening is Listening.STOPPED
    return Listening.STOPPED if is_stopped else Listening.WAIVED


def find_failure(policy: ListenPolicy, status: TaskStatus, state: PortState, age_s: float) -> str:
    """Return the error of a task that had to listen by now, or "" for any other task."""
    wait_s = _get_wait_s(policy)
    if not delays_start(policy, status) or not _has_passed(wait_s, age_s):
        return ""
    return f"after {wait_s:g} s, still not listening on {_describe_missing(policy, state)}"


def _get_wait_s(policy: ListenPolicy) -> float:
    return math.inf if policy.wait_ns is None else policy.wait_ns / SECOND_NS


def _has_passed(limit_s: float, age_s: float) -> bool:
    # A timer may fire a rounding error early.
    return age_s + 0.01 >= limit_s


def _describe_missing(policy: ListenPolicy, state: PortState) -> str:
    ports = policy.main_ports
    if is_any_open(ports, state.open_ports):
        ports = tuple(port for port in policy.expected_ports if port not in state.open_ports)
    addresses = (address for port, address in state.unreachable if is_any_open(ports, (port,)))
    return describe_ports(ports, next(addresses, ""))


def _as_ready(status: TaskStatus, listening: Listening) -> TaskStatus:
    if status.reason is TaskReason.NOT_READY:
        status = replace(status, reason=TaskReason.READY, message="")
    return replace(status, listening=listening, is_ready=True)


def _as_unready(status: TaskStatus, message: str) -> TaskStatus:
    return replace(status, is_ready=False, reason=TaskReason.NOT_READY, message=message)
