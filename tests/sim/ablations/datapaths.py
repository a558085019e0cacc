"""Ablations of the reactions to failed data paths."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import pytest

from skep.domain.messages.endpoints import Endpoint, NetworkEntry
from skep.domain.rows.datapaths import PathState
from skep.manager.orchestration.dispatcher.core import datapaths
from skep.manager.orchestration.endpoints import service
from skep.manager.orchestration.scheduler.core import spread
from skep.netproxy.core.probes import PathKey, Signal
from skep.netproxy.kernel.core import service_plan
from skep.netproxy.network.core import departures
from skep.netproxy.network.departures import DepartureWatcher
from skep.netproxy.paths import monitor
from skep.netproxy.paths.core import quality, tracker
from tests.sim.ablations.ablation import Ablation


def _ablate(
    module: object, name: str, value: object, error: str, scenario: str = "asymmetric-partitions"
) -> Ablation:
    def remove(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(module, name, value)

    return Ablation(remove, scenario, range(2), (error,))


def _drop_unreachable(
    endpoints: Sequence[Endpoint], network: NetworkEntry, avoided: Mapping[PathKey, PathState]
) -> Sequence[Endpoint]:
    """Remove unreachable tasks even if the service has no others."""
    node_ids = {key.node_id for key in avoided}
    return [endpoint for endpoint in endpoints if endpoint.node_id not in node_ids]


def _accept_small(classify: Callable[[Signal], PathState]) -> Callable[[Signal], PathState]:
    return lambda signal: PathState.OK if Signal.SMALL in signal else classify(signal)


def _report_every_measurement(patch: pytest.MonkeyPatch) -> None:
    for module in (monitor, datapaths):
        patch.setattr(module, "hold_measurements", lambda current, previous: current)


def _reset_if_silent(successor: object, *, is_answering: bool, **_: bool) -> departures.Action:
    return departures.Action.VERIFY if is_answering else departures.Action.RESET


_LOSSY, _POWER, _READY = "lossy-paths", "short-power-cuts", "node-readiness"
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
    "avoiding lossy paths": _ablate(quality, "GAP_SCORE", 0, _UNROUTED, _LOSSY),
    "only persistent loss counts": _ablate(quality, "LOSSY_SCORE", 1, "slow paths get", _LOSSY),
    # The verdicts may flap so quickly that routes and status never match the loss at all.
    "a lossy path stays avoided": Ablation(
        lambda patch: patch.setattr(quality, "RECOVERY_RESPONSES", 2),
        _LOSSY,
        range(2),
        ("no longer true", _UNROUTED, "the status has"),
    ),
    "loss causes no writes": Ablation(
        _report_every_measurement, _LOSSY, range(2), ("without writes",)
    ),
    "an isolated node is not ready": _ablate(
        tracker.PathTracker, "are_all_silent", False, "after its isolation", _READY
    ),
    "loss of quorum does not end readiness": _ablate(
        tracker.PathTracker, "are_all_silent", True, "without a quorum", _READY
    ),
    "a leaderless manager does not keep a node ready": _ablate(
        service, "replace", lambda lost, **_: lost, "leaderless manager", _READY
    ),
    "resets for tasks that are gone": _ablate(
        departures, "find_departed", lambda *_: (), "idle clients notice", _POWER
    ),
    "saved departures": _ablate(
        DepartureWatcher, "list_pending", lambda *_: (), "idle clients notice", _POWER
    ),
    "a successor keeps its connections": _ablate(
        departures, "decide", _reset_if_silent, "although its task runs", _POWER
    ),
}
