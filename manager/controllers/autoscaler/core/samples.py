"""Adds up a service's live metrics, and determines whether any part of its load is unknown."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.base import SECOND_NS
from skep.domain.checks.autoscale import cpu_target
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState
from skep.explain.text import join_names
from skep.manager.cluster.livemetrics.core.readings import Reading
from skep.manager.controllers.autoscaler.core.recommender import PERIOD_S, Metric, Sample
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.orchestrator.core.slots import is_running

NO_READY_TASK = "no task is ready"
_NAMES_LIMIT = 3


def read_samples(view: View, service: Service, reading: Reading, now_ns: int) -> list[Sample]:
    """Return the samples for a service's CPU and request targets."""
    policy, samples = service.spec.autoscale, []
    assert policy is not None, service.id
    tasks = list(view.tasks_of_service(service.id, include_extra=True))
    if (target := cpu_target(service.spec)) is not None:
        since_ns = now_ns - int(PERIOD_S * SECOND_NS)
        cpu = _read_cpu(view, tasks, reading, target, since_ns - policy.warmup_ns)
        is_partial = any(_may_have_left(task, since_ns) for task in tasks)
        samples.append(cpu._replace(is_complete=False) if is_partial else cpu)
    if (target := policy.requests_per_second) is not None:
        problem = _find_router_problem(view, reading)
        problem = problem or ("" if any(map(is_running, tasks)) else NO_READY_TASK)
        rate = reading.requests_per_s or 0.0
        samples.append(Sample(Metric.REQUESTS, rate, target, not problem, problem))
    return samples


def sum_cpu(warm: Sequence[float], warming: Iterable[float]) -> float:
    """Return the CPU usage that is due to load, given the usage of each ready task.

    A task that is warming up counts no more than the average warm task. Ignoring it would hide its
    share of the load just after a scale-up.
    """
    average = sum(warm) / max(len(warm), 1)
    return sum(warm) + sum(min(cpus, average) for cpus in warming)


def _may_have_left(task: Task, since_ns: int) -> bool:
    """Return whether a task that no longer serves may have had a part of the load since then."""
    has_served = task.healthy_at_ns is not None and task.desired_state is not DesiredState.REMOVE
    return has_served and not is_running(task) and task.updated_at_ns > since_ns


def _read_cpu(
    view: View, tasks: Sequence[Task], reading: Reading, target: float, warm_at_ns: int
) -> Sample:
    measured = [task for task in tasks if is_running(task) and task.id in reading.cpus]
    warm: list[float] = []
    warming: list[float] = []
    for task in measured:
        (warm if (task.healthy_at_ns or 0) <= warm_at_ns else warming).append(reading.cpus[task.id])
    # A slot can have several serving tasks, as in a canary release.
    missing = (t for t in tasks if t.is_wanted and t.is_available and t.id not in reading.cpus)
    ids, slots = {task.id for task in missing}, {task.slot for task in measured}
    # A lost task may still be working, so its slot is unknown until a replacement reports.
    unknown = [
        task
        for task in tasks
        if task.node_id is not None
        and (task.id in ids or not (task.is_terminal or task.slot in slots))
        and task.desired_state is not DesiredState.REMOVE
    ]
    silent = {
        node_name(view, task.node_id)
        for task in unknown
        if task.node_id is not None and (task.lost_at_ns is not None or is_running(task))
    }
    if silent:
        problem = f"no data from node {_join(silent)}"
    elif unknown:
        problem = f"waiting for {_join({task.name for task in unknown})} to become ready"
    else:
        problem = "" if measured else NO_READY_TASK
    return Sample(Metric.CPU, sum_cpu(warm, warming), target, bool(warm) and not problem, problem)


def _find_router_problem(view: View, reading: Reading) -> str:
    # A router keeps serving requests while its node is marked as down.
    if names := {node_name(view, node_id) for node_id in reading.missing_routers}:
        return f"no data from the ingress router on node {_join(names)}"
    return "" if reading.request_rates else "no ingress router is running"


def _join(names: set[str]) -> str:
    return join_names(sorted(names), _NAMES_LIMIT)
