"""Gives empty volumes the files that the image has at their targets.

The engine is not safe against concurrent writers, so it may populate only a volume that nothing
else can write to: a new anonymous one. All others are mounted with `NoCopy`. For those, the engine
populates a private volume, and a `Filler` copies that."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import stat
from collections.abc import AsyncIterator
from typing import Any, Protocol
from weakref import WeakValueDictionary

from skep.domain.base import pairs
from skep.domain.spec.storage import LOCAL
from skep.domain.storage import normalize_path
from skep.errors import Retryable
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.adapters.preflight import PROGRAM
from skep.worker.engine.docker.core.anonymous import generated_volumes
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError, refusal
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import TRIAL_SUFFIX
from skep.worker.storage.adapters.storage import Mounted
from skep.worker.storage.core.driver import DriverPlaces, MountSource, VolumeSpec

log = logging.getLogger(__name__)

Body = dict[str, Any]


class Filler(Protocol):
    """Works in the directory `subpath` ("" for the root) of a volume that others may write to.
    `name` is for messages. Methods raise Retryable."""

    async def has_files(self, name: str, volume: MountSource, subpath: str) -> bool:
        """Whether the volume is known to need no `fill`."""

    async def fill(self, name: str, volume: MountSource, subpath: str, directory: str) -> str:
        """Copy the content, owner and mode of a private `directory` to the volume if that is empty.
        Returns why it failed, or ""."""


class Populator:
    """See the module. Without a `filler`, the engine also populates a plain local volume that no
    other container uses, and all others stay empty."""

    def __init__(self, api: Api, work: Work, filler: Filler | None) -> None:
        self._api = api
        self._work = work
        self._filler = filler
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @contextlib.asynccontextmanager
    async def guard(self, task_name: str, body: Body) -> AsyncIterator[Body]:
        """Populate the volumes of a container, and yield the body to create it with inside the
        context. Raises ApiError, Rejected and Retryable."""
        if (await self._api.traits()).confines_copies:
            yield body
            return
        mounts = [dict(mount) for mount in body["HostConfig"]["Mounts"]]
        exposed = [mount for mount in mounts if _may_have_writers(mount)]
        async with contextlib.AsyncExitStack() as locks:
            # In one order, so that two tasks never wait for each other.
            for name in sorted({mount["Source"] for mount in exposed if mount.get("Source")}):
                await locks.enter_async_context(self._locks.setdefault(name, asyncio.Lock()))
            for mount in exposed:
                if await self._populate(task_name, body, mount):
                    mount["VolumeOptions"] = {**_options(mount), "NoCopy": True}
            yield {**body, "HostConfig": {**body["HostConfig"], "Mounts": mounts}}

    async def _populate(self, task_name: str, body: Body, mount: Body) -> bool:
        """Populate a volume if necessary and possible. Returns False to leave it to the engine."""
        if _options(mount).get("NoCopy"):
            return True
        volume = await self._ensure_volume(mount)
        name, subpath = volume["Name"], _options(mount).get("Subpath", "")
        source = await self._work.in_thread(_locate, volume) if self._filler else None
        if self._filler is None or source is None:
            if _is_plain(volume) and not await self._is_used(name):
                return False
            log.warning(
                "task=%s volume=%s why=only an agent that is root on the engine's machine can "
                "populate it safely, and never with a plugin's driver: not populated",
                *(task_name, name),
            )
            return True
        # A tmpfs loses its files when it is unmounted.
        if source.type == "tmpfs" or await self._filler.has_files(name, source, subpath):
            return True
        async with self._copy_privately(task_name, body, mount["Target"]) as directory:
            if not await self._work.in_thread(_has_content, directory):
                return True
            if why := await self._filler.fill(name, source, subpath, directory):
                what = "the image's files can't be copied (the option `nocopy` skips them)"
                raise refusal(ApiError(0, why), what)
        return True

    async def _ensure_volume(self, mount: Body) -> Body:
        """Describe a mount's volume as the engine does. Creates it if it has a name."""
        driver = _options(mount).get("DriverConfig", {})
        kind, options = driver.get("Name") or LOCAL, driver.get("Options", {})
        if not (name := mount.get("Source")):
            return {"Name": f"at {mount['Target']}", "Driver": kind, "Options": options}
        try:
            return dict(await self._api.get(ApiPath("volumes", name)))
        except ApiError as error:
            if error.status != NOT_FOUND:
                raise
        labels = _options(mount).get("Labels", {})
        wanted = {"Name": name, "Driver": kind, "DriverOpts": options, "Labels": labels}
        return dict(await self._api.post(ApiPath("volumes", "create"), wanted))

    async def _is_used(self, name: str) -> bool:
        path = ApiPath("containers", "json")
        return bool(await self._api.get(path, all=1, filters={"volume": [name]}))

    @contextlib.asynccontextmanager
    async def _copy_privately(self, task_name: str, body: Body, target: str) -> AsyncIterator[str]:
        """Yield the directory of a new volume with the image's files at `target`. Its container
        never runs, and is named like a trial's, so that it is removed with the task at the
        latest."""
        name = task_name + TRIAL_SUFFIX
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
                raise Retryable(f"the container with the image's files at {target} was removed")
            yield (await self._api.get(ApiPath("volumes", volume)))["Mountpoint"]
        finally:
            with contextlib.suppress(ApiError):
                await self._api.remove(container_id)


def _options(mount: Body) -> Body:
    return dict(mount.get("VolumeOptions", {}))


def _may_have_writers(mount: Body) -> bool:
    """Whether a mount is of a volume other than a new local one with a random name."""
    driver = _options(mount).get("DriverConfig", {})
    is_plain = _is_plain({"Driver": driver.get("Name") or LOCAL, "Options": driver.get("Options")})
    return mount["Type"] == "volume" and (bool(mount.get("Source")) or not is_plain)


def _is_plain(volume: Body) -> bool:
    return volume["Driver"] == LOCAL and not (volume.get("Options") or {}).get("device")


def _locate(volume: Body) -> MountSource | None:
    """Return how to mount a volume of the engine; None if only the engine can. Blocks."""
    if volume["Driver"] != LOCAL:
        return None
    if not _is_plain(volume):
        spec = VolumeSpec(name=volume["Name"], options=pairs(volume["Options"]))
        return Mounted(DriverPlaces("", "")).mount(spec)
    directory = volume.get("Mountpoint", "")
    return MountSource(directory, "none", "bind") if os.path.isdir(directory) else None


def _has_content(directory: str) -> bool:
    """Whether a private volume differs from one for which the image has nothing. Blocks."""
    try:
        status = os.stat(directory)
    except FileNotFoundError:
        log.warning("directory=%s why=the agent can't see the engine's volumes", directory)
        return False
    attributes = (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
    return attributes != (0, 0, 0o755) or bool(os.listdir(directory))
