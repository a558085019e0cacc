"""Converts a task to a request of Docker's API that creates its container."""

from __future__ import annotations

import posixpath
from dataclasses import dataclass
from typing import Any

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.attach import AttachResponse
from skep.domain.messages.session import Assignment
from skep.domain.options.container import CONTAINER
from skep.domain.options.option import put, said
from skep.domain.options.templates import TemplateValues
from skep.domain.rows.objects import default_hostname
from skep.domain.signals import parse_signal
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import per_replica
from skep.domain.spec.service import LogPolicy, RunSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.errors import Rejected
from skep.worker.engine.core import causes
from skep.worker.engine.docker.core.daemonfile import RUNTIME
from skep.worker.engine.docker.core.image import ImageFacts, merged_health
from skep.worker.engine.docker.core.mounts import FileMount, mounts_of
from skep.worker.engine.docker.core.records import (
    CLUSTER_LABEL,
    NODE_LABEL,
    RECORD_FORMAT,
    RECORD_LABEL,
    TASK_LABEL,
    ContainerRecord,
    encode_record,
)

# Where a task of the kernel's data plane asks for names.
TASK_DNS = "127.0.0.11"
# So that names without a dot, which services have, are asked for as they are.
DNS_OPTIONS = ("ndots:0",)
# The tree of version 2: beside those of version 1, or alone.
CGROUP_ROOTS = ("/sys/fs/cgroup/unified/", "/sys/fs/cgroup/")
DEFAULT_STOP_SIGNAL = RunSpec().stop_signal
_BLOCK_LIMITS = {
    "device_read_bps": "BlkioDeviceReadBps",
    "device_read_iops": "BlkioDeviceReadIOps",
    "device_write_bps": "BlkioDeviceWriteBps",
    "device_write_iops": "BlkioDeviceWriteIOps",
    "weight_device": "BlkioWeightDevice",
}


@dataclass(frozen=True)
class Owner:
    """The node that containers belong to; others leave them alone."""

    node_id: str
    cluster_id: str


@dataclass(frozen=True)
class Creation:
    """All that a container is made of. `run` is the spec's with its templates resolved."""

    assignment: Assignment
    run: RunSpec
    image: ImageFacts
    joined: AttachResponse
    owner: Owner
    files: tuple[FileMount, ...] = ()
    values: TemplateValues | None = None


def cgroup_parent(cgroup: str) -> str:
    """Where a container's control groups must be so that what hangs at the one above `cgroup`, by
    which virtual addresses are its tasks', is for the container as well: in a folder beside it.
    runc has them at the same path in the trees of both versions."""
    for root in CGROUP_ROOTS:
        if cgroup.startswith(root):
            return "/" + posixpath.dirname(cgroup.removeprefix(root)) + "/containers"
    return ""


def container_name(assignment: Assignment) -> str:
    """The name that Docker Swarm would give the container: service, slot and id of the task."""
    return assignment.task.full_name


def stop_signal(asked: str, image_stop_signal: str) -> str:
    """The signal that stops a container: its service's, unless that is the default."""
    return image_stop_signal if asked in ("", DEFAULT_STOP_SIGNAL) else asked


def record_of(of: Creation) -> ContainerRecord:
    """The record by which the engine recognizes a container."""
    task = of.assignment.task
    image_stop_signal = of.image.stop_signal or DEFAULT_STOP_SIGNAL
    signal = stop_signal(of.run.stop_signal, image_stop_signal)
    for each in (signal, image_stop_signal):
        parse_signal(each, "spec.task.run.stop_signal")
    return ContainerRecord(
        format=RECORD_FORMAT,
        task_id=task.id,
        name=container_name(of.assignment),
        stop_signal=signal,
        image_stop_signal=image_stop_signal,
        stop_grace_ns=of.run.stop_grace_ns,
        health=merged_health(of.run.health, of.image.health),
        memory_bytes=of.assignment.spec.task.limits.memory_bytes,
        pids=of.assignment.spec.task.limits.pids,
        namespace=of.joined.namespace,
        cgroup_parent=cgroup_parent(of.joined.cgroup),
        steps=len(per_replica(of.run.pre_start)),
        values=of.values,
    )


def create_body(of: Creation, record: ContainerRecord) -> dict[str, Any]:
    """The body of POST /containers/create. Raises Rejected for what can't be a container here."""
    run, container = of.run, of.run.container
    if not (run.command or run.args or of.image.entrypoint or of.image.command):
        raise Rejected(
            f"image {run.image} {causes.NO_DEFAULT_COMMAND}, and the service sets none",
            field="spec.task.run.command",
        )
    body: dict[str, Any] = {
        "Image": of.image.reference,
        "Hostname": hostname_of(of) if _has_own_name(container) else "",
        "Domainname": "",
        "Env": [f"{name}={value}" for name, value in run.env],
        "Labels": _labels(of, record),
        "StopSignal": record.stop_signal,
        "StopTimeout": -(-record.stop_grace_ns // SECOND_NS),
        # Skep asks, so that a test counts in the same way whatever runs a task.
        "Healthcheck": {"Test": ["NONE"]},
        **_given(User=run.user, WorkingDir=run.working_dir),
        **_given(Entrypoint=list(run.command), Cmd=list(run.args)),
    }
    for option, value in said(container, CONTAINER):
        if option.engine:
            put(body, option.engine, option.type.to_docker(value))
    body["HostConfig"] = body.get("HostConfig", {}) | _host_config(of)
    return body


def hostname_of(of: Creation) -> str:
    """The hostname inside a container."""
    return of.run.container.hostname or default_hostname(of.assignment.task.id)


def _has_own_name(container: ContainerSpec) -> bool:
    is_nodes = "host" in (container.uts, container.network_mode)
    return bool(container.hostname) or not is_nodes


def _labels(of: Creation, record: ContainerRecord) -> dict[str, str]:
    task, stack = of.assignment.task, of.assignment.stack
    return {
        **dict(of.run.container.labels),
        **({STACK_LABEL: stack} if stack else {}),
        "com.docker.swarm.node.id": of.owner.node_id,
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.service.name": task.service_name,
        "com.docker.swarm.task": "",
        TASK_LABEL: task.id,
        "com.docker.swarm.task.name": record.name,
        NODE_LABEL: of.owner.node_id,
        CLUSTER_LABEL: of.owner.cluster_id,
        # Each listing has all labels.
        RECORD_LABEL: encode_record(replace(record, values=None)),
    }


def _host_config(of: Creation) -> dict[str, Any]:
    """The settings that depend on more than one option."""
    run, container, task = of.run, of.run.container, of.assignment.spec.task
    return {
        "RestartPolicy": {"Name": "no"},
        "LogConfig": _log_config(container, run.log),
        **_network(of),
        **_devices(container),
        **mounts_of(run.mounts, of.files),
        **_given(
            NanoCpus=task.limits.cpu_nano,
            Memory=task.limits.memory_bytes,
            PidsLimit=task.limits.pids,
            MemoryReservation=task.reservations.memory_bytes,
            SecurityOpt=list(container.security_opt),
            # Skep's own is passed to the runtime instead: dockerd would refuse it if systemd
            # manages control groups.
            CgroupParent="" if of.joined.cgroup else container.cgroup_parent,
        ),
    }


def _network(of: Creation) -> dict[str, Any]:
    container, joined = of.run.container, of.joined
    hosts = [_extra_host(text) for text in container.extra_hosts]
    if not joined.namespace:
        mode = container.network_mode or "bridge"
        return {"NetworkMode": mode, **_given(Runtime=container.runtime, ExtraHosts=hosts)}
    if container.runtime:
        raise Rejected(
            f"runtime '{container.runtime}' can't be had on Skep's networks, which need one of "
            "their own; use `network_mode: host` or `none` with it",
            field="spec.task.run.container.runtime",
        )
    own = [f"{hostname_of(of)}:{at.address}" for at in of.assignment.task.attachments[:1]]
    return {
        "NetworkMode": "none",
        "Runtime": RUNTIME,
        "Dns": [TASK_DNS, *container.dns],
        "DnsOptions": list(container.dns_options or DNS_OPTIONS),
        **_given(ExtraHosts=own + hosts),
    }


def _extra_host(text: str) -> str:
    # The compose specification has "name=address" as well, which the API doesn't know.
    name, mark, address = text.partition("=")
    return f"{name}:{address}" if mark and ":" not in name else text


def _devices(container: ContainerSpec) -> dict[str, Any]:
    devices = [
        {
            "PathOnHost": each.source,
            "PathInContainer": each.target or each.source,
            "CgroupPermissions": each.permissions,
        }
        for each in container.devices
        if each.source.startswith("/")
    ]
    requests: list[dict[str, Any]] = [
        {
            "Driver": each.driver,
            "Count": -1 if each.count is None and not each.device_ids else each.count or 0,
            "DeviceIDs": list(each.device_ids),
            "Capabilities": [list(each.capabilities)],
            "Options": dict(each.options),
        }
        for each in container.device_requests
    ]
    names = [each.source for each in container.devices if not each.source.startswith("/")]
    if names:
        requests.append({"Driver": "cdi", "DeviceIDs": names})
    limits: dict[str, list[dict[str, Any]]] = {}
    for limit in container.block_limits:
        amount = "Weight" if limit.kind == "weight_device" else "Rate"
        rows = limits.setdefault(_BLOCK_LIMITS[limit.kind], [])
        rows.append({"Path": limit.path, amount: limit.rate})
    return limits | _given(Devices=devices, DeviceRequests=requests)


def _log_config(container: ContainerSpec, log: LogPolicy) -> dict[str, Any]:
    options, driver = dict(container.log_options), container.log_driver or "json-file"
    if driver in ("json-file", "local"):
        # Without them, the first one has no limit.
        options = {"max-size": str(log.max_bytes), "max-file": str(log.max_files)} | options
    return {"Type": driver, "Config": options}


def _given(**values: Any) -> dict[str, Any]:
    """Leaves out None and empty values, but not zero."""
    return {name: value for name, value in values.items() if value not in (None, "", [])}
