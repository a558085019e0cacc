"""A loopback HTTP server that speaks the Distribution protocol to container engines.

Agents use it to serve images to their engines, and the CLI uses it to receive the images that an
engine pushes. Engines allow plain HTTP on loopback addresses, but they try TLS first and fall back
only if they get an HTTP response. They show error messages to the user, except for 5xx responses,
which they retry for a minute.
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import logging
import re
import socket
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Protocol
from urllib.parse import parse_qs

import msgspec

from skep.domain.digest import is_digest
from skep.domain.download_limits import DOCUMENT_LIMIT_BYTES
from skep.rpc.admission import BoundedServer
from skep.runtime.chunks import coalesce_chunks
from skep.runtime.env import Ids
from skep.runtime.rejections import create_rejection_log

if TYPE_CHECKING:
    from aiohttp import web

log = logging.getLogger(__name__)

USER = "skep"
"""The username to use with a registry endpoint's password."""
INDEX_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
_MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
# RFC 6838. The value is validated because it is sent as a header.
_MEDIA_TYPE = re.compile(r"[\w!#$&^.+-]{1,127}/[\w!#$&^.+-]{1,127}", re.ASCII)
_PATH = re.compile(r"/v2/(?P<name>.+)/(?P<kind>manifests|blobs/uploads|blobs)/(?P<rest>[^/]*)")


class RegistryError(Exception):
    """An error response. `code` is the protocol's error code, and the message is shown to users."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


class Registry(Protocol):
    """The image storage behind an endpoint.

    Methods raise RegistryError on failure. Digests have the form "sha256:...".
    """

    async def manifest(self, name: str, reference: str) -> bytes | None:
        """Return the manifest with this tag or digest, or None if it does not exist."""

    async def size(self, name: str, digest: str) -> int | None:
        """Return the size of a blob, or None if it does not exist and must be uploaded."""

    def read(self, name: str, digest: str, offset: int) -> AsyncIterator[bytes]:
        """Yield the content of a blob, starting at `offset`."""

    async def write(self, name: str, upload: str, data: bytes) -> None:
        """Append data to a blob upload."""

    async def finish(self, name: str, upload: str, digest: str) -> None:
        """Complete the upload of the blob with this digest."""

    async def put_manifest(self, name: str, reference: str, data: bytes) -> str:
        """Store a manifest and return its digest."""


def load_server() -> None:
    """Preload the HTTP server module, which is slow to import."""
    import aiohttp.web  # noqa: F401


class RegistryEndpoint:
    """Serves a registry to clients that authenticate with `password`."""

    def __init__(self, ids: Ids, registry: Registry, password: str) -> None:
        self._ids = ids
        self._registry = registry
        self._expected = base64.b64encode(f"{USER}:{password}".encode())
        self._runner: web.ServerRunner | None = None
        self._server: BoundedServer | None = None
        self._sizes: dict[str, int] = {}
        self._rejections = create_rejection_log(__name__)

    async def listen(self, sock: socket.socket) -> int:
        """Start serving on a bound socket and return its port."""
        from aiohttp import web
        from aiohttp.http import HttpProcessingError

        errors = create_rejection_log(__name__, HttpProcessingError, web.RequestPayloadError)
        server = web.Server(self._handle, access_log=None, auto_decompress=False, logger=errors)
        self._runner = web.ServerRunner(server, shutdown_timeout=0.5)
        await self._runner.setup()
        self._server = BoundedServer(sock, server)
        return int(sock.getsockname()[1])

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._server.close()
        if self._runner is not None:
            await self._runner.cleanup()

    # ------------------------------------------------------------------------------ requests

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        from aiohttp import web

        try:
            self._authenticate(request)
            if request.path.rstrip("/") == "/v2":
                return web.json_response({}, headers={"Docker-Distribution-Api-Version": _VERSION})
            match = _PATH.fullmatch(request.path)
            if match is None:
                raise RegistryError(404, "NOT_FOUND", f"unknown registry path {request.path}")
            name, rest = match["name"], match["rest"]
            if match["kind"] == "manifests":
                return await self._handle_manifest(request, name, rest)
            if match["kind"] == "blobs":
                return await self._handle_blob(request, name, rest)
            return await self._handle_upload(request, name, rest)
        except RegistryError as error:
            # Any local user can connect, so rate-limit the log of authentication failures.
            logger = self._rejections if error.status == 401 else log
            logger.info("%s %s status=%d why=%s", request.method, request.path, error.status, error)
            headers = {"WWW-Authenticate": f'Basic realm="{USER}"'} if error.status == 401 else {}
            body = {"errors": [{"code": error.code, "message": str(error)}]}
            return web.json_response(body, status=error.status, headers=headers)
        except ConnectionError:
            # The engine disconnected, often because another blob failed. It will not see this
            # response.
            log.info("%s %s cut=yes", request.method, request.path)
            return web.Response(status=400)

    def _authenticate(self, request: web.BaseRequest) -> None:
        scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
        credentials = encoded.encode(errors="replace")
        if scheme.lower() != "basic" or not hmac.compare_digest(credentials, self._expected):
            raise RegistryError(401, "UNAUTHORIZED", "this registry is reserved for Skep")
        if self._server is not None:
            self._server.mark_authenticated(request.transport)

    async def _handle_manifest(
        self, request: web.BaseRequest, name: str, reference: str
    ) -> web.StreamResponse:
        from aiohttp import web

        if request.method == "PUT":
            data = await _read_manifest_body(request)
            digest = await self._registry.put_manifest(name, reference, data)
            location = f"/v2/{name}/manifests/{digest}"
            headers = {"Location": location, "Docker-Content-Digest": digest}
            return web.Response(status=201, headers=headers)
        _require_method(request, "GET", "HEAD")
        manifest = await self._registry.manifest(name, reference)
        if manifest is None:
            raise RegistryError(404, "MANIFEST_UNKNOWN", f"manifest {name}:{reference} not found")
        headers = {"Content-Type": media_type(manifest)}
        if is_digest(reference):
            headers["Docker-Content-Digest"] = reference
        return web.Response(body=manifest, headers=headers)

    async def _handle_blob(
        self, request: web.BaseRequest, name: str, digest: str
    ) -> web.StreamResponse:
        from aiohttp import web

        _require_method(request, "GET", "HEAD")
        size = await self._registry.size(name, digest) if is_digest(digest) else None
        if size is None:
            raise RegistryError(404, "BLOB_UNKNOWN", f"blob {digest} not found")
        headers = {
            "Content-Type": "application/octet-stream",
            "Docker-Content-Digest": digest,
            "Accept-Ranges": "bytes",
        }
        byte_range = re.fullmatch(
            r"bytes=([0-9]{1,19})-([0-9]{0,19})", request.headers.get("Range", "")
        )
        start = int(byte_range[1]) if byte_range is not None else 0
        if start > size or (
            byte_range is not None and byte_range[2] and int(byte_range[2]) != size - 1
        ):
            start, byte_range = 0, None
        if byte_range is not None:
            headers["Content-Range"] = f"bytes {start}-{size - 1}/{size}"
        headers["Content-Length"] = str(size - start)
        response = web.StreamResponse(status=200 if byte_range is None else 206, headers=headers)
        await response.prepare(request)
        if request.method == "GET":
            try:
                async with contextlib.aclosing(self._read_blob(name, digest, start)) as chunks:
                    async for data in chunks:
                        await response.write(data)
            except ConnectionError:
                # Close the connection, or the engine would wait for the rest of the body.
                if request.transport is not None:
                    request.transport.close()
        return response

    async def _read_blob(self, name: str, digest: str, start: int) -> Any:
        """Yield a blob's content. On failure, reset the connection so that the engine retries."""
        try:
            async for data in self._registry.read(name, digest, start):
                yield data
        except RegistryError as error:
            log.warning("blob=%s transfer aborted why=%s", digest, error)
            raise ConnectionResetError(str(error)) from error

    async def _handle_upload(
        self, request: web.BaseRequest, name: str, upload: str
    ) -> web.StreamResponse:
        from aiohttp import web

        _require_method(request, "POST", "PATCH", "PUT")
        if request.method == "POST":
            # Cross-repository mounts are unnecessary, because blobs are shared by all repositories.
            upload = self._ids.new_id()
            self._sizes[upload] = 0
        elif upload not in self._sizes:
            raise RegistryError(404, "BLOB_UPLOAD_UNKNOWN", f"upload {upload} not found")
        # Engines send a few kilobytes at a time.
        async for data in coalesce_chunks(request.content.iter_any()):
            await self._registry.write(name, upload, data)
            self._sizes[upload] += len(data)
        digest = parse_qs(request.query_string).get("digest", [""])[0]
        if digest and (request.method == "PUT" or self._sizes[upload]):
            await self._registry.finish(name, upload, digest)
            del self._sizes[upload]
            location = f"/v2/{name}/blobs/{digest}"
            headers = {"Location": location, "Docker-Content-Digest": digest}
            return web.Response(status=201, headers=headers)
        headers = {
            "Location": f"/v2/{name}/blobs/uploads/{upload}",
            "Range": f"0-{max(self._sizes[upload] - 1, 0)}",
            "Docker-Upload-UUID": upload,
        }
        return web.Response(status=202, headers=headers)


_VERSION = "registry/2.0"


class _ManifestHeader(msgspec.Struct, frozen=True):
    """The fields that determine a manifest's media type.

    Other fields are skipped, because decoding them could use far more memory.
    """

    media_type: str | None = msgspec.field(name="mediaType", default=None)
    manifests: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)


def media_type(manifest: bytes) -> str:
    """Return the media type that a manifest declares, or infer it if there is none."""
    with contextlib.suppress(ValueError, msgspec.DecodeError, RecursionError):
        header = msgspec.json.decode(manifest, type=_ManifestHeader)
        if header.media_type and _MEDIA_TYPE.fullmatch(header.media_type):
            return header.media_type
        if len(header.manifests):
            return INDEX_TYPES[0]
    return _MANIFEST_TYPE


def _require_method(request: web.BaseRequest, *methods: str) -> None:
    if request.method not in methods:
        raise RegistryError(405, "UNSUPPORTED", f"method {request.method} is not allowed")


async def _read_manifest_body(request: web.BaseRequest) -> bytes:
    data = bytearray()
    async for chunk in request.content.iter_any():
        data += chunk
        if len(data) > DOCUMENT_LIMIT_BYTES:
            raise RegistryError(413, "MANIFEST_INVALID", "the manifest is larger than 4 MiB")
    return bytes(data)
