"""Populates empty volumes with the image's files at their mount targets.

The engine's own copy is unsafe with concurrent writers, so it is used only for new anonymous
volumes, which nothing else can write to. All other volumes are mounted with `NoCopy`. For these,
the engine populates a private volume, and a `Filler` copies its contents.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Protocol
from weakref import WeakValueDictionary

from skep.domain.base import pairs
from skep.domain.spec.storage import LOCAL
from skep.domain.storage import normalize_path
from skep.domain.tasktext import Text, reveal
from skep.errors import Retryable
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters import trees
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.preflight import PROGRAM
from skep.worker.engine.docker.adapters.volumes import inspect_volume
from skep.worker.engine.docker.core.anonymous import generated_volumes
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import PREFLIGHT_SUFFIX
from skep.worker.storage.adapters.storage import MountDriver
from skep.worker.storage.core.driver import MountSource, VolumeSpec

log = logging.getLogger(__name__)

Body = dict[str, Any]


class Filler(Protocol):
    """Copies files into a volume that may have concurrent writers.

    Methods operate on the directory `subpath` ("" for the root), use `name` in messages, and raise
    Retryable on temporary failures.
    """

    async def has_files(self, name: str, volume: MountSource, subpath: str) -> bool:
        """Return whether the volume is known to be non-empty, so that `fill` can be skipped."""

    async def fill(self, name: str, volume: MountSource, subpath: str, directory: str) -> Text:
        """Copy the contents, owner and mode of a private `directory` to the volume if it is empty.

        Return an error message, or "" on success.
        """


class Populator:
    """Populates the volumes of new containers.

    Without a `filler`, the engine populates plain local volumes that no other container uses, and
    all other volumes stay empty.
    """

    def __init__(self, api: DockerApi, work: BackgroundWork, filler: Filler | None) -> None:
        self._api = api
        self._work = work
        self._filler = filler
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @contextlib.asynccontextmanager
    async def guard(self, task_name: str, body: Body) -> AsyncIterator[Body]:
        """Populate a container's volumes and yield the request body for creating it.

        The container must be created inside the context. Raises ApiError, Rejected or Retryable on
        failure.
        """
        if (await self._api.get_capabilities()).confines_copies:
            yield body
            return
        mounts = [dict(mount) for mount in body["HostConfig"]["Mounts"]]
        exposed = [mount for mount in mounts if _may_have_writers(mount)]
        async with contextlib.AsyncExitStack() as locks:
            # Lock in sorted order to avoid deadlocks between tasks.
            for name in sorted({mount["Source"] for mount in exposed if mount.get("Source")}):
                await locks.enter_async_context(self._locks.setdefault(name, asyncio.Lock()))
            for mount in exposed:
                if await self._populate(task_name, body, mount):
                    mount["VolumeOptions"] = {**_options(mount), "NoCopy": True}
            yield {**body, "HostConfig": {**body["HostConfig"], "Mounts": mounts}}

    async def _populate(self, task_name: str, body: Body, mount: Body) -> bool:
        """Populate a volume if needed. Return False if the engine must populate it instead."""
        if _options(mount).get("NoCopy"):
            return True
        volume = await self._ensure_volume(mount)
        name, subpath = volume["Name"], _options(mount).get("Subpath", "")
        data = volume.get("Mountpoint")
        if data and await self._work.in_thread(trees.is_restored, Path(data), subpath):
            return True
        source = await self._work.in_thread(_locate, volume) if self._filler else None
        if self._filler is None or source is None:
            if _is_plain(volume) and not await self._is_used(name):
                return False
            log.warning(
                "task=%s volume=%s why=not populated: this requires an agent running as root on "
                "the engine's host, and is not supported with plugin drivers",
                *(task_name, name),
            )
            return True
        # A tmpfs loses its files when it is unmounted.
        if source.type == "tmpfs" or await self._filler.has_files(name, source, subpath):
            return True
        async with self._copy_privately(task_name, body, mount["Target"]) as directory:
            if not await self._work.in_thread(_has_content, directory):
                return True
            if reason := await self._filler.fill(name, source, subpath, directory):
                what = "failed to copy the image's files to the volume (set `nocopy` to skip this)"
                raise translate_error(ApiError(0, reveal(reason)), what)
        return True

    async def _ensure_volume(self, mount: Body) -> Body:
        """Return the engine's description of a mount's volume, creating it if it is named."""
        driver = _options(mount).get("DriverConfig", {})
        driver_name, options = driver.get("Name") or LOCAL, driver.get("Options", {})
        if not (name := mount.get("Source")):
            return {"Name": f"at {mount['Target']}", "Driver": driver_name, "Options": options}
        if volume := await inspect_volume(self._api, name):
            return volume
        labels = _options(mount).get("Labels", {})
        request = {"Name": name, "Driver": driver_name, "DriverOpts": options, "Labels": labels}
        return dict(await self._api.post(ApiPath("volumes", "create"), request))

    async def _is_used(self, name: str) -> bool:
        path = ApiPath("containers", "json")
        return bool(await self._api.get(path, all=1, filters={"volume": [name]}))

    @contextlib.asynccontextmanager
    async def _copy_privately(self, task_name: str, body: Body, target: str) -> AsyncIterator[str]:
        """Yield the directory of a temporary volume that holds the image's files at `target`.

        The helper container never runs. It is named like a preflight container, so if it is left
        behind, it is removed along with the task.
        """
        name = task_name + PREFLIGHT_SUFFIX
        host = {
            "NetworkMode": "none",
            "UsernsMode": body["HostConfig"].get("UsernsMode", ""),
            "Mounts": [{"Type": "volume", "Target": target}],
        }
        helper = {"Image": body["Image"], "Labels": body["Labels"], "Entrypoint": [PROGRAM]}
        await self._api.remove(name)
        container_id = await self._api.create(name, {**helper, "HostConfig": host})
        try:
            volumes = dict(generated_volumes(await self._api.inspect(container_id) or {}))
            if (volume := volumes.get(normalize_path(target))) is None:
                raise Retryable(
                    f"the helper container for copying the image's files at {target} was removed"
                )
            yield (await self._api.get(ApiPath("volumes", volume)))["Mountpoint"]
        finally:
            with contextlib.suppress(ApiError):
                await self._api.remove(container_id)


def _options(mount: Body) -> Body:
    return dict(mount.get("VolumeOptions", {}))


def _may_have_writers(mount: Body) -> bool:
    """Return whether a mount is a volume that may have concurrent writers.

    This includes all volumes except new, anonymous, local volumes.
    """
    driver = _options(mount).get("DriverConfig", {})
    is_plain = _is_plain({"Driver": driver.get("Name") or LOCAL, "Options": driver.get("Options")})
    return mount["Type"] == "volume" and (bool(mount.get("Source")) or not is_plain)


def _is_plain(volume: Body) -> bool:
    return volume["Driver"] == LOCAL and not (volume.get("Options") or {}).get("device")


def _locate(volume: Body) -> MountSource | None:
    """Return the mount source of an engine volume, or None if only the engine can mount it.

    This call blocks.
    """
    if volume["Driver"] != LOCAL:
        return None
    if not _is_plain(volume):
        spec = VolumeSpec(name=volume["Name"], options=pairs(volume["Options"]))
        return MountDriver().mount(spec)
    directory = volume.get("Mountpoint", "")
    return MountSource(directory, "none", "bind") if os.path.isdir(directory) else None


def _has_content(directory: str) -> bool:
    """Return whether the image set any files, owner or mode on a temporary volume.

    This call blocks.
    """
    try:
        status = os.stat(directory)
    except FileNotFoundError:
        log.warning("directory=%s why=the agent cannot access the engine's volumes", directory)
        return False
    attributes = (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
    return attributes != (0, 0, 0o755) or bool(os.listdir(directory))
