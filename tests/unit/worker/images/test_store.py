"""Tests for a node's blob store and for image pushes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from skep.domain.messages.images import (
    BlobEnd,
    BlobPart,
    ImageSources,
    Manifest,
    PushInput,
    PushJob,
    PushOutput,
)
from skep.domain.rows.images import Blob
from skep.errors import Rejected
from skep.runtime.disk import RealDisk
from skep.runtime.env import real_env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.images.adapters.pushes import PushServer
from skep.worker.images.adapters.scoped import BlobFiles, NoSpace
from skep.worker.images.adapters.store import BlobStore
from tests.support.images import digest_of

LAYER, CONFIG = b"a layer", json.dumps({"rootfs": {"diff_ids": ["sha256:plain"]}}).encode()


def descriptor(data: bytes) -> dict[str, object]:
    return {"digest": digest_of(data), "size": len(data)}


MANIFEST = json.dumps({"config": descriptor(CONFIG), "layers": [descriptor(LAYER)]}).encode()


@pytest.fixture
def store(tmp_path: Path) -> BlobStore:
    blob_store = BlobStore(tmp_path / "images")
    blob_store.prepare()
    return blob_store


def push(
    store: BlobStore, *inputs: PushInput, name: str = "shop/web", readable: str = ""
) -> list[PushOutput]:
    """Run one push with the given requests and return the responses."""

    async def test() -> list[PushOutput]:
        env = real_env("w1", mock.Mock(), mock.Mock(spec=RealDisk))
        work, responses = BackgroundWork(env, "test", 1), list[PushOutput]()

        async def requests() -> AsyncIterator[PushInput]:
            for request in inputs:
                yield request

        async def respond(output: PushOutput) -> None:
            responses.append(output)

        job = PushJob(name=name, readable=(readable,) if readable else ())
        await PushServer(env, store, work).serve(job, requests(), respond)
        await work.close(0.0)
        return responses

    return asyncio.run(test())


def upload_requests(data: bytes, *, number: int = 1, digest: str = "") -> tuple[PushInput, ...]:
    half = len(data) // 2
    parts = (BlobPart(upload="u", data=part) for part in (data[:half], data[half:]))
    end = BlobEnd(upload="u", digest=digest or digest_of(data))
    return (*(PushInput(part=part) for part in parts), PushInput(number=number, end=end))


def image_requests() -> tuple[PushInput, ...]:
    return (
        *upload_requests(LAYER),
        *upload_requests(CONFIG),
        PushInput(number=9, manifest=Manifest(data=MANIFEST, tag="1")),
    )


def test_an_image_is_pushed_and_found_again(store: BlobStore) -> None:
    responses = push(store, *image_requests())
    assert [response.problem for response in responses] == ["", "", ""]
    assert responses[-1].number == 9
    assert [blob.digest for blob in responses[-1].blobs] == [
        digest_of(data) for data in (MANIFEST, CONFIG, LAYER)
    ]
    assert store.image(digest_of(MANIFEST)) == responses[-1].blobs
    find = PushInput(find=(digest_of(LAYER), digest_of(b"other")))
    (lookup,) = push(store, find)
    assert lookup.blobs == (Blob(digest=digest_of(LAYER), size_bytes=len(LAYER)),)


def test_blob_is_visible_only_to_readers_of_its_image(
    store: BlobStore,
) -> None:
    push(store, *image_requests())
    find = PushInput(find=(digest_of(LAYER),), number=1)
    assert push(store, find, name="bank/web")[0].blobs == ()
    stolen = push(store, PushInput(manifest=Manifest(data=MANIFEST, tag="1")), name="bank/web")
    assert "has not been uploaded" in stolen[0].problem
    index = json.dumps({"manifests": [descriptor(MANIFEST)]}).encode()
    stolen = push(store, PushInput(manifest=Manifest(data=index, tag="1")), name="bank/web")
    assert "has not been uploaded" in stolen[0].problem
    (lookup,) = push(store, find, name="shop-pr-1/db", readable=digest_of(MANIFEST))
    assert len(lookup.blobs) == 1
    (lookup,) = push(
        store, PushInput(layers=("sha256:plain",)), name="shop/db", readable=digest_of(MANIFEST)
    )
    assert lookup.layers[0].blob.digest == digest_of(LAYER)


def test_incomplete_or_invalid_push_is_rejected(store: BlobStore) -> None:
    wrong = push(store, *upload_requests(LAYER, digest=digest_of(b"other")))
    assert "blob digest mismatch" in wrong[0].problem
    without_config = push(
        store, *upload_requests(LAYER), PushInput(manifest=Manifest(data=MANIFEST, tag="1"))
    )
    assert (
        f"references {digest_of(CONFIG)}, which has not been uploaded" in without_config[1].problem
    )
    for data in (b"", b"{}", b"[]", b'{"layers": [{"digest": "../x", "size": 1}]}'):
        (response,) = push(store, PushInput(manifest=Manifest(data=data, tag="1")))
        assert response.problem


def test_full_disk_is_reported(store: BlobStore) -> None:
    with mock.patch.object(BlobFiles, "check_space", side_effect=NoSpace("0 MiB free")):
        responses = push(store, PushInput(layers=("sha256:plain",)), *upload_requests(LAYER))
    assert all(response.is_full for response in responses[:2])
    assert responses[0].problem == "node w1 has no space left for images"


def test_partial_upload_is_deleted_after_push(store: BlobStore) -> None:
    half, *_ = upload_requests(LAYER)
    push(store, half)
    assert not list(store.for_stack("shop").part("x").parent.iterdir())


def test_only_unneeded_files_are_deleted(store: BlobStore) -> None:
    push(store, *image_requests())
    unused = store.for_login("r.io", "").add(b"unused")
    assert store.clean((digest_of(MANIFEST),)) == 0, "recently added blobs must be retained"
    assert store.clean((digest_of(MANIFEST),), unused_s=-1.0) == 6
    assert store.for_login("r.io", "").size(unused.digest) is None
    assert store.for_image(digest_of(MANIFEST)).missing(store.image(digest_of(MANIFEST))) == []
    store.clean((), unused_s=-1.0)
    assert store.for_stack("shop").size(digest_of(LAYER)) is None


@pytest.mark.slow
def test_same_image_can_be_pushed_concurrently(store: BlobStore) -> None:
    with ThreadPoolExecutor(8) as threads:
        pushed = list(threads.map(lambda _: push(store, *image_requests()), range(16)))
    assert [responses[-1].problem for responses in pushed] == [""] * 16
    assert store.for_image(digest_of(MANIFEST)).missing(store.image(digest_of(MANIFEST))) == []


def test_blob_with_wrong_digest_is_rejected(store: BlobStore) -> None:
    scope = store.for_stack("shop")
    part = scope.part("x")
    scope.append(part, b"abc")
    with pytest.raises(Rejected, match="blob digest mismatch"):
        scope.complete(part, digest_of(b"abd"))
    assert not part.exists()


def test_under_pressure_fetched_blobs_are_deleted_before_those_of_a_push(store: BlobStore) -> None:
    push(store, *upload_requests(LAYER))
    fetched = store.for_login("r.io", "").add(b"fetched")
    assert store.clean((), fetched_s=-1.0) == fetched.size_bytes
    assert store.for_stack("shop").size(digest_of(LAYER)) == len(LAYER)


@pytest.mark.parametrize("form", ["sha256:../../marker", "../../marker", "sha256:{root}/marker"])
def test_digest_cannot_escape_store_directory(store: BlobStore, tmp_path: Path, form: str) -> None:
    marker, digest = tmp_path / "marker", form.format(root=tmp_path)
    marker.write_bytes(b"canary")
    scope = store.for_stack("shop")
    for method in (scope.size, scope.read, scope.open, scope.part, store.image, store.for_image):
        with pytest.raises(Rejected):
            method(digest)
    with pytest.raises(Rejected):
        store.add_located_image(digest, ImageSources())
    with pytest.raises(Rejected):
        store.grant("r.io", "", digest)
    assert marker.read_bytes() == b"canary"


def test_a_stored_invalid_blob_is_ignored_and_logged(
    store: BlobStore, caplog: pytest.LogCaptureFixture
) -> None:
    valid = store.for_stack("shop").add(LAYER)
    blobs = (valid, Blob(digest="sha256:../../marker", size_bytes=6))
    store.add_located_image(valid.digest, ImageSources(blobs=blobs))
    assert store.image(valid.digest) == (valid,)
    assert "invalid blobs" in caplog.text
    assert store.clean((valid.digest, "../marker"), unused_s=-1.0) == 0


def test_unfinished_pushes_are_limited_per_user_and_hour(store: BlobStore) -> None:
    async def test() -> None:
        env = real_env("w1", mock.Mock(), mock.Mock(spec=RealDisk))
        work, clock = BackgroundWork(env, "test", 1), mock.Mock(return_value=0.0)
        server = PushServer(mock.Mock(ids=env.ids, node="w1", now=clock), store, work)

        async def is_accepted(user: str) -> bool:
            async def requests() -> AsyncIterator[PushInput]:
                yield PushInput(part=BlobPart(upload="u", data=bytes(5000)))

            respond = mock.AsyncMock()
            job = PushJob(name="shop/web", user=user, limit_bytes=8000)
            await server.serve(job, requests(), respond)
            return not any("--disk N" in call.args[0].problem for call in respond.await_args_list)

        users = ("dora", "dora", "eve", "", "")
        assert [await is_accepted(user) for user in users] == [True, False, True, True, True]
        clock.return_value = 3600.0
        assert await is_accepted("dora")
        await work.close(0.0)

    asyncio.run(test())
