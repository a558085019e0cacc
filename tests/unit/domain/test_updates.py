"""Which services can't be updated start-first, and why."""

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
    """A service with a health check; fields of all its structs can be given."""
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


def mounted(**changes: Any) -> ServiceSpec:
    mount = {"kind": MountKind.VOLUME, "source": "data", "target": "/data", **changes}
    return web(mounts=(Mount(**mount),))


def contained(**changes: Any) -> ServiceSpec:
    return web(container=ContainerSpec(**changes))


@pytest.mark.parametrize(
    ("spec", "what"),
    [
        (mounted(), "the volume data"),
        (mounted(driver="shared", is_movable=True), "the volume data"),
        (mounted(kind=MountKind.BIND, source="/srv"), "write access to /srv"),
        (mounted(source="data-{{.Task.Slot}}"), "the volume data-{{.Task.Slot}}"),
        (web(ports=(Port(target=80, mode=PortMode.HOST),)), "a port published in host mode"),
        (web(stop_after_disconnect_ns=1), "must never run twice"),
        (mounted(source=""), "an anonymous volume at /data"),
        (contained(network_mode="host"), "host networking"),
        (contained(hostname="web"), "the hostname web"),
        (contained(devices=(Device(source="/dev/ttyUSB0"),)), "access to host devices"),
        (web(env=(("ID", "{{.Task.Slot}}"),)), "its slot number"),
        (web(health=None), "no health check"),
        (web(health=HealthCheck()), "no health check"),
        (web(health=HealthCheck(test=("NONE",))), "its health check disabled"),
    ],
)
def test_what_only_one_task_can_have_is_given_up_first(spec: ServiceSpec, what: str) -> None:
    found = find_obstacle(spec, (), ())
    assert found is not None
    assert what in found.what


@pytest.mark.parametrize(
    "spec",
    [
        web(),
        web(ports=(Port(target=80, published=80),)),
        mounted(is_read_only=True),
        mounted(kind=MountKind.BIND, source="/etc/site", is_read_only=True),
        mounted(kind=MountKind.TMPFS, source=""),
        replace(mounted(source=""), replicas=2),
        mounted(source="cache-{{.Task.ID}}"),
        contained(hostname="web-{{.Task.ID}}"),
    ],
)
def test_other_services_can_run_twice_for_a_moment(spec: ServiceSpec) -> None:
    assert find_obstacle(spec, (), ()) is None


def test_the_health_check_of_an_image_is_known_from_its_tasks() -> None:
    spec = web(health=None)
    assert find_obstacle(spec, [running(has_image_check=True)], ()) is None
    found, unknown = (
        find_obstacle(spec, [running(has_image_check=False)], ()),
        find_obstacle(spec, (), ()),
    )
    assert (found and found.remedy) == "add 'healthcheck'"
    assert (unknown and unknown.remedy) == "add 'healthcheck' unless its image has one"


def test_processes_that_write_to_files_of_their_node() -> None:
    spec = web(engine=PROCESS)
    old = running(written_file="/var/lib/db/main")
    found = find_obstacle(spec, [old, running(2)], ())
    assert found is not None
    assert found.what == "host files that it writes to, such as /var/lib/db/main"
    # The successor of an ended task has yet to open them.
    ended = running(written_file="/var/lib/db/main", state=TaskState.FAILED)
    assert find_obstacle(spec, [ended], ()) is not None
    assert find_obstacle(spec, [ended, running(2)], ()) is None
    assert find_obstacle(web(), [old], ()) is None
    # Nobody has looked at tasks without a health check.
    assert find_obstacle(spec, (), (), [web(engine=PROCESS, health=None)]) is not None


def test_processes_share_the_ports_of_a_node_in_the_relay_plane() -> None:
    everywhere = web(engine=PROCESS, args=("serve", "80"))
    own = web(engine=PROCESS, args=("serve", "{{.Task.Address}}:80"))
    assert find_obstacle(everywhere, (), [node("kernel")]) is None
    assert find_obstacle(everywhere, (), [node("relay")]) is not None
    assert find_obstacle(own, (), [node("relay")]) is None
    # It is the old task that has the port.
    assert find_obstacle(own, (), [node("relay")], [own, everywhere]) is not None
    assert find_obstacle(everywhere, (), [node("relay")], [own]) is None
