"""Finds settings that a node can't give a container, before the task that it replaces is stopped.

Engines look at devices, kernel parameters and the like only when a container starts. So another
container with the same settings is started first, without volumes and with a program that no image
has. The task is rejected if anything else fails, and managers try another node at once. A trial
takes as long as a start, so few settings have one, and those that have passed none until a
container can't be started."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Hashable
from typing import Any
from weakref import WeakValueDictionary

from skep.domain.base import replace
from skep.domain.spec.service import RunSpec
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.adapters.files import Files
from skep.worker.engine.docker.core.capabilities import Traits
from skep.worker.engine.docker.core.errors import ApiError, refusal
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import TRIAL_SUFFIX, ContainerRecord

PROGRAM = "/.skep-trial"
# Of `ContainerSpec`. The others are checked when a container is created, or work on all nodes.
TRIED = (
    *("devices", "device_requests", "device_cgroup_rules", "block_limits", "sysctls", "ulimits"),
    *("group_add", "security_opt", "cpu_realtime_period", "cpu_realtime_runtime", "log_driver"),
    *("log_options", "cgroup_parent", "runtime", "userns_mode"),
)
# Of different settings; all begin anew beyond it.
PASSED_LIMIT = 1000


class Trials:
    """See the module."""

    def __init__(self, api: Api, files: Files, work: Work) -> None:
        self._api = api
        self._files = files
        self._work = work
        self._passed: set[Hashable] = set()
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

    async def check(
        self, run: RunSpec, body: dict[str, Any], record: ContainerRecord, traits: Traits
    ) -> None:
        """Raises Rejected if the container with this body couldn't be started here, and Retryable
        if that may pass."""
        settings = tuple(getattr(run.container, name) for name in TRIED)
        if not any(settings):
            return
        key = (run.image, run.user, settings)
        # The first of many replicas tries them for all.
        lock = self._locks.setdefault(key, asyncio.Lock())
        async with lock:
            if key in self._passed:
                return
            await self._try(traits.translated(_of_trial(body), record), record)
            if len(self._passed) >= PASSED_LIMIT:
                self._passed.clear()
            self._passed.add(key)

    def forget(self) -> None:
        """A container could not be started, so that the node may have changed."""
        self._passed.clear()

    async def _try(self, body: dict[str, Any], record: ContainerRecord) -> None:
        name = record.name + TRIAL_SUFFIX
        try:
            # One may be left of an agent that was killed.
            await self._remove(name)
            container_id = await self._api.create(name, body)
            try:
                trial = replace(record, container_id=container_id)
                await self._work.in_thread(self._files.link, trial)
                await self._api.start(container_id)
            finally:
                await self._work.in_thread(self._files.unlink, container_id)
                await self._remove(container_id)
        except ApiError as error:
            if PROGRAM not in error.message:
                raise refusal(error, "its container can't be started") from error

    async def _remove(self, container: str) -> None:
        """Remove a trial's container, in which nothing runs. What is left goes with the task's."""
        with contextlib.suppress(ApiError):
            await self._api.delete(ApiPath("containers", container), force=1, v=1)


def _of_trial(body: dict[str, Any]) -> dict[str, Any]:
    host = {**body["HostConfig"], "Binds": [], "Mounts": []}
    return {**body, "Entrypoint": [PROGRAM], "Cmd": [], "HostConfig": host}
