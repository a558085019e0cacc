"""Operations on jobs, which are services that run to completion."""

from __future__ import annotations

from skep.client.calls import Caller, ResourceClient
from skep.client.errors import NotConverged, NotFound
from skep.client.objects import Services
from skep.domain.messages.control import PauseJobRequest, RunJobRequest, RunJobResponse, ServiceView
from skep.domain.rows.objects import Service
from skep.domain.spec.jobs import JobStatus, Run

POLL_INTERVAL_S = 0.2


class Jobs(ResourceClient):
    """Operations on jobs, their runs, and their schedules."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self._services = Services(caller)

    async def list(
        self, *, stack: str | None = None, allow_stale: bool = False
    ) -> tuple[ServiceView, ...]:
        """List jobs.

        Args:
            stack: If set, list only the jobs of this stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The jobs, sorted by name. The runs of each job are in `service.job`.

        Raises:
            NotFound: The stack does not exist.
        """
        views = await self._services.list(stack=stack, allow_stale=allow_stale)
        return tuple(view for view in views if view.service.spec.mode.is_job)

    async def start(self, ref: str) -> RunJobResponse:
        """Run a job now, regardless of its schedule.

        Args:
            ref: Name, ID, or unique ID prefix of the job.

        Returns:
            The job's ID and name, and the number of the new run.

        Raises:
            NotFound: The job does not exist.
            FailedPrecondition: The service is not a job, is being removed, forbids manual runs, or
                has an active run that must not overlap with another.

        Example:
            started = await cluster.jobs.start("migrate")
            run = await cluster.jobs.wait("migrate", started.run, timeout_s=600)
            print(run.state, run.exit_code)
        """
        request = RunJobRequest(request_id=self._caller.ids.new_id(), ref=ref)
        return await self._caller.call("RunJob", request, RunJobResponse)

    async def cancel(self, ref: str, run: int) -> None:
        """Stop a run of a job, without waiting for its tasks. A finished run is unaffected.

        Args:
            ref: Name, ID, or unique ID prefix of the job.
            run: Number of the run.

        Raises:
            NotFound: The job does not exist.
            FailedPrecondition: The service is not a job, or is being removed.
            ValueError: `run` is not positive.
        """
        if run < 1:
            raise ValueError(f"run must be at least 1, got {run}")
        request = RunJobRequest(request_id=self._caller.ids.new_id(), ref=ref, cancel=run)
        await self._caller.call("RunJob", request, RunJobResponse)

    async def wait(self, ref: str, run: int, *, timeout_s: float | None = None) -> Run:
        """Wait for a run of a job to finish, whether it succeeds or fails.

        Args:
            ref: Name, ID, or unique ID prefix of the job.
            run: Number of the run.
            timeout_s: How long to wait. By default, there is no limit.

        Returns:
            The finished run, with its `state`, `completed` count and `exit_code`.

        Raises:
            NotFound: The job or the run does not exist, or the run is no longer retained.
            NotConverged: The run did not finish within `timeout_s`.
        """
        deadline = None if timeout_s is None else self._caller.clock.now() + timeout_s
        while True:
            service = (await self._services.get(ref)).service
            runs = (service.job or JobStatus()).runs
            job_run = next((candidate for candidate in runs if candidate.number == run), None)
            if job_run is None:
                raise NotFound(
                    f"run {run} of job {service.name!r} not found; it may no longer be retained"
                )
            if not job_run.is_active:
                return job_run
            if deadline is not None and self._caller.clock.now() >= deadline:
                raise NotConverged(
                    f"run {run} of {service.name} did not finish within {timeout_s:g} s"
                )
            await self._caller.clock.sleep(POLL_INTERVAL_S)

    async def pause(self, ref: str) -> Service:
        """Pause a job's schedule. Active runs continue.

        Args:
            ref: Name, ID, or unique ID prefix of the job.

        Returns:
            The updated job.

        Raises:
            NotFound: The job does not exist.
            FailedPrecondition: The service is not a scheduled job, or is being removed.
        """
        return await self._set_paused(ref, paused=True)

    async def resume(self, ref: str) -> Service:
        """Resume a job's schedule from the next scheduled time.

        Args:
            ref: Name, ID, or unique ID prefix of the job.

        Returns:
            The updated job.

        Raises:
            NotFound: The job does not exist.
            FailedPrecondition: The service is not a scheduled job, or is being removed.
        """
        return await self._set_paused(ref, paused=False)

    async def _set_paused(self, ref: str, *, paused: bool) -> Service:
        request = PauseJobRequest(request_id=self._caller.ids.new_id(), ref=ref, pause=paused)
        return await self._caller.call("PauseJob", request, Service)
