"""Images of this node: finding them, pulling them, and asking registries for their digests.

All tasks that need an image with the same login share one pull. A pull ends with the last task that
waits for it; the engine then drops what it has loaded.

An image that a registry has given to one login isn't for tasks with another one, also where the
engine has it: the registry is asked again for these.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import logging
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from functools import partial

import msgspec

from skep.domain.base import Pairs, replace
from skep.domain.download_limits import (
    DOCUMENT_LIMIT_BYTES,
    MIB,
    LimitExceeded,
    Pace,
    TooSlow,
)
from skep.domain.messages.session import RegistryLogin
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import (
    DOCKER_HUB,
    OWN_SERVER,
    ImageName,
    parse_image,
    short_repository,
)
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.core import causes
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.adapters.cleanup import Cleaner
from skep.worker.engine.docker.core.cleanup import DIGEST_TAG
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError
from skep.worker.engine.docker.core.image import ImageFacts, facts_of, runs_on
from skep.worker.engine.docker.core.paths import ApiPath, ImageReference
from skep.worker.engine.docker.core.pull import (
    Choice,
    DiskFull,
    Progress,
    choose,
    failure,
    read_line,
)
from skep.worker.engine.protocol import NodeOffers, Offer, Report, ignore_report

log = logging.getLogger(__name__)

# Engines report each second of a download, and retry it. Checking a layer of many gigabytes takes a
# while without a report.
PULL_SILENCE_S = 180.0
# Enough for 20 GB at 10 Mbit/s.
PULL_DEADLINE_S = 6 * 3600.0
# An image's labels are part of every event of its containers, and all tasks share the stream of
# events, so this is well below `EVENT_LIMIT_BYTES`.
DETAILS_LIMIT_BYTES = 3 * MIB
# Managers wait for 2.5 s, and then deploy without a digest.
RESOLVE_DEADLINE_S = 2.0
# Each report is a commit of the cluster's database.
REPORT_PERIOD_S = 3.0
# Podman's error for an image that is being removed, instead of 404.
_LEAVING = "layer not known"
_HUB_LOGIN = "https://index.docker.io/v1/"
_HANDLERS = "/proc/sys/fs/binfmt_misc"


@dataclass
class _Pull:
    """A pull under way, and the reports of those who wait for it."""

    work: asyncio.Task[ImageFacts]
    reports: list[Report] = field(default_factory=list)
    progress: str = ""


class Images:
    """See the module. The `cleaner` keeps a record of pulled images. `offers` are those of this
    node's agent."""

    def __init__(self, api: Api, env: Env, cleaner: Cleaner | None = None) -> None:
        self._api = api
        self._env = env
        self._cleaner = cleaner
        self._pulls: dict[tuple[ImageName, str], _Pull] = {}
        self.offers: NodeOffers | None = None
        self.info = api.info

    async def ensure(
        self,
        image: str,
        digest: str,
        policy: PullPolicy,
        login: RegistryLogin | None,
        report: Report = ignore_report,
    ) -> ImageFacts:
        """Have an image, with this `digest` if there is one. Raises Rejected for an image that this
        node can't have, and Retryable."""
        name = parse_image(image)
        if digest:
            name = replace(name, digest=digest)
        is_own = name.server == OWN_SERVER
        if is_own:
            name = _local_name(name)
        facts = await self.find(name)
        if facts is not None and self._cleaner and not await self._cleaner.take(facts.id):
            facts = await self.find(name)  # It has just been removed.
        if facts is not None and not is_own:
            if self._cleaner and not self._cleaner.is_for(facts.id, _name_of(login)):
                log.info("image=%s here=yes but not for login=%s", name.familiar, _name_of(login))
                facts = None
            elif name.digest and self.offers is not None:
                self.offers.use(name, login)
        match choose(policy, is_here=facts is not None, is_pinned=is_own or bool(name.digest)):
            case Choice.REFUSE:
                raise Rejected(
                    f'image "{name.familiar}" is not on this node, and its pull policy is "never"'
                )
            case Choice.PULL:
                facts = await self._shared_pull(name, login, report)
        assert facts is not None
        node = (await self._api.traits()).architecture
        if not runs_on(facts.architecture, node, _handlers()):
            raise Rejected(
                f'image "{facts.reference}" {causes.BUILT_FOR} {facts.architecture}; '
                f"this node is {node}"
            )
        return facts

    async def find(self, name: ImageName) -> ImageFacts | None:
        """The node's image with this name. If the name has a digest, its tag is ignored. Images
        that were built on the node come first. Raises Retryable, and LimitExceeded if the image's
        configuration is too large."""
        traits = await self._api.traits()
        if traits.built_under and name.server == DOCKER_HUB:
            repository = short_repository(name)
            built = replace(name, server=traits.built_under, repository=repository)
            if (facts := await self._find(built)) is not None:
                return facts
        return await self._find(name)

    async def has(self, name: ImageName) -> bool:
        """Whether the node has a usable image with this name. Raises Retryable."""
        with contextlib.suppress(LimitExceeded):
            return await self.find(name) is not None
        return False

    async def _find(self, name: ImageName) -> ImageFacts | None:
        found = await self._inspect(name)
        if found is None and name.digest:
            # As it is called if it came from this node's agent.
            return await self._inspect(_local_name(name))
        return found

    async def _inspect(self, name: ImageName) -> ImageFacts | None:
        wanted = replace(name, tag="") if name.digest else name
        path = (await self._api.traits()).images / ImageReference(wanted.text) / "json"
        what = f'image "{name.familiar}": its configuration'
        try:
            return facts_of(await self._api.read_limited(path, what, DETAILS_LIMIT_BYTES), name)
        except ApiError as error:
            if error.status == NOT_FOUND or _LEAVING in error.message:
                return None
            raise Retryable(f'image "{name.familiar}": {error.message}') from error
        except msgspec.DecodeError as error:
            raise Retryable(f'image "{name.familiar}": the engine answers: {error}') from error

    async def resolve(self, image: str, login: RegistryLogin | None) -> str:
        name = parse_image(image)
        if name.digest:
            return name.digest
        try:
            return await self._env.clock.within(RESOLVE_DEADLINE_S, self._ask_digest(name, login))
        except TimeoutError:
            raise Retryable(
                f'image "{name.familiar}": registry {name.server} did not answer within '
                f"{RESOLVE_DEADLINE_S:g} s"
            ) from None

    async def served_digest(self, name: ImageName, login: RegistryLogin | None) -> str:
        """The digest under which a registry serves an image right now; "" if it doesn't, or can't
        be reached. Never pulls."""
        if self.offers is not None and (digest := await self.offers.digest(name, login)):
            return digest
        # The engine may reach registries that the agent can't.
        with contextlib.suppress(Rejected, Retryable):
            if (await self._api.traits()).asks_registries:
                return await self._ask_digest(name, login)
        return ""

    async def close(self) -> None:
        """Cancel all pulls."""
        works = [pull.work for pull in self._pulls.values()]
        for work in works:
            work.cancel()
        if works:
            await asyncio.wait(works)

    async def _ask_digest(self, name: ImageName, login: RegistryLogin | None) -> str:
        if not (await self._api.traits()).asks_registries:
            here = await self.find(name)
            if here is not None and here.reference != name.familiar:
                raise Rejected(f'image "{name.familiar}" was built on a node')
            if self.offers is not None and (digest := await self.offers.digest(name, login)):
                return digest
            # The engine may know other ways to the registry. What it pulls so, no other node gets.
            return (await self._shared_pull(name, login, ignore_report)).digest
        path = ApiPath("distribution", ImageReference(name.text), "json")
        headers = _login_header(login)
        try:
            what = f'image "{name.familiar}": its index'
            data = await self._api.read_limited(path, what, DOCUMENT_LIMIT_BYTES, headers=headers)
            return msgspec.json.decode(data, type=_Distribution).descriptor.digest
        except ApiError as error:
            raise failure(error.message, name, login) from error
        except msgspec.DecodeError as error:
            raise Retryable(f'image "{name.familiar}": the engine answers: {error}') from error

    async def _shared_pull(
        self, name: ImageName, login: RegistryLogin | None, report: Report
    ) -> ImageFacts:
        key = name, _name_of(login)
        pull = self._pulls.get(key)
        if pull is None or pull.work.done():
            work = self._env.spawn(f"pull/{name.familiar}", self._pull(name, login))
            # Retrieve the error, which is unused if all callers were cancelled.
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
                # A later task begins a new pull, since this one may be ending.
                if self._pulls.get(key) is pull:
                    del self._pulls[key]
                pull.work.cancel()

    async def _pull(self, name: ImageName, login: RegistryLogin | None) -> ImageFacts:
        log.info("image=%s pull=begun login=%s", name.familiar, "yes" if login else "no")
        report = partial(self._report, (name, _name_of(login)))
        report(Progress(_shown(name)).text)
        before = await self._cleaner.local_ids() if self._cleaner else set()
        try:
            if name.server == OWN_SERVER:
                await self._load_own(name, report)
            elif not await self._load_shared(name, login, report):
                await self._load(name, login, _shown(name), report)
        except DiskFull:
            if self._cleaner is not None:
                self._cleaner.on_disk_full(self._cleaner.data_paths)
            raise
        try:
            facts = await self._find(name)
        except LimitExceeded:
            await self._discard(name)
            raise
        if facts is None:
            raise Retryable(f'image "{name.familiar}" was pulled, and is gone again')
        if self._cleaner and (facts.id not in before or self._cleaner.has_pulled(facts.id)):
            # A login may only be there because it gets more images a day than others.
            is_private = login is not None and not await self._is_public(name, login)
            logins = (_name_of(login),) if is_private else ("",)
            await self._cleaner.note_pulled(facts, logins)
        log.info("image=%s pull=done id=%s", name.familiar, facts.id)
        return facts

    async def _discard(self, name: ImageName) -> None:
        """Remove an image that was just pulled and can't be used. The cleaner has no record of
        it."""
        for alias in (replace(name, tag=""), _local_name(name)) if name.digest else (name,):
            with contextlib.suppress(ApiError):
                await self._api.delete(ApiPath("images", ImageReference(alias.text)))

    async def _is_public(self, name: ImageName, login: RegistryLogin) -> bool:
        if self.offers is None or not name.digest:
            return False
        return await self.offers.is_public(name, login)

    async def _load_own(self, name: ImageName, report: Report) -> None:
        """Pull one of the cluster's own images from this node's agent."""
        if self.offers is None:
            raise Rejected(
                f"image \"{name.familiar}\": this node can't get the cluster's own images"
            )
        digest = name.tag.replace("-", ":", 1)
        offer = await self.offers.offer(name.repository, digest)
        await self._load_offered(offer, name, digest, report)

    async def _load_shared(
        self, name: ImageName, login: RegistryLogin | None, report: Report
    ) -> bool:
        """Pull an image of a registry from this node's agent, who gets it from other nodes if they
        have it. False if the engine has to ask the registry."""
        if not name.digest or self.offers is None:
            return False
        offer = await self.offers.share(name, login)
        if offer is None:
            return False
        try:
            await self._load_offered(offer, _local_name(name), name.digest, report)
        except (DiskFull, LimitExceeded):
            raise
        except (Rejected, Retryable) as error:
            log.info("image=%s shared=no why=%s", name.familiar, error)
            return False
        return True

    async def _load_offered(
        self, offer: Offer, name: ImageName, digest: str, report: Report
    ) -> None:
        """Pull an image from this node's agent, and give it its local name."""
        repository = offer.repository or name.repository
        source = ImageName(server=offer.server, repository=repository, digest=digest)
        await self._load(source, offer.login, _shown(name), report, is_offered=True)
        try:
            await self._api.post(
                ApiPath("images", ImageReference(source.text), "tag"), repo=name.name, tag=name.tag
            )
            await self._api.delete(ApiPath("images", ImageReference(source.text)))
        except ApiError as error:
            raise Retryable(f'image "{name.familiar}" gets no name: {error.message}') from error

    async def _load(
        self,
        name: ImageName,
        login: RegistryLogin | None,
        shown: str,
        report: Report,
        *,
        is_offered: bool = False,
    ) -> None:
        """Pull an image; `shown` is its name for progress reports."""
        path = ApiPath("images", "create")
        params = {"fromImage": name.name, "tag": name.digest or name.tag}
        if is_offered and (other := (await self._api.traits()).pull_without_tls):
            path, params = other, {"reference": name.text, "tlsVerify": "false"}
        try:
            async with self._api.stream(
                path, "POST", headers=_login_header(login), silence_s=PULL_SILENCE_S, **params
            ) as response:
                error = await self._follow(self._api.read_lines(response), shown, report)
        except ApiError as rejection:
            raise failure(rejection.message, name, login) from rejection
        except (LimitExceeded, TooSlow) as excess:
            raise type(excess)(f'image "{shown}": {excess}') from excess
        if error:
            raise failure(error, name, login)

    async def _follow(self, lines: AsyncIterator[bytes], shown: str, report: Report) -> str:
        """Report a pull's progress until it ends. Returns the engine's error, or "". Raises
        LimitExceeded and TooSlow."""
        started = self._env.now()
        progress, pace = Progress(shown), Pace("the download", started)
        next_report = started + REPORT_PERIOD_S
        async for text in lines:
            try:
                line = read_line(text)
            except msgspec.DecodeError:
                continue  # An empty line, or one of an unknown kind.
            if line.error:
                return line.error
            now = self._env.now()
            if now - started > PULL_DEADLINE_S:
                raise TooSlow(f"the pull took more than {PULL_DEADLINE_S / 3600:g} hours")
            progress.follow(line, pace, now)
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


def _shown(name: ImageName) -> str:
    """A name for progress reports."""
    return (replace(name, tag="") if DIGEST_TAG.fullmatch(name.tag) else name).familiar


def _name_of(login: RegistryLogin | None) -> str:
    return "" if login is None else login.server


def _local_name(name: ImageName) -> ImageName:
    """The name in the engine of an image that came from this node's agent. Some engines forget
    digests if they pull from one address, and give the image the name of another. Raises
    Rejected."""
    if not name.digest:
        raise Rejected(f'image "{name.familiar}" needs its digest: skep.internal is no registry')
    return replace(name, tag=name.digest.replace(":", "-"), digest="")


class _Descriptor(msgspec.Struct, frozen=True):
    digest: str


class _Distribution(msgspec.Struct, frozen=True):
    descriptor: _Descriptor = msgspec.field(name="Descriptor")


def _login_header(login: RegistryLogin | None) -> Pairs:
    """The login as the engine expects it. Without one, it asks the registry anonymously."""
    words = {}
    if login is not None:
        address = login.server.rpartition("@")[2]
        server = _HUB_LOGIN if address == DOCKER_HUB else address
        words = {"username": login.username, "password": login.password, "serveraddress": server}
    encoded = base64.urlsafe_b64encode(msgspec.json.encode(words)).decode()
    return (("X-Registry-Auth", encoded),)


def _handlers() -> list[str]:
    """The node's interpreters for programs of other machines."""
    try:
        return os.listdir(_HANDLERS)
    except OSError:
        return []
