"""Removes unused images and containers from the node's disk.

Pulled images are recorded on disk before their task continues. A pull that was never recorded
leaves an image that is never removed, which is the safer mistake."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

import msgspec

from skep.errors import Rejected, Retryable
from skep.runtime import unreadable
from skep.runtime.env import Env
from skep.worker.engine.docker.adapters.api import ANSWER_SILENCE_S, Api
from skep.worker.engine.docker.core.cleanup import (
    CleanupPolicy,
    ImageRecord,
    LocalContainer,
    LocalImage,
    PulledImage,
    Removal,
    is_full,
    orphans,
    plan,
    read_record,
    with_pulled,
    with_used,
    without,
)
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError
from skep.worker.engine.docker.core.image import ImageFacts
from skep.worker.engine.docker.core.records import TASK_LABEL

log = logging.getLogger(__name__)

RECORD_FILE = "images.json"
FIRST_ROUND_S = 60.0
ROUND_PERIOD_S = 600.0
# A full disk stays full for a while if nothing can be removed; a round costs two listings.
URGENT_PERIOD_S = 10.0


@dataclass(frozen=True)
class OwnLabel:
    """The label and its value that this node's containers have. `tasks` returns the known tasks, or
    None while some may be unknown."""

    label: str
    node_id: str
    tasks: Callable[[], Collection[str] | None]


def disk_usage(path: str) -> tuple[int, int]:
    """The used and total bytes of the disk that has `path`. Raises OSError."""
    usage = shutil.disk_usage(path)
    return usage.used, usage.total


class Cleaner:
    """See the module. `start` it once, on the loop; before that it only keeps its record."""

    def __init__(
        self,
        api: Api,
        env: Env,
        owner: OwnLabel,
        policy: CleanupPolicy,
        usage: Callable[[str], tuple[int, int]] = disk_usage,
    ) -> None:
        self._api = api
        self._env = env
        self._owner = owner
        self._policy = policy
        self._usage = usage
        # Images that aren't in the record are never removed.
        self._record = unreadable.load(env.disk, RECORD_FILE, read_record) or ImageRecord()
        # Held while an image is removed, and while a task takes one.
        self._taking = asyncio.Lock()
        self._removed: set[str] = set()
        self._urgent = asyncio.Event()
        self._work: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Clean up regularly."""
        self._work = self._env.spawn("docker/cleanup", self._run())

    async def close(self) -> None:
        """Stop."""
        if self._work is not None:
            self._work.cancel()
            await asyncio.wait((self._work,))

    # -------------------------------------------------------------------- called by `Images`

    async def local_ids(self) -> set[str]:
        """The ids of all images. Raises Retryable."""
        try:
            return {image.id for image in await self._images()}
        except ApiError as error:
            raise Retryable(f"the engine can't list its images: {error}") from error

    def is_for(self, image_id: str, login: str) -> bool:
        """Whether a task with this login, "" for none, may use an image that is here. Those that
        people have brought are for all."""
        found = next((each for each in self._record.images if each.id == image_id), None)
        return found is None or found.is_for(login)

    def has_pulled(self, image_id: str) -> bool:
        """Whether Skep has pulled an image."""
        return any(each.id == image_id for each in self._record.images)

    async def note_pulled(self, facts: ImageFacts, logins: tuple[str, ...]) -> None:
        """Record an image that Skep has pulled, and that its registry gives to these logins, "" for
        anyone. Durable when it returns, unless the disk fails."""
        pulled = PulledImage(
            id=facts.id,
            names=(facts.reference,),
            used_ns=self._env.wall(),
            size_bytes=facts.size_bytes,
            logins=logins,
        )
        async with self._taking:
            self._removed.discard(facts.id)
            self._record = with_pulled(self._record, pulled)
        await self._save()

    async def take(self, image_id: str) -> bool:
        """Record that a task uses an image. False if it has just been removed."""
        async with self._taking:
            self._record = with_used(self._record, {image_id}, self._env.wall())
            return image_id not in self._removed

    def disk_is_full(self) -> None:
        """Begin the next round at once."""
        self._urgent.set()

    # ------------------------------------------------------------------------------- rounds

    async def _run(self) -> None:
        await self._rest(FIRST_ROUND_S)
        while True:
            is_urgent = self._urgent.is_set()
            self._urgent.clear()
            try:
                await self.clean(is_urgent=is_urgent)
            except (Retryable, Rejected, ApiError, OSError) as error:
                log.warning("cleanup=failed why=%s", error)
            if is_urgent:
                await self._env.clock.sleep(URGENT_PERIOD_S)
            await self._rest(ROUND_PERIOD_S)

    async def _rest(self, delay_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(delay_s, self._urgent.wait())

    async def clean(self, *, is_urgent: bool = False) -> None:
        """Do one round. An urgent one makes room even if the disk seems to have some. Raises
        Retryable, ApiError, OSError."""
        containers = await self._listing("containers/json", list[LocalContainer], all=1)
        async with self._taking:
            images = await self._images()
            now_ns = self._env.wall()
            plan_ = plan(self._record, self._policy, now_ns, images, containers)
            self._record = plan_.record
        for removal in plan_.removals:
            await self._remove(removal, now_ns)
        if plan_.spare and (is_urgent or await self._is_full()):
            for removal in plan_.spare:
                await self._remove(removal, now_ns)
                if not await self._is_full():
                    break
        await self._save()
        await self._remove_orphans(containers, now_ns)

    async def _remove_orphans(self, containers: list[LocalContainer], now_ns: int) -> None:
        owner, tasks = self._owner, self._owner.tasks()
        if tasks is None:
            return
        own = (owner.label, owner.node_id)
        for container in orphans(containers, own, tasks, TASK_LABEL, now_ns):
            try:
                # Without its task, it is unknown whether its anonymous volumes are retained.
                await self._delete(f"containers/{container}", v=0)
            except ApiError as error:
                log.warning("container=%s removed=no why=%s", container, error.message)
                continue
            log.info("container=%s removed=yes why=it belongs to no task", container)

    async def _remove(self, removal: Removal, planned_ns: int) -> None:
        image = removal.image
        async with self._taking:
            now = next((each for each in self._record.images if each.id == image.id), None)
            if now is None or now.used_ns >= planned_ns:
                return  # A task has taken it in the meantime.
            try:
                for name in removal.names or (image.id,):
                    await self._delete(f"images/{name}")
            except ApiError as error:
                # Another container, or an image based on this one, needs it.
                log.info("image=%s removed=no why=%s", image.names[0], error.message)
                return
            self._removed.add(image.id)
            self._record = without(self._record, {image.id})
        log.info(
            "image=%s removed=yes size=%d why=%s", image.names[0], image.size_bytes, removal.why
        )

    async def _delete(self, path: str, **params: Any) -> None:
        """Remove something that may be gone already. Large images take minutes on a slow disk."""
        try:
            async with self._api.stream(path, "DELETE", silence_s=None, **params) as response:
                await response.read()
        except ApiError as error:
            if error.status != NOT_FOUND:
                raise

    async def _is_full(self) -> bool:
        if not self._policy.disk_percent:
            return False
        root = str((await self._api.info()).get("DockerRootDir", "/"))
        try:
            used, total = await asyncio.to_thread(self._usage, root)
        except OSError:
            return False  # The engine runs on another machine.
        return is_full(used, total, self._policy)

    async def _images(self) -> list[LocalImage]:
        return await self._listing("images/json", list[LocalImage])

    async def _listing(self, path: str, kind: type[list[Any]], **params: Any) -> list[Any]:
        answer = await self._api.read(path, deadline_s=ANSWER_SILENCE_S, **params)
        found: list[Any] = msgspec.json.decode(answer, type=kind)
        return found

    async def _save(self) -> None:
        try:
            await self._env.disk.replace(RECORD_FILE, msgspec.json.encode(self._record))
        except OSError as error:
            log.warning("file=%s saved=no why=%s", RECORD_FILE, error)
