"""Stores the image replicas assigned to this node, and serves task images to the engine."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Mapping
from functools import partial
from pathlib import Path

from skep.domain.address import format_address
from skep.domain.base import Pairs, Struct
from skep.domain.download_limits import DOCUMENT_LIMIT_BYTES, LimitExceeded, read_limited
from skep.domain.messages.images import (
    ImageReport,
    ImageReportResponse,
    PushInput,
    PushJob,
    PushOutput,
)
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.messages.session import NodeDirective, RegistryCredentials
from skep.domain.rows.images import PORT_ATTRIBUTE, Blob
from skep.domain.spec.imagename import ImageName, parse_image
from skep.errors import CallError, Code, Rejected, Retryable
from skep.rpc.registry import RegistryError
from skep.runtime.env import Env, Listener, Transport
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.protocol import Offer
from skep.worker.images.adapters.copies import CopyKeeper
from skep.worker.images.adapters.endpoint import EngineEndpoint, ReadOnly
from skep.worker.images.adapters.needs import NeedChecker
from skep.worker.images.adapters.peers import Peers
from skep.worker.images.adapters.pull_cache import PullCache
from skep.worker.images.adapters.pushes import PushServer, Respond
from skep.worker.images.adapters.store import UNUSED_S, BlobStore
from skep.worker.images.adapters.transfers import Transfers
from skep.worker.images.managers import ManagerClient

log = logging.getLogger(__name__)

RETRY_S = 15.0
CLEAN_PERIOD_S = 300.0
# Under disk pressure, fetched blobs are deleted once the engine has had this long to read them.
PRESSURE_UNUSED_S = 30.0
THREADS = 4
# Exceeding this limit clears the table, which restarts any pulls in progress.
OFFERED_LIMIT = 20_000


class ImageSettings(Struct, frozen=True, kw_only=True):
    """Configuration of a node's image store.

    `host` and `port` are the address at which other nodes fetch images. `engine` is the engine's
    address. If it is "", the node stores no images.
    """

    directory: str
    host: str
    port: int
    engine: str


class NodeImages(ReadOnly):
    """The image store and image server of one node.

    `links` is the node-to-node transport. `has_image` checks whether the node's engine has an
    image.
    """

    def __init__(
        self, env: Env, settings: ImageSettings, managers: ManagerClient, links: Transport
    ) -> None:
        self._env = env
        self._settings = settings
        self._managers = managers
        self._work = BackgroundWork(env, "images", THREADS)
        self.store = BlobStore(Path(settings.directory))
        self.peers = Peers(env, self.store, self._work, managers, links)
        self.streams = self.peers.streams
        self._transfers = Transfers(env, self._work)
        self._pushes = PushServer(env, self.store, self._work)
        self._listener: Listener | None = None
        self._endpoint = EngineEndpoint(env, self._work, settings.engine, self)
        self.pull_cache = PullCache(
            env, self.store, self._work, self.peers, self._transfers, managers, settings.engine
        )
        self.copies = CopyKeeper(env, self.store, self._work, self.pull_cache, managers)
        self.needs = NeedChecker(env, managers, self.pull_cache.digest)
        self.has_image: Callable[[ImageName], Awaitable[object]] = _has_no_image
        self.data_paths: tuple[str, ...] = (settings.directory,)
        # The blobs that the engine may fetch, keyed by repository and digest, each mapped to an
        # image that contains it. An engine may request digests from a manifest that Skep does not
        # parse.
        self._offered: dict[tuple[str, str], tuple[str, Blob]] = {}
        # Maps each desired image to whether the managers know that this node has it. None until the
        # first directive.
        self._desired: dict[str, bool] | None = None
        self._problems: dict[str, str] = {}
        self._directive_received = asyncio.Event()

    async def start(self) -> Pairs:
        """Start serving other nodes, and return the attributes for the node description.

        If the port or the directory is unavailable, this node stores no images. A node without an
        engine serves only peer streams.
        """
        has_engine = bool(self._settings.engine)
        address = format_address((self._settings.host, self._settings.port))
        try:
            if has_engine:
                await self._work.in_thread(self.store.prepare)
            self._listener = await self.peers.listen(address, serve_images=has_engine)
        except OSError as error:
            log.warning("images=%s not served why=%s", address, error)
            return ()
        port = self._listener.address.rpartition(":")[2]
        peers = (PEER_PORT_ATTRIBUTE, port)
        return ((PORT_ATTRIBUTE, port), peers) if has_engine else (peers,)

    @property
    def _stores_images(self) -> bool:
        return self._listener is not None and bool(self._settings.engine)

    async def close(self) -> None:
        """Stop serving."""
        if self._listener is not None:
            await self._listener.close()
        self.copies.assign(())
        await self._endpoint.close()
        await self.pull_cache.close()
        await self._managers.close()
        await self._work.close(0.0)

    # ---------------------------------------------------------------------------- engine requests

    async def offer(self, repository: str, digest: str) -> Offer:
        """Make an image from the built-in registry available to the engine.

        See `NodeOffers.offer`.
        """
        try:
            blobs = await self._blobs_of(digest)
            scope = await self._work.in_thread(self.store.for_image, digest)
            is_local = not await self._work.in_thread(scope.missing, blobs)
            if not is_local and not (await self.peers.locate(digest)).addresses:
                raise Retryable(
                    f"image {repository} is on no live node; restore a node that has it "
                    "(see 'skep image ls'), or deploy from source to push it again"
                )
            login = await self._endpoint.login()
        except CallError as error:
            if error.code is Code.NOT_FOUND:
                raise Rejected(f"{error.message}: push it again") from None
            raise Retryable(f"cannot locate image {digest}: {error.message}") from error
        except OSError as error:
            raise Retryable(f"cannot serve image {digest} to the engine: {error}") from error
        if len(self._offered) > OFFERED_LIMIT:
            self._offered.clear()
        self._offered.update({(repository, blob.digest): (digest, blob) for blob in blobs})
        return Offer(login.server, login)

    async def share(self, name: ImageName, login: RegistryCredentials | None) -> Offer | None:
        """Serve a registry image through the pull-through cache; see `NodeOffers.share`."""
        return await self.pull_cache.offer(name, login) if self._stores_images else None

    async def digest(self, name: ImageName, login: RegistryCredentials | None) -> str:
        return await self.pull_cache.digest(name, login)

    async def platforms(self, name: ImageName, login: RegistryCredentials | None) -> Pairs:
        return await self.pull_cache.platforms(name, login)

    async def is_deleted(self, name: ImageName, login: RegistryCredentials | None) -> bool:
        return await self.pull_cache.is_deleted(name, login)

    async def is_public(self, name: ImageName, login: RegistryCredentials | None) -> bool:
        return await self.pull_cache.is_public(name, login)

    def use(self, name: ImageName, login: RegistryCredentials | None) -> None:
        self.pull_cache.register(name, login)

    async def expendable(
        self, images: Mapping[str, Collection[str]], *, include_needed: bool
    ) -> set[str]:
        return await self.needs.expendable(images, include_needed=include_needed)

    async def _blobs_of(self, digest: str) -> tuple[Blob, ...]:
        blobs = await self._work.in_thread(self.store.image, digest)
        if blobs:
            return blobs
        sources = await self.peers.locate(digest)
        await self._work.in_thread(self.store.add_located_image, digest, sources)
        return await self._work.in_thread(self.store.image, digest)

    async def manifest(self, name: str, reference: str) -> bytes | None:
        """Return a manifest, or None if it has not been made available to the engine.

        See `skep.rpc.registry.Registry`.
        """
        if (name, reference) not in self._offered:
            return None
        try:
            chunks = self.read(name, reference, 0)
            return await read_limited("the manifest", chunks, DOCUMENT_LIMIT_BYTES)
        except LimitExceeded as error:
            raise RegistryError(404, "MANIFEST_UNKNOWN", str(error)) from error

    async def size(self, name: str, digest: str) -> int | None:
        offered = self._offered.get((name, digest))
        return None if offered is None else offered[1].size_bytes

    async def read(self, name: str, digest: str, offset: int) -> AsyncIterator[bytes]:
        image, blob = self._offered[name, digest]
        try:
            source = partial(self.peers.read, image)
            scope = await self._work.in_thread(self.store.for_image, image)
            chunks = self._transfers.read(scope, source, blob, offset)
            async with contextlib.aclosing(chunks):
                async for data in chunks:
                    yield data
        except (Rejected, Retryable, CallError, OSError) as error:
            raise RegistryError(404, "BLOB_UNKNOWN", str(error)) from error

    # --------------------------------------------------------------------------- cluster requests

    async def receive_push(
        self, job: PushJob, inputs: AsyncIterator[PushInput], respond: Respond
    ) -> None:
        """Receive the images of a push; see `PushServer`."""
        if not self._stores_images:
            await respond(PushOutput(problem=f"node {self._env.node} does not store images"))
            return
        await self._pushes.serve(job, inputs, respond)

    def apply_directive(self, directive: NodeDirective) -> None:
        """Apply the leader's directive for this node."""
        self._desired = {image.digest: image.is_known for image in directive.images}
        self._directive_received.set()
        self.copies.assign(directive.cached_images if self._stores_images else ())

    async def run(self) -> None:
        """Replicate the images assigned to this node and delete unused ones, until canceled."""
        if not self._stores_images:
            return
        clean_at = self._env.now() + CLEAN_PERIOD_S
        while True:
            is_done = all([await self._replicate(digest) for digest in tuple(self._desired or ())])
            if self._env.now() >= clean_at and self._desired is not None:
                clean_at = self._env.now() + CLEAN_PERIOD_S
                await self._clean()
            with contextlib.suppress(TimeoutError):
                delay_s = CLEAN_PERIOD_S if is_done else RETRY_S
                await self._env.clock.within(delay_s, self._directive_received.wait())
            self._directive_received.clear()

    async def _replicate(self, digest: str) -> bool:
        """Fetch the blobs of an image that are not on disk, and report the replica to the managers.

        Returns whether both steps succeeded.
        """
        desired = self._desired or {}
        if digest not in desired:
            return True
        problem = ""
        try:
            blobs = await self._blobs_of(digest)
            scope = await self._work.in_thread(self.store.for_image, digest)
            for blob in await self._work.in_thread(scope.missing, blobs):
                await self._transfers.fetch(scope, partial(self.peers.read, digest), blob)
        except (Rejected, Retryable, CallError, OSError) as error:
            problem = str(error) or type(error).__name__
            log.warning("image=%s kept=no why=%s", digest, problem)
        if (problem and self._problems.get(digest) != problem) or (
            not problem and not desired[digest]
        ):
            try:
                await self._report(ImageReport(digest=digest, problem=problem))
            except CallError as error:
                log.info("image=%s not reported yet why=%s", digest, error)
                return False
            self._problems[digest] = problem
            desired[digest] = not problem
        return not problem

    async def _clean(self) -> None:
        desired = self._desired or {}
        self._problems = {
            digest: problem for digest, problem in self._problems.items() if digest in desired
        }
        try:
            retained = self.copies.digests
            cached = set(await self._work.in_thread(self.store.all_pulled))
            expendable = await self._expendable_cached(cached - retained, include_needed=True)
            expendable |= await self._in_engine(cached - retained - expendable)
            await self._delete_all_but(cached - expendable, UNUSED_S)
        except (OSError, CallError, Retryable) as error:
            log.warning("images cleaned=no why=%s", error)

    async def remove_images(self, *, include_needed: bool) -> AsyncGenerator[None]:
        """Remove unused images; see `skep.worker.engine.protocol.ImageLeftovers`.

        Image replicas assigned to this node are retained until the managers unassign them. Copies
        of registry images are given up only if their registries serve them.
        """
        if self._desired is None:
            return
        cached = set(await self._work.in_thread(self.store.all_pulled))
        expendable = await self._expendable_cached(cached, include_needed=include_needed)
        try:
            if include_needed and cached - expendable:
                retained = self.copies.digests
                expendable |= await self._in_engine(cached - retained - expendable)
            self.copies.evict(expendable)
            if await self._delete_all_but(cached - expendable, PRESSURE_UNUSED_S):
                yield
            if self._desired and include_needed:
                await self._report(ImageReport(needs_space=True))
        except CallError as error:
            raise Retryable(f"cannot reach any manager: {error.message}") from error

    async def _expendable_cached(self, digests: set[str], *, include_needed: bool) -> set[str]:
        images = {digest: (digest,) for digest in digests}
        return await self.needs.expendable(images, include_needed=include_needed)

    async def _in_engine(self, digests: set[str]) -> set[str]:
        """Return the `digests` that are still needed and are present in the local engine.

        The engine retains these images for as long as they are unavailable from their registry.
        """
        needs = await self.needs.needs({digest: (digest,) for digest in digests})
        return {
            digest
            for digest in digests
            for need in needs[digest]
            if need.source and await self.has_image(parse_image(need.source))
        }

    async def _delete_all_but(self, cached: set[str], fetched_s: float) -> int:
        keep = (*(self._desired or ()), *cached)
        freed = await self._work.in_thread(self.store.clean, keep, UNUSED_S, fetched_s)
        if freed:
            log.info("images freed=%d", freed)
        return freed

    async def _report(self, report: ImageReport) -> None:
        await self._managers.call("Images/ReportImage", report, ImageReportResponse)


async def _has_no_image(_name: ImageName) -> bool:
    return False
