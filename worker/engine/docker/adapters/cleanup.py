"""Garbage collection of unused images and containers.

A pulled image is recorded on disk before its task proceeds. If the record is never written, the
image is never removed, which is the safer failure mode.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from skep.errors import Rejected, Retryable
from skep.runtime import quarantine
from skep.runtime.env import Env
from skep.worker.engine.docker.adapters.api import RESPONSE_IDLE_TIMEOUT_S, DockerApi
from skep.worker.engine.docker.core.cleanup import (
    CleanupPolicy,
    ImageRecord,
    LocalContainer,
    LocalImage,
    Plan,
    PulledImage,
    Removal,
    find_orphans,
    plan,
    read_record,
    with_pulled,
    with_used,
    without_images,
)
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError
from skep.worker.engine.docker.core.image import ImageInfo
from skep.worker.engine.docker.core.paths import ApiPath, ImageReference
from skep.worker.engine.docker.core.records import TASK_LABEL
from skep.worker.engine.protocol import NodeOffers

log = logging.getLogger(__name__)

RECORD_FILE = "images.json"
FIRST_ROUND_S = 60.0
ROUND_PERIOD_S = 600.0


@dataclass(frozen=True)
class ContainerOwnership:
    """Identifies the containers that belong to this node."""

    label: str
    """Name of the label that holds the node ID."""
    node_id: str
    tasks: Callable[[], Collection[str] | None]
    """Returns the IDs of all known tasks, or None while the set may be incomplete."""
    preparing_since: Callable[[], Iterable[float]] = tuple
    """Returns the monotonic start times of tasks that are being prepared. Such tasks may have an
    image but no container yet.
    """


class Cleaner:
    """Garbage collector for images and orphaned containers. Implements `ImageLeftovers`.

    Call `start` once, on the event loop. Until then it only records pulls. No image is removed
    until `offers` is set, because it determines which images the cluster still needs.
    `on_disk_full` is called when a pull runs out of disk space.
    """

    def __init__(
        self, api: DockerApi, env: Env, owner: ContainerOwnership, policy: CleanupPolicy
    ) -> None:
        self._api = api
        self._env = env
        self._owner = owner
        self._policy = policy
        self.data_paths: tuple[str, ...] = ()
        self.offers: NodeOffers | None = None
        self.on_disk_full: Callable[[tuple[str, ...]], None] = lambda _: None
        # Images that are not in the record are never removed.
        self._record = quarantine.load(env.disk, RECORD_FILE, read_record) or ImageRecord()
        # Held while an image is being removed or acquired by a task.
        self._lock = asyncio.Lock()
        self._removed: set[str] = set()
        self._acquired_at: dict[str, float] = {}
        self._work: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start periodic garbage collection."""
        self._work = self._env.spawn("docker/cleanup", self._run())

    async def close(self) -> None:
        """Stop periodic garbage collection."""
        if self._work is not None:
            self._work.cancel()
            await asyncio.wait((self._work,))

    # -------------------------------------------------------------------- called by `Images`

    async def list_foreign_ids(self) -> set[str]:
        """Return the IDs of the images that Skep did not pull. Raises Retryable on failure."""
        # Read first, because a listed image may be removed before the listing returns.
        pulled_ids = {image.id for image in self._record.images}
        try:
            return {image.id for image in await self._list_images()} - pulled_ids
        except ApiError as error:
            raise Retryable(f"failed to list images: {error}") from error

    def can_use(self, image_id: str, login: str) -> bool:
        """Return whether a task may use a local image.

        `login` is the name of the task's registry credentials, or "" for none. Images that Skep did
        not pull are available to all tasks.
        """
        pulled = next((image for image in self._record.images if image.id == image_id), None)
        return pulled is None or pulled.allows(login)

    def has_pulled(self, image_id: str) -> bool:
        """Return whether Skep pulled the image."""
        return any(image.id == image_id for image in self._record.images)

    async def record_pull(self, image: ImageInfo, logins: tuple[str, ...]) -> None:
        """Record a pulled image. The record is durable on return unless the disk fails.

        `logins` names the credentials that the registry accepted, with "" for anonymous access.
        """
        pulled = PulledImage(
            id=image.id,
            names=(image.reference,),
            used_at_ns=self._env.wall(),
            size_bytes=image.size_bytes,
            logins=logins,
        )
        async with self._lock:
            self._removed.discard(image.id)
            self._acquired_at[image.id] = self._env.now()
            self._record = with_pulled(self._record, pulled)
        await self._save()

    async def acquire(self, image_id: str) -> bool:
        """Mark an image as used by a task. Return False if it has just been removed."""
        async with self._lock:
            self._record = with_used(self._record, {image_id}, self._env.wall())
            self._acquired_at[image_id] = self._env.now()
            return image_id not in self._removed

    # ------------------------------------------------------------------------------- rounds

    async def _run(self) -> None:
        await self._env.clock.sleep(FIRST_ROUND_S)
        while True:
            try:
                await self.clean()
            except (Retryable, Rejected, ApiError, OSError) as error:
                log.warning("cleanup=failed why=%s", error)
            await self._env.clock.sleep(ROUND_PERIOD_S)

    async def clean(self) -> None:
        """Remove orphaned containers and images that have been unused for too long.

        Raises Retryable, ApiError or OSError on failure.
        """
        listed_at = self._listing_time()
        containers = await self._list(ApiPath("containers", "json"), list[LocalContainer], all=1)
        await self._remove_orphans(containers, self._env.wall())
        removals = (await self._plan(containers)).removals
        try:
            for removal in await self._filter_expendable(removals, include_needed=True):
                await self._remove(removal, listed_at)
        finally:
            await self._save()

    async def remove_images(self, *, include_needed: bool) -> AsyncGenerator[None]:
        """Remove unused images, yielding after each one. Implements `ImageLeftovers`."""
        listed_at = self._listing_time()
        try:
            containers = await self._list(
                ApiPath("containers", "json"), list[LocalContainer], all=1
            )
            plan_ = await self._plan(containers)
        except ApiError as error:
            raise Retryable(f"failed to list images: {error}") from error
        removals = (*plan_.removals, *plan_.spare)
        for removal in await self._filter_expendable(removals, include_needed=include_needed):
            if await self._remove(removal, listed_at):
                await self._save()
                yield

    def _listing_time(self) -> float:
        """Return the cutoff time for a container listing that is about to start.

        Any task that acquired its image before the cutoff is guaranteed to have its container in
        the listing.
        """
        return min(self._owner.preparing_since(), default=self._env.now())

    async def _plan(self, containers: list[LocalContainer]) -> Plan:
        async with self._lock:
            images = await self._list_images()
            plan_ = plan(self._record, self._policy, self._env.wall(), images, containers)
            self._record = plan_.record
            self._acquired_at = {
                image.id: self._acquired_at[image.id]
                for image in images
                if image.id in self._acquired_at
            }
        return plan_

    async def _filter_expendable(
        self, removals: Sequence[Removal], *, include_needed: bool
    ) -> list[Removal]:
        if self.offers is None or not removals:
            return []
        references = {removal.image.id: removal.references for removal in removals}
        image_ids = await self.offers.expendable(references, include_needed=include_needed)
        return [removal for removal in removals if removal.image.id in image_ids]

    async def _remove_orphans(self, containers: list[LocalContainer], now_ns: int) -> None:
        owner, tasks = self._owner, self._owner.tasks()
        if tasks is None:
            return
        node_label = (owner.label, owner.node_id)
        for container in find_orphans(containers, node_label, tasks, TASK_LABEL, now_ns):
            try:
                # The task is unknown, so there is no way to tell whether its anonymous volumes are
                # retained.
                await self._delete(ApiPath("containers", container), v=0)
            except ApiError as error:
                log.warning("container=%s removed=no why=%s", container, error.message)
                continue
            log.info(
                "container=%s removed=yes why=container does not belong to any task", container
            )

    async def _remove(self, removal: Removal, listed_at: float) -> bool:
        image = removal.image
        async with self._lock:
            is_acquired = image.id in self._acquired_at and self._acquired_at[image.id] >= listed_at
            if is_acquired or not self.has_pulled(image.id):
                return False  # A task acquired it after the listing.
            try:
                for name in removal.names or (image.id,):
                    await self._delete(ApiPath("images", ImageReference(name)))
            except ApiError as error:
                # It is still used by a container or a child image.
                log.info("image=%s removed=no why=%s", image.names[0], error.message)
                return False
            self._removed.add(image.id)
            self._record = without_images(self._record, {image.id})
        log.info(
            "image=%s removed=yes size=%d why=%s", image.names[0], image.size_bytes, removal.reason
        )
        return True

    async def _delete(self, path: ApiPath, **params: Any) -> None:
        """Delete an object if it exists. Large images can take minutes on a slow disk."""
        try:
            async with self._api.stream(path, "DELETE", silence_s=None, **params) as response:
                await response.read()
        except ApiError as error:
            if error.status != NOT_FOUND:
                raise

    async def _list_images(self) -> list[LocalImage]:
        return await self._list(ApiPath("images", "json"), list[LocalImage])

    async def _list(self, path: ApiPath, kind: type[list[Any]], **params: Any) -> list[Any]:
        body = await self._api.read(path, deadline_s=RESPONSE_IDLE_TIMEOUT_S, **params)
        items: list[Any] = msgspec.json.decode(body, type=kind)
        return items

    async def _save(self) -> None:
        try:
            await self._env.disk.replace(RECORD_FILE, msgspec.json.encode(self._record))
        except OSError as error:
            log.warning("file=%s saved=no why=%s", RECORD_FILE, error)
