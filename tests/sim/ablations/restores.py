"""Ablations of the safeguards that keep tasks away from a volume during a restore."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.copies import RETENTION_NS
from skep.domain.rows.objects import Volume
from skep.domain.rows.restores import Restore
from skep.manager.database.store.core.tables import View
from skep.manager.operations.restores import jobs
from skep.manager.operations.restores.core import retention, steps
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.restores import DELETED_FIRST
from tests.sim.scenarios.retention import LAST_COPY, NOT_RETAINED, STILL_LISTED, TOO_EARLY


def _never_retain(patch: pytest.MonkeyPatch) -> None:
    build_job = jobs.build_job
    patch.setattr(jobs, "build_job", lambda *args: replace(build_job(*args), retain=False))


def _expire_by_date(patch: pytest.MonkeyPatch) -> None:
    count_down = retention.count_down

    def by_date(view: View, volume: Volume, elapsed_ns: object, now_ns: int) -> Volume:
        due = (copy for copy in volume.ledger.retained if (copy.expires_at_ns or now_ns) < now_ns)
        return count_down(view, volume, {copy.id: RETENTION_NS for copy in due}, now_ns)

    patch.setattr(retention, "count_down", by_date)


async def _always_discard(*_: object) -> bool:
    return True


RESTORES = {
    "--no-retain deletes first only if that makes the restore fit": Ablation(
        lambda patch: patch.setattr(jobs, "_must_discard", _always_discard),
        "no-retain-restore",
        range(1),
        (DELETED_FIRST,),
    ),
    "a restore retains the data that it replaces": Ablation(
        _never_retain, "retention", range(1), (NOT_RETAINED,)
    ),
    "a wrong date does not expire a retained copy": Ablation(
        _expire_by_date, "retention", range(1), (TOO_EARLY,)
    ),
    "a retained copy does not expire while it may be the last copy": Ablation(
        lambda patch: patch.setattr(retention, "is_at_risk", lambda *_: False),
        "retention",
        range(1),
        (LAST_COPY,),
    ),
    "a retained copy is listed only while its node finds it": Ablation(
        lambda patch: patch.setattr(retention, "apply_listing", lambda volume, *_: volume),
        "retention",
        range(1),
        (STILL_LISTED,),
    ),
    "a restore replaces files only after their tasks have exited": Ablation(
        lambda patch: patch.setattr(steps, "_find_writer", lambda *_: ""),
        "restores",
        range(3),
        ("replaced under a running task",),
    ),
    "a failed restore keeps services stopped until the previous data is back": Ablation(
        lambda patch: patch.setattr(Restore, "has_displaced_data", False),
        "restores",
        range(3),
        ("started without complete data",),
    ),
}
