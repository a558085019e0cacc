"""Finds and pulls images on this node, and resolves their digests.

Tasks that need the same image with the same credentials share one pull. The pull is canceled when
no task is waiting for it, and the engine then discards what it has downloaded.

An image pulled with one set of credentials is not available to tasks with other credentials, even
if the engine already has it. The registry is contacted again for those tasks. An image pulled from
the built-in registry is available only under its built-in names, which managers authorize. Both
rules apply to the image's ID, so they hold for any name that the engine resolves to it.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import itertools
import logging
import math
import os
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import msgspec

from skep.domain.base import Pairs, replace
from skep.domain.download_limits import (
    DOCUMENT_LIMIT_BYTES,
    MIB,
    LimitExceeded,
    StallDetector,
    TooSlow,
)
from skep.domain.manifest import ImagePlatform, linux_platforms
from skep.domain.messages.session import RegistryCredentials
from skep.domain.rows.problems import ProblemCode
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import (
    BUILTIN_REGISTRY,
    DOCKER_HUB,
    ImageName,
    parse_image,
    short_repository,
)
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.core.causes import TaskRejected, build_cause
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.cleanup import Cleaner
from skep.worker.engine.docker.core.cleanup import DIGEST_TAG
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError
from skep.worker.engine.docker.core.image import ImageInfo, can_run_on, parse_image_info
from skep.worker.engine.docker.core.paths import ApiPath, ImageReference
from skep.worker.engine.docker.core.pull import (
    DiskFull,
    PullDecision,
    PullProgress,
    decide_pull,
    read_line,
    translate_pull_error,
)
from skep.worker.engine.protocol import NodeOffers, Offer, Report, ResolvedImage, ignore_report

log = logging.getLogger(__name__)

# Engines report download progress every second and retry on their own. Verifying a layer of many
# gigabytes takes a while and reports no progress.
PULL_IDLE_TIMEOUT_S = 180.0
# Enough for 20 GB at 10 Mbit/s.
PULL_DEADLINE_S = 6 * 3600.0
# Every container event includes the image's labels, and all tasks share one event stream, so this
# must be well below `EVENT_LIMIT_BYTES`.
DETAILS_LIMIT_BYTES = 3 * MIB
# For a leader that sets no timeout, which waits 2.5 s.
RESOLVE_DEADLINE_S = 2.0
# The leader repeats a request to fetch an image as soon as it has the response.
FETCH_WAIT_S, FETCH_LINGER_S = 1.0, 10.0
# Each progress report causes a write to the cluster store.
REPORT_PERIOD_S = 3.0
# Podman returns these errors instead of 404 for an image that is being removed.
_BEING_REMOVED_ERRORS = ("layer not known", "image not known")
_HUB_LOGIN = "https://index.docker.io/v1/"
_BINFMT_DIR = "/proc/sys/fs/binfmt_misc"


@dataclass
class _Pull:
    """An in-progress pull and the progress callbacks of the tasks waiting for it."""

    work: asyncio.Task[ImageInfo]
    reports: list[Report] = field(default_factory=list)
    progress: str = ""


class Images:
    """The images on this node.

    The `cleaner` records which images were pulled. `offers` provides the images served by this
    node's agent.
    """

    def __init__(self, api: DockerApi, env: Env, cleaner: Cleaner | None = None) -> None:
        self._api = api
        self._env = env
        self._cleaner = cleaner
        self._pulls: dict[tuple[ImageName, str], _Pull] = {}
        self._fetches: set[asyncio.Task[object]] = set()
        self.offers: NodeOffers | None = None
        self.info = api.info

    async def ensure(
        self,
        image: str,
        digest: str,
        policy: PullPolicy,
        login: RegistryCredentials | None,
        report: Report = ignore_report,
    ) -> ImageInfo:
        """Make an image available locally, pulling it if the policy requires.

        If `digest` is not empty, the image is pinned to it.

        Raises:
            Rejected: The image cannot be obtained or cannot run on this node.
            Retryable: The pull failed for a temporary reason.
        """
        name = parse_image(image)
        if digest:
            name = replace(name, digest=digest)
        is_builtin = name.server == BUILTIN_REGISTRY
        if is_builtin:
            name = _local_name(name)
        info = await self.find(name)
        if info is not None and self._cleaner and not await self._cleaner.acquire(info.id):
            info = await self.find(name)  # It has just been removed.
        if info is not None and not is_builtin:
            if self._cleaner and not self._cleaner.can_use(info.id, _credentials_name(login)):
                log.info(
                    "image=%s here=yes but not authorized for login=%s",
                    name.familiar,
                    _credentials_name(login),
                )
                info = None
            elif name.digest and self.offers is not None:
                self.offers.use(name, login)
        match decide_pull(
            policy, is_present=info is not None, is_pinned=is_builtin or bool(name.digest)
        ):
            case PullDecision.REFUSE:
                raise Rejected(
                    f'image "{name.familiar}" is not present on this node and the pull policy is '
                    '"never"'
                )
            case PullDecision.PULL:
                info = await self._shared_pull(name, login, report)
        assert info is not None
        node_architecture = (await self._api.get_capabilities()).architecture
        if not can_run_on(info.architecture, node_architecture, _list_binfmt_handlers()):
            raise TaskRejected(
                f'image "{info.reference}" is built for {info.architecture}; '
                f"this node is {node_architecture}",
                build_cause(ProblemCode.WRONG_PLATFORM, image=info.reference),
            )
        return info

    async def find(self, name: ImageName) -> ImageInfo | None:
        """Return the local image with the given name, or None.

        If the name has a digest, its tag is ignored. Images built on the node take precedence.

        Raises:
            LimitExceeded: The image's configuration is too large.
            Retryable: The image cannot be inspected.
        """
        capabilities = await self._api.get_capabilities()
        if capabilities.local_build_registry and name.server == DOCKER_HUB:
            repository = short_repository(name)
            built_name = replace(
                name, server=capabilities.local_build_registry, repository=repository
            )
            if (info := await self._find(built_name)) is not None:
                return info
        return await self._find(name)

    async def has(self, name: ImageName) -> bool:
        """Return whether a usable image with this name is present. Raises Retryable on failure."""
        with contextlib.suppress(LimitExceeded):
            return await self.find(name) is not None
        return False

    async def _find(self, name: ImageName) -> ImageInfo | None:
        info = await self._inspect(name)
        if info is None and name.digest:
            # Try the local name used for images pulled through this node's agent.
            return await self._inspect(_local_name(name))
        return info

    async def _inspect(self, name: ImageName) -> ImageInfo | None:
        reference = replace(name, tag="") if name.digest else name
        path = (await self._api.get_capabilities()).images / ImageReference(reference.text) / "json"
        what = f'image "{name.familiar}": configuration'
        try:
            return parse_image_info(
                await self._api.read_limited(path, what, DETAILS_LIMIT_BYTES), name
            )
        except ApiError as error:
            is_being_removed = any(text in error.message for text in _BEING_REMOVED_ERRORS)
            if error.status == NOT_FOUND or is_being_removed:
                return None
            raise Retryable(f'image "{name.familiar}": {error.message}') from error
        except msgspec.DecodeError as error:
            raise Retryable(
                f'image "{name.familiar}": invalid response from the engine: {error}'
            ) from error

    async def resolve(
        self,
        image: str,
        login: RegistryCredentials | None,
        known_digests: Sequence[str] = (),
        timeout_s: float = 0.0,
    ) -> ResolvedImage:
        name, timeout_s = parse_image(image), timeout_s or RESOLVE_DEADLINE_S
        digests: list[str] = []
        work = self._query_registry(name, login, known_digests, digests.append)
        try:
            return await self._env.clock.within(timeout_s, work)
        except TimeoutError:
            if digests:
                return ResolvedImage(digests[0])  # The details take further requests.
            raise Retryable(
                f'image "{name.familiar}": registry {name.server} did not respond within '
                f"{math.ceil(timeout_s)} s"
            ) from None

    async def is_present(self, image: str) -> bool:
        return await self.has(parse_image(image))

    async def fetch(self, image: str, login: RegistryCredentials | None) -> str:
        reports = [PullProgress(parse_image(image).familiar).text]
        # The tasks of consecutive calls overlap, which keeps their shared pull going.
        work = self.ensure(image, "", PullPolicy.MISSING, login, reports.append)

        async def linger() -> Exception | ImageInfo:
            try:
                return await self._env.clock.within(FETCH_LINGER_S, work)
            except (Rejected, Retryable, TimeoutError) as error:
                return error

        task = self._env.spawn(f"fetch/{image}", linger())
        self._fetches.add(task)
        task.add_done_callback(self._fetches.discard)
        await asyncio.wait([task], timeout=FETCH_WAIT_S)
        if not task.done():
            return reports[-1]
        if isinstance(result := task.result(), Exception):
            raise result
        return ""

    async def served_digest(self, name: ImageName, login: RegistryCredentials | None) -> str:
        """Return an image's current digest in its registry, without pulling it.

        Return "" if the image is not found or the registry is unreachable.
        """
        if self.offers is not None and (digest := await self.offers.digest(name, login)):
            return digest
        # The engine may be able to reach registries that the agent cannot.
        with contextlib.suppress(Rejected, Retryable):
            if (await self._api.get_capabilities()).can_resolve_digests:
                return (await self._query_engine(name, login)).digest
        return ""

    async def close(self) -> None:
        """Cancel all pulls."""
        tasks = [*self._fetches, *(pull.work for pull in self._pulls.values())]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _query_registry(
        self,
        name: ImageName,
        login: RegistryCredentials | None,
        known_digests: Sequence[str],
        on_digest: Callable[[str], None],
    ) -> ResolvedImage:
        """Resolve an image through the agent if possible, because the engine spends a pull."""
        has_lookup = (await self._api.get_capabilities()).can_resolve_digests
        local_image = None if has_lookup else await self.find(name)
        if local_image is not None and local_image.reference != name.familiar:
            raise Rejected(f'image "{name.familiar}" was built locally on a node')
        offers = self.offers
        digest = "" if offers is None else await offers.digest(name, login)
        fallback = ResolvedImage(digest)
        if not digest:
            # The engine may have another route to the registry, and explains its errors.
            fallback = await self._query_engine(name, login)
        if offers is None:
            return fallback
        on_digest(fallback.digest)
        platforms: Pairs = ()
        if fallback.digest not in known_digests:
            platforms = await offers.platforms(replace(name, digest=fallback.digest), login)
            if digest and has_lookup and not platforms:
                fallback = await self._query_engine(name, login)
        others = [old for old in known_digests if old != fallback.digest]
        checks = (offers.is_deleted(replace(name, digest=old), login) for old in others)
        deleted = tuple(itertools.compress(others, await asyncio.gather(*checks)))
        return ResolvedImage(fallback.digest, platforms or fallback.platforms, deleted)

    async def _query_engine(
        self, name: ImageName, login: RegistryCredentials | None
    ) -> ResolvedImage:
        if not (await self._api.get_capabilities()).can_resolve_digests:
            if name.digest:
                return ResolvedImage(name.digest)
            # An image pulled this way is not shared with other nodes.
            return ResolvedImage((await self._shared_pull(name, login, ignore_report)).digest)
        path = ApiPath("distribution", ImageReference(name.text), "json")
        headers = _auth_header(login)
        try:
            what = f'image "{name.familiar}": index'
            data = await self._api.read_limited(path, what, DOCUMENT_LIMIT_BYTES, headers=headers)
            result = msgspec.json.decode(data, type=_Distribution)
            platforms = linux_platforms((platform, "") for platform in result.platforms or ())
            return ResolvedImage(result.descriptor.digest, platforms)
        except ApiError as error:
            raise translate_pull_error(error.message, name, login) from error
        except msgspec.DecodeError as error:
            raise Retryable(
                f'image "{name.familiar}": invalid response from the engine: {error}'
            ) from error

    async def _shared_pull(
        self, name: ImageName, login: RegistryCredentials | None, report: Report
    ) -> ImageInfo:
        key = name, _credentials_name(login)
        pull = self._pulls.get(key)
        if pull is None or pull.work.done():
            work = self._env.spawn(f"pull/{name.familiar}", self._pull(name, login))
            # Retrieve the exception, which is otherwise never read if all callers are canceled.
            work.add_done_callback(lambda done: done.cancelled() or done.exception())
            pull = self._pulls[key] = _Pull(work)
        pull.reports.append(report)
        if pull.progress:
            report(pull.progress)
        try:
            return await asyncio.shield(pull.work)
        finally:
            pull.reports.remove(report)
            if not pull.reports:
                # This pull is being canceled, so later tasks must start a new one.
                if self._pulls.get(key) is pull:
                    del self._pulls[key]
                pull.work.cancel()

    async def _pull(self, name: ImageName, login: RegistryCredentials | None) -> ImageInfo:
        log.info("image=%s pull=started login=%s", name.familiar, "yes" if login else "no")
        report = partial(self._report, (name, _credentials_name(login)))
        if name.server != BUILTIN_REGISTRY:
            report(PullProgress(_display_name(name)).text)
        foreign_ids = await self._cleaner.list_foreign_ids() if self._cleaner else set()
        try:
            if name.server == BUILTIN_REGISTRY:
                await self._pull_builtin(name, report)
            elif not await self._pull_from_peers(name, login, report):
                await self._pull_with_engine(name, login, _display_name(name), report)
        except DiskFull:
            if self._cleaner is not None:
                self._cleaner.on_disk_full(self._cleaner.data_paths)
            raise
        try:
            info = await self._find(name)
        except LimitExceeded:
            await self._discard(name)
            raise
        if info is None:
            raise Retryable(f'image "{name.familiar}" was removed right after it was pulled')
        if self._cleaner and (info.id not in foreign_ids or self._cleaner.has_pulled(info.id)):
            is_builtin = name.server == BUILTIN_REGISTRY
            source = BUILTIN_REGISTRY if is_builtin else _credentials_name(login)
            # An image without a record is available to all tasks, so this must not wait.
            await self._cleaner.record_pull(info, (source,))
            # The credentials may only be used for a higher rate limit, so the image may still be
            # public.
            if login is not None and await self._is_public(name, login):
                await self._cleaner.record_pull(info, ("",))
        log.info("image=%s pull=done id=%s", name.familiar, info.id)
        return info

    async def _discard(self, name: ImageName) -> None:
        """Remove a newly pulled image that is unusable.

        The garbage collector has no record of it.
        """
        for alias in (replace(name, tag=""), _local_name(name)) if name.digest else (name,):
            with contextlib.suppress(ApiError):
                await self._api.delete(ApiPath("images", ImageReference(alias.text)))

    async def _is_public(self, name: ImageName, login: RegistryCredentials) -> bool:
        if self.offers is None or not name.digest:
            return False
        return await self.offers.is_public(name, login)

    async def _pull_builtin(self, name: ImageName, report: Report) -> None:
        """Pull an image from the built-in registry through this node's agent."""
        if self.offers is None:
            raise Rejected(
                f'image "{name.familiar}": this node cannot pull from the built-in registry'
            )
        digest = name.tag.replace("-", ":", 1)
        offer = await self.offers.offer(name.repository, digest)
        # Reported only now, so that a retry does not hide why the image is unavailable.
        report(PullProgress(_display_name(name)).text)
        await self._pull_from_agent(offer, name, digest, report)

    async def _pull_from_peers(
        self, name: ImageName, login: RegistryCredentials | None, report: Report
    ) -> bool:
        """Pull a registry image through this node's peer-to-peer cache.

        Return False if the engine must pull directly from the registry.
        """
        if not name.digest or self.offers is None:
            return False
        offer = await self.offers.share(name, login)
        if offer is None:
            return False
        try:
            await self._pull_from_agent(offer, _local_name(name), name.digest, report)
        except (DiskFull, LimitExceeded):
            raise
        except (Rejected, Retryable) as error:
            log.info("image=%s shared=no why=%s", name.familiar, error)
            return False
        return True

    async def _pull_from_agent(
        self, offer: Offer, name: ImageName, digest: str, report: Report
    ) -> None:
        """Pull an image from this node's agent and tag it with its local name."""
        repository = offer.repository or name.repository
        source = ImageName(server=offer.server, repository=repository, digest=digest)
        await self._pull_with_engine(
            source, offer.login, _display_name(name), report, from_agent=True
        )
        try:
            await self._api.post(
                ApiPath("images", ImageReference(source.text), "tag"), repo=name.name, tag=name.tag
            )
            await self._api.delete(ApiPath("images", ImageReference(source.text)))
        except ApiError as error:
            raise Retryable(f'failed to tag image "{name.familiar}": {error.message}') from error

    async def _pull_with_engine(
        self,
        name: ImageName,
        login: RegistryCredentials | None,
        display_name: str,
        report: Report,
        *,
        from_agent: bool = False,
    ) -> None:
        """Pull an image using the engine. `display_name` is used in progress reports."""
        path = ApiPath("images", "create")
        params = {"fromImage": name.name, "tag": name.digest or name.tag}
        if from_agent and (insecure_path := (await self._api.get_capabilities()).pull_without_tls):
            path, params = insecure_path, {"reference": name.text, "tlsVerify": "false"}
        try:
            async with self._api.stream(
                path, "POST", headers=_auth_header(login), silence_s=PULL_IDLE_TIMEOUT_S, **params
            ) as response:
                error = await self._follow(self._api.read_lines(response), display_name, report)
        except ApiError as rejection:
            raise translate_pull_error(rejection.message, name, login) from rejection
        except (LimitExceeded, TooSlow) as excess:
            raise type(excess)(f'image "{display_name}": {excess}') from excess
        if error:
            raise translate_pull_error(error, name, login)

    async def _follow(self, lines: AsyncIterator[bytes], display_name: str, report: Report) -> str:
        """Report a pull's progress until it finishes. Return the error message, or "" on success.

        Raises LimitExceeded or TooSlow if the pull exceeds its limits.
        """
        started = self._env.now()
        progress, pace = PullProgress(display_name), StallDetector("the download", started)
        next_report = started + REPORT_PERIOD_S
        async for text in lines:
            try:
                line = read_line(text)
            except msgspec.DecodeError:
                continue  # Skip empty and unrecognized lines.
            if line.error:
                return line.error
            now = self._env.now()
            if now - started > PULL_DEADLINE_S:
                raise TooSlow(f"the pull took more than {PULL_DEADLINE_S / 3600:g} hours")
            progress.update_and_check(line, pace, now)
            if now >= next_report:
                next_report = now + REPORT_PERIOD_S
                report(progress.text)
        return ""

    def _report(self, key: tuple[ImageName, str], progress: str) -> None:
        pull = self._pulls.get(key)
        if pull is not None and pull.progress != progress:
            pull.progress = progress
            for report in pull.reports:
                report(progress)


def _display_name(name: ImageName) -> str:
    """Return the image name to show in progress reports."""
    return (replace(name, tag="") if DIGEST_TAG.fullmatch(name.tag) else name).familiar


def _credentials_name(login: RegistryCredentials | None) -> str:
    return "" if login is None else login.server


def _local_name(name: ImageName) -> ImageName:
    """Return the local name of an image that was pulled from this node's agent.

    The digest is encoded in the tag, because some engines drop the digest when an image pulled from
    one registry is tagged with the name of another.

    Raises:
        Rejected: The name has no digest.
    """
    if not name.digest:
        raise Rejected(
            f'image "{name.familiar}" requires a digest: skep.internal is not a real registry'
        )
    return replace(name, tag=name.digest.replace(":", "-"), digest="")


class _Descriptor(msgspec.Struct, frozen=True):
    digest: str


class _Distribution(msgspec.Struct, frozen=True):
    descriptor: _Descriptor = msgspec.field(name="Descriptor")
    platforms: tuple[ImagePlatform, ...] | None = msgspec.field(name="Platforms", default=None)


def _auth_header(login: RegistryCredentials | None) -> Pairs:
    """Return the X-Registry-Auth header. Without credentials, the engine pulls anonymously."""
    auth = {}
    if login is not None:
        address = login.server.rpartition("@")[2]
        server = _HUB_LOGIN if address == DOCKER_HUB else address
        auth = {"username": login.username, "password": login.password, "serveraddress": server}
    encoded = base64.urlsafe_b64encode(msgspec.json.encode(auth)).decode()
    return (("X-Registry-Auth", encoded),)


def _list_binfmt_handlers() -> list[str]:
    """Return the node's binfmt_misc handlers, which run binaries of other architectures."""
    try:
        return os.listdir(_BINFMT_DIR)
    except OSError:
        return []
