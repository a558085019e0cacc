"""Ablations of the handling of unavailable engines and of expired knowledge."""

from __future__ import annotations

from skep.manager.orchestration.orchestrator.core import eviction, slots
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.workloads.resources.core import holds
from skep.netproxy.core import snapshot
from skep.worker.agent.engine_calls import EngineCalls
from skep.worker.agent.outages import OutageMonitor
from skep.worker.core import checks
from skep.worker.core.outages import StallDetector
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.engine_restarts import DISTURBED, NOT_ONE_SHOT, STRANDED

_BRIEF, _LASTING, _SLOW = "brief-engine-outages", "lasting-engine-outages", "slow-engine-restart"


def _without(target: object, name: str, value: object, scenario: str, words: str) -> Ablation:
    return Ablation(lambda patch: patch.setattr(target, name, value), scenario, range(1), (words,))


ENGINE_OUTAGES = {
    "check results outlast an engine's restart": _without(
        checks, "EXPIRY_S", 0.0, _BRIEF, "restart disturbed"
    ),
    "an engine that is silent after an exit is avoided": _without(
        OutageMonitor, "suspect", lambda *_: None, _BRIEF, "avoids the engine"
    ),
    "unstarted tasks leave an unavailable engine": _without(
        Snapshot, "_must_escape", lambda *_: False, _BRIEF, "an unstarted task moves"
    ),
    "tasks wait for an unavailable engine": _without(
        EngineCalls, "_find_outage", lambda *_: None, _BRIEF, "used up a task's attempts"
    ),
    "check results expire": _without(checks, "EXPIRY_S", 1e9, _LASTING, "not shown as degraded"),
    "healthy tasks are preferred": _without(
        snapshot, "prefer_healthy", lambda endpoints: endpoints, _LASTING, "is preferred"
    ),
    "tasks of unknown health are the last resort": _without(
        snapshot,
        "prefer_healthy",
        lambda endpoints: [endpoint for endpoint in endpoints if not endpoint.is_health_unknown],
        _LASTING,
        "no task gets traffic",
    ),
    "stateless tasks leave a lasting outage": _without(
        Snapshot, "can_move_start_first", lambda *_: False, _LASTING, "stateless task is replaced"
    ),
    "tasks with storage stay during an outage": _without(
        Snapshot, "can_move_start_first", lambda *_: True, _LASTING, "with storage was replaced"
    ),
    "a task of unknown health awaits its replacement": _without(
        eviction, "may_get_traffic", slots.is_running, _LASTING, "stops serving"
    ),
    "a running hook outlasts an engine's restart": _without(
        Snapshot, "_has_process", lambda _, task: task.status.is_up, _SLOW, DISTURBED
    ),
    "operations do not stop a task without an engine": _without(
        holds, "_find_engine_wait", lambda *_: None, _SLOW, STRANDED
    ),
    "only a task that may be done awaits its exit code": _without(
        Snapshot, "_may_have_finished", lambda *_: True, "exits-without-engine", NOT_ONE_SHOT
    ),
    "a stalled agent is reported": _without(
        StallDetector, "check", lambda *_: ("", ()), _LASTING, "not shown as degraded"
    ),
}
