"""Begins runs of jobs: for a new spec, by hand, and by a schedule.

A run that gets nowhere must not keep a job from the run that would succeed: one that waits for a
node, or for its next attempt, ends when another one is to begin.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.jobs import JobStatus, Run, RunState

# How long a run waits for a lost node to return.
NODE_RETURN_LIMIT_NS = 600 * SECOND_NS


def begun(service: Service, now_ns: int, planned_ns: int | None = None) -> Service:
    """The job with one more run of its present spec. An exclusive one begins in its turn (see
    `skep.manager.orchestrator.core.concurrency`)."""
    job = service.job or JobStatus()
    run = replace(_newest(service, now_ns), planned_ns=planned_ns)
    return replace(service, job=replace(job, runs=(*job.runs, run)))


def _newest(service: Service, now_ns: int) -> Run:
    """The run that comes after all others."""
    job, is_exclusive = service.job or JobStatus(), service.spec.task.is_exclusive
    return Run(
        number=job.runs[-1].number + 1 if job.runs else 1,
        revision=service.task_revision,
        wanted=service.spec.replicas,
        started_ns=now_ns,
        is_exclusive=is_exclusive,
        is_waiting=is_exclusive or any(run.is_exclusive for run in job.active),
    )


def succeeded(service: Service, now_ns: int) -> Service:
    """The job with its next run of the present spec, which ends those before it. But an exclusive
    run is never ended while a task of it is at work: the next one waits, and is the only one that
    does, however often it was asked for."""
    job = service.job or JobStatus()
    waiting, newest = job.waiting, _newest(service, now_ns)
    if waiting is not None:
        newest = replace(newest, number=waiting.number, planned_ns=waiting.planned_ns)
        return with_run(service, replace(newest, is_waiting=True, message=waiting.message))
    return begun(service if newest.is_waiting else replaced(service, now_ns), now_ns)


def with_run(service: Service, run: Run) -> Service:
    """The job with a run in place of the one with its number."""
    job = service.job or JobStatus()
    runs = tuple(run if each.number == run.number else each for each in job.runs)
    return replace(service, job=replace(job, runs=runs))


def replaced(service: Service, now_ns: int) -> Service:
    """The job with its active runs ended, in favour of the next one."""
    job = service.job or JobStatus()
    number = job.runs[-1].number + 1 if job.runs else 1
    return ended(service, job.active, now_ns, f"run {number} has replaced it")


def ended(service: Service, ending: Iterable[Run], now_ns: int, why: str) -> Service:
    """The job with these runs ended in favour of another one."""
    job, numbers = service.job or JobStatus(), {run.number for run in ending}
    runs = tuple(
        replace(run, state=RunState.REPLACED, ended_ns=now_ns, message=why)
        if run.number in numbers
        else run
        for run in job.runs
    )
    return replace(service, job=replace(job, runs=runs))


def is_under_way(run: Run, tasks: Iterable[Task], now_ns: int) -> bool:
    """Whether a run with these tasks gets on. It doesn't if all that it still needs wait for a
    node, or for their next attempt."""
    live = _live(tasks, now_ns)
    return not live or any(
        _is_started(run, task, now_ns) or _gets_ready(run, task, now_ns) for task in live
    )


def is_running(run: Run, tasks: Sequence[Task], now_ns: int) -> bool:
    """Whether a run with these tasks has work that would be lost if it ended now: a task is
    running, or some have completed and the next ones are getting ready."""
    live = _live(tasks, now_ns)
    if not live:
        return bool(tasks)
    started = [task for task in live if _is_started(run, task, now_ns)]
    # Tasks of exclusive runs are prepared first. Once one may start, it may be running before its
    # worker has reported that.
    if any(run.is_exclusive or task.is_at_work for task in started):
        return True
    has_completed = any(task.status.state is TaskState.COMPLETE for task in tasks)
    return has_completed and bool(started or any(_gets_ready(run, task, now_ns) for task in live))


def _live(tasks: Iterable[Task], now_ns: int) -> list[Task]:
    """The tasks that haven't ended. One that failed during its restart delay is replaced after
    it."""
    return [
        task
        for task in tasks
        if task.is_wanted and (not task.is_terminal or (task.start_at_ns or 0) > now_ns)
    ]


def _is_started(run: Run, task: Task, now_ns: int) -> bool:
    # The end of exclusive tasks is known, however long their node is lost.
    if (
        not run.is_exclusive
        and task.lost_ns is not None
        and now_ns >= task.lost_ns + NODE_RETURN_LIMIT_NS
    ):
        return False
    return task.desired_state is DesiredState.RUNNING and task.node_id is not None


def _gets_ready(run: Run, task: Task, now_ns: int) -> bool:
    """Whether a task of an exclusive run is being prepared, and not for a later attempt."""
    return run.is_exclusive and task.node_id is not None and (task.start_at_ns or 0) <= now_ns


def with_newest_spec(service: Service, tasks: Mapping[int, Sequence[Task]], now_ns: int) -> Service:
    """The job without runs of earlier specs in which nothing runs. If it is scheduled, a run of its
    newest spec takes their place: a repaired job must not wait for what it repairs. Other jobs get
    a new run with each spec, unless a rollback restored it. `tasks` are those of each run."""
    job = service.job or JobStatus()
    outdated = [
        run
        for run in job.active
        if run.revision != service.task_revision
        and not is_running(run, tasks.get(run.number, ()), now_ns)
    ]
    if not outdated:
        return service
    service = ended(service, outdated, now_ns, "the job has a new spec, and no task was running")
    is_followed = service.job is not None and service.job.waiting is not None
    if job.is_paused or service.spec.schedule is None or is_followed:
        return service
    return begun(service, now_ns, outdated[-1].planned_ns)


def retried(service: Service, now_ns: int, tasks: Iterable[Task] = ()) -> Service | None:
    """The job with another run of its unchanged spec, if the newest one has failed or was ended by
    another. None if there is nothing to do; a schedule decides by itself. `tasks` are those that
    the job has."""
    last = service.newest_run
    if last is None or last.state not in (RunState.FAILED, RunState.REPLACED):
        return None
    if service.spec.schedule is not None or service.is_removing:
        return None
    return with_new_spec(service, service, now_ns, tasks)


def with_new_spec(
    old: Service | None,
    new: Service,
    now_ns: int,
    tasks: Iterable[Task] = (),
    *,
    begins_run: bool = True,
) -> Service:
    """The service with the run that its new spec begins; `tasks` are those that it has. As in
    Swarm, each new spec runs a job again, but work under way is kept if its tasks stay the same. A
    scheduled job waits for its time, unless its tasks are to be replaced by force.

    Without `begins_run`, running tasks of the spec before may end, and aren't tried again."""
    if not new.spec.mode.is_job:
        return new
    # A job's tasks are never replaced by others while they run.
    new = replace(new, update=None, job=new.job or JobStatus())
    before = None if old is None else old.spec
    if new.spec.schedule is None:
        continued = _continued(new, tasks, now_ns)
        if continued is not None or not begins_run:
            return continued or new
        return succeeded(new, now_ns)
    assert new.job is not None
    if before is None or before.schedule != new.spec.schedule:
        new = replace(new, job=replace(new.job, next_ns=None))
    is_forced = before is not None and before.task.force_update != new.spec.task.force_update
    if is_forced and begins_run:
        new = succeeded(new, now_ns)
    return new


def _continued(new: Service, tasks: Iterable[Task], now_ns: int) -> Service | None:
    """The job with its newest run continued by the new spec; None if that must begin another. A run
    that waits for it with a spec in between is no longer needed."""
    job = new.job or JobStatus()
    waiting = job.waiting
    is_right = waiting is not None and waiting.revision == new.task_revision
    if waiting is not None and is_right:
        new = with_run(new, replace(waiting, wanted=new.spec.replicas))
    last = next((run for run in reversed(job.active) if not run.is_waiting), None)
    if last is not None and last.revision == new.task_revision:
        own = [task for task in tasks if task.run == last.number]
        if is_running(last, own, now_ns):
            if waiting is not None and not is_right:
                why = f"run {last.number} has the same spec, and continues"
                new = ended(new, [waiting], now_ns, why)
            return with_run(new, replace(last, wanted=new.spec.replicas))
    return new if is_right else None
