"""Converts a task into a Docker container create request."""

from __future__ import annotations

import posixpath
from dataclasses import dataclass
from dataclasses import replace as replaced
from typing import Any

from skep.domain.base import SECOND_NS, replace
from skep.domain.groups import namespace_owners
from skep.domain.ingress import has_default_user
from skep.domain.messages.attach import AttachResponse
from skep.domain.messages.session import Assignment
from skep.domain.options.engine import container_to_engine
from skep.domain.options.templates import TemplateValues, expand_run
from skep.domain.own_names import find_own_names
from skep.domain.rows.objects import default_hostname
from skep.domain.rows.problems import ProblemCode
from skep.domain.signals import parse_signal
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.hooks import per_replica
from skep.domain.spec.service import DEFAULT_STOP_SIGNAL, RunSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.domain.storage import writable_storage_of
from skep.errors import Rejected
from skep.worker.engine.core.causes import TaskRejected, build_cause
from skep.worker.engine.core.listeners import TASK_DNS
from skep.worker.engine.core.log_origin import origin_of
from skep.worker.engine.core.oom import choose_oom_score_adj
from skep.worker.engine.docker.core.daemonfile import RUNTIME
from skep.worker.engine.docker.core.devices import DeviceSettings, apply_devices
from skep.worker.engine.docker.core.image import ImageInfo, merge_health_checks
from skep.worker.engine.docker.core.logconfig import LogDefaults, build_log_config
from skep.worker.engine.docker.core.mounts import FileMount, build_mount_config
from skep.worker.engine.docker.core.namespaces import (
    CONTAINER_PREFIX,
    NamespaceOwners,
    resolve_modes,
)
from skep.worker.engine.docker.core.records import (
    CLUSTER_LABEL,
    NODE_LABEL,
    RECORD_FORMAT,
    RECORD_LABEL,
    TASK_LABEL,
    ContainerRecord,
    encode_record,
)

# The DNS server of tasks on the kernel data plane.
# Makes the resolver try names without a dot, such as service names, as absolute names first.
DNS_OPTIONS = ("ndots:0",)
# Mount points of the cgroup v2 hierarchy in hybrid and unified mode.
CGROUP_ROOTS = ("/sys/fs/cgroup/unified/", "/sys/fs/cgroup/")


@dataclass(frozen=True)
class Owner:
    """The node that owns a container. Other nodes never modify the container."""

    node_id: str
    cluster_id: str


@dataclass(frozen=True)
class ContainerInputs:
    """Everything needed to create a container. `run` has its templates expanded."""

    assignment: Assignment
    run: RunSpec
    image: ImageInfo
    attached: AttachResponse
    owner: Owner
    files: tuple[FileMount, ...] = ()
    values: TemplateValues | None = None
    log_defaults: LogDefaults = LogDefaults()  # noqa: RUF009 (immutable)
    devices: DeviceSettings = DeviceSettings()  # noqa: RUF009 (immutable)
    joined: NamespaceOwners = NamespaceOwners()  # noqa: RUF009 (immutable)

    def in_isolation(self) -> ContainerInputs:
        """Return the inputs of a preflight container, which must not affect any owner."""
        return replaced(self, joined=NamespaceOwners())


def cgroup_parent(cgroup: str) -> str:
    """Return the parent cgroup for containers, which is a sibling of `cgroup`.

    The virtual IP programs are attached to the parent of `cgroup`, so they also apply to its
    siblings. runc uses the same path in the v1 and v2 hierarchies.
    """
    for root in CGROUP_ROOTS:
        if cgroup.startswith(root):
            return "/" + posixpath.dirname(cgroup.removeprefix(root)) + "/containers"
    return ""


def container_name(assignment: Assignment) -> str:
    """Return the container name, which consists of the service name, slot and task ID."""
    return assignment.task.full_name


def build_record(inputs: ContainerInputs) -> ContainerRecord:
    """Build the persistent record for a container."""
    task = inputs.assignment.task
    image_stop_signal = inputs.image.stop_signal or DEFAULT_STOP_SIGNAL
    signal = inputs.run.stop_signal or image_stop_signal
    for signal_name in (signal, image_stop_signal):
        parse_signal(signal_name, "spec.task.run.stop_signal")
    network = inputs.joined.network
    own_hostname = get_hostname(inputs) if _sets_hostname(inputs.run.container) else ""
    return ContainerRecord(
        format=RECORD_FORMAT,
        task_id=task.id,
        name=container_name(inputs.assignment),
        log_origin=origin_of(inputs.assignment),
        stop_signal=signal,
        image_stop_signal=image_stop_signal,
        stop_grace_ns=inputs.run.stop_grace_ns,
        health=merge_health_checks(inputs.run.health, inputs.image.health),
        memory_bytes=inputs.assignment.spec.task.limits.memory_bytes,
        pids=inputs.assignment.spec.task.limits.pids,
        namespace=network.namespace if network else inputs.attached.namespace,
        cgroup_parent=network.cgroup_parent if network else cgroup_parent(inputs.attached.cgroup),
        steps=len(per_replica(inputs.run.pre_start)),
        values=inputs.values,
        has_ambient_capabilities=(
            has_default_user(inputs.assignment.spec) and inputs.run.container.runtime == RUNTIME
        ),
        has_custom_runtime=inputs.run.container.runtime not in ("", RUNTIME),
        storage=_list_storage(inputs),
        owner_task_ids=task.owner_task_ids,
        network_owner_id=network.task_id if network else None,
        hostname=network.hostname if network else own_hostname,
        is_isolated=bool(namespace_owners(inputs.run.container)) and not task.owner_task_ids,
        devices=task.devices,
    )


def _list_storage(inputs: ContainerInputs) -> tuple[str, ...]:
    # `inputs.run` has the engine's version of each mount, which may have another source.
    spec = inputs.assignment.spec
    if inputs.values is not None and spec.task.run.mounts:
        run = expand_run(RunSpec(mounts=spec.task.run.mounts), inputs.values)
        spec = replace(spec, task=replace(spec.task, run=run))
    return tuple(storage.name for storage in writable_storage_of(spec) if storage.name)


def create_body(inputs: ContainerInputs, record: ContainerRecord) -> dict[str, Any]:
    """Build the body of POST /containers/create. Raises Rejected if the spec cannot run here."""
    container = resolve_modes(inputs.run.container, inputs.joined)
    run = replace(inputs.run, container=container)
    inputs = replaced(inputs, run=run)
    if not (run.command or run.args or inputs.image.entrypoint or inputs.image.command):
        raise TaskRejected(
            f"image {run.image} has no default command, and the service does not specify one",
            build_cause(ProblemCode.NO_IMAGE_EXECUTABLE),
            field="spec.task.run.command",
        )
    body: dict[str, Any] = {
        "Image": inputs.image.reference,
        "Hostname": get_hostname(inputs) if _sets_hostname(container) else "",
        "Domainname": "",
        "Env": [f"{name}={value}" for name, value in run.env],
        "Labels": task_labels(inputs, record),
        # Only the engine uses this. When it shuts down, it signals an owner without waiting for
        # its dependents.
        "StopSignal": record.stop_signal if inputs.joined.network is None else "SIGKILL",
        "StopTimeout": -(-record.stop_grace_ns // SECOND_NS),
        # Skep runs health checks itself, so that they behave the same on every engine.
        "Healthcheck": {"Test": ["NONE"]},
        **_omit_empty(User=run.user, WorkingDir=run.working_dir),
        **_omit_empty(Entrypoint=list(run.command), Cmd=list(run.args)),
    }
    body |= container_to_engine(container)
    if container.is_stdin_open and inputs.assignment.task.origin is not None:
        # Otherwise the engine keeps stdin open after the client's input has ended.
        body["StdinOnce"] = True
    body["HostConfig"] = body.get("HostConfig", {}) | _host_config(inputs)
    apply_devices(body, container, inputs.assignment.task.devices, inputs.devices, inputs.image.env)
    return body


def get_hostname(inputs: ContainerInputs) -> str:
    """Return the container's hostname."""
    return inputs.run.container.hostname or default_hostname(inputs.assignment.task.id)


def _sets_hostname(container: ContainerSpec) -> bool:
    uses_host_name = "host" in (container.uts, container.network_mode)
    has_owner = container.network_mode.startswith(CONTAINER_PREFIX)
    return bool(container.hostname) or not (uses_host_name or has_owner)


def task_labels(inputs: ContainerInputs, record: ContainerRecord) -> dict[str, str]:
    """Return the labels of a task's containers."""
    task, stack = inputs.assignment.task, inputs.assignment.stack
    return {
        **dict(inputs.run.container.labels),
        **({STACK_LABEL: stack} if stack else {}),
        "com.docker.swarm.node.id": inputs.owner.node_id,
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.service.name": task.service_name,
        "com.docker.swarm.task": "",
        TASK_LABEL: task.id,
        "com.docker.swarm.task.name": record.name,
        NODE_LABEL: inputs.owner.node_id,
        CLUSTER_LABEL: inputs.owner.cluster_id,
        # Omit template values, because every container listing includes all labels.
        RECORD_LABEL: encode_record(replace(record, values=None)),
    }


def _host_config(inputs: ContainerInputs) -> dict[str, Any]:
    """Return the HostConfig settings that depend on more than one spec option."""
    run, container, task = inputs.run, inputs.run.container, inputs.assignment.spec.task
    network = inputs.joined.network
    has_cgroup = inputs.attached.cgroup or (network is not None and network.cgroup_parent)
    return {
        "RestartPolicy": {"Name": "no"},
        "LogConfig": build_log_config(run, inputs.log_defaults),
        **_network(inputs),
        **build_mount_config(run.mounts, inputs.files),
        **_omit_empty(
            NanoCpus=task.limits.cpu_nano,
            Memory=task.limits.memory_bytes,
            OomScoreAdj=choose_oom_score_adj(inputs.assignment),
            PidsLimit=task.limits.pids,
            MemoryReservation=task.reservations.memory_bytes,
            SecurityOpt=list(container.security_opt),
            # Skep's parent cgroup is passed to the runtime instead, because dockerd rejects it when
            # using the systemd cgroup driver.
            CgroupParent="" if has_cgroup else container.cgroup_parent,
        ),
    }


def _network(inputs: ContainerInputs) -> dict[str, Any]:
    container, attached = inputs.run.container, inputs.attached
    hosts = [_extra_host(text) for text in container.extra_hosts]
    network = inputs.joined.network
    if not (network.namespace if network else attached.namespace):
        mode = container.network_mode or "bridge"
        return {"NetworkMode": mode, **_omit_empty(Runtime=container.runtime, ExtraHosts=hosts)}
    if container.runtime:
        raise Rejected(
            f"runtime '{container.runtime}' cannot be used on Skep networks, which require Skep's "
            "runtime; use `network_mode: host` or `none`",
            field="spec.task.run.container.runtime",
        )
    if network is not None:
        # Only Skep's runtime can apply the cgroup that virtual IPs need. It also refuses to start
        # the container behind the agent's back.
        return {"NetworkMode": container.network_mode, "Runtime": RUNTIME}
    has_ndots = any(option.startswith("ndots:") for option in container.dns_options)
    return {
        "NetworkMode": "none",
        "Runtime": RUNTIME,
        # This server forwards to the service's servers. musl would query all of them at once, and
        # accept their claim that a service name does not exist.
        "Dns": [TASK_DNS],
        "DnsOptions": [*container.dns_options, *(() if has_ndots else DNS_OPTIONS)],
        **_omit_empty(ExtraHosts=_own_hosts(inputs, hosts) + hosts),
    }


def _own_hosts(inputs: ContainerInputs, extra_hosts: list[str]) -> list[str]:
    """Return the /etc/hosts entries that point to the container itself."""
    run, hostname = inputs.run, get_hostname(inputs)
    # The first name on a line is the canonical one, which `hostname -f` prints.
    domain = run.container.domainname
    names = [f"{hostname}.{domain} {hostname}" if domain else hostname]
    health = merge_health_checks(run.health, inputs.image.health)
    taken = {hostname, *(host.partition(":")[0].lower() for host in extra_hosts)}
    checked = find_own_names(inputs.assignment.spec, run, health)
    names += [name for name in checked if name not in taken]
    attachments = inputs.assignment.task.attachments[:1]
    return [f"{name}:{attachment.address}" for attachment in attachments for name in names]


def _extra_host(text: str) -> str:
    # The Compose specification also allows "name=address", which the API does not accept.
    name, separator, address = text.partition("=")
    return f"{name}:{address}" if separator and ":" not in name else text


def _omit_empty(**values: Any) -> dict[str, Any]:
    """Return the arguments that are not None or empty. Zero values are included."""
    return {name: value for name, value in values.items() if value not in (None, "", [])}
