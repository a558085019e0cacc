"""Ablations of the grouping and the retrying of notifications."""

from __future__ import annotations

import pytest

from skep.manager.controllers.notifications.core import outbox
from skep.manager.controllers.notifications.core.workloads import Workloads
from tests.sim.ablations.ablation import Ablation


def _report_every_symptom(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Workloads, "_is_stranded", lambda *_: False)


def _give_up_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(outbox, "RETRY_PERIOD_NS", 10**9)


NOTIFICATIONS = {
    "a lost node is one notification": Ablation(
        _report_every_symptom, "notifications", range(1), ("unexpected notifications",)
    ),
    "notifications are retried": Ablation(
        _give_up_at_once, "notifications", range(1), ("notifications for flaky",)
    ),
}
