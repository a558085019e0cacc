"""Which tasks are worth a preflight container."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.states import DesiredState
from skep.domain.spec.storage import Mount, MountKind
from skep.worker.engine.docker.adapters.preflight import may_replace_task
from tests.unit.worker.fakes import assignment

DATA = Mount(kind=MountKind.VOLUME, source="data", target="/data")


@pytest.mark.parametrize(
    ("run", "mounts", "expected"), [(0, (), True), (1, (), False), (1, (DATA,), True)]
)
def test_waiting_job_replaces_no_task_unless_it_has_storage(
    run: int, mounts: tuple[Mount, ...], expected: bool
) -> None:
    waiting = assignment(desired=DesiredState.READY)
    task_spec = replace(waiting.spec.task, run=replace(waiting.spec.task.run, mounts=mounts))
    spec, task = replace(waiting.spec, task=task_spec), replace(waiting.task, run=run)
    assert may_replace_task(replace(waiting, spec=spec, task=task)) is expected
