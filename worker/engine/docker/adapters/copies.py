"""Finds and creates an engine's volumes, including the ones that are `protected` from prunes."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from skep.domain.base import TaskId
from skep.domain.spec.storage import LOCAL, Mount
from skep.domain.storage import is_engine_generated
from skep.domain.volumes import is_node_local
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters import processes, protected
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.mounts import as_mount, find_node_access, is_storage_volume
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import NODE_LABEL, TASK_LABEL, is_helper
from skep.worker.storage.adapters.pins import PINS
from skep.worker.storage.core.copies import ForeignMount, FoundCopy

COPY_LABEL = "io.skep.copy"
"""The ID of a volume that was created by an agent that may be unable to store a marker."""
# Listing all volumes also queries every volume plugin.
_INSPECTED_LIMIT = 4
_ACTIVE_STATES = ("running", "paused", "restarting", "stopping")


class DockerVolumes:
    """Implements `skep.worker.volumes.adapters.disks.EngineVolumes`.

    `known_ids` returns the IDs of the containers that belong to known tasks.
    """

    def __init__(
        self,
        env: Env,
        api: DockerApi,
        work: BackgroundWork,
        node_id: str,
        known_ids: Callable[[], Collection[str]],
    ) -> None:
        self.protected = protected.ProtectedVolumes(env, api, is_root=os.geteuid() == 0)
        self._work = work
        self._node_id = node_id
        self._known_ids = known_ids
        self._env = env
        self._api = api

    async def find(self, names: Collection[str], *, is_complete: bool) -> Sequence[FoundCopy]:
        """Return the volumes among `names`, and all other named volumes if `is_complete`."""
        found = {copy.name: copy for copy in await self._find(names, is_complete=is_complete)}
        for name, data in (await self.protected.list()).items():
            if is_complete or name in names:
                found[name] = FoundCopy(name=name, directory=str(data), is_listed=name in found)
        return list(found.values())

    async def locate(self, name: str) -> str:
        """Return a volume's data directory, or "" if it does not exist. Raises Retryable."""
        try:
            volume = await self._inspect(name) or {}
        except ApiError as error:
            raise Retryable(f"failed to inspect volume {name}: {error}") from error
        return str((await self.protected.list()).get(name) or volume.get("Mountpoint") or "")

    async def protect(self, found: FoundCopy, waiting: Collection[TaskId]) -> None:
        """See `CopyStore.protect`."""
        try:
            path, filters = ApiPath("containers", "json"), {"volume": [found.name]}
            containers = await self._api.get(path, all=1, filters=filters)
            is_needed = any(
                container["State"] in _ACTIVE_STATES
                or (container.get("Labels") or {}).get(TASK_LABEL) in waiting
                for container in containers
            )
            if not is_needed and await self.protected.can_add(Path(found.directory)):
                await self.protected.add(Path(found.directory))
            # Exited containers are kept for their logs, and hold on to the engine's record.
            if not containers and await self.protected.is_vacated(found.name):
                await self._api.delete(ApiPath("volumes", found.name))
        except ApiError as error:
            raise Retryable(f"failed to release volume {found.name}: {error}") from error

    async def remove_protected(self, name: str) -> None:
        """Delete a protected volume if it exists. Raises Retryable or OSError on failure."""
        if data := (await self.protected.list()).get(name):
            mounts = await self.list_foreign_mounts(())
            if any(Path(mount.directory).is_relative_to(data) for mount in mounts):
                raise Retryable("volume is in use by another container")
            await self.protected.delete(data)

    async def _find(self, names: Collection[str], *, is_complete: bool) -> list[FoundCopy]:
        try:
            if not is_complete and len(names) <= _INSPECTED_LIMIT:
                inspected = [await self._inspect(name) for name in names]
                return [_describe(volume, {}) for volume in inspected if volume is not None]
            listing = await self._api.get(ApiPath("volumes"))
            if listing.get("Warnings"):
                # A plugin has failed, and its volumes are omitted.
                extra = set(names) - {volume["Name"] for volume in listing["Volumes"] or ()}
                inspected = [await self._inspect(name) for name in extra]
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
            if NODE_LABEL not in labels and _has_relative_mount(listed):
                unmanaged_ids.add(listed["Id"])
            elif NODE_LABEL not in labels or is_helper(listed):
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
            for path, is_writable in await self._work.in_thread(processes.list_mounts, pid)
        ]

    async def create(self, mount: Mount) -> None:
        """Create a volume if it does not exist. Raises Rejected or Retryable on failure."""
        if data := (await self.protected.list()).get(mount.source):
            await self.protected.ensure(data)
            return
        labels = dict(mount.labels)
        if os.geteuid() != 0:
            labels[COPY_LABEL] = self._env.ids.new_id()
        body = {
            "Name": mount.source,
            "Driver": LOCAL,
            "DriverOpts": dict(mount.driver_options),
            "Labels": labels,
        }
        try:
            await self._api.post(ApiPath("volumes", "create"), body)
        except ApiError as error:
            raise translate_error(error, f"failed to create volume {mount.source}") from error

    async def _inspect(self, name: str) -> Any:
        try:
            return await self._api.get(ApiPath("volumes", name))
        except ApiError as error:
            if error.status != NOT_FOUND:
                raise
            return None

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


def _has_relative_mount(listed: Mapping[str, Any]) -> bool:
    """Return whether a container has a task's bind mount of a volume, as with `--volumes-from`."""
    mounts = (mount for mount in listed.get("Mounts") or () if isinstance(mount, dict))
    sources = (mount.get("Source") or "" for mount in mounts)
    return any(
        f"/{protected.DIRECTORY}/" in path or path.startswith(f"{PINS}/") for path in sources
    )


def _is_named(volume: Mapping[str, Any]) -> bool:
    is_internal = volume["Name"] == protected.DIRECTORY or is_storage_volume(as_mount(volume))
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
