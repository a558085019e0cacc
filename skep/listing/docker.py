"""Converts Skep objects to Docker's object formats.

Both the Docker Engine API and `skep ... inspect --format` build their objects from these
functions. The API adds the fields that require access to the store.
"""

from __future__ import annotations

import base64
import functools
import time
from collections.abc import Iterable, Mapping
from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import NetworkView, ServiceView
from skep.domain.messages.files import ConfigView, SecretView
from skep.domain.options.docker import service_to_docker
from skep.domain.options.ports import PORTS
from skep.domain.rows.objects import Config, Network, Object, Secret
from skep.domain.rows.updates import UpdateStatus
from skep.domain.spec.jobs import JobStatus
from skep.domain.spec.service import Port
from skep.domain.tasktext import reveal

ENCRYPTED_OPTION = "encrypted"
# Constant network fields specific to the Docker Engine API.
_API_ONLY_NETWORK_FIELDS = ("EnableIPv4", "ConfigFrom", "ConfigOnly", "Containers")


def timestamp(wall_ns: int) -> str:
    """Format a wall-clock time as RFC 3339 with nanoseconds, as Docker clients require."""
    seconds, nanoseconds = divmod(wall_ns, SECOND_NS)
    return f"{_format_seconds(seconds)}.{nanoseconds:09}Z"


@functools.lru_cache(1024)
def _format_seconds(seconds: int) -> str:
    """Format whole seconds. Cached, because many objects are written within the same second."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))


def metadata(row: Object | SecretView, *, index: int | None = None) -> dict[str, Any]:
    """Return the common metadata fields of a Swarm object. `index` overrides the row's version."""
    return {
        "ID": row.id,
        "Version": {"Index": row.version if index is None else index},
        "CreatedAt": timestamp(row.created_at_ns),
        "UpdatedAt": timestamp(row.updated_at_ns),
    }


def port_objects(ports: Iterable[Port]) -> list[dict[str, Any]]:
    """Return the `Ports` of an endpoint. `PublishedPort` is omitted until it is allocated."""
    objects = []
    for port in ports:
        fields: dict[str, Any] = {"Name": port.name} if port.name else {}
        fields |= {"Protocol": port.protocol.value, "TargetPort": port.target}
        if port.published is not None:
            fields["PublishedPort"] = port.published
        objects.append({**fields, "PublishMode": port.mode.value})
    return objects


def virtual_ip(network_id: str, address: str) -> dict[str, str]:
    """Return one entry of an endpoint's `VirtualIPs`."""
    return {"NetworkID": network_id, "Addr": address}


def task_counts(*, running: int, desired: int, completed: int) -> dict[str, int]:
    """Return the `ServiceStatus` of a service."""
    return {"RunningTasks": running, "DesiredTasks": desired, "CompletedTasks": completed}


def update_status(update: UpdateStatus, budget_wait: str) -> dict[str, Any]:
    """Return the `UpdateStatus` of a service. `CompletedAt` is omitted until the update ends."""
    status = {
        "State": update.state.value,
        "StartedAt": timestamp(update.started_at_ns),
        "Message": budget_wait
        if budget_wait and update.state.is_active
        else reveal(update.message),
    }
    if update.finished_at_ns is not None:
        status["CompletedAt"] = timestamp(update.finished_at_ns)
    return status


def job_status(job: JobStatus) -> dict[str, Any]:
    """Return the `JobStatus` of a job's latest run. A scheduled job may not have run yet."""
    if not job.runs:
        return {"JobIteration": {}}
    run = job.runs[-1]
    return {"JobIteration": {"Index": run.number}, "LastExecution": timestamp(run.started_at_ns)}


def network_summary(
    network: Network,
    *,
    driver: str,
    ranges: list[dict[str, str]],
    options: dict[str, str],
    labels: dict[str, str],
) -> dict[str, Any]:
    """Return a network as Docker lists it. `ranges` becomes `IPAM.Config`."""
    return {
        "Name": network.name,
        "Id": network.id,
        "Created": timestamp(network.created_at_ns),
        "Scope": "swarm",
        "Driver": driver,
        "EnableIPv4": True,
        "EnableIPv6": False,
        "IPAM": {"Driver": "default", "Options": None, "Config": ranges},
        "Internal": network.spec.is_internal,
        "Attachable": network.spec.is_attachable,
        "Ingress": network.is_ingress,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": {},
        "Options": options,
        "Labels": labels,
    }


def file_object(
    row: Config | Secret | SecretView, labels: Mapping[str, str], *, is_template: bool = False
) -> dict[str, Any]:
    """Return a config or a secret. Only a config includes its data."""
    spec: dict[str, Any] = {"Name": row.name, "Labels": labels}
    if is_template:
        spec["Templating"] = {"Name": "golang"}
    if isinstance(row, Config):
        spec["Data"] = base64.b64encode(row.spec.data).decode()
    return {**metadata(row), "Spec": spec}


def inspect_service(view: ServiceView) -> dict[str, Any]:
    """Return the fields available to `skep service inspect --format`."""
    service = view.service
    spec = service_to_docker(service.spec)
    fields = {
        **metadata(service),
        "Spec": spec,
        "Endpoint": {
            "Spec": spec["EndpointSpec"],
            "Ports": PORTS.to_docker(service.effective_ports),
            "VirtualIPs": [virtual_ip(vip.network_id, vip.address) for vip in service.vips],
        },
        "ServiceStatus": task_counts(
            running=view.running, desired=view.desired, completed=view.completed
        ),
    }
    if service.update is not None:
        status = update_status(service.update, service.budget_wait)
        # A template fails on a missing field, so `CompletedAt` is always present.
        keys = ("State", "StartedAt", "CompletedAt", "Message")
        fields["UpdateStatus"] = {key: status.get(key) for key in keys}
    if service.job is not None and service.job.runs:
        fields["JobStatus"] = job_status(service.job)
    return fields


def inspect_network(view: NetworkView) -> dict[str, Any]:
    """Return the fields available to `skep network inspect --format`."""
    network = view.network
    spec = network.spec
    ranges: list[dict[str, str]] = [{"Subnet": subnet} for subnet in network.subnets]
    if ranges:
        ranges[0]["Gateway"] = network.gateway
    fields = network_summary(
        network,
        driver=spec.driver,
        ranges=ranges,
        options=dict(spec.options) | ({ENCRYPTED_OPTION: "true"} if spec.is_encrypted else {}),
        labels=dict(spec.labels),
    )
    for name in _API_ONLY_NETWORK_FIELDS:
        del fields[name]
    del fields["IPAM"]["Options"]
    # As in Docker's templates, `.ID` is an alias of `.Id`.
    return {"Name": network.name, "Id": network.id, "ID": network.id} | fields


def inspect_config(view: ConfigView) -> dict[str, Any]:
    """Return the fields available to `skep config inspect --format`."""
    return file_object(view.config, dict(view.config.spec.labels))


def inspect_secret(view: SecretView) -> dict[str, Any]:
    """Return the fields available to `skep secret inspect --format`."""
    return file_object(view, dict(view.labels))
