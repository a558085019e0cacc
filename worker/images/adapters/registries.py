"""Reads manifests and blobs from registries, following the OCI distribution specification."""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
from collections.abc import AsyncGenerator, AsyncIterator
from typing import TypeVar

from skep.domain.base import Pairs
from skep.domain.digest import compute_digest
from skep.domain.download_limits import DOCUMENT_LIMIT_BYTES, LimitExceeded
from skep.domain.manifest import config_of, parse_platforms
from skep.domain.messages.session import RegistryCredentials
from skep.domain.spec.imagename import ImageName
from skep.errors import Rejected, Retryable
from skep.rpc.boundedhttp import BoundedHttp, NotConnected, Response, Route
from skep.rpc.registries import create_registry_tls_context, get_authorization_header
from skep.rpc.registry import INDEX_TYPES
from skep.worker.images.core.registry_config import RegistryConfig

K = TypeVar("K")
V = TypeVar("V")

# The caches are bounded because users choose server and repository names. A TLS context takes about
# 1 MB.
TOKENS_LIMIT, CONTEXTS_LIMIT, PLATFORMS_LIMIT = 256, 32, 256
_DIGEST = re.compile("sha256:[0-9a-f]{64}")
_PATH = re.compile(r"(manifests|blobs)/[A-Za-z0-9_][A-Za-z0-9_.:+-]*|tags/list\?[^#\s]+")
_MANIFESTS = ", ".join(
    (
        *INDEX_TYPES,
        "application/vnd.oci.image.manifest.v1+json",
        "application/vnd.docker.distribution.manifest.v2+json",
    )
)


class RateLimited(Rejected):
    """A registry has demanded a pause. `retry_after` is the header that says for how long."""

    def __init__(self, address: str, response: Response) -> None:
        super().__init__(f"{address} returned status {response.status}")
        self.retry_after = response.headers.get("Retry-After", "")


class RegistryClient:
    """HTTP client for image registries, with cached tokens and TLS contexts."""

    def __init__(self) -> None:
        self._http = BoundedHttp()
        self._tls_contexts: dict[str, ssl.SSLContext] = {}
        # The most recently accepted `Authorization` headers.
        self._tokens: dict[tuple[str, str, RegistryCredentials | None], str] = {}
        self._platforms: dict[tuple[str, str, str], Pairs] = {}

    async def read(  # noqa: PLR0913 - all are request parameters
        self,
        config: RegistryConfig,
        name: ImageName,
        login: RegistryCredentials | None,
        path: str,
        offset: int = 0,
        limit_bytes: int = DOCUMENT_LIMIT_BYTES,
    ) -> AsyncGenerator[bytes, None]:
        """Stream a repository's "manifests/DIGEST" or "blobs/DIGEST", starting at `offset`.

        Raises:
            LimitExceeded: The response is longer than `limit_bytes`.
            Rejected: The registry rejects the request or cannot be reached.
            Retryable: The response is incomplete or too slow.
        """
        rejection = reason = ""
        limited: RateLimited | None = None
        for address in config.addresses(name.server):
            try:
                async with self.request(address, config, name, login, path, offset) as response:
                    if response.is_rate_limited:
                        limited = RateLimited(address, response)
                    if response.status not in (200, 206):
                        rejection = rejection or f"{address} returned status {response.status}"
                        continue
                    skipped = offset if response.status == 200 else 0
                    async for data in response.stream(f"the response for {path}", limit_bytes):
                        if skipped >= len(data):
                            skipped -= len(data)
                            continue
                        yield data[skipped:]
                        skipped = 0
                    return
            except (NotConnected, ValueError) as error:
                reason = f"{address}: {error}"
            except Retryable as error:
                raise Retryable(f"{address}: {error}") from error
        if limited is not None:
            raise limited
        raise Rejected(rejection or reason or f"no usable address for registry {name.server}")

    async def digest(
        self, config: RegistryConfig, name: ImageName, login: RegistryCredentials | None
    ) -> str:
        """Return an image's digest, resolving its tag if necessary.

        Returns "" if the registry does not serve the image. Uses a HEAD request, which registries
        do not count as a pull.
        """
        path = f"manifests/{name.digest or name.tag}"
        for address in config.addresses(name.server):
            with contextlib.suppress(Retryable, LimitExceeded, ValueError):
                async with self.request(
                    address, config, name, login, path, method="HEAD"
                ) as response:
                    digest = name.digest or response.headers.get("Docker-Content-Digest", "")
                    return digest if response.status == 200 and _DIGEST.fullmatch(digest) else ""
        return ""

    async def is_deleted(
        self, config: RegistryConfig, name: ImageName, login: RegistryCredentials | None
    ) -> bool:
        """Return whether the registry responds that it has no image with the digest of `name`."""
        path = f"manifests/{name.digest}"
        for address in config.addresses(name.server):
            with contextlib.suppress(Retryable, LimitExceeded, ValueError):
                async with self.request(
                    address, config, name, login, path, method="HEAD"
                ) as response:
                    return response.status == 404
        return False

    async def platforms(
        self, config: RegistryConfig, name: ImageName, login: RegistryCredentials | None
    ) -> Pairs:
        """Return the platforms of an image with a digest. Raises the same errors as `read`.

        Registries count this as a pull, so the result is cached.
        """

        async def fetch(kind: str, digest: str) -> bytes:
            chunks = self.read(config, name, login, f"{kind}/{digest}")
            document = b"".join([data async for data in chunks])
            if compute_digest(document) != digest:
                raise Rejected(f"the registry's response does not match digest {digest}")
            return document

        key = name.name, name.digest, "" if login is None else login.server
        if (platforms := self._platforms.get(key)) is None:
            document = await fetch("manifests", name.digest)
            if config_digest := config_of(document):
                document = await fetch("blobs", config_digest)
            platforms = parse_platforms(document, name.digest)
        _remember(self._platforms, key, platforms, PLATFORMS_LIMIT)
        return platforms

    async def has_blob(
        self,
        config: RegistryConfig,
        name: ImageName,
        login: RegistryCredentials | None,
        digest: str,
    ) -> bool:
        """Return whether a blob exists in the repository and is readable with `login`."""
        path = f"blobs/{digest}"
        for address in config.addresses(name.server):
            with contextlib.suppress(ValueError, Rejected, Retryable):
                async with self.request(
                    address, config, name, login, path, method="HEAD"
                ) as response:
                    return response.status == 200
        return False

    async def close(self) -> None:
        """Close all connections."""
        await self._http.aclose()

    @contextlib.asynccontextmanager
    async def request(  # noqa: PLR0913 - all are request parameters
        self,
        address: str,
        config: RegistryConfig,
        name: ImageName,
        login: RegistryCredentials | None,
        path: str,
        offset: int = 0,
        method: str = "GET",
    ) -> AsyncIterator[Response]:
        """Send a request and yield the response, authenticating if the registry requires it.

        Raises ValueError if `path` does not end in a single tag or digest, or list the tags.
        """
        if not _PATH.fullmatch(path):
            raise ValueError(f"invalid manifest or blob path {path[:100]!r}")
        tls = False if config.is_insecure(name.server) else await self._context(address)
        route = Route(tls=tls, proxy=config.proxy(address), follow_redirects=True)
        key = (address, name.repository, login)
        url = f"{address}/v2/{name.repository}/{path}"
        headers = {"Accept": _MANIFESTS} | ({"Range": f"bytes={offset}-"} if offset else {})
        for is_last in (False, True):
            auth_headers = {"Authorization": self._tokens[key]} if key in self._tokens else {}
            async with self._http.request(
                method, url, route, {**headers, **auth_headers}
            ) as response:
                if response.status != 401 or is_last:
                    yield response
                    return
                challenge = response.headers.get("WWW-Authenticate", "")
            credentials = None if login is None else (login.username, login.password)
            scope = f"repository:{name.repository}:pull"
            token = await get_authorization_header(
                self._http, route, address, challenge, credentials, scope
            )
            _remember(self._tokens, key, token, TOKENS_LIMIT)

    async def _context(self, address: str) -> ssl.SSLContext:
        server = address.partition("://")[2]
        if server not in self._tls_contexts:
            context = await asyncio.to_thread(create_registry_tls_context, server)
            _remember(self._tls_contexts, server, context, CONTEXTS_LIMIT)
        return self._tls_contexts[server]


def _remember(cache: dict[K, V], key: K, value: V, limit: int) -> None:
    """Add an entry to a cache, evicting the oldest entry if the cache is full."""
    cache.pop(key, None)
    if len(cache) >= limit:
        del cache[next(iter(cache))]
    cache[key] = value
