"""Prevents deployers from using existing engine volumes that grant host access.

The engine reuses a volume by name, regardless of the driver and options that a mount specifies.
Managers do not track volumes that were created manually or belonged to removed services, so
the agent queries the engine.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.options.items import VOLUME_NAME
from skep.domain.spec.storage import LOCAL, Mount, MountKind
from skep.domain.tmpfs import measure_tmpfs_volume
from skep.errors import Rejected, Retryable
from skep.explain.text import data_size
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError
from skep.worker.engine.docker.core.mounts import (
    as_mount,
    changes_access,
    find_node_access,
    has_other_storage,
    is_storage_volume,
)
from skep.worker.engine.docker.core.paths import ApiPath


async def inspect_volume(api: DockerApi, name: str) -> Mount | None:
    """Return a volume's actual driver and options, or None if it does not exist.

    Raises Retryable if the volume cannot be inspected.
    """
    try:
        return as_mount(await api.get(ApiPath("volumes", name)))
    except ApiError as error:
        if error.status == NOT_FOUND:
            return None
        raise Retryable(f"failed to inspect volume {name}: {error}") from error


def check_volume(existing: Mount, declared: Mount | None = None) -> None:
    """Raise Rejected if a volume is restricted to admins and does not match `declared`."""
    if what := find_node_access(existing, declared):
        raise Rejected(
            f"volume {existing.source} exists on this node with {what}, which only admins may "
            "use; use a different volume name, or ask an admin"
        )


async def ensure_volumes(api: DockerApi, mounts: Iterable[Mount]) -> None:
    """Create any missing named volumes, and validate all of them.

    Creating them here prevents another task from defining them first.

    Raises:
        Rejected: A volume grants access to the node that its mount does not declare, or has other
            storage or another size than the mount's options name.
        ApiError: A volume cannot be created.
        Retryable: The engine does not respond.
    """
    for mount in mounts:
        # Invalid names are rejected later, when the container's settings are built.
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
            raise Retryable(f"volume {mount.source} was removed right after it was created")
        check_volume(existing, mount)
        if has_other_storage(existing, mount):
            raise Rejected(
                f"volume {mount.source} exists on this node with another type or device than in "
                "its driver_opts; use a different volume name"
            )
        check_tmpfs_size(existing, mount)


def check_tmpfs_size(existing: Mount, declared: Mount) -> None:
    """Raise Rejected if a tmpfs volume has another size than managers have charged for its mount.

    Only an admin can have created a volume without a fixed size, so it is accepted.
    """
    size_bytes = measure_tmpfs_volume(existing)
    if size_bytes and size_bytes != measure_tmpfs_volume(declared):
        raise Rejected(
            f"volume {existing.source} exists on this node as a tmpfs of {data_size(size_bytes)}, "
            "which cannot be changed; declare that size in its driver_opts, or use a different "
            "volume name"
        )


async def check_definitions(api: DockerApi, mounts: Iterable[Mount]) -> None:
    """Check the volumes that an admin's task defines, which the engine would reuse regardless.

    Raises:
        Rejected: See `changes_access`.
        Retryable: The engine does not respond.
    """
    for mount in mounts:
        is_defined = mount.kind is MountKind.VOLUME and bool(mount.driver or mount.driver_options)
        if is_defined and VOLUME_NAME.fullmatch(mount.source):
            existing = await inspect_volume(api, mount.source)
            if existing is not None and changes_access(existing, mount):
                raise Rejected(
                    f"volume {mount.source} exists on this node with another driver, type or "
                    "device than in its definition; use a different volume name"
                )


async def check_container(api: DockerApi, container_id: str) -> None:
    """Raise Rejected if a container has a volume that is restricted to admins.

    Volumes in Skep's storage are exempt. Raises Retryable if an inspection fails.
    """
    try:
        details = await api.inspect(container_id)
    except ApiError as error:
        raise Retryable(f"failed to inspect container: {error}") from error
    if details is None:
        raise Rejected("container no longer exists")
    for mount in details.get("Mounts") or ():
        if mount.get("Type") != "volume":
            continue
        existing = await inspect_volume(api, mount["Name"])
        if existing is None:
            raise Retryable(f"container volume {mount['Name']} not found")
        if not is_storage_volume(existing):
            check_volume(existing)
