"""The images of one node: keeps those that the cluster wants here, and gives the engine those that
its tasks need, wherever they are."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Mapping
from functools import partial
from pathlib import Path

from skep.domain.address import show_address
from skep.domain.base import Pairs, Struct
from skep.domain.download_limits import DOCUMENT_LIMIT_BYTES, LimitExceeded, read_limited
from skep.domain.messages.images import (
    ImageReport,
    ImageReportResponse,
    PushInput,
    PushJob,
    PushOutput,
)
from skep.domain.messages.session import NodeDirective, RegistryLogin
from skep.domain.rows.images import PORT_NOTE, Blob
from skep.domain.spec.imagename import ImageName, parse_image
from skep.errors import CallError, Code, Rejected, Retryable
from skep.rpc.registry import RegistryError
from skep.runtime.env import Env, Listener, Transport
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.protocol import Offer
from skep.worker.images.adapters.endpoint import EngineEndpoint, ReadOnly
from skep.worker.images.adapters.needs import NeedChecker
from skep.worker.images.adapters.peers import Peers
from skep.worker.images.adapters.pull_cache import PulledImages
from skep.worker.images.adapters.pushes import Answer, Pushes
from skep.worker.images.adapters.store import UNUSED_S, BlobStore
from skep.worker.images.adapters.transfers import Transfers
from skep.worker.images.managers import ManagerCalls

log = logging.getLogger(__name__)

RETRY_S = 15.0
CLEAN_PERIOD_S = 300.0
# Under disk pressure, fetched blobs are deleted once the engine has had this long to read them.
PRESSURE_UNUSED_S = 30.0
THREADS = 4
# Pulls that are under way then begin again.
OFFERED_LIMIT = 20_000


class ImageSettings(Struct, frozen=True, kw_only=True):
    """`host` and `port` are where other nodes get images. `engine` is the engine's address, or "":
    a node without one keeps none."""

    folder: str
    host: str
    port: int
    engine: str


class NodeImages(ReadOnly):
    """See the module. `links` connects nodes with each other. `has_image` checks whether the node's
    engine has an image."""

    def __init__(
        self, env: Env, settings: ImageSettings, managers: ManagerCalls, links: Transport
    ) -> None:
        self._env = env
        self._settings = settings
        self._managers = managers
        self._work = Work(env, "images", THREADS)
        self.store = BlobStore(Path(settings.folder))
        self.peers = Peers(env, self.store, self._work, managers, links)
        self._transfers = Transfers(env, self._work)
        self._pushes = Pushes(env, self.store, self._work)
        self._listener: Listener | None = None
        self._endpoint = EngineEndpoint(env, self._work, settings.engine, self)
        self.pulled = PulledImages(
            env, self.store, self._work, self.peers, self._transfers, managers, settings.engine
        )
        self.needs = NeedChecker(env, managers, self.pulled.digest)
        self.has_image: Callable[[ImageName], Awaitable[object]] = _has_no_image
        self.data_paths: tuple[str, ...] = (settings.folder,)
        # The blobs that the engine may get, by repository and digest, with an image that has them.
        # An engine may find more digests in a manifest than Skep does.
        self._offered: dict[tuple[str, str], tuple[str, Blob]] = {}
        # Whether managers know that this node has the image; None before they have said anything.
        self._wanted: dict[str, bool] | None = None
        self._there: set[str] = set()
        self._problems: dict[str, str] = {}
        self._directed = asyncio.Event()

    async def start(self) -> Pairs:
        """Serve other nodes; returns the notes for the node's description. Without the port, or a
        folder, this node keeps no images."""
        if not self._settings.engine:
            return ()
        address = show_address((self._settings.host, self._settings.port))
        try:
            await self._work.in_thread(self.store.prepare)
            self._listener = await self.peers.listen(address)
        except OSError as error:
            log.warning("images=%s not served why=%s", address, error)
            return ()
        return ((PORT_NOTE, self._listener.address.rpartition(":")[2]),)

    async def close(self) -> None:
        """Stop serving."""
        if self._listener is not None:
            await self._listener.close()
        await self._endpoint.close()
        await self.pulled.close()
        await self._managers.close()
        await self._work.close(0.0)

    # ---------------------------------------------------------------------------- for the engine

    async def offer(self, repository: str, digest: str) -> Offer:
        """See `skep.worker.engine.protocol.NodeOffers`."""
        try:
            blobs = await self._blobs_of(digest)
            login = await self._endpoint.login()
        except CallError as error:
            if error.code is Code.NOT_FOUND:
                raise Rejected(f"{error.message}: push it again") from None
            raise Retryable(f"image {digest} can't be found: {error.message}") from error
        except OSError as error:
            raise Retryable(f"the engine can't get image {digest} here: {error}") from error
        if len(self._offered) > OFFERED_LIMIT:
            self._offered.clear()
        self._offered.update({(repository, blob.digest): (digest, blob) for blob in blobs})
        return Offer(login.server, login)

    async def share(self, name: ImageName, login: RegistryLogin | None) -> Offer | None:
        """See `skep.worker.engine.protocol.NodeOffers`."""
        return None if self._listener is None else await self.pulled.offer(name, login)

    async def digest(self, name: ImageName, login: RegistryLogin | None) -> str:
        return await self.pulled.digest(name, login)

    async def is_public(self, name: ImageName, login: RegistryLogin | None) -> bool:
        return await self.pulled.is_public(name, login)

    def use(self, name: ImageName, login: RegistryLogin | None) -> None:
        self.pulled.know(name, login)

    async def expendable(
        self, images: Mapping[str, Collection[str]], *, include_needed: bool
    ) -> set[str]:
        return await self.needs.expendable(images, include_needed=include_needed)

    async def _blobs_of(self, digest: str) -> tuple[Blob, ...]:
        known = await self._work.in_thread(self.store.image, digest)
        if known:
            return known
        sources = await self.peers.locate(digest)
        await self._work.in_thread(self.store.add_located_image, digest, sources)
        return await self._work.in_thread(self.store.image, digest)

    async def manifest(self, name: str, reference: str) -> bytes | None:
        """See `skep.rpc.registry.Registry`."""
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
            pieces = self._transfers.read(scope, source, blob, offset)
            async with contextlib.aclosing(pieces):
                async for data in pieces:
                    yield data
        except (Rejected, Retryable, CallError, OSError) as error:
            raise RegistryError(404, "BLOB_UNKNOWN", str(error)) from error

    # --------------------------------------------------------------------------- for the cluster

    async def take(self, job: PushJob, inputs: AsyncIterator[PushInput], answer: Answer) -> None:
        """Take the images of a push; see `Pushes`."""
        if self._listener is None:
            await answer(PushOutput(problem=f"node {self._env.node} keeps no images"))
            return
        await self._pushes.serve(job, inputs, answer)

    def directed(self, directive: NodeDirective) -> None:
        """Apply what the cluster wants of the node."""
        self._wanted = {image.digest: image.is_known for image in directive.images}
        self._directed.set()

    async def run(self) -> None:
        """Keep what the cluster wants here, and delete the rest."""
        if self._listener is None:
            return
        clean_at = self._env.now() + CLEAN_PERIOD_S
        while True:
            is_done = all([await self._keep(digest) for digest in tuple(self._wanted or ())])
            if self._env.now() >= clean_at and self._wanted is not None:
                clean_at = self._env.now() + CLEAN_PERIOD_S
                await self._clean()
            with contextlib.suppress(TimeoutError):
                pause_s = CLEAN_PERIOD_S if is_done else RETRY_S
                await self._env.clock.within(pause_s, self._directed.wait())
            self._directed.clear()

    async def _keep(self, digest: str) -> bool:
        """Have all of an image here, and managers know it. Returns whether that is done."""
        wanted = self._wanted or {}
        if digest not in wanted or (digest in self._there and wanted[digest]):
            return True
        why = ""
        try:
            blobs = await self._blobs_of(digest)
            scope = await self._work.in_thread(self.store.for_image, digest)
            for blob in await self._work.in_thread(scope.missing, blobs):
                await self._transfers.fetch(scope, partial(self.peers.read, digest), blob)
            self._there.add(digest)
        except (Rejected, Retryable, CallError, OSError) as error:
            why = str(error) or type(error).__name__
            log.warning("image=%s kept=no why=%s", digest, why)
        if (why and self._problems.get(digest) != why) or (not why and not wanted[digest]):
            try:
                await self._report(ImageReport(digest=digest, problem=why))
            except CallError as error:
                log.info("image=%s not reported yet why=%s", digest, error)
                return False
            self._problems[digest] = why
            wanted[digest] = not why
        return not why

    async def _clean(self) -> None:
        wanted = self._wanted or {}
        self._problems = {each: why for each, why in self._problems.items() if each in wanted}
        try:
            keeper_of = set(await self.pulled.kept())
            cached = set(await self._work.in_thread(self.store.all_pulled))
            expendable = await self._expendable_cached(cached - keeper_of, include_needed=True)
            expendable |= await self._in_engine(cached - keeper_of - expendable)
            await self._delete_all_but(cached - expendable, UNUSED_S)
        except (OSError, CallError, Retryable) as error:
            log.warning("images cleaned=no why=%s", error)

    async def remove_images(self, *, include_needed: bool) -> AsyncGenerator[None]:
        """See `skep.worker.engine.protocol.ImageLeftovers`. Copies that the cluster wants on this
        node stay until the managers give them up."""
        if self._wanted is None:
            return
        cached = set(await self._work.in_thread(self.store.all_pulled))
        expendable = await self._expendable_cached(cached, include_needed=include_needed)
        try:
            if include_needed and cached - expendable:
                keeper_of = set(await self.pulled.kept())
                expendable |= await self._in_engine(cached - keeper_of - expendable)
            if await self._delete_all_but(cached - expendable, PRESSURE_UNUSED_S):
                yield
            if self._wanted and include_needed:
                await self._report(ImageReport(needs_room=True))
        except CallError as error:
            raise Retryable(f"no manager responds: {error.message}") from error

    async def _expendable_cached(self, digests: set[str], *, include_needed: bool) -> set[str]:
        images = {digest: (digest,) for digest in digests}
        return await self.needs.expendable(images, include_needed=include_needed)

    async def _in_engine(self, digests: set[str]) -> set[str]:
        """The needed images that this node's engine has too. It keeps them for as long as their
        registry doesn't serve them."""
        needs = await self.needs.needs({digest: (digest,) for digest in digests})
        return {
            digest
            for digest in digests
            for need in needs[digest]
            if need.source and await self.has_image(parse_image(need.source))
        }

    async def _delete_all_but(self, cached: set[str], fetched_s: float) -> int:
        keep = (*(self._wanted or ()), *cached)
        self._there &= set(self._wanted or ())
        freed = await self._work.in_thread(self.store.clean, keep, UNUSED_S, fetched_s)
        if freed:
            log.info("images freed=%d", freed)
        return freed

    async def _report(self, report: ImageReport) -> None:
        await self._managers.call("Images/Report", report, ImageReportResponse)


async def _has_no_image(_name: ImageName) -> bool:
    return False
