"""Tests for the registry endpoint that engines use, over real sockets."""

from __future__ import annotations

import asyncio
import base64
import http.client
import json
import logging
import socket
from collections.abc import AsyncIterator, Callable
from random import Random
from typing import Any, ClassVar

import pytest

from skep.rpc.registry import USER, RegistryEndpoint, RegistryError, media_type
from skep.runtime.env import RandomIds
from skep.runtime.rejections import LINES_LIMIT
from tests.support.images import digest_of
from tests.support.silent_clients import overfill

PASSWORD = "for one pull"
LAYER = b"0123456789" * 100_000
DEADLINE_S = 30.0


class FakeImages:
    """An in-memory image store. It rejects all writes while `is_full` is set."""

    def __init__(self) -> None:
        self.blobs = {digest_of(LAYER): LAYER}
        self.uploads: dict[str, bytes] = {}
        self.tags: dict[str, bytes] = {}
        self.is_full = False

    async def manifest(self, name: str, reference: str) -> bytes | None:
        return self.tags.get(reference) or self.blobs.get(reference)

    async def size(self, name: str, digest: str) -> int | None:
        return len(self.blobs[digest]) if digest in self.blobs else None

    async def read(self, name: str, digest: str, offset: int) -> AsyncIterator[bytes]:
        for start in range(offset, len(self.blobs[digest]), 70_000):
            yield self.blobs[digest][start : start + 70_000]

    async def write(self, name: str, upload: str, data: bytes) -> None:
        if self.is_full:
            raise RegistryError(413, "DENIED", "node w1 has no space left for images")
        self.uploads[upload] = self.uploads.get(upload, b"") + data

    async def finish(self, name: str, upload: str, digest: str) -> None:
        self.blobs[digest] = self.uploads.pop(upload, b"")

    async def put_manifest(self, name: str, reference: str, data: bytes) -> str:
        self.tags[reference] = self.blobs[digest_of(data)] = data
        return digest_of(data)


def serve(test: Callable[[int], Any], images: FakeImages | None = None) -> Any:
    """Serve a registry, run `test` with its port in a thread, and return the result."""

    async def run() -> Any:
        endpoint = RegistryEndpoint(RandomIds(Random(1)), images or FakeImages(), PASSWORD)
        port = await endpoint.listen(socket.create_server(("127.0.0.1", 0)))
        try:
            async with asyncio.timeout(DEADLINE_S):
                return await asyncio.to_thread(test, port)
        finally:
            await endpoint.close()
            while Engine.opened:
                Engine.opened.pop().close()

    return asyncio.run(run())


class Engine:
    """An HTTP client that sends requests on one connection, like a container engine."""

    opened: ClassVar[list[http.client.HTTPConnection]] = []

    def __init__(self, port: int, password: str = PASSWORD) -> None:
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10.0)
        self.opened.append(self.connection)
        credentials = base64.b64encode(f"{USER}:{password}".encode()).decode()
        self.headers = {"Authorization": f"Basic {credentials}"}

    def __call__(
        self, method: str, path: str, body: Any = None, **headers: str
    ) -> tuple[int, bytes, Any]:
        self.connection.request(method, path, body, {**self.headers, **headers})
        response = self.connection.getresponse()
        return response.status, response.read(), response.headers


def test_tls_handshake_gets_http_response_so_engines_fall_back() -> None:
    def probe(port: int) -> bytes:
        with socket.create_connection(("127.0.0.1", port), timeout=10.0) as connection:
            # The start of a TLS ClientHello, which contains no newline.
            connection.sendall(bytes.fromhex("16030100f8010000f40303") + bytes(range(32)))
            return connection.recv(100)

    assert serve(probe).startswith(b"HTTP/1.")


def test_requests_require_the_password() -> None:
    def client(port: int) -> list[tuple[int, Any]]:
        wrong, anonymous = Engine(port, "guessed"), Engine(port)
        anonymous.headers = {}
        paths = ("/v2/", f"/v2/shop/web/blobs/{digest_of(LAYER)}")
        responses = [engine("GET", path) for engine in (wrong, anonymous) for path in paths]
        return [(status, headers["WWW-Authenticate"]) for status, _, headers in responses]

    assert serve(client) == [(401, 'Basic realm="skep"')] * 4


def test_blobs_support_head_and_range_requests() -> None:
    def client(port: int) -> None:
        engine, path = Engine(port), f"/v2/shop/web/blobs/{digest_of(LAYER)}"
        status, body, headers = engine("HEAD", path)
        assert (status, body, headers["Content-Length"]) == (200, b"", str(len(LAYER)))
        assert engine("GET", path)[:2] == (200, LAYER)
        status, body, headers = engine("GET", path, Range="bytes=999990-")
        assert (status, body) == (206, LAYER[999_990:])
        assert headers["Content-Range"] == "bytes 999990-999999/1000000"
        status, body, _ = engine("GET", f"/v2/shop/web/blobs/{digest_of(b'other')}")
        assert (status, json.loads(body)["errors"][0]["code"]) == (404, "BLOB_UNKNOWN")
        status, body, _ = engine("GET", "/v2/shop/web/manifests/1")
        assert (status, json.loads(body)["errors"][0]["code"]) == (404, "MANIFEST_UNKNOWN")

    serve(client)


@pytest.mark.parametrize("monolithic", [False, True], ids=["chunked", "monolithic"])
def test_push_image(*, monolithic: bool) -> None:
    images, data = FakeImages(), b"new" * 200_000

    def client(port: int) -> None:
        engine, digest = Engine(port), digest_of(data)
        status, _, headers = engine("POST", "/v2/shop/web/blobs/uploads/")
        assert status == 202
        location = headers["Location"]
        if not monolithic:
            # A body of unknown length uses chunked encoding.
            status, _, headers = engine("PATCH", location, iter((data[:100], data[100:])))
            assert (status, headers["Range"]) == (202, f"0-{len(data) - 1}")
        status, _, headers = engine(
            "PUT", f"{location}?digest={digest}", data if monolithic else None
        )
        assert (status, headers["Docker-Content-Digest"]) == (201, digest)
        manifest = json.dumps({"mediaType": "application/x", "layers": []}).encode()
        status, _, headers = engine("PUT", "/v2/shop/web/manifests/1", manifest)
        assert (status, headers["Docker-Content-Digest"]) == (201, digest_of(manifest))
        status, body, headers = engine("GET", "/v2/shop/web/manifests/1")
        assert (status, body, headers["Content-Type"]) == (200, manifest, "application/x")

    serve(client, images)
    assert images.blobs[digest_of(data)] == data


def test_full_disk_is_reported() -> None:
    images = FakeImages()
    images.is_full = True

    def client(port: int) -> tuple[int, str]:
        engine = Engine(port)
        location = engine("POST", "/v2/shop/web/blobs/uploads/")[2]["Location"]
        status, body, _ = engine("PATCH", location, b"x" * 100)
        return status, json.loads(body)["errors"][0]["message"]

    assert serve(client, images) == (413, "node w1 has no space left for images")


def test_truncated_blob_closes_the_connection() -> None:
    """The engine then requests the rest, instead of waiting for it."""
    images = FakeImages()

    async def read(name: str, digest: str, offset: int) -> AsyncIterator[bytes]:
        yield LAYER[:1000]
        raise RegistryError(404, "BLOB_UNKNOWN", "no node has more of it")

    images.read = read  # type: ignore[method-assign]

    def client(port: int) -> int:
        with pytest.raises(http.client.IncompleteRead) as error:
            Engine(port)("GET", f"/v2/shop/web/blobs/{digest_of(LAYER)}")
        return len(error.value.partial)

    assert serve(client, images) == 1000


def test_media_type_is_detected_from_content() -> None:
    assert media_type(b'{"manifests": []}') == "application/vnd.oci.image.index.v1+json"
    assert media_type(b'{"layers": []}') == "application/vnd.oci.image.manifest.v1+json"
    assert media_type(b"[]") == "application/vnd.oci.image.manifest.v1+json"


def test_aborted_upload_is_not_logged_as_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def abort_upload(port: int) -> None:
        engine = Engine(port)
        location = engine("POST", "/v2/shop/web/blobs/uploads/")[2]["Location"]
        engine.connection.putrequest("PATCH", location)
        for name, value in {**engine.headers, "Content-Length": "1000000"}.items():
            engine.connection.putheader(name, value)
        engine.connection.endheaders(b"only the beginning")
        assert Engine(port)("GET", "/v2/")[0] == 200
        engine.connection.close()
        assert Engine(port)("GET", "/v2/")[0] == 200

    serve(abort_upload)
    assert [row.message for row in caplog.records if row.levelname == "ERROR"] == []


@pytest.mark.parametrize(
    ("header", "status"), [(b"Authorization: Basic \xff\xfe", b" 401 "), (b"no colon", b" 400 ")]
)
def test_malformed_requests_are_rejected_and_cannot_fill_the_log(
    header: bytes, status: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    def client(port: int) -> None:
        for _ in range(2 * LINES_LIMIT):
            with socket.create_connection(("127.0.0.1", port), timeout=10.0) as connection:
                connection.sendall(b"GET /v2/%0a HTTP/1.1\r\nHost: a\r\n" + header + b"\r\n\r\n")
                assert status in connection.recv(100)

    caplog.set_level(logging.INFO)
    serve(client)
    assert len(caplog.text.splitlines()) == LINES_LIMIT


def test_silent_connections_do_not_displace_an_engine() -> None:
    def client(port: int) -> list[int]:
        engine = Engine(port)
        first = engine("GET", "/v2/")[0]
        overfill(port)
        return [first, engine("GET", "/v2/")[0]]

    assert serve(client) == [200, 200]
