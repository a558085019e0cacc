"""Specs of services that share namespaces, and what the simulated machines run of them."""

from __future__ import annotations

import asyncio
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.groups import find_groups
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import (
    DOCKER,
    HealthCheck,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.services.oneoffs import is_queue_watcher
from skep.manager.workloads.resources.core.status import service_view
from tests.sim.cluster.cluster import SimCluster
from tests.sim.environment.world import Violation
from tests.sim.scenarios import storms

HEALTH = HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS, timeout_ns=SECOND_NS, retries=2)
POLICY = UpdatePolicy(monitor_ns=SECOND_NS, healthy_deadline_ns=8 * SECOND_NS)


def build_member(name: str, *, network: str = "", pid: str = "", ipc: str = "") -> ServiceSpec:
    """Return a containerized service that joins the namespaces of the named services."""
    owners = {"network_mode": network, "pid": pid, "ipc": ipc}
    modes: dict[str, Any] = {key: f"service:{owner}" for key, owner in owners.items() if owner}
    run = RunSpec(
        image=name,
        command=(name,),
        health=HEALTH,
        stop_grace_ns=SECOND_NS,
        container=ContainerSpec(**{"ipc": "shareable", **modes}),
    )
    task = TaskSpec(run=run, engine=DOCKER, restart=RestartPolicy(delay_ns=0))
    return ServiceSpec(name=name, task=task, update=POLICY)


def list_unpaired(cluster: SimCluster, tables: Tables) -> list[str]:
    """Describe the dependents that do not run exactly once next to each process of an owner."""
    running = [row for p in cluster.list_running() if (row := tables.get(Task, p.task.id))]
    problems = []
    for group in find_groups(service.spec for service in tables.all(Service)):
        for owner in (task for task in running if task.service_name in group.owners):
            bound = [task.service_name for task in running if owner.id in task.owner_task_ids]
            if sorted(bound) != sorted(group.dependents_of(owner.service_name)):
                problems.append(f"{owner.full_name} runs with {bound}")
    return problems


def list_problems(cluster: SimCluster) -> list[str]:
    """Describe why the services and machines have not converged."""
    leader = cluster.leader()
    if leader is None:
        return ["no leader"]
    tables = leader.store.tables
    # The autoscaler reads the queue of a service without tasks in a run that never finishes.
    names = {service.name for service in tables.all(Service) if not is_queue_watcher(service)}
    problems = storms.describe_services(tables, names.__contains__) or storms.list_machine_problems(
        cluster, tables
    )
    tasks = (task for task in tables.all(Task) if not task.run)
    if not problems and any(task.is_wanted and task.is_terminal for task in tasks):
        return ["an exit has not been handled"]
    services = (service for service in tables.all(Service) if not service.spec.mode.is_job)
    desired = sum(service_view(tables, service).desired for service in services)
    running = sum(process.task.service_name in names for process in cluster.list_running())
    if not problems and running != desired:
        return [f"{running} processes run, expected {desired}"]
    return problems or list_unpaired(cluster, tables)


async def converge(cluster: SimCluster, within_s: float) -> None:
    """Wait until `list_problems` finds none. Raises Violation after the timeout."""
    deadline = cluster.world.now() + within_s
    while True:
        await asyncio.sleep(storms.POLL_INTERVAL_S)
        if not (problems := list_problems(cluster)):
            return
        if cluster.world.now() > deadline:
            raise Violation(f"not converged after {within_s} s: {'; '.join(problems[:8])}")
