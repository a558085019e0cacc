"""Describes a task as a Docker container, based on its spec and status.

Managers do not know what the image or the engine adds, such as the image's default command. Those
fields have their zero values, so that clients can read them without checking that they exist.
"""

from __future__ import annotations

from typing import Any

from skep.domain.base import SECOND_NS
from skep.domain.groups import owner_in
from skep.domain.options.engine import container_to_engine
from skep.domain.options.items import MOUNTS
from skep.domain.rows.objects import Network, Service, Task, default_hostname
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.imagename import with_digest
from skep.domain.spec.service import PROCESS, HealthCheck, Port, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import LOCAL, Mount, MountKind
from skep.listing.docker import timestamp
from skep.manager.api.dockerapi.core.container_state import (
    container_status,
    describe_state,
    state_object,
)
from skep.manager.api.dockerapi.core.networks import RELAY_PLANE, plane_of, task_addresses
from skep.manager.api.dockerapi.core.services import host_ports
from skep.manager.api.dockerapi.core.specs import image_id, spec_of_task, with_stack_label
from skep.manager.api.dockerapi.core.tasks import container_id, container_labels
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name

_ALL_ADDRESSES = "0.0.0.0"
_DEFAULT_SHM_BYTES = 64 * 2**20


def _fill(value: Any, names: str) -> dict[str, Any]:
    return dict.fromkeys(names.split(), value)


_HOST_DEFAULTS = {
    **_fill("", "Cgroup CgroupParent ContainerIDFile CpusetCpus CpusetMems PidMode UTSMode"),
    **_fill("", "UsernsMode VolumeDriver"),
    **_fill(0, "BlkioWeight CpuCount CpuPercent CpuPeriod CpuQuota CpuRealtimePeriod"),
    **_fill(0, "CpuRealtimeRuntime CpuShares IOMaximumBandwidth IOMaximumIOps MemorySwap"),
    **_fill(0, "OomScoreAdj"),
    **_fill(False, "AutoRemove OomKillDisable Privileged PublishAllPorts ReadonlyRootfs"),
    **_fill(None, "Binds BlkioDeviceReadBps BlkioDeviceReadIOps BlkioDeviceWriteBps"),
    **_fill(None, "BlkioDeviceWriteIOps BlkioWeightDevice CapAdd CapDrop DeviceCgroupRules"),
    **_fill(None, "DeviceRequests Devices Dns DnsOptions DnsSearch GroupAdd Links"),
    **_fill(None, "MemorySwappiness VolumesFrom"),
    "ConsoleSize": [0, 0],
    "IpcMode": "private",
    "Isolation": "default",
    # Skep replaces a task instead of restarting its container.
    "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0},
    "ShmSize": _DEFAULT_SHM_BYTES,
    "Ulimits": [],
}
_CONFIG_DEFAULTS = {
    **_fill(False, "AttachStderr AttachStdin AttachStdout OpenStdin StdinOnce Tty"),
    **_fill(None, "OnBuild Volumes"),
    "Domainname": "",
}
_IPV6_DEFAULTS = {**_fill("", "GlobalIPv6Address IPv6Gateway"), "GlobalIPv6PrefixLen": 0}
_NETWORK_DEFAULTS = {
    **_IPV6_DEFAULTS,
    **_fill("", "Bridge EndpointID Gateway IPAddress LinkLocalIPv6Address MacAddress SandboxID"),
    **_fill(0, "IPPrefixLen LinkLocalIPv6PrefixLen"),
    **_fill(None, "SecondaryIPAddresses SecondaryIPv6Addresses"),
    "HairpinMode": False,
    "SandboxKey": "",
}
_ENDPOINT_DEFAULTS = {
    **_IPV6_DEFAULTS,
    **_fill("", "EndpointID Gateway MacAddress"),
    **_fill(None, "Aliases DNSNames DriverOpts Links"),
    "GwPriority": 0,
}
_NODE_DETAILS = _fill(
    "",
    "AppArmorProfile Driver HostnamePath HostsPath LogPath MountLabel ProcessLabel ResolvConfPath",
)
_PRUNED_SPEC = ServiceSpec(name="", task=TaskSpec(run=RunSpec()))


def container_summary(view: View, task: Task, now_ns: int) -> dict[str, Any]:
    """Return a task as an item of GET /containers/json."""
    spec = spec_of_task(view, task) or _PRUNED_SPEC
    run, image = spec.task.run, _image(spec)
    return {
        "Id": container_id(task),
        "Names": [f"/{task.full_name}"],
        "Image": image,
        "ImageID": image_id(image),
        "Command": " ".join(_quote(word) for word in (*run.command, *run.args)),
        "Created": task.created_at_ns // SECOND_NS,
        "Ports": _port_list(view, task, spec),
        "Labels": _labels(view, task, run),
        "State": container_status(task),
        "Status": describe_state(view, task, now_ns),
        "HostConfig": {"NetworkMode": _namespace_modes(view, task, run.container)["NetworkMode"]},
        "NetworkSettings": {"Networks": _endpoints(view, task)},
        "Mounts": _mount_points(task, run),
    }


def container_object(view: View, task: Task) -> dict[str, Any]:
    """Return a task as the response to GET /containers/ID/json."""
    spec = spec_of_task(view, task) or _PRUNED_SPEC
    run, image = spec.task.run, _image(spec)
    settings = container_to_engine(run.container)
    host_settings = settings.pop("HostConfig")
    path, *args = (*run.command, *run.args) or ("",)
    published = _published_ports(view, task)
    exposed = {f"{port.target}/{port.protocol.value}": None for port in spec.exposed}
    ports = exposed | _bindings(published, _ALL_ADDRESSES)
    return {
        **_NODE_DETAILS,
        "Id": container_id(task),
        "Name": f"/{task.full_name}",
        "Created": timestamp(task.created_at_ns),
        "Path": path,
        "Args": args,
        "Image": image_id(image),
        "Platform": "linux",
        "RestartCount": 0,
        "ExecIDs": None,
        "State": state_object(view, task),
        "Config": {
            **_CONFIG_DEFAULTS,
            **settings,
            **_config(task, run),
            **({"ExposedPorts": {port: {} for port in ports}} if ports else {}),
            "Image": image,
            "Labels": _labels(view, task, run),
        },
        "HostConfig": {
            **_HOST_DEFAULTS,
            **host_settings,
            **_host_config(spec.task),
            **_namespace_modes(view, task, run.container),
            "PortBindings": _bindings(published, ""),
        },
        "NetworkSettings": {
            **_NETWORK_DEFAULTS,
            "Ports": ports if container_status(task) == "running" else {},
            "Networks": _endpoints(view, task),
        },
        "Mounts": _mount_points(task, run),
    }


def _image(spec: ServiceSpec) -> str:
    return with_digest(spec.task.run.image, spec.task.run.image_digest) or PROCESS


def _quote(word: str) -> str:
    return f"'{word}'" if " " in word else word


def _labels(view: View, task: Task, run: RunSpec) -> dict[str, str]:
    stack = stack_name(view, view.get(Service, task.service_id))
    return with_stack_label(run.container.labels, stack) | container_labels(task)


def _config(task: Task, run: RunSpec) -> dict[str, Any]:
    config: dict[str, Any] = {
        "Hostname": run.container.hostname or default_hostname(task.id),
        "User": run.user,
        "Env": [f"{name}={value}" for name, value in run.env],
        "Entrypoint": list(run.command) or None,
        "Cmd": list(run.args) or None,
        "WorkingDir": run.working_dir,
    }
    if run.stop_signal:
        config["StopSignal"] = run.stop_signal
    if run.health is not None:
        config["Healthcheck"] = _health_check(run.health)
    return config


def _health_check(check: HealthCheck) -> dict[str, Any]:
    return {
        "Test": list(check.test),
        "Interval": check.interval_ns,
        "Timeout": check.timeout_ns,
        "Retries": check.retries,
        "StartPeriod": check.start_period_ns,
        "StartInterval": check.start_interval_ns,
    }


def _namespace_modes(view: View, task: Task, container: ContainerSpec) -> dict[str, str]:
    """Return the modes that are set, with each owner's container in place of its service."""
    owners = filter(None, (view.get(Task, task_id) for task_id in task.owner_task_ids))
    ids = {owner.service_name: container_id(owner) for owner in owners}
    network = container.network_mode or "bridge"
    modes = {"NetworkMode": network, "PidMode": container.pid, "IpcMode": container.ipc}
    return {
        key: f"container:{ids.get(name, name)}" if (name := owner_in(mode)) else mode
        for key, mode in modes.items()
        if mode
    }


def _host_config(task: TaskSpec) -> dict[str, Any]:
    container = task.run.container
    return {
        "LogConfig": {
            "Type": container.log_driver or "json-file",
            "Config": dict(container.log_options),
        },
        "Mounts": MOUNTS.to_docker(task.run.mounts),
        "ExtraHosts": list(container.extra_hosts) or None,
        "SecurityOpt": list(container.security_opt) or None,
        "NanoCpus": task.limits.cpu_nano or 0,
        "Memory": task.limits.memory_bytes or 0,
        "MemoryReservation": task.reservations.memory_bytes or 0,
        "PidsLimit": task.limits.pids,
    }


# ---------------------------------------------------------------------------------------- ports


def _published_ports(view: View, task: Task) -> tuple[Port, ...]:
    """Return the host-mode ports. As in Swarm, ingress ports belong only to the service."""
    service = view.get(Service, task.service_id)
    return () if service is None else host_ports(service)


def _bindings(ports: tuple[Port, ...], default_address: str) -> dict[str, Any]:
    bindings: dict[str, Any] = {}
    for port in ports:
        binding = {"HostIp": port.host_ip or default_address, "HostPort": str(port.published or 0)}
        bindings.setdefault(f"{port.target}/{port.protocol.value}", []).append(binding)
    return bindings


def _port_list(view: View, task: Task, spec: ServiceSpec) -> list[dict[str, Any]]:
    if container_status(task) != "running":
        return []
    published = _published_ports(view, task)
    targets = {(port.target, port.protocol) for port in published}
    return [
        {
            "IP": port.host_ip or _ALL_ADDRESSES,
            "PrivatePort": port.target,
            "PublicPort": port.published or 0,
            "Type": port.protocol.value,
        }
        for port in published
    ] + [
        {"PrivatePort": port.target, "Type": port.protocol.value}
        for port in spec.exposed
        if (port.target, port.protocol) not in targets
    ]


# ------------------------------------------------------------------------- mounts and networks


def _mount_points(task: Task, run: RunSpec) -> list[dict[str, Any]]:
    """Return the spec's mounts, and the anonymous volumes that the image declares."""
    anonymous = dict(task.status.volumes)
    targets = {mount.target for mount in run.mounts}
    declared = (
        Mount(kind=MountKind.VOLUME, target=target) for target in anonymous if target not in targets
    )
    return [_mount_point(mount, anonymous) for mount in (*run.mounts, *declared)]


def _mount_point(mount: Mount, anonymous: dict[str, str]) -> dict[str, Any]:
    is_bind = mount.kind is MountKind.BIND
    point = {
        "Type": mount.kind.value,
        # A volume's path varies by node.
        "Source": mount.source if is_bind else "",
        "Destination": mount.target,
        "Mode": "z" if mount.kind is MountKind.VOLUME else "",
        "RW": not mount.is_read_only,
        "Propagation": (mount.propagation or "rprivate") if is_bind else "",
    }
    if mount.kind is MountKind.VOLUME:
        name = mount.source or anonymous.get(mount.target, "")
        point |= {"Name": name, "Driver": mount.driver or LOCAL}
    return point


def _endpoints(view: View, task: Task) -> dict[str, Any]:
    """Return a task's endpoints by network name, with an address if it is routable."""
    routable = plane_of(view, task) != RELAY_PLANE
    endpoints = {}
    for attachment in task.attachments:
        network = view.get(Network, attachment.network_id)
        if network is not None:
            addresses = task_addresses(task, network, routable=True) if routable else []
            address, _, prefix = addresses[0].partition("/") if addresses else ("", "", "0")
            endpoints[network.name] = {
                **_ENDPOINT_DEFAULTS,
                "IPAMConfig": {"IPv4Address": address},
                "NetworkID": network.id,
                "IPAddress": address,
                "IPPrefixLen": int(prefix),
            }
    return endpoints
