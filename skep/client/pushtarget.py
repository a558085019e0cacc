"""Presents the cluster as a registry that a container engine can push to.

See `skep.rpc.registry` for the HTTP endpoint.

Example:
    async with cluster.images.push("shop/web") as push:
        target = PushTarget(push)
        endpoint = RegistryEndpoint(ids, target, password)
        port = await endpoint.listen(sock)
        ...  # The engine pushes 127.0.0.1:PORT/shop/web:1.
        image = target.pushed["1"].image
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator

from skep.client.errors import ClientError
from skep.client.images import ImagePush, NoSpace, PushedImage
from skep.rpc.registry import RegistryError


class PushTarget:
    """A registry backend that forwards pushes for a single repository to the cluster.

    `pushed` maps tags to the pushed images, `error` is the error that aborted the push, and
    `sent_bytes` counts the uploaded bytes.
    """

    def __init__(self, push: ImagePush) -> None:
        self._push = push
        self._sizes: dict[str, int] = {}
        self.pushed: dict[str, PushedImage] = {}
        self.error: ClientError | None = None
        self.sent_bytes = 0

    async def manifest(self, name: str, reference: str) -> bytes | None:
        """Report that the manifest does not exist. Engines check first, but push regardless."""
        return None

    async def size(self, name: str, digest: str) -> int | None:
        if digest not in self._sizes:
            try:
                self._sizes.update(await self._push.find((digest,)))
            except ClientError as error:
                raise self._to_registry_error(error) from error
        return self._sizes.get(digest)

    async def read(self, name: str, digest: str, offset: int) -> AsyncIterator[bytes]:
        raise RegistryError(404, "BLOB_UNKNOWN", "this registry supports only pushes")
        yield b""

    async def write(self, name: str, upload: str, data: bytes) -> None:
        try:
            await self._push.write(upload, data)
        except ClientError as error:
            raise self._to_registry_error(error) from error
        self.sent_bytes += len(data)

    async def finish(self, name: str, upload: str, digest: str) -> None:
        try:
            blob = await self._push.finish(upload, digest)
        except ClientError as error:
            raise self._to_registry_error(error) from error
        self._sizes[blob.digest] = blob.size_bytes

    async def put_manifest(self, name: str, reference: str, data: bytes) -> str:
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        tag = "" if reference == digest else reference
        try:
            pushed = await self._push.manifest(data, tag)
        except ClientError as error:
            raise self._to_registry_error(error) from error
        if tag:
            self.pushed[tag] = pushed
        return pushed.digest

    def _to_registry_error(self, error: ClientError) -> RegistryError:
        """Record an error and convert it to a 4xx response, because engines retry after a 5xx."""
        self.error = self.error or error
        return RegistryError(413 if isinstance(error, NoSpace) else 403, "DENIED", str(error))
