"""Finds, creates, validates and protects an engine's volumes.

The engine reuses a volume by name, regardless of the driver and options that a mount specifies.
Managers do not track volumes that were created manually or belonged to removed services, so
the agent queries the engine to keep deployers from using volumes that grant host access.

The volume of a relative mount is *protected* from prunes, if the agent runs as root. The engine
creates it, which gives it the right owner and security label. A single rename then moves its
directory, with its marker and its records, from `volumes/NAME` to `volumes/.skep-projects/NAME`.
From then on, that directory takes precedence over anything that the engine has under the name, and
containers get it as a bind mount.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from skep.domain.base import TaskId, pairs, replace
from skep.domain.options.items import VOLUME_NAME
from skep.domain.spec.storage import LOCAL, Mount, MountKind
from skep.domain.storage import is_engine_generated
from skep.domain.tmpfs import measure_tmpfs_volume
from skep.domain.volumes import is_node_local
from skep.errors import Rejected, Retryable
from skep.explain.text import data_size
from skep.runtime.diskwork import sync_directory
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters import processes, trees
from skep.worker.engine.docker.adapters.api import VERSION_DEADLINE_S, DockerApi
from skep.worker.engine.docker.core.anonymous import generated_volumes
from skep.worker.engine.docker.core.capabilities import EngineCapabilities
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.mounts import (
    as_mount,
    changes_access,
    find_node_access,
    has_other_storage,
    is_storage_volume,
)
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import (
    NODE_LABEL,
    TASK_LABEL,
    ContainerRecord,
    is_helper,
    record_from_listing,
)
from skep.worker.storage.adapters.directories import delete, read_mounts
from skep.worker.storage.core.copies import ForeignMount, FoundCopy

COPY_LABEL = "io.skep.copy"
"""The ID of a volume that was created by an agent that may be unable to store a marker."""
# Listing all volumes also queries every volume plugin.
_INSPECTED_LIMIT = 4
_ACTIVE_STATES = ("running", "paused", "restarting", "stopping")

T = TypeVar("T")

_PROTECTED = ".skep-projects"
"""This is not a valid name for a volume, so no task can mount it."""
_DATA = "_data"
# When dockerd starts, it takes every directory in `volumes` for a volume. It refuses to remove one
# whose data resolves to a path outside `volumes`, and could not delete this file if it tried.
# See findings/docker-prunes-foreign-directory.sh.
_GUARD_TARGET = "/proc/version"
_DEADLINE_S = 10.0
# One thread may be deleting a large volume.
_THREADS = 2


class DockerVolumes:
    """Implements `skep.worker.volumes.adapters.disks.EngineVolumes`.

    `known_ids` returns the IDs of the containers that belong to known tasks. Methods raise
    Retryable if the engine or the disk fails.
    """

    def __init__(
        self,
        env: Env,
        api: DockerApi,
        work: BackgroundWork,
        node_id: str,
        known_ids: Callable[[], Collection[str]],
    ) -> None:
        self._work = work
        self._node_id = node_id
        self._known_ids = known_ids
        self._env = env
        self._api = api
        self._is_root = os.geteuid() == 0
        self._disk = BackgroundWork(env, "protected-volumes", _THREADS)
        self._root: tuple[EngineCapabilities, Path] | None = None

    async def find(self, names: Collection[str], *, is_complete: bool) -> Sequence[FoundCopy]:
        """Return the volumes among `names`, and all other named volumes if `is_complete`."""
        copies = {copy.name: copy for copy in await self._find(names, is_complete=is_complete)}
        for name, data in (await self.list_protected()).items():
            if is_complete or name in names:
                copies[name] = FoundCopy(name=name, directory=str(data), is_listed=name in copies)
        return list(copies.values())

    async def locate(self, name: str) -> str:
        """Return a volume's data directory, or "" if it does not exist."""
        volume = await inspect_volume(self._api, name) or {}
        return str((await self.list_protected()).get(name) or volume.get("Mountpoint") or "")

    async def has_options(self, name: str) -> bool:
        """Return whether a volume exists with a driver or options."""
        existing = await _read_definition(self._api, name)
        return existing is not None and (existing.driver != LOCAL or bool(existing.driver_options))

    async def is_admin_only(self, name: str) -> bool:
        """Return whether a volume exists and is restricted to admins."""
        existing = await _read_definition(self._api, name)
        return existing is not None and bool(find_node_access(existing))

    async def check_access(self, name: str) -> None:
        """Raise Rejected if a volume exists and is restricted to admins."""
        if (existing := await _read_definition(self._api, name)) is not None:
            _check_access(existing)

    async def list_protected(self) -> dict[str, Path]:
        """Return each protected volume's data directory, by name. A restore may be replacing it."""
        return await self._run_in_root(_list_protected) if self._is_root else {}

    async def can_protect(self, data: Path) -> bool:
        """Return whether the engine's volume with this data directory can be renamed."""
        return self._is_root and await self._run_in_root(_can_rename, data)

    async def protect(self, on_disk: FoundCopy, waiting: Collection[TaskId]) -> None:
        """See `CopyStore.protect`."""
        if not self._is_root:
            return
        try:
            path, filters = ApiPath("containers", "json"), {"volume": [on_disk.name]}
            containers = await self._api.get(path, all=1, filters=filters)
            is_needed = any(
                container["State"] in _ACTIVE_STATES
                or (container.get("Labels") or {}).get(TASK_LABEL) in waiting
                for container in containers
            )
            if not is_needed and await self.can_protect(Path(on_disk.directory)):
                await self._run_in_root(_rename, Path(on_disk.directory).parent)
            # Exited containers are kept for their logs, and hold on to the engine's record.
            if not containers and await self._run_in_root(_is_vacated, on_disk.name):
                await self._api.delete(ApiPath("volumes", on_disk.name))
        except ApiError as error:
            raise Retryable(f"failed to release volume {on_disk.name}: {error}") from error

    async def remove_protected(self, name: str) -> None:
        """Delete a protected volume if it exists. Raises Retryable or OSError on failure."""
        if data := (await self.list_protected()).get(name):
            mounts = await self.list_foreign_mounts(())
            if any(Path(mount.directory).is_relative_to(data) for mount in mounts):
                raise Retryable("volume is in use by another container")
            # The marker goes last, so that a retry recognizes the volume.
            for directory in (data, data.parent):
                await self._disk.in_thread(delete, directory)

    async def locate_root(self) -> Path:
        """Return the directory of all protected volumes. It may change when the engine restarts."""
        capabilities = await self._api.get_capabilities()
        if self._root is None or self._root[0] is not capabilities:
            try:
                if capabilities.storage_info is None:
                    volumes = Path((await self._api.info())["DockerRootDir"], "volumes")
                else:
                    path = capabilities.storage_info
                    info = await self._api.get(path, deadline_s=VERSION_DEADLINE_S)
                    volumes = Path(info["store"]["volumePath"])
            except ApiError as error:
                raise Retryable(f"failed to get Docker engine info: {error}") from error
            self._root = capabilities, volumes / _PROTECTED
        return self._root[1]

    async def close(self) -> None:
        """Stop the threads."""
        await self._disk.close(0)

    async def _run_in_root(self, work: Callable[..., T], *args: object) -> T:
        root = await self.locate_root()
        try:
            running = self._disk.in_thread(work, root, *args)
            return await self._env.clock.within(_DEADLINE_S, running)
        except OSError as error:
            raise Retryable(f"cannot access {root}: {error.strerror or 'timed out'}") from error

    async def _find(self, names: Collection[str], *, is_complete: bool) -> list[FoundCopy]:
        try:
            if not is_complete and len(names) <= _INSPECTED_LIMIT:
                inspected = [await inspect_volume(self._api, name) for name in names]
                return [_describe(volume, {}) for volume in inspected if volume is not None]
            listing = await self._api.get(ApiPath("volumes"))
            if listing.get("Warnings"):
                # A plugin has failed, and its volumes are omitted.
                extra = set(names) - {volume["Name"] for volume in listing["Volumes"] or ()}
                inspected = [await inspect_volume(self._api, name) for name in extra]
                listing["Volumes"] = [*(listing["Volumes"] or ()), *filter(None, inspected)]
            volumes = [
                volume
                for volume in listing["Volumes"] or ()
                if volume["Name"] in names or (is_complete and _is_named(volume))
            ]
            users = await self._find_foreign_users() if is_complete and volumes else {}
        except ApiError as error:
            raise Retryable(f"failed to list volumes: {error}") from error
        return [_describe(volume, users) for volume in volumes]

    async def list_foreign_mounts(self, volumes: Collection[str]) -> Sequence[ForeignMount]:
        """Return the mounts of the running containers that are not known tasks."""
        try:
            mounts, strays = await self._list_foreign(volumes), await self._list_stray_mounts()
        except ApiError as error:
            raise Retryable(f"failed to list containers: {error}") from error
        return strays + [
            ForeignMount(
                volume=mount.get("Name") or "",
                directory=mount.get("Source") or "",
                is_writable=mount.get("RW") is not False,
            )
            for _, mount in mounts
        ]

    async def _list_stray_mounts(self) -> list[ForeignMount]:
        """Return the kernel's mounts of the containers that `ForeignMount.pid` describes."""
        containers = await self._work.in_thread(processes.list_containers)
        unknown = containers.keys() - self._known_ids()
        listing = await self._api.get(ApiPath("containers", "json"), all=1) if unknown else ()
        task_names, unmanaged_ids = {}, set()
        for listed in listing:
            labels = listed.get("Labels") or {}
            if NODE_LABEL not in labels:
                unmanaged_ids.add(listed["Id"])
            elif is_helper(listed):
                unknown.discard(listed["Id"])
            elif labels[NODE_LABEL] != self._node_id:
                name = labels.get("com.docker.swarm.task.name", "")
                task_names[listed["Id"]] = name.removesuffix(f".{labels.get(TASK_LABEL)}") or "?"
        return [
            ForeignMount(
                directory=path,
                is_writable=is_writable,
                pid=pid,
                task_name=task_names.get(id_, ""),
                container_id=id_ if id_ in unmanaged_ids else "",
            )
            for id_, pid in ((id_, containers[id_][0]) for id_ in sorted(unknown))
            # Podman does not list the bind mounts that a container gets from `--volumes-from`.
            for path, is_writable in await self._work.in_thread(
                processes.list_mounts, pid, _PROTECTED if id_ in unmanaged_ids else ""
            )
        ]

    async def create(self, mount: Mount) -> None:
        """Create a volume if it does not exist. Raises Rejected or Retryable on failure."""
        if data := (await self.list_protected()).get(mount.source):
            await self._run_in_root(lambda _: _ensure_data(data))
            return
        labels = dict(mount.labels)
        if not self._is_root:
            labels[COPY_LABEL] = self._env.ids.new_id()
        try:
            await _create_volume(self._api, replace(mount, labels=pairs(labels)))
        except ApiError as error:
            raise translate_error(error, f"failed to create volume {mount.source}") from error

    async def _find_foreign_users(self) -> dict[str, str]:
        """Map volume names to a running container that mounts them and is not a task."""
        return {
            mount["Name"]: next(iter(container.get("Names") or ()), container["Id"]).lstrip("/")
            for container, mount in await self._list_foreign(())
            if mount.get("Name")
        }

    async def _list_foreign(self, volumes: Collection[str]) -> list[tuple[Any, Any]]:
        query = {"filters": {"volume": sorted(volumes)}} if volumes else {}
        return [
            (container, mount)
            for container in await self._api.get(ApiPath("containers", "json"), **query)
            if NODE_LABEL not in (container.get("Labels") or {})
            for mount in container.get("Mounts") or ()
            if isinstance(mount, dict)
        ]


def _is_named(volume: Mapping[str, Any]) -> bool:
    is_internal = volume["Name"] == _PROTECTED or is_storage_volume(as_mount(volume))
    return not (is_internal or is_engine_generated(volume["Name"]))


def _describe(volume: Mapping[str, Any], users: Mapping[str, str]) -> FoundCopy:
    label_id = (volume.get("Labels") or {}).get(COPY_LABEL, "")
    options = {name.lower() for name in volume.get("Options") or ()}
    is_external = (volume.get("Driver") or LOCAL) != LOCAL or bool(options & {"type", "device"})
    return FoundCopy(
        name=volume["Name"],
        directory="" if is_external else volume.get("Mountpoint") or "",
        fingerprint=label_id or ("external" if is_external else ""),
        label_id=label_id,
        is_listed=True,
        is_external=is_external,
        is_remote=not is_node_local(as_mount(volume)),
        is_admin_only=bool(find_node_access(as_mount(volume))),
        foreign_user=users.get(volume["Name"], ""),
    )


def _list_protected(root: Path) -> dict[str, Path]:
    try:
        return {name: root / name / _DATA for name in os.listdir(root) if name != _DATA}
    except FileNotFoundError:
        return {}


def _ensure_data(data: Path) -> None:
    """Make a protected volume new and empty if its data has been deleted or moved away."""
    if not os.path.lexists(data):
        trees.record_restored(data, ())  # The records describe the files that are gone.
        root_id = trees.read_offset(data)
        data.mkdir()
        data.chmod(0o755)
        os.chown(data, root_id, root_id)
        sync_directory(data.parent)


def _is_vacated(root: Path, name: str) -> bool:
    """Return whether a volume is protected, and the engine has no files under its name."""
    return (root / name).exists() and not root.with_name(name).exists()


def _can_rename(root: Path, data: Path) -> bool:
    # Links and mounts are the administrator's, and would still refer to the old path after a boot.
    volume = root.parent.resolve() / data.parent.name
    if not data.is_dir() or data.resolve() != volume / _DATA:
        return False
    return not any(f"{mount.point}/".startswith(f"{volume}/") for mount in read_mounts())


def _rename(root: Path, volume: Path) -> None:
    """Durably protect a volume. Existing mounts stay valid."""
    root.mkdir(exist_ok=True)
    # With `userns-remap`, a container's root user must be able to pass through.
    root.chmod(0o711)
    with contextlib.suppress(FileExistsError):
        (root / _DATA).symlink_to(_GUARD_TARGET)
    sync_directory(root)
    sync_directory(root.parent)
    volume.rename(root / volume.name)
    sync_directory(root)
    sync_directory(root.parent)


async def inspect_volume(api: DockerApi, name: str) -> dict[str, Any] | None:
    """Return the engine's record of a volume, or None if it has none. Raises Retryable."""
    try:
        return dict(await api.get(ApiPath("volumes", name)))
    except ApiError as error:
        if error.status == NOT_FOUND:
            return None
        raise Retryable(f"failed to inspect volume {name}: {error}") from error


async def _read_definition(api: DockerApi, name: str) -> Mount | None:
    volume = await inspect_volume(api, name)
    return None if volume is None else as_mount(volume)


async def _create_volume(api: DockerApi, mount: Mount) -> None:
    body = {
        "Name": mount.source,
        "Driver": mount.driver or LOCAL,
        "DriverOpts": dict(mount.driver_options),
        "Labels": dict(mount.labels),
    }
    await api.post(ApiPath("volumes", "create"), body)


def _check_access(existing: Mount, declared: Mount | None = None) -> None:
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
        existing = await _read_definition(api, mount.source)
        if existing is None:
            await _create_volume(api, mount)
            existing = await _read_definition(api, mount.source)
        if existing is None:
            raise Retryable(f"volume {mount.source} was removed right after it was created")
        _check_access(existing, mount)
        if has_other_storage(existing, mount):
            raise Rejected(
                f"volume {mount.source} exists on this node with another type or device than in "
                "its driver_opts; use a different volume name"
            )
        _check_tmpfs_size(existing, mount)


def _check_tmpfs_size(existing: Mount, declared: Mount) -> None:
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
            existing = await _read_definition(api, mount.source)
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
        existing = await _read_definition(api, mount["Name"])
        if existing is None:
            raise Retryable(f"container volume {mount['Name']} not found")
        if not is_storage_volume(existing):
            _check_access(existing)


async def remove_container(
    api: DockerApi, listed: Mapping[str, Any], record: ContainerRecord | None
) -> None:
    """Remove a listed container, preserving any anonymous volume that may hold data.

    `record` is the task's record, or None for an unknown task. Raises ApiError or Retryable on
    failure.
    """
    has_run = record is None and listed["State"] != "created" and bool(generated_volumes(listed))
    record = record or record_from_listing(listed)
    keep = has_run or (record is not None and record.may_hold_data)
    await api.remove(listed["Id"], keep_volumes=keep)


async def remove_scratch_volumes(
    api: DockerApi, record: ContainerRecord, retained: Collection[str]
) -> None:
    """Delete a removed container's anonymous volumes, except those named in `retained`.

    Raises ApiError or Retryable on failure.
    """
    for _, name in () if record.retains_volumes else record.volumes:
        try:
            if name not in retained:
                await api.delete(ApiPath("volumes", name))
        except ApiError as error:
            # As with `docker rm --volumes`, skip volumes that another container uses.
            if error.status not in (NOT_FOUND, CONFLICT):
                raise
