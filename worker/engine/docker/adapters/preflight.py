"""Detects containers that cannot start on this node, before an old task is stopped.

Engines validate most settings only when a container starts. A preflight container with the same
settings is therefore started first, with no volumes and a nonexistent command. If it fails for any
other reason, the task is rejected and managers immediately try another node.

A preflight check takes as long as a real start. It always runs for a task that waits to replace
another (`prove`). For other tasks, only a few settings trigger one (`check`), and successful
results are cached until a container fails to start.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Hashable, Sequence
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from skep.domain.base import replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.states import DesiredState
from skep.domain.spec.container import FILE_LOG_DRIVERS
from skep.domain.spec.service import RunSpec
from skep.domain.storage import has_writable_storage
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.files import ContainerFiles
from skep.worker.engine.docker.adapters.start_check import check_start
from skep.worker.engine.docker.core.capabilities import EngineCapabilities
from skep.worker.engine.docker.core.create import ContainerInputs, create_body
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.logconfig import LogDefaults, parse_log_defaults
from skep.worker.engine.docker.core.mounts import build_mount_config, is_below_any
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import PREFLIGHT_SUFFIX, ContainerRecord

PROGRAM = "/.skep-trial"
# Fields of `ContainerSpec`. The rest are validated at container creation or work on every node.
CHECKED_FIELDS = (
    *("devices", "device_requests", "device_cgroup_rules", "block_limits", "sysctls", "ulimits"),
    *("group_add", "security_opt", "cpu_realtime_period", "cpu_realtime_runtime", "log_driver"),
    *("log_options", "cgroup_parent", "runtime", "userns_mode"),
)
# Maximum number of cached results. The cache is cleared when it is full.
PASSED_LIMIT = 1000


class _Trial(NamedTuple):
    """A preflight container that the runtime has set up."""

    container_id: str
    has_started: bool
    """Whether it started nevertheless, because an init process runs its command."""


def may_replace_task(assignment: Assignment) -> bool:
    """Return whether another task may be stopped once this one is reported as prepared.

    A job also waits to be started, but nothing makes way for it unless it takes over storage.
    """
    task = assignment.task
    if task.run and task.origin is None and not has_writable_storage(assignment.spec, (task,)):
        return False
    return task.desired_state is DesiredState.READY


class PreflightChecker:
    """Runs preflight containers and caches the settings that passed."""

    def __init__(self, api: DockerApi, files: ContainerFiles, work: BackgroundWork) -> None:
        self._api = api
        self._files = files
        self._work = work
        self._passed: set[Hashable] = set()
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()
        self._log_defaults: tuple[EngineCapabilities, LogDefaults] | None = None
        self._log_defaults_lock = asyncio.Lock()

    async def get_log_defaults(self, body: dict[str, Any], record: ContainerRecord) -> LogDefaults:
        """Return the engine's default log settings. They are cached until the engine restarts.

        The API reports the default options only for a container that uses them, so one is created
        from `body` and removed without being started.

        Raises:
            Rejected: The container cannot be created here.
            Retryable: The engine does not respond.
        """
        async with self._log_defaults_lock:
            capabilities = await self._api.get_capabilities()
            if not capabilities.has_log_defaults:
                return LogDefaults()
            if self._log_defaults is None or self._log_defaults[0] is not capabilities:
                self._log_defaults = capabilities, await self._read_log_defaults(body, record)
            return self._log_defaults[1]

    async def _read_log_defaults(
        self, body: dict[str, Any], record: ContainerRecord
    ) -> LogDefaults:
        name = record.name + PREFLIGHT_SUFFIX
        try:
            await self._remove(name)
            await self._api.create(name, {**_preflight_body(body), "HostConfig": {}})
            details = await self._api.get(ApiPath("containers", name, "json"))
        except ApiError as error:
            raise translate_error(error, "failed to create container") from error
        await self._remove(name)
        return parse_log_defaults(details)

    async def check(
        self,
        run: RunSpec,
        body: dict[str, Any],
        record: ContainerRecord,
        capabilities: EngineCapabilities,
    ) -> None:
        """Verify that a container with this request body can start on this node.

        Raises:
            Rejected: The container cannot start here.
            Retryable: The check failed for a temporary reason.
        """
        container = run.container
        if body["HostConfig"]["LogConfig"]["Type"] in FILE_LOG_DRIVERS:
            # These drivers depend on nothing outside the engine.
            container = replace(container, log_driver="", log_options=())
        settings = tuple(getattr(container, name) for name in CHECKED_FIELDS)
        if not any(settings):
            return
        key = (run.image, run.user, settings)
        # The first replica runs the check on behalf of all of them.
        lock = self._locks.setdefault(key, asyncio.Lock())
        async with lock:
            if key in self._passed:
                return
            trial = capabilities.translate_body(_preflight_body(body), record)
            async with self._run(trial, record):
                self._remember(key)

    async def prove(
        self,
        creation: ContainerInputs,
        record: ContainerRecord,
        volumes: Sequence[str],
        *,
        may_mount: bool,
    ) -> None:
        """Verify everything about a created container that does not need its command to run.

        `volumes` are the targets of its volumes, including any that the engine gets as bind mounts.
        `may_mount` says whether they may be mounted now; see `can_check_start`.

        Raises:
            Rejected: The container cannot start here.
            Retryable: The check failed for a temporary reason.
        """
        task, run = creation.assignment.task, creation.run
        key = (task.service_id, task.revision, creation.image.id)
        # A crash loop must not double the number of starts.
        if task.attempt and key in self._passed:
            return
        details = await self._api.inspect(record.container_id)
        if details is None:
            return
        unknown = [] if may_mount else volumes
        if record.steps:
            # The steps may still write to any of these.
            unknown = [*(mount.target for mount in run.mounts), *creation.image.volumes]
        body = _without_volumes(create_body(creation.in_isolation(), record), creation, volumes)
        capabilities = await self._api.get_capabilities()
        async with self._run(capabilities.translate_body(body, record), record) as trial:
            files_id = record.container_id if may_mount else trial.container_id
            await check_start(self._api, details, files_id, unknown, has_init=trial.has_started)
        self._remember(key)

    def _remember(self, key: Hashable) -> None:
        if len(self._passed) >= PASSED_LIMIT:
            self._passed.clear()
        self._passed.add(key)

    def clear_cache(self) -> None:
        """Discard cached results after a failed container start, as the node may have changed."""
        self._passed.clear()

    @contextlib.asynccontextmanager
    async def _run(self, body: dict[str, Any], record: ContainerRecord) -> AsyncIterator[_Trial]:
        """Start a preflight container, and remove it when the context ends."""
        name = record.name + PREFLIGHT_SUFFIX
        try:
            # A killed agent may have left a container with this name.
            await self._remove(name)
            container_id = await self._api.create(name, body)
            try:
                preflight_record = replace(record, container_id=container_id)
                await self._work.in_thread(self._files.link, preflight_record)
                yield _Trial(container_id, has_started=await self._start(container_id))
            finally:
                await self._work.in_thread(self._files.unlink, container_id)
                await self._remove(container_id)
        except ApiError as error:
            raise translate_error(error, "failed to start container") from error

    async def _start(self, container_id: str) -> bool:
        try:
            await self._api.start(container_id)
        except ApiError as error:
            if PROGRAM not in error.message:
                raise
            return False
        return True

    async def _remove(self, container: str) -> None:
        """Remove a preflight container. On failure, it is cleaned up later with the task."""
        with contextlib.suppress(ApiError):
            await self._api.delete(ApiPath("containers", container), force=1, v=1)


def _preflight_body(body: dict[str, Any]) -> dict[str, Any]:
    host = {**body["HostConfig"], "Binds": [], "Mounts": []}
    return {**body, "Entrypoint": [PROGRAM], "Cmd": [], "HostConfig": host}


def _without_volumes(
    body: dict[str, Any], creation: ContainerInputs, volumes: Sequence[str]
) -> dict[str, Any]:
    """Return a preflight container's body with everything that is not in one of the `volumes`."""
    mounts = tuple(item for item in creation.run.mounts if not is_below_any(item.target, volumes))
    files = tuple(item for item in creation.files if not is_below_any(item.target, volumes))
    host = {name: value for name, value in body["HostConfig"].items() if name != "Tmpfs"}
    body = {**_preflight_body(body), "HostConfig": host | build_mount_config(mounts, files)}
    if is_below_any(creation.run.working_dir or creation.image.working_dir, volumes):
        body["WorkingDir"] = "/"
    return body
