"""Compares and writes the project files in the Docker engine's volumes."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from skep.domain.messages.paths import FileComparison, FileQuery, MountState
from skep.domain.options.items import VOLUME_NAME
from skep.domain.rows.shipments import Shipment
from skep.domain.shipping import knows_files
from skep.domain.spec.storage import ProjectMount
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.adapters import shipped, trees
from skep.worker.engine.docker.adapters.engine import DockerEngine
from skep.worker.engine.docker.adapters.project import list_entries, name_pin
from skep.worker.storage.adapters.storage import Storage

# Retaining a large volume takes long, and must not hold up the tasks of other volumes.
THREADS = 4


class DockerShipments:
    """Implements `skep.worker.volumes.shipper.ShippedFiles`, for an agent that runs as root."""

    def __init__(
        self, env: Env, docker: DockerEngine, dependencies: Dependencies, storage: Storage
    ) -> None:
        self._storage = storage
        self._docker = docker
        self._dependencies = dependencies
        self._reading = BackgroundWork(env, "comparisons", 2)
        self._writing = BackgroundWork(env, "shipments", THREADS)

    async def compare(self, query: FileQuery) -> FileComparison:
        """Compare the files of a mount with those that were shipped, and those to deploy."""
        if not VOLUME_NAME.fullmatch(query.volume):
            return FileComparison()
        if not (data := await self._docker.volumes.locate(query.volume)):
            return FileComparison(state=MountState.MISSING)
        if await self._docker.volumes.has_options(query.volume):
            return FileComparison()
        return await self._reading.in_thread(shipped.compare, Path(data), query)

    async def write(self, project: ProjectMount, shipment: Shipment) -> Sequence[bytes]:
        """Write a shipment unless that has been done, and return the files that conflict."""
        if not knows_files(project):
            return ()
        data = await self._docker.volumes.locate(shipment.volume)
        if not data or not await self._writing.in_thread(os.path.isdir, data):
            if not (project.content or project.tracked_content):
                return ()  # Such a mount does not require access to the engine's files.
            raise Retryable(f"volume {shipment.volume} does not exist")
        root = await self._docker.get_data_root() if shipment.retained_id else ""

        def retain(paths: Sequence[bytes]) -> None:
            from skep.worker.volumes.adapters.backups import overwritten

            overwritten.retain(Path(data), root, shipment.volume, shipment.retained_id, paths)

        entries = partial(list_entries, project, self._dependencies.files)
        conflicts = await self._writing.in_thread(
            shipped.write, Path(data), shipment, entries, retain
        )
        if shipment.subpath:
            await self._writing.in_thread(self._update_pin, Path(data), shipment)
        return conflicts

    def _update_pin(self, data: Path, shipment: Shipment) -> None:
        """Follow a file that was replaced, as a running program is, after a task had pinned it."""
        with (
            contextlib.suppress(FileNotFoundError),
            trees.open_subpath(data, shipment.subpath, create=False) as path,
        ):
            self._storage.update_path(name_pin(shipment.volume, shipment.subpath), path)
