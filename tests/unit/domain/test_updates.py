"""Tests for detecting why a service cannot be updated start-first."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import NodeId, ServiceId, TaskId, replace
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import TaskState
from skep.domain.spec.container import ContainerSpec, Device
from skep.domain.spec.service import (
    DOCKER,
    PROCESS,
    HealthCheck,
    Port,
    PortMode,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.updates import find_obstacle

HEALTH = HealthCheck(test=("CMD", "probe"))


def web(**changes: Any) -> ServiceSpec:
    """Return a service spec with a health check, overriding fields of any nested struct."""
    ports = changes.pop("ports", ())
    task = {key: changes.pop(key) for key in TaskSpec.__struct_fields__ if key in changes}
    run = RunSpec(**{"image": "web", "health": HEALTH, **changes})
    return ServiceSpec(
        name="web", ports=ports, task=TaskSpec(run=run, **{"engine": DOCKER, **task})
    )


def node(plane: str) -> Node:
    description = NodeDescription(hostname="n", plane=plane)
    return Node(id=NodeId("n"), name="n", role=NodeRole.WORKER, description=description)


def running(revision: int = 1, **status: Any) -> Task:
    return Task(
        id=TaskId("t"),
        service_id=ServiceId("s"),
        service_name="web",
        revision=revision,
        slot=1,
        healthy_at_ns=revision,
        status=TaskStatus(**{"state": TaskState.RUNNING, **status}),
    )


def with_mount(**changes: Any) -> ServiceSpec:
    mount = {"kind": MountKind.VOLUME, "source": "data", "target": "/data", **changes}
    return web(mounts=(Mount(**mount),))


def with_container(**changes: Any) -> ServiceSpec:
    return web(container=ContainerSpec(**changes))


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        (with_mount(), "the volume data"),
        (with_mount(driver="shared", is_movable=True), "the volume data"),
        (with_mount(kind=MountKind.BIND, source="/srv"), "write access to /srv"),
        (with_mount(source="data-{{.Task.Slot}}"), "the volume data-{{.Task.Slot}}"),
        (web(ports=(Port(target=80, mode=PortMode.HOST),)), "a port published in host mode"),
        (web(stop_after_disconnect_ns=1), "must never run twice"),
        (with_mount(source=""), "an anonymous volume at /data"),
        (with_container(network_mode="host"), "host networking"),
        (with_container(hostname="web"), "the hostname web"),
        (with_container(devices=(Device(source="/dev/ttyUSB0"),)), "access to host devices"),
        (web(env=(("ID", "{{.Task.Slot}}"),)), "its slot number"),
        (web(health=None), "no health check"),
        (web(health=HealthCheck()), "no health check"),
        (web(health=HealthCheck(test=("NONE",))), "its health check disabled"),
    ],
)
def test_exclusive_resources_prevent_start_first(spec: ServiceSpec, expected: str) -> None:
    obstacle = find_obstacle(spec, (), ())
    assert obstacle is not None
    assert expected in obstacle.what


@pytest.mark.parametrize(
    "spec",
    [
        web(),
        web(ports=(Port(target=80, published=80),)),
        with_mount(is_read_only=True),
        with_mount(kind=MountKind.BIND, source="/etc/site", is_read_only=True),
        with_mount(kind=MountKind.TMPFS, source=""),
        replace(with_mount(source=""), replicas=2),
        with_mount(source="cache-{{.Task.ID}}"),
        with_container(hostname="web-{{.Task.ID}}"),
    ],
)
def test_services_without_exclusive_resources_allow_start_first(spec: ServiceSpec) -> None:
    assert find_obstacle(spec, (), ()) is None


def test_image_health_check_is_detected_from_tasks() -> None:
    spec = web(health=None)
    assert find_obstacle(spec, [running(has_image_check=True)], ()) is None
    without_check, unknown = (
        find_obstacle(spec, [running(has_image_check=False)], ()),
        find_obstacle(spec, (), ()),
    )
    assert (without_check and without_check.remedy) == "add 'healthcheck'"
    assert (unknown and unknown.remedy) == "add 'healthcheck' unless its image has one"


def test_process_that_writes_host_files_prevents_start_first() -> None:
    spec = web(engine=PROCESS)
    old = running(written_file="/var/lib/db/main")
    obstacle = find_obstacle(spec, [old, running(2)], ())
    assert obstacle is not None
    assert obstacle.what == "host files that it writes to, such as /var/lib/db/main"
    # The replacement of a failed task has not opened the files yet.
    failed = running(written_file="/var/lib/db/main", state=TaskState.FAILED)
    assert find_obstacle(spec, [failed], ()) is not None
    assert find_obstacle(spec, [failed, running(2)], ()) is None
    assert find_obstacle(web(), [old], ()) is None
    # Tasks without a health check have not been inspected.
    assert find_obstacle(spec, (), (), [web(engine=PROCESS, health=None)]) is not None


def test_processes_share_node_ports_in_relay_plane() -> None:
    wildcard = web(engine=PROCESS, args=("serve", "80"))
    task_address = web(engine=PROCESS, args=("serve", "{{.Task.Address}}:80"))
    assert find_obstacle(wildcard, (), [node("kernel")]) is None
    assert find_obstacle(wildcard, (), [node("relay")]) is not None
    assert find_obstacle(task_address, (), [node("relay")]) is None
    # Only the old spec matters, because the old task holds the port.
    assert find_obstacle(task_address, (), [node("relay")], [task_address, wildcard]) is not None
    assert find_obstacle(wildcard, (), [node("relay")], [task_address]) is None
