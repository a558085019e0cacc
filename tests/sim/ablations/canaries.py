"""Ablations of the safeguards of canary and blue-green releases."""

from __future__ import annotations

import pytest

from skep.manager.orchestration.endpoints.core import projection
from skep.manager.orchestration.endpoints.core.canary import Traffic
from skep.manager.orchestration.orchestrator.core import reconcile
from tests.sim.ablations.ablation import Ablation


def _expose_all_tasks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(projection, "divide_traffic", lambda *_, **__: Traffic())


def _keep_retired_tasks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reconcile, "stop_retired", lambda *_: False)


CANARIES = {
    # A revision without a share is not reachable by service name or published port.
    "canary without a share": Ablation(_expose_all_tasks, "canaries", range(2), ("still routes",)),
    # The tasks of a superseded canary never take the place of the stable tasks.
    "superseded canary": Ablation(
        _keep_retired_tasks, "canaries", range(6), ("both revisions have their tasks",)
    ),
}
