"""Converts container settings to the format of the Docker Engine API.

Workers use it to create containers, and managers to describe them to Docker clients.
"""

from __future__ import annotations

from typing import Any

from skep.domain.options.container import CONTAINER
from skep.domain.options.option import iter_non_default, put
from skep.domain.spec.container import ContainerSpec, DeviceRequest

_BLOCK_LIMITS = {
    "device_read_bps": "BlkioDeviceReadBps",
    "device_read_iops": "BlkioDeviceReadIOps",
    "device_write_bps": "BlkioDeviceWriteBps",
    "device_write_iops": "BlkioDeviceWriteIOps",
    "weight_device": "BlkioWeightDevice",
}


def container_to_engine(container: ContainerSpec) -> dict[str, Any]:
    """Return the non-default settings that do not depend on the node, as in a create request."""
    body: dict[str, Any] = {"HostConfig": _devices(container)}
    for option, value in iter_non_default(container, CONTAINER):
        if option.engine:
            put(body, option.engine, option.type.to_docker(value))
    return body


def request_to_engine(request: DeviceRequest) -> dict[str, Any]:
    """Return a request for devices that the engine's driver selects."""
    return {
        "Driver": request.driver,
        "Count": -1 if request.count is None and not request.device_ids else request.count or 0,
        "DeviceIDs": list(request.device_ids),
        "Capabilities": [list(request.capabilities)],
        "Options": dict(request.options),
    }


def _devices(container: ContainerSpec) -> dict[str, Any]:
    devices = [
        {
            "PathOnHost": device.source,
            "PathInContainer": device.target or device.source,
            "CgroupPermissions": device.permissions,
        }
        for device in container.devices
        if device.source.startswith("/")
    ]
    requests = list(map(request_to_engine, container.device_requests))
    names = [device.source for device in container.devices if not device.source.startswith("/")]
    if names:
        requests.append({"Driver": "cdi", "DeviceIDs": names})
    limits: dict[str, list[dict[str, Any]]] = {}
    for limit in container.block_limits:
        amount = "Weight" if limit.kind == "weight_device" else "Rate"
        rows = limits.setdefault(_BLOCK_LIMITS[limit.kind], [])
        rows.append({"Path": limit.path, amount: limit.rate})
    settings = {**limits, "Devices": devices, "DeviceRequests": requests}
    return {name: value for name, value in settings.items() if value}
