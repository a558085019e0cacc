"""Keeps deployers away from existing engine volumes that give access to the node.

The engine reuses a volume by its name, whatever driver and options a mount states. Managers do not
know volumes that were created by hand or whose services are gone, so the agent asks the engine.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.options.items import VOLUME_NAME
from skep.domain.spec.storage import LOCAL, Mount, MountKind
from skep.errors import Rejected, Retryable
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError
from skep.worker.engine.docker.core.mounts import as_mount, find_node_access, is_of_storage
from skep.worker.engine.docker.core.paths import ApiPath


async def inspect_volume(api: Api, name: str) -> Mount | None:
    """Return a volume's actual driver and options; None if it doesn't exist. Raises Retryable."""
    try:
        return as_mount(await api.get(ApiPath("volumes", name)))
    except ApiError as error:
        if error.status == NOT_FOUND:
            return None
        raise Retryable(f"volume {name} can't be inspected: {error}") from error


def check_volume(existing: Mount, declared: Mount | None = None) -> None:
    """Raise Rejected if only admins may use a volume, unless it is as `declared`."""
    if what := find_node_access(existing, declared):
        raise Rejected(
            f"volume {existing.source} exists on this node with {what}, which only admins may use; "
            "use a volume with another name, or ask an admin"
        )


async def ensure_volumes(api: Api, mounts: Iterable[Mount]) -> None:
    """Create the named volumes that are missing, so that no other task defines them first, and
    check all of them.

    Raises:
        Rejected: A volume gives access to the node that its mount does not state.
        ApiError: A volume can't be created.
        Retryable: The engine doesn't answer.
    """
    for mount in mounts:
        # Other names are rejected when the container's settings are built.
        if mount.kind is not MountKind.VOLUME or not VOLUME_NAME.fullmatch(mount.source):
            continue
        existing = await inspect_volume(api, mount.source)
        if existing is None:
            body = {
                "Name": mount.source,
                "Driver": mount.driver or LOCAL,
                "DriverOpts": dict(mount.driver_options),
                "Labels": dict(mount.labels),
            }
            await api.post(ApiPath("volumes", "create"), body)
            existing = await inspect_volume(api, mount.source)
        if existing is None:
            raise Retryable(f"volume {mount.source} was removed right after its creation")
        check_volume(existing, mount)


async def check_container(api: Api, container_id: str) -> None:
    """Raise Rejected if a container has a volume that only admins may use, other than those of
    Skep's storage. Raises Retryable."""
    try:
        details = await api.inspect(container_id)
    except ApiError as error:
        raise Retryable(f"its container can't be inspected: {error}") from error
    if details is None:
        raise Rejected("its container is gone")
    for mount in details.get("Mounts") or ():
        if mount.get("Type") != "volume":
            continue
        existing = await inspect_volume(api, mount["Name"])
        if existing is None:
            raise Retryable(f"the engine can't find its volume {mount['Name']}")
        if not is_of_storage(existing):
            check_volume(existing)
