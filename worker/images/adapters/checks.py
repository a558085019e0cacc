"""Queries a registry for the leader's image checks. The agent loads it on the first request."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

import msgspec

from skep.domain.digest import is_digest
from skep.domain.download_limits import MIB
from skep.domain.messages.session import CheckStep, ImageRequest, ImageResponse
from skep.domain.rows.image_checks import TagList
from skep.domain.spec.imagename import DOCKER_HUB, parse_image
from skep.domain.tags import Version, find_newer, parse_same_form, parse_version
from skep.errors import Rejected, Retryable
from skep.rpc.boundedhttp import Response
from skep.worker.images.adapters.registries import RateLimited, RegistryClient
from skep.worker.images.core.registry_config import RegistryConfig

# Some registries return 100 tags per page, whatever the request asks for.
PAGE_SIZE, PAGES_LIMIT = 1000, 50
# Others return all tags at once. This fits about 100,000.
PAGE_LIMIT_BYTES = 2 * MIB
VERSIONS_LIMIT = 20_000
# The number of tags to parse before yielding to the event loop.
BATCH = 2000
DEFAULT_RETRY_AFTER_S = 3600
_NEXT = re.compile(r'rel="?next\b', re.IGNORECASE)
# Only the query is used, so that a registry cannot direct requests and credentials elsewhere.
_NEXT_QUERY = re.compile(r'<[^<>?]*\?([^<>#\s]+)>[^<]*?rel="?next\b', re.IGNORECASE)


class _Page(msgspec.Struct, frozen=True):
    tags: list[str] | None


@dataclass
class RegistryCheck:
    """One step of a check; see `CheckStep`."""

    client: RegistryClient
    config: RegistryConfig
    request: ImageRequest

    def __post_init__(self) -> None:
        self._name = parse_image(self.request.image)

    async def run(self) -> ImageResponse:
        """Return the result or the error, within the step's deadline."""
        id_, step = self.request.request_id, self.request.check
        assert step is not None
        try:
            async with asyncio.timeout(step.deadline_s):
                if step is CheckStep.DIGEST:
                    return ImageResponse(request_id=id_, digest=await self._read_digest())
                if step is CheckStep.TAGS:
                    return ImageResponse(request_id=id_, tags=await self._list_tags())
                login = self.request.credentials
                platforms = await self.client.platforms(self.config, self._name, login)
                return ImageResponse(request_id=id_, platforms=platforms)
        except RateLimited as error:
            retry_after_s = parse_retry_after(error.retry_after, datetime.now(UTC))
            return ImageResponse(request_id=id_, error=str(error), retry_after_s=retry_after_s)
        except TimeoutError:
            problem = f"registry {self._name.server} did not respond within {step.deadline_s:g} s"
            return ImageResponse(request_id=id_, error=problem, is_local=True)
        except (Rejected, Retryable) as error:
            is_local = isinstance(error, Retryable)
            return ImageResponse(request_id=id_, error=str(error), is_local=is_local)

    async def _read_digest(self) -> str:
        addresses = self.config.addresses(self._name.server)
        async with self._open(addresses, "HEAD", f"manifests/{self._name.tag}") as (_, response):
            digest = response.headers.get("Docker-Content-Digest", "")
        if not is_digest(digest):
            raise Rejected(f"registry {self._name.server} did not report the tag's digest")
        return digest

    async def _list_tags(self) -> TagList:
        current = parse_version(self._name.tag)
        if current is None:
            return TagList()
        addresses: Sequence[str] = self.config.addresses(self._name.server)
        if self._name.server == DOCKER_HUB:
            # A mirror may list only the tags that it has cached.
            addresses = (addresses[-1], *addresses[:-1])
        versions: set[Version] = set()
        query, pages, link = f"n={PAGE_SIZE}", 0, ""
        while query and pages < PAGES_LIMIT and len(versions) < VERSIONS_LIMIT:
            async with self._open(addresses, "GET", f"tags/list?{query}") as (address, response):
                link = response.headers.get("Link", "")
                tags = _parse_page(await response.read("the list of tags", PAGE_LIMIT_BYTES))
            for start in range(0, len(tags), BATCH):
                versions.update(parse_same_form(current, tags[start : start + BATCH]))
                await asyncio.sleep(0)
            match = _NEXT_QUERY.search(link)
            addresses, query, pages = (address,), match[1] if match else "", pages + 1
        problem = ""
        if _NEXT.search(link):
            problem = f"the list of tags is incomplete after {pages} pages"
        elif current not in versions:
            problem = f"the list of tags is incomplete: it does not contain {current.tag}"
        newer, major = find_newer(current, versions)
        return TagList(newer_tag=newer, newer_major_tag=major, pages=pages, problem=problem)

    @contextlib.asynccontextmanager
    async def _open(
        self, addresses: Sequence[str], method: str, path: str
    ) -> AsyncIterator[tuple[str, Response]]:
        """Yield the first address that responds successfully, and its response."""
        server, login = self._name.server, self.request.credentials
        rejection, failure = "", "it has no address"
        for address in addresses:
            async with contextlib.AsyncExitStack() as stack:
                try:
                    response = await stack.enter_async_context(
                        self.client.request(
                            address, self.config, self._name, login, path, method=method
                        )
                    )
                except (Retryable, ValueError) as error:
                    failure = str(error)
                    continue
                if response.status == 200:
                    yield address, response
                    return
                if response.is_rate_limited:
                    raise RateLimited(address, response)
                rejection = self._describe(response.status, is_tag=method == "HEAD")
                if server != DOCKER_HUB:
                    # The only other address is the same server without TLS.
                    break
        if rejection:
            raise Rejected(rejection)
        raise Retryable(f"cannot reach registry {server}: {failure}")

    def _describe(self, status: int, *, is_tag: bool) -> str:
        server = self._name.server
        if status in (401, 403) and is_tag:
            return f"registry {server} denied access; see 'skep registry login'"
        if status == 404 and is_tag:
            return f"the tag was not found in registry {server}"
        subject = "the tag" if is_tag else "the list of tags"
        return f"registry {server} returned status {status} for {subject}"


def _parse_page(body: bytes) -> list[str]:
    try:
        return msgspec.json.decode(body, type=_Page).tags or []
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise Rejected("the registry returned an invalid list of tags") from None


def parse_retry_after(header: str, now: datetime) -> int:
    """Return the seconds in a `Retry-After` header, which has a number or a date. At least 1."""
    if re.fullmatch("[0-9]{1,9}", header):
        return max(int(header), 1)
    try:
        return max(int((parsedate_to_datetime(header) - now).total_seconds()) + 1, 1)
    except (ValueError, TypeError, OverflowError):
        return DEFAULT_RETRY_AFTER_S
