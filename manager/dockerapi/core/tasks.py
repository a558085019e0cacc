"""Tasks as Docker shows them, and their containers as far as managers know them."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import msgspec

from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.service import PROCESS
from skep.listing.docker import metadata, port_objects, timestamp
from skep.manager.dockerapi.core.networks import (
    RELAY_PLANE,
    attached_network,
    plane_of,
    task_addresses,
)
from skep.manager.dockerapi.core.services import host_ports
from skep.manager.dockerapi.core.specs import as_json, docker_spec, image_id, spec_of_task
from skep.manager.store.core.tables import View

_STARTED = order(TaskState.STARTING)
_CONTAINER_DIGITS = 64
_NEVER = "0001-01-01T00:00:00Z"


def task_object(view: View, task: Task) -> dict[str, Any]:
    """A task as Docker shows it, with the spec of the revision that it runs. It depends on what
    `task_key` gives."""
    found: dict[str, Any] = {
        **metadata(task),
        "Labels": {},
        "Spec": _spec(view, task),
        "ServiceID": task.service_id,
    }
    if task.pinned_node_id is None and task.slot:
        found["Slot"] = task.slot
    # Clients count the nodes of a global job by its first tasks, which may still wait.
    if node_id := task.node_id or task.pinned_node_id:
        found["NodeID"] = node_id
    found["Status"] = _status(view, task)
    found["DesiredState"] = desired_state(task)
    if attachments := _attachments(view, task):
        found["NetworksAttachments"] = attachments
    if task.run:
        found["JobIteration"] = {"Index": task.run}
    # Of plugins that serve a whole cluster, as in all answers of a Swarm.
    found["Volumes"] = None
    return found


def task_key(view: View, task: Task) -> Hashable:
    """Everything that `task_object` depends on: the rows of the task, its service and its networks,
    and the data plane of its node."""
    service = view.get(Service, task.service_id)
    networks = [view.get(Network, each.network_id) for each in task.attachments]
    return (
        task.version,
        0 if service is None else service.version,
        plane_of(view, task),
        *[0 if network is None else network.version for network in networks],
    )


def task_state(task: Task) -> str:
    """A task's state as Docker names it. One that isn't healthy is starting: proxies send requests
    to every running task. One whose node is lost is orphaned until that node is back."""
    state = task.status.state
    if task.lost_ns is not None and not task.is_terminal:
        return TaskState.ORPHANED.value
    if state is TaskState.RUNNING and not task.status.is_healthy:
        return TaskState.STARTING.value
    return state.value


def desired_state(task: Task) -> str:
    """The desired state of a task, as Docker names it: tasks of jobs are to complete."""
    if task.run and task.desired_state is DesiredState.RUNNING:
        return TaskState.COMPLETE.value
    return task.desired_state.value


def container_id(task: Task) -> str:
    """The id that the engine has given a task's container, or else `invented_id`."""
    return task.status.container_id.hex() or invented_id(task)


def invented_id(task: Task) -> str:
    """The id of a task that has no container, or none yet. It is made of the task's: `docker
    inspect` takes whatever has the id first, and must find a task by its own."""
    return task.id.encode().hex().ljust(_CONTAINER_DIGITS, "0")


def container_labels(task: Task) -> dict[str, str]:
    """The labels that Swarm gives a task's container."""
    return {
        "com.docker.swarm.node.id": task.node_id or "",
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.service.name": task.service_name,
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.id": task.id,
        "com.docker.swarm.task.name": task.full_name,
    }


def container_object(view: View, task: Task) -> dict[str, Any]:
    """A task in the form of a container, for clients that run programs in it or read its output."""
    container: dict[str, Any] = msgspec.json.decode(_spec(view, task))["ContainerSpec"]
    is_running = task.status.state is TaskState.RUNNING
    labels = {**container.get("Labels", {}), **container_labels(task)}
    return {
        "Id": container_id(task),
        "Name": f"/{task.full_name}",
        "Created": timestamp(task.created_ns),
        "Image": image_id(container["Image"]),
        "State": {
            "Status": "running" if is_running else "exited" if task.is_terminal else "created",
            "Running": is_running,
            "Paused": False,
            "Restarting": False,
            "Pid": task.status.pid or 0,
            "ExitCode": task.status.exit_code or 0,
            "Error": task.status.error,
            "StartedAt": timestamp(task.status.since_ns) if is_running else _NEVER,
            "FinishedAt": timestamp(task.status.since_ns) if task.is_terminal else _NEVER,
        },
        "Config": {
            "Image": container["Image"],
            "Tty": container.get("TTY", False),
            "OpenStdin": container.get("OpenStdin", False),
            "Env": container.get("Env", []),
            "Entrypoint": container.get("Command", []),
            "Cmd": container.get("Args", []),
            "Labels": labels,
        },
        "HostConfig": {"LogConfig": {"Type": "json-file", "Config": {}}},
        "NetworkSettings": {"Networks": _endpoints(view, task)},
        "Mounts": [],
    }


def _endpoints(view: View, task: Task) -> dict[str, Any]:
    """A task's networks by their names, with its address where it has one of its own there."""
    is_own = plane_of(view, task) != RELAY_PLANE
    found = {}
    for each in task.attachments:
        network = view.get(Network, each.network_id)
        if network is not None:
            addresses = task_addresses(task, network, is_own=True) if is_own else []
            address, _, prefix = addresses[0].partition("/") if addresses else ("", "", "0")
            found[network.name] = {
                "NetworkID": network.id,
                "IPAddress": address,
                "IPPrefixLen": int(prefix),
            }
    return found


def _spec(view: View, task: Task) -> msgspec.Raw:
    spec = spec_of_task(view, task)
    if spec is None:
        return as_json({"ContainerSpec": {"Image": PROCESS}})
    return docker_spec(view, spec).task


def _status(view: View, task: Task) -> dict[str, Any]:
    status = task.status
    is_lost = task.lost_ns is not None and not task.is_terminal
    found: dict[str, Any] = {
        "Timestamp": timestamp(task.lost_ns or status.since_ns or task.updated_ns),
        "State": task_state(task),
        "Message": "the node doesn't answer" if is_lost else status.message,
    }
    if status.error:
        found["Err"] = status.error
    if task.node_id is not None and order(status.state) >= _STARTED:
        found["ContainerStatus"] = {
            "ContainerID": container_id(task),
            "PID": status.pid or 0,
            "ExitCode": status.exit_code or 0,
        }
    service = view.get(Service, task.service_id)
    ports = () if service is None or status.state is not TaskState.RUNNING else host_ports(service)
    found["PortStatus"] = {"Ports": port_objects(ports)} if ports else {}
    return found


def _attachments(view: View, task: Task) -> list[dict[str, Any]]:
    if not task.attachments:
        return []
    is_own = plane_of(view, task) != RELAY_PLANE
    found = []
    for each in task.attachments:
        network = view.get(Network, each.network_id)
        if network is not None:
            addresses = task_addresses(task, network, is_own=is_own)
            found.append({"Network": attached_network(network), "Addresses": addresses})
    return found
