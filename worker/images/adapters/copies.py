"""Stores the copies of registry images that are assigned to this node, and verifies them.

A copy consists of blobs in the pull-through cache, in the scope of the credentials that its
services use, so it is subject to the same access control as a pull.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Collection, Iterable

from skep.domain.manifest import parse_references
from skep.domain.messages.images import ImageReport, ImageReportResponse
from skep.domain.messages.session import AssignedImage
from skep.domain.spec.imagename import parse_image, registry_of
from skep.errors import CallError, Rejected, Retryable, StreamBroken
from skep.runtime.backoff import next_delay
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.images.adapters.pull_cache import PullCache
from skep.worker.images.adapters.store import BlobStore
from skep.worker.images.managers import ManagerClient

log = logging.getLogger(__name__)

# How often the files are checked for presence and size, and how often their content is checked.
VERIFY_PERIOD_S, HASH_PERIOD_S = 60.0, 86_400.0
RETRY_S, MAX_RETRY_S = 5.0, 120.0
# How long a copy that was deleted to free space is not fetched again.
EVICTED_S = 3600.0
# Per registry, so that a slow registry does not delay the images of other registries.
CONCURRENT_FETCHES = 2


class CopyKeeper:
    """Keeps each assigned copy complete, and tells the managers whenever it is not."""

    def __init__(
        self,
        env: Env,
        store: BlobStore,
        work: BackgroundWork,
        cache: PullCache,
        managers: ManagerClient,
    ) -> None:
        self._env = env
        self._store = store
        self._work = work
        self._cache = cache
        self._managers = managers
        self._assigned: dict[str, tuple[AssignedImage, asyncio.Task[None]]] = {}
        self._hashed_at: dict[str, float] = {}
        self._evicted_until: dict[str, float] = {}
        self._hashing = asyncio.Lock()
        self._slots = weakref.WeakValueDictionary[str, asyncio.Semaphore]()

    @property
    def digests(self) -> set[str]:
        """The digests of the assigned images."""
        return {copy.digest for copy, _ in self._assigned.values()}

    def assign(self, copies: Iterable[AssignedImage]) -> None:
        """Replace the assigned copies. The files of other copies are left to garbage collection."""
        desired = {copy.id: copy for copy in copies}
        for id_, (copy, task) in tuple(self._assigned.items()):
            if desired.get(id_) != copy:
                task.cancel()
                del self._assigned[id_]
        self._hashed_at = {id_: at for id_, at in self._hashed_at.items() if id_ in desired}
        for id_, copy in desired.items():
            if id_ not in self._assigned:
                self._start(copy)

    def evict(self, digests: Collection[str]) -> None:
        """Give up the copies of images that are about to be deleted to free space."""
        now = self._env.now()
        self._evicted_until = {key: at for key, at in self._evicted_until.items() if at > now}
        for copy, task in tuple(self._assigned.values()):
            if copy.digest in digests:
                self._evicted_until[copy.digest] = now + EVICTED_S
                task.cancel()
                self._start(copy)

    def _start(self, copy: AssignedImage) -> None:
        self._assigned[copy.id] = copy, self._work.spawn(f"copy/{copy.id}", self._keep(copy))

    async def _keep(self, copy: AssignedImage) -> None:
        reported, retry_s = "", RETRY_S
        while True:
            problem = await self._ensure(copy)
            is_current = copy.is_known != bool(problem) and problem == reported
            if not is_current and await self._report(copy, problem):
                reported = problem
            if is_current and not problem:
                await self._env.clock.sleep(VERIFY_PERIOD_S)
            else:
                await self._env.clock.sleep(retry_s)
                retry_s = next_delay(retry_s, MAX_RETRY_S)

    async def _ensure(self, copy: AssignedImage) -> str:
        """Verify a copy, and fetch it if necessary. Return why it is incomplete, or ""."""
        if self._env.now() < self._evicted_until.get(copy.digest, float("-inf")):
            return "the copy was deleted to free disk space"
        try:
            if await self._verify(copy):
                return ""
            if copy.is_known:
                # The next directive has the credentials.
                return "the copy is missing or corrupt"
            await self._work.in_thread(self._store.prepare)
            name = parse_image(f"{copy.repository}@{copy.digest}")
            async with self._slots.setdefault(name.server, asyncio.Semaphore(CONCURRENT_FETCHES)):
                await self._cache.store_copy(name, copy.credentials, copy.architectures)
        except (CallError, StreamBroken, Rejected, Retryable, OSError) as error:
            return str(error) or type(error).__name__
        return "" if await self._verify(copy) else "the copy is missing or corrupt"

    async def _verify(self, copy: AssignedImage) -> bool:
        now = self._env.now()
        if now < self._hashed_at.get(copy.id, float("-inf")) + HASH_PERIOD_S:
            return await self._work.in_thread(self._is_stored, copy, False)
        # Hashing must leave threads for the pulls of tasks.
        async with self._hashing:
            is_stored = await self._work.in_thread(self._is_stored, copy, True)
        if is_stored:
            self._hashed_at[copy.id] = now
        return is_stored

    def _is_stored(self, copy: AssignedImage, hash_layers: bool) -> bool:
        """Return whether peers can read the whole image. Deletes corrupt blobs. Blocks."""
        scope = self._store.for_login(registry_of(copy.repository), copy.credentials_name)
        listed = {blob.digest for blob in self._store.pulled(copy.digest)}
        manifests = [copy.digest]
        try:
            for digest in manifests:
                if digest not in listed or not scope.verify(digest):
                    return False
                references = parse_references(scope.read(digest), copy.architectures)
                manifests += {blob.digest for blob in references.manifests}.difference(manifests)
                hashed = references.blobs if hash_layers else ()
                is_intact = all([scope.verify(blob.digest) for blob in hashed])
                if not is_intact or scope.missing(references.blobs):
                    return False
        except (OSError, Rejected):
            return False
        return True

    async def _report(self, copy: AssignedImage, problem: str) -> bool:
        log.info("image=%s kept=%s why=%s", copy.id, "no" if problem else "yes", problem)
        report = ImageReport(cached_id=copy.id, problem=problem)
        try:
            await self._managers.call("Images/ReportImage", report, ImageReportResponse)
        except CallError as error:
            log.info("image=%s not reported yet why=%s", copy.id, error)
            return False
        return True
