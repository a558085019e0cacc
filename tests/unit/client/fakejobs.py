"""Jobs of the control API in memory: their runs are over as soon as they begin."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from skep.domain.base import replace
from skep.domain.messages.control import PauseJobRequest, RunJobRequest, RunJobResponse, ServiceView
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import JobStatus, RunState
from skep.manager.resources.core.status import service_view
from skep.manager.services.runs import begun
from skep.manager.store.core.tables import Tables

START_NS = 1_000_000_000


class FakeJobs:
    """Each run ends with `exit_code`; None: it goes on. `begin` makes a run's only task."""

    def __init__(
        self,
        find: Callable[[str], Service],
        keep: Callable[[Service], Service],
        begin: Callable[[Service, int, TaskState], Task],
    ) -> None:
        self.exit_code: int | None = 0
        self._find, self._keep, self._begin = find, keep, begin

    def on_RunJob(self, q: RunJobRequest) -> RunJobResponse:  # noqa: N802
        job = self.run(self._find(q.ref))
        assert job.job is not None
        return RunJobResponse(service_id=job.id, name=job.name, run=job.job.runs[-1].number)

    def on_PauseJob(self, q: PauseJobRequest) -> Service:  # noqa: N802
        row = self._find(q.ref)
        return self._keep(replace(row, job=replace(row.job or JobStatus(), is_paused=q.is_paused)))

    def run(self, row: Service) -> Service:
        """One more run."""
        row = begun(row, START_NS)
        assert row.job is not None
        *before, run = row.job.runs
        run = replace(run, is_waiting=any(each.is_active for each in before))
        row = replace(row, job=replace(row.job, runs=(*before, run)))
        assert row.job is not None
        if self.exit_code is None:
            self._begin(row, run.number, TaskState.RUNNING)
            return self._keep(row)
        is_good = self.exit_code == 0
        self._begin(row, run.number, TaskState.COMPLETE if is_good else TaskState.FAILED)
        run = replace(
            run,
            state=RunState.COMPLETE if is_good else RunState.FAILED,
            completed=run.wanted if is_good else 0,
            exit_code=None if is_good else self.exit_code,
            message="" if is_good else f"slot 0 has failed: exit code {self.exit_code}",
            ended_ns=START_NS + 5_000_000_000,
        )
        return self._keep(replace(row, job=replace(row.job, runs=(*before, run))))


def view_of(row: Service, tasks: Iterable[Task]) -> ServiceView:
    """How far a job is, as managers say it."""
    tables = Tables()
    for task in tasks:
        tables.put(task)
    return service_view(tables, row)
