"""Builders for the rows that manager tests use."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId, ServiceId, TaskId, pairs, replace
from skep.domain.messages.paths import PROBE_ATTRIBUTE
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole, NodeState
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.pool import PROGRAM_ATTRIBUTE, REPORT_ATTRIBUTE, StorageReport, format_report
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, TaskSpec

GIB = 1 << 30


def service_spec(name: str = "web", **changes: Any) -> ServiceSpec:
    return ServiceSpec(name=name, task=TaskSpec(run=RunSpec(command=("serve",))), **changes)


def service(id_: str = "s1", name: str = "web", **changes: Any) -> Service:
    spec = changes.pop("spec", None) or service_spec(name)
    return Service(id=ServiceId(id_), name=name, spec=spec, **changes)


def task(
    id_: str = "t1",
    state: TaskState = TaskState.NEW,
    desired: DesiredState = DesiredState.RUNNING,
    **changes: Any,
) -> Task:
    row = Task(
        id=TaskId(id_),
        service_id=ServiceId("s1"),
        service_name="web",
        revision=1,
        slot=1,
        desired_state=desired,
        status=TaskStatus(state=state),
    )
    return replace(row, **changes)


def node(name: str = "n1", **changes: Any) -> Node:
    description = NodeDescription(
        hostname=name, cpu_nano=4_000_000_000, memory_bytes=4 * GIB, engines=("process",)
    )
    row = Node(
        id=NodeId(name),
        name=name,
        role=NodeRole.WORKER,
        description=description,
        state=NodeState.READY,
    )
    return replace(row, **changes)


def storage_node(name: str, report: StorageReport | None = None, **changes: Any) -> Node:
    """Return a node that has the storage daemon installed."""
    attributes = {PROGRAM_ATTRIBUTE: "glusterd"}
    if report is not None:
        attributes[REPORT_ATTRIBUTE] = format_report(report)
    row = node(name, **changes)
    description = replace(
        row.description, address=f"10.0.0.{name[1:]}", attributes=pairs(attributes)
    )
    return replace(row, description=description)


def docker_node(name: str, *, can_probe: bool = True, **changes: Any) -> Node:
    attributes = ((PROBE_ATTRIBUTE, "supported"),) if can_probe else ()
    description = replace(node(name).description, engines=(DOCKER,), attributes=attributes)
    return node(name, description=description, **changes)
