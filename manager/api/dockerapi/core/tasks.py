"""Tasks and their containers in Docker's format, based on the information available to managers."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import msgspec

from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.service import PROCESS
from skep.domain.tasktext import reveal
from skep.explain.checks import describe_unknown
from skep.explain.conditions import describe_status
from skep.listing.docker import metadata, port_objects, timestamp
from skep.manager.api.dockerapi.core.networks import (
    RELAY_PLANE,
    attached_network,
    plane_of,
    task_addresses,
)
from skep.manager.api.dockerapi.core.services import host_ports
from skep.manager.api.dockerapi.core.specs import as_json, docker_spec, spec_of_task
from skep.manager.database.store.core.tables import View

_STARTED = order(TaskState.STARTING)
_CONTAINER_DIGITS = 64


def task_object(view: View, task: Task) -> dict[str, Any]:
    """Return a task in Docker's format, with its revision's spec. `task_key` is its cache key."""
    result: dict[str, Any] = {
        **metadata(task),
        "Labels": {},
        "Spec": _spec(view, task),
        "ServiceID": task.service_id,
    }
    if task.pinned_node_id is None and task.slot:
        result["Slot"] = task.slot
    # Clients count a global job's nodes from its first tasks, which may still be pending.
    if node_id := task.node_id or task.pinned_node_id:
        result["NodeID"] = node_id
    result["Status"] = _status(view, task)
    result["DesiredState"] = desired_state(task)
    if attachments := _attachments(view, task):
        result["NetworksAttachments"] = attachments
    if task.run:
        result["JobIteration"] = {"Index": task.run}
    # Cluster (CSI) volumes. Swarm includes this field in every response.
    result["Volumes"] = None
    return result


def task_key(view: View, task: Task) -> Hashable:
    """Return the cache key for `task_object`.

    It covers the rows of the task, its service and its networks, and its node's data plane.
    """
    service = view.get(Service, task.service_id)
    networks = [view.get(Network, attachment.network_id) for attachment in task.attachments]
    return (
        task.version,
        0 if service is None else service.version,
        plane_of(view, task),
        *[0 if network is None else network.version for network in networks],
    )


def task_state(task: Task) -> str:
    """Return Docker's name for a task's state.

    A running task that is not healthy is reported as starting, because proxies send traffic to
    every running task. One of unknown health stays running, so that it is not cut off. A task
    on a lost node is reported as orphaned until the node returns.
    """
    state = task.status.state
    if task.lost_at_ns is not None and not task.is_terminal:
        return TaskState.ORPHANED.value
    if state is TaskState.RUNNING and not task.status.may_be_available:
        return TaskState.STARTING.value
    return state.value


def desired_state(task: Task) -> str:
    """Return Docker's name for a task's desired state, which is "complete" for jobs."""
    if task.run and task.desired_state is DesiredState.RUNNING:
        return TaskState.COMPLETE.value
    return task.desired_state.value


def container_id(task: Task) -> str:
    """Return the engine's ID for the task's container, or else `placeholder_id`."""
    return task.status.container_id.hex() or placeholder_id(task)


def placeholder_id(task: Task) -> str:
    """Return a container ID for a task that does not have a container.

    It is derived from the task ID but differs from it. `docker inspect` uses the first object type
    that matches an ID, so a task ID must resolve to the task.
    """
    return task.id.encode().hex().ljust(_CONTAINER_DIGITS, "0")


def container_labels(task: Task) -> dict[str, str]:
    """Return the labels that Swarm sets on a task's container."""
    return {
        "com.docker.swarm.node.id": task.node_id or "",
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.service.name": task.service_name,
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.id": task.id,
        "com.docker.swarm.task.name": task.full_name,
    }


def _spec(view: View, task: Task) -> msgspec.Raw:
    spec = spec_of_task(view, task)
    if spec is None:
        return as_json({"ContainerSpec": {"Image": PROCESS}})
    return docker_spec(view, spec).task


def _status(view: View, task: Task) -> dict[str, Any]:
    status = task.status
    is_lost = task.lost_at_ns is not None and not task.is_terminal
    result: dict[str, Any] = {
        "Timestamp": timestamp(task.lost_at_ns or status.since_ns or task.updated_at_ns),
        "State": task_state(task),
        "Message": "node is not responding" if is_lost else reveal(describe_status(status)),
    }
    if status.error:
        result["Err"] = reveal(status.error)
    elif reason := describe_unknown(status):
        result["Err"] = reveal("health unknown: " + reason)
    if task.node_id is not None and order(status.state) >= _STARTED:
        result["ContainerStatus"] = {
            "ContainerID": container_id(task),
            "PID": status.pid or 0,
            "ExitCode": status.exit_code or 0,
        }
    service = view.get(Service, task.service_id)
    ports = () if service is None or status.state is not TaskState.RUNNING else host_ports(service)
    result["PortStatus"] = {"Ports": port_objects(ports)} if ports else {}
    return result


def _attachments(view: View, task: Task) -> list[dict[str, Any]]:
    if not task.attachments:
        return []
    routable = plane_of(view, task) != RELAY_PLANE
    attachments = []
    for attachment in task.attachments:
        network = view.get(Network, attachment.network_id)
        if network is not None:
            addresses = task_addresses(task, network, routable=routable)
            attachments.append({"Network": attached_network(network), "Addresses": addresses})
    return attachments
