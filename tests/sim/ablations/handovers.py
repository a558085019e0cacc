"""Ablations of the safeguards in a handover between services."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.rows.handovers import Exposure, ServiceHandover
from skep.manager.orchestration.volumes import writers
from skep.manager.workloads.stacks.core.handover import plan, steps
from tests.sim.ablations.ablation import Ablation


def _replace(
    target: object, name: str, value: Callable[..., object] | property, said: str
) -> Ablation:
    return Ablation(
        lambda patch: patch.setattr(target, name, value), "handovers", range(2), (said,)
    )


HANDOVERS = {
    "traffic waits for the successor": _replace(
        steps, "_should_switch", lambda *_: True, "is lost"
    ),
    "a predecessor waits for the proof": _replace(
        steps, "_are_prepared", lambda *_: True, "is lost"
    ),
    "a stop-first successor waits": _replace(writers, "list_replaced", lambda *_: [], "overlaps"),
    "a predecessor keeps its spec": _replace(
        plan._Planner, "_may_delay", lambda *_: False, "is lost"
    ),
    "an updated predecessor keeps serving": _replace(
        ServiceHandover, "retained", property(lambda _: Exposure()), "is lost"
    ),
    "a successor inherits the virtual IP": _replace(
        steps, "_pass_on_vips", lambda _, old: old, "a request to api"
    ),
}
