"""Reads manifests and blobs of images at registries, by the distribution specification."""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING

from skep.domain.messages.session import RegistryLogin
from skep.domain.spec.imagename import ImageName
from skep.errors import Rejected, Retryable
from skep.rpc.registries import authorization, trusted
from skep.rpc.registry import INDEX_TYPES
from skep.worker.images.core.reach import Reach

if TYPE_CHECKING:
    import aiohttp

CONNECT_DEADLINE_S = 5.0
SILENCE_S = 20.0
PIECE_BYTES = 256 * 1024
_DIGEST = re.compile("sha256:[0-9a-f]{64}")
_MANIFESTS = ", ".join(
    (
        *INDEX_TYPES,
        "application/vnd.oci.image.manifest.v1+json",
        "application/vnd.docker.distribution.manifest.v2+json",
    )
)


class Registries:
    """See the module."""

    def __init__(self) -> None:
        self._http: aiohttp.ClientSession | None = None
        self._trusted: dict[str, ssl.SSLContext] = {}
        # The headers `Authorization` that were accepted last.
        self._tokens: dict[tuple[str, str, str], str] = {}

    async def read(
        self, reach: Reach, name: ImageName, login: RegistryLogin | None, path: str, offset: int = 0
    ) -> AsyncIterator[bytes]:
        """A repository's "manifests/DIGEST" or "blobs/DIGEST" from an offset on. Raises Rejected if
        the registry refuses that, and Retryable if it can't be reached."""
        import aiohttp

        why = ""
        for address in reach.addresses(name.server):
            try:
                async with self._answer(address, reach, name, login, path, offset) as answer:
                    if answer.status not in (200, 206):
                        why = why or f"{address} answers {answer.status}"
                        continue
                    skipped = offset if answer.status == 200 else 0
                    async for data in answer.content.iter_chunked(PIECE_BYTES):
                        if skipped >= len(data):
                            skipped -= len(data)
                            continue
                        yield data[skipped:]
                        skipped = 0
                    return
            except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
                why = f"{address}: {error or type(error).__name__}"
                if not isinstance(error, aiohttp.ClientConnectorError | ValueError):
                    raise Retryable(why) from error
        raise Rejected(why or f"{name.server} isn't asked")

    async def digest(self, reach: Reach, name: ImageName, login: RegistryLogin | None) -> str:
        """The digest of an image, by its tag if it has none; "" unless a registry would give the
        image. Registries don't count such a question as a pull."""
        import aiohttp

        path = f"manifests/{name.digest or name.tag}"
        for address in reach.addresses(name.server):
            with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError, ValueError):
                async with self._answer(address, reach, name, login, path, method="HEAD") as answer:
                    found = name.digest or answer.headers.get("Docker-Content-Digest", "")
                    return found if answer.status == 200 and _DIGEST.fullmatch(found) else ""
        return ""

    async def has_blob(
        self, reach: Reach, name: ImageName, login: RegistryLogin | None, digest: str
    ) -> bool:
        """Whether a registry says that it would give a blob of this repository to this login."""
        import aiohttp

        path = f"blobs/{digest}"
        for address in reach.addresses(name.server):
            with contextlib.suppress(
                aiohttp.ClientError, TimeoutError, OSError, ValueError, Rejected, Retryable
            ):
                async with self._answer(address, reach, name, login, path, method="HEAD") as answer:
                    return answer.status == 200
        return False

    async def close(self) -> None:
        """Close all connections."""
        if self._http is not None:
            await self._http.close()

    @contextlib.asynccontextmanager
    async def _answer(  # noqa: PLR0913 - a request has so many parts
        self,
        address: str,
        reach: Reach,
        name: ImageName,
        login: RegistryLogin | None,
        path: str,
        offset: int = 0,
        method: str = "GET",
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """The answer to a request, with a login or a token if the registry wants one."""
        http, proxy = self._session(), reach.proxy(address)
        is_insecure = reach.is_insecure(name.server)
        context = False if is_insecure else await self._context(address)
        key = (address, name.repository, "" if login is None else login.server)
        url = f"{address}/v2/{name.repository}/{path}"
        headers = {"Accept": _MANIFESTS} | ({"Range": f"bytes={offset}-"} if offset else {})

        async def get(
            url: str, headers: Mapping[str, str], query: Mapping[str, str]
        ) -> tuple[int, bytes]:
            async with http.get(
                url, headers=headers, params=query, proxy=proxy, ssl=context
            ) as answer:
                return answer.status, await answer.read()

        for is_last in (False, True):
            known = {"Authorization": self._tokens[key]} if key in self._tokens else {}
            async with http.request(
                method, url, headers={**headers, **known}, proxy=proxy, ssl=context
            ) as answer:
                if answer.status != 401 or is_last:
                    yield answer
                    return
                question = answer.headers.get("WWW-Authenticate", "")
            person = None if login is None else (login.username, login.password)
            scope = f"repository:{name.repository}:pull"
            self._tokens[key] = await authorization(get, address, question, person, scope)

    def _session(self) -> aiohttp.ClientSession:
        import aiohttp

        if self._http is None:
            limits = aiohttp.ClientTimeout(
                total=None, sock_connect=CONNECT_DEADLINE_S, sock_read=SILENCE_S
            )
            self._http = aiohttp.ClientSession(
                timeout=limits, cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False
            )
        return self._http

    async def _context(self, address: str) -> ssl.SSLContext:
        server = address.partition("://")[2]
        if server not in self._trusted:
            self._trusted[server] = await asyncio.to_thread(trusted, server)
        return self._trusted[server]
