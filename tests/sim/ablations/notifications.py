"""Ablations of notifications, and of the detection of failing routes."""

from __future__ import annotations

import pytest

from skep.manager.cluster.timeseries import service
from skep.manager.controllers.notifications.core import outbox
from skep.manager.controllers.notifications.core.workloads import Workloads
from skep.manager.controllers.routes.core import rule
from tests.sim.ablations.ablation import Ablation


def _report_every_symptom(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Workloads, "_is_stranded", lambda *_: False)


def _give_up_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(outbox, "RETRY_PERIOD_NS", 10**9)


def _recover_at_the_threshold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rule, "RECOVERED_RATIO", rule.FAILING_RATIO)


def _trust_every_node(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(service, "_runs_router", lambda *_: True)


NOTIFICATIONS = {
    "a failing route recovers only well below the threshold": Ablation(
        _recover_at_the_threshold, "failing-routes", range(1), ("although requests still fail",)
    ),
    "only routers can report a failing route": Ablation(
        _trust_every_node, "failing-routes", range(1), ("a node without a router",)
    ),
    "a lost node is one notification": Ablation(
        _report_every_symptom, "notifications", range(1), ("unexpected notifications",)
    ),
    "notifications are retried": Ablation(
        _give_up_at_once, "notifications", range(1), ("notifications for flaky",)
    ),
}
