"""Watches the ports of a shared network namespace, for a member without a check.

Several members may each serve one of the ports. A listener on any port is therefore enough only the
first time. The task then keeps looking for the others, so that its successors can wait for them.
"""

from __future__ import annotations

import math

from skep.domain.base import SECOND_NS, replace
from skep.domain.listening import REPORT_AFTER_S, describe_ports
from skep.domain.rows.listening import Listening, ListenPolicy
from skep.domain.rows.objects import TaskStatus
from skep.worker.engine.protocol import PortState, PortWatch

# How long after its start a task looks for further ports, and waits for the expected ones.
SEARCH_S = 60.0
# A server may start long after the other members, for example because it waits for a migration.
# Until this age, it is noticed within a second, so that its deploy prints no stale warning.
PROMPT_S = 900.0
# A service may publish a range of thousands of ports, and each status must stay small.
OPEN_PORTS_LIMIT = 64
# A timer may fire a rounding error early.
_SLACK_S = 0.01


def build_watch(policy: ListenPolicy, status: TaskStatus, age_s: float) -> PortWatch:
    """Return the next request to the engine for a task that started `age_s` ago."""
    state, ports, until_s = status.listening, policy.ports, 0.0
    missing = tuple(port for port in ports if port not in status.open_ports)
    # What the task waits for is reported soon, and then ever less often.
    report_at_s = 2 * age_s + REPORT_AFTER_S
    if state is Listening.AWAITED and status.open_ports:
        ports, until_s = missing or ports, min(SEARCH_S, report_at_s)
    elif state is Listening.AWAITED:
        until_s = min(_get_wait_s(policy), report_at_s)
    elif state is Listening.WAIVED and age_s + _SLACK_S < PROMPT_S:
        until_s = PROMPT_S
    elif state is Listening.YES and missing and _is_searching(status, age_s):
        ports, until_s = missing, SEARCH_S
    else:
        return PortWatch(ports=ports, address="", known=state, is_shared=True)
    return PortWatch(
        ports=ports,
        address="",
        known=Listening.AWAITED,
        age_s=age_s,
        timeout_s=max(0.0, until_s - age_s),
        is_shared=True,
    )


def record_state(
    policy: ListenPolicy, status: TaskStatus, state: PortState, age_s: float
) -> TaskStatus:
    """Return a task's status after an inspection. Its health and readiness never change."""
    open_ports = tuple(sorted({*status.open_ports, *state.open_ports}))[:OPEN_PORTS_LIMIT]
    status = replace(status, open_ports=open_ports)
    listening, missing = _find_state(policy, status, state, age_s), state.ports
    if listening is Listening.AWAITED and open_ports:
        missing = tuple(port for port in policy.expected_ports if port not in open_ports)
    ports = describe_ports(missing, state.unreachable_address)
    message = "" if listening is Listening.YES else f"nothing is listening on {ports}"
    return replace(status, listening=listening, message=message)


def _find_state(
    policy: ListenPolicy, status: TaskStatus, state: PortState, age_s: float
) -> Listening:
    known = status.listening
    if known is Listening.AWAITED and status.open_ports:
        is_missing = not {*policy.expected_ports} <= {*status.open_ports}
        return known if is_missing and _is_searching(status, age_s) else Listening.YES
    if state.is_listening:
        return Listening.YES
    if known in (Listening.YES, Listening.STOPPED):
        return Listening.STOPPED if state.ports == policy.ports else known
    is_waiting = known is Listening.AWAITED and age_s + _SLACK_S < _get_wait_s(policy)
    return known if is_waiting else Listening.WAIVED


def _is_searching(status: TaskStatus, age_s: float) -> bool:
    return 0 < len(status.open_ports) < OPEN_PORTS_LIMIT and age_s + _SLACK_S < SEARCH_S


def _get_wait_s(policy: ListenPolicy) -> float:
    return math.inf if policy.wait_ns is None else policy.wait_ns / SECOND_NS
