"""Smooths a node's device inventory over time, and names a task's devices to the engine."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from skep.domain.base import Struct, replace
from skep.domain.devices import (
    CDI,
    GPU,
    NVIDIA_GPU,
    UNCOUNTED_GPUS,
    footprint_of,
    grant_of,
    list_needs,
    read_request,
    read_resource,
    requests_devices,
)
from skep.domain.options.engine import request_to_engine
from skep.domain.rows.devices import DEVICES_LIMIT, DeviceGrant, DeviceInventory, NodeDevice
from skep.domain.spec.container import ContainerSpec, DeviceRequest
from skep.errors import Rejected
from skep.worker.engine.docker.core.capabilities import is_podman

DEFAULT_DIRECTORIES = ("/etc/cdi", "/var/run/cdi")
REMOVED = "the engine has no CDI specification for it anymore"

_VISIBLE = "NVIDIA_VISIBLE_DEVICES"
_RESOURCE_PREFIX = "DOCKER_RESOURCE_"
# The first Podman that does not ignore requests for CDI devices, and Docker API that lists them.
_PODMAN_SINCE, _LISTED_SINCE = (5, 4), (1, 50)


class CdiSupport(Struct, frozen=True, kw_only=True):
    """What an engine reports about CDI."""

    directories: tuple[str, ...] = DEFAULT_DIRECTORIES
    problem: str = ""
    """If set, why the engine cannot use the specifications."""
    names: frozenset[str] | None = None
    """The names that it can resolve, or None if it does not list them."""
    warnings: tuple[str, ...] = ()
    can_use_hook: bool = True
    """Whether it passes requests for GPUs to NVIDIA's hook, instead of ignoring them."""


def read_support(info: Mapping[str, Any], version: Mapping[str, Any]) -> CdiSupport:
    """Return an engine's support for CDI, given its GET /info and GET /version responses."""
    directories = tuple(map(str, info.get("CDISpecDirs") or ()))
    if is_podman(version):
        is_old = _parse_version(version.get("Version")) < _PODMAN_SINCE
        problem = "CDI devices require Podman 5.4 or later" if is_old else ""
        return CdiSupport(
            directories=directories or DEFAULT_DIRECTORIES, problem=problem, can_use_hook=False
        )
    if not directories:
        return CdiSupport(
            problem="CDI devices require Docker 28.2, or Docker 25 with the 'cdi' feature enabled"
        )
    names = frozenset(str(item.get("ID")) for item in info.get("DiscoveredDevices") or ())
    return CdiSupport(
        directories=directories,
        names=names if _parse_version(version.get("ApiVersion")) >= _LISTED_SINCE else None,
        warnings=tuple(text for text in map(str, info.get("Warnings") or ()) if "CDI" in text),
    )


def _parse_version(text: object) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall("[0-9]{1,9}", str(text))[:2])


@dataclass
class InventoryHistory:
    """Reports a device as missing only after two readings, and then keeps reporting it.

    Generators empty a specification before they write it, and udev recreates its links.
    """

    _reported: DeviceInventory = field(default_factory=DeviceInventory)
    _previous: DeviceInventory = field(default_factory=DeviceInventory)

    def add(self, reading: DeviceInventory) -> DeviceInventory:
        """Record a reading, and return the inventory to report."""
        previous, self._previous = self._previous, reading
        was_present = {device.name: device for device in previous.devices if not device.problem}
        devices = {device.name: device for device in reading.devices}
        for old in self._reported.devices:
            current = devices.get(old.name)
            if current is None and _is_superseded(old, reading.devices):
                continue
            if current is None or current.problem:
                missing = current or replace(old, problem=REMOVED)
                devices[old.name] = was_present.get(old.name, missing)
        self._reported = replace(
            reading,
            devices=tuple(sorted(list(devices.values())[:DEVICES_LIMIT], key=_order)),
            paths=tuple(sorted({*reading.paths, *previous.paths})) if reading.lists_paths else (),
        )
        return self._reported


def _is_superseded(old: NodeDevice, devices: Iterable[NodeDevice]) -> bool:
    footprint = footprint_of((grant_of(old),))
    return any(
        new.kind == old.kind
        and (old.id in new.aliases or footprint.overlaps(footprint_of((grant_of(new),))))
        for new in devices
    )


def _order(device: NodeDevice) -> tuple[str, int, str]:
    index = next((name for name in (device.id, *device.aliases) if name[0].isdecimal()), device.id)
    return device.kind, len(index), index


class DeviceSettings(Struct, frozen=True, kw_only=True):
    """What a task's containers need in addition to the names of their CDI devices."""

    env: tuple[str, ...] = ()
    """The devices' variables. Engines omit them from health checks and exec sessions."""
    gids: tuple[int, ...] = ()
    """The groups that may open the devices. Docker omits them."""
    has_counted_gpus: bool = False
    """Whether the node has NVIDIA GPUs that a task could reserve."""


def apply_devices(
    body: dict[str, Any],
    container: ContainerSpec,
    grants: Sequence[DeviceGrant],
    settings: DeviceSettings,
    image_env: Sequence[str],
) -> None:
    """Give a container exactly the granted devices, by changing its create request.

    Raises:
        Rejected: The container requests devices, but none were granted.
    """
    if not (grants or settings.has_counted_gpus or requests_devices(container)):
        return
    host = body["HostConfig"]
    names = list(dict.fromkeys(grant.name for grant in grants if grant.is_cdi))
    requests = list(map(request_to_engine, _list_hook_requests(container, grants)))
    requests += [{"Driver": CDI, "DeviceIDs": names}] if names else []
    if list_needs(container) and not requests:
        raise Rejected("the managers have not assigned any devices to the task")
    host.pop("DeviceRequests", None)
    host |= {"DeviceRequests": requests} if requests else {}
    if settings.gids:
        host["GroupAdd"] = list(dict.fromkeys((*container.group_add, *map(str, settings.gids))))
    changes = {}
    if settings.has_counted_gpus and UNCOUNTED_GPUS not in grants:
        # CUDA images select all GPUs, which NVIDIA's runtime would add if it is the default.
        variables = (entry.partition("=")[0] for entry in (*image_env, *body["Env"]))
        selectors = (name for name in variables if name.startswith((_VISIBLE, _RESOURCE_PREFIX)))
        changes = dict.fromkeys(selectors, "void")
    changes |= _describe_resources(container, names)
    changes |= dict(entry.partition("=")[::2] for entry in settings.env)
    kept = [entry for entry in body["Env"] if entry.partition("=")[0] not in changes]
    body["Env"] = [*kept, *(f"{name}={value}" for name, value in changes.items())]


def _list_hook_requests(
    container: ContainerSpec, grants: Sequence[DeviceGrant]
) -> list[DeviceRequest]:
    """Return the requests that NVIDIA's hook must meet, because the node has no CDI names."""
    if UNCOUNTED_GPUS not in grants:
        return []
    resources = map(read_resource, container.generic_resources)
    return [
        *(
            request
            for request in container.device_requests
            if any(need.accepts_hook and need.matches(NVIDIA_GPU) for need in read_request(request))
        ),
        *(
            DeviceRequest(count=need.count or None, capabilities=(GPU,))
            for need in resources
            if need.matches(NVIDIA_GPU)
        ),
    ]


def _describe_resources(container: ContainerSpec, names: Sequence[str]) -> dict[str, str]:
    """Return the variables in which Swarm lists a task's generic resources."""
    variables = {}
    for resource in container.generic_resources:
        need, parts = read_resource(resource), (name.partition("=") for name in names)
        if ids := [id_ for kind, _, id_ in parts if need.matches(kind)]:
            variables[_RESOURCE_PREFIX + resource.kind.upper()] = ",".join(ids)
    return variables
