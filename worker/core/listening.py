"""Derives the readiness of a task without a check from its listening sockets.

See `skep.domain.listening`. All state is in the task's status, so a restarted agent continues.
"""

from __future__ import annotations

import math

from skep.domain.base import SECOND_NS, replace
from skep.domain.listening import REPORT_AFTER_S, describe_ports
from skep.domain.messages.session import Assignment
from skep.domain.rows.listening import Listening, ListenPolicy
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState
from skep.worker.core import shared_ports
from skep.worker.engine.protocol import PortState, PortWatch


def needs_restart(old: ListenPolicy | None, new: ListenPolicy | None) -> bool:
    """Return whether a new policy invalidates what is known about a running task's listeners."""
    if old is None or new is None:
        return old is not new
    is_released = new.is_shared and old.is_required and not new.is_required
    return (old.ports, old.is_shared) != (new.ports, new.is_shared) or is_released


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


def build_watch(assignment: Assignment, status: TaskStatus, age_s: float) -> PortWatch:
    """Return the next request to the engine for a task that started `age_s` ago."""
    policy, timeout_s = assignment.listen, None
    assert policy is not None, assignment.task.id
    if policy.is_shared:
        return shared_ports.build_watch(policy, status, age_s)
    if status.listening is Listening.AWAITED:
        wait_s = _get_wait_s(policy)
        until_s = wait_s if status.awaits_readiness else min(wait_s, REPORT_AFTER_S)
        timeout_s = None if math.isinf(until_s) else max(0.0, until_s - age_s)
    return PortWatch(
        ports=policy.ports,
        address="" if assignment.spec.task.run.container.network_mode else assignment.task.address,
        known=status.listening,
        age_s=age_s if status.listening is Listening.AWAITED else 0.0,
        timeout_s=timeout_s,
    )


def record_state(
    policy: ListenPolicy, status: TaskStatus, state: PortState, age_s: float
) -> TaskStatus:
    """Return a task's status after an inspection of its sockets."""
    if policy.is_shared:
        return shared_ports.record_state(policy, status, state, age_s)
    if state.is_listening:
        return _as_ready(status, Listening.YES)
    if status.listening in (Listening.YES, Listening.STOPPED):
        status = replace(status, listening=Listening.STOPPED)
        return _as_unready(status, f"stopped listening on {_describe(state)}")
    if status.listening is Listening.AWAITED and (
        policy.is_required or not _is_over(policy, age_s)
    ):
        status = replace(status, awaits_readiness=True)
        return _as_unready(status, f"not listening on {_describe(state)}")
    return _as_ready(status, Listening.WAIVED)


def is_response(policy: ListenPolicy, state: PortState) -> bool:
    """Return whether an inspection was made for the current policy."""
    return state.ports == policy.ports or (policy.is_shared and {*state.ports} < {*policy.ports})


def find_failure(policy: ListenPolicy, status: TaskStatus, state: PortState, age_s: float) -> str:
    """Return the error of a task that had to listen by now, or "" for any other task."""
    if not delays_start(policy, status) or not _is_over(policy, age_s):
        return ""
    return (
        f"unlike earlier tasks, it did not listen within {_get_wait_s(policy):g} s on "
        + _describe(state)
    )


def _get_wait_s(policy: ListenPolicy) -> float:
    return math.inf if policy.wait_ns is None else policy.wait_ns / SECOND_NS


def _is_over(policy: ListenPolicy, age_s: float) -> bool:
    # A timer may fire a rounding error early.
    return age_s + 0.01 >= _get_wait_s(policy)


def _describe(state: PortState) -> str:
    return describe_ports(state.ports, state.unreachable_address)


def _as_ready(status: TaskStatus, listening: Listening) -> TaskStatus:
    if status.reason is TaskReason.NOT_READY:
        status = replace(status, reason=TaskReason.READY, message="")
    return replace(status, listening=listening, is_ready=True)


def _as_unready(status: TaskStatus, message: str) -> TaskStatus:
    return replace(status, is_ready=False, reason=TaskReason.NOT_READY, message=message)
