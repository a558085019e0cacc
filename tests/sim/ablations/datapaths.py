"""Ablations of the reactions to failed data paths."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import pytest

from skep.domain.messages.endpoints import Endpoint, NetworkEntry
from skep.domain.rows.datapaths import PathState
from skep.manager.orchestration.scheduler.core import spread
from skep.netproxy.core.probes import PathKey, Signal
from skep.netproxy.kernel.core import service_plan
from skep.netproxy.paths import monitor
from skep.netproxy.paths.core import tracker
from tests.sim.ablations.ablation import Ablation


def _ablate(module: object, name: str, value: object, error: str) -> Ablation:
    def remove(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(module, name, value)

    return Ablation(remove, "asymmetric-partitions", range(2), (error,))


def _drop_unreachable(
    endpoints: Sequence[Endpoint], network: NetworkEntry, avoided: Mapping[PathKey, PathState]
) -> Sequence[Endpoint]:
    """Remove unreachable tasks even if the service has no others."""
    node_ids = {key.node_id for key in avoided}
    return [endpoint for endpoint in endpoints if endpoint.node_id not in node_ids]


def _accept_small(classify: Callable[[Signal], PathState]) -> Callable[[Signal], PathState]:
    return lambda signal: PathState.OK if Signal.SMALL in signal else classify(signal)


_UNROUTED = "traffic follows the paths"

ABLATIONS = {
    "avoiding failed paths": _ablate(
        service_plan, "select_backends", lambda endpoints, *_: endpoints, _UNROUTED
    ),
    "unreachable tasks as a last resort": _ablate(
        service_plan, "select_backends", _drop_unreachable, "a virtual IP has no task"
    ),
    "full-size probes": _ablate(tracker, "_classify", _accept_small(tracker._classify), _UNROUTED),
    "saved failed paths": _ablate(monitor, "_decode", lambda data: {}, "avoided after a restart"),
    "avoiding isolated nodes": _ablate(spread, "_ISOLATED", 0, "placed on the isolated node"),
}
