"""The leader derives the blobs of a pushed image instead of trusting the node's list."""

from __future__ import annotations

import asyncio
import json
from unittest import mock

import pytest

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.digest import compute_digest
from skep.domain.messages.execution import ExecInput, ExecMessage, ExecOutput
from skep.domain.messages.images import Manifest, PushInput, PushOutput
from skep.domain.rows.images import Blob
from skep.errors import CallError
from skep.manager.cluster.nodeproxy.images import _RecordingStream


def blob(data: bytes) -> Blob:
    return Blob(digest=compute_digest(data), size_bytes=len(data))


def listing(key: str, data: bytes) -> bytes:
    return json.dumps({key: [{"digest": compute_digest(data), "size": len(data)}]}).encode()


MANIFEST = listing("layers", b"layer")
INDEX = listing("manifests", MANIFEST)
BLOBS = (blob(INDEX), blob(MANIFEST), blob(b"layer"))
ESCAPE = Blob(digest="sha256:../marker", size_bytes=1)


def push(manifests: tuple[bytes, ...], reported: tuple[Blob, ...]) -> tuple[Blob, ...]:
    """Send manifests, the last one with a tag, and return the blobs that are recorded."""
    stream, record = mock.AsyncMock(), mock.AsyncMock()
    recorded = _RecordingStream(stream, "shop/web", NodeId("n1"), record)

    async def run() -> None:
        for data in manifests:
            request = PushInput(manifest=Manifest(data=data, tag="1" * (data == manifests[-1])))
            stream.receive.return_value = codec.encode(ExecMessage(input=ExecInput(push=request)))
            await recorded.receive()
        await recorded.send(codec.encode(ExecOutput(push=PushOutput(blobs=reported))))

    asyncio.run(run())
    return tuple(record.call_args.args[0].blobs)


def test_a_correct_list_is_recorded_with_the_manifest_first() -> None:
    assert push((MANIFEST,), BLOBS[1:]) == BLOBS[1:]
    assert push((MANIFEST, INDEX), BLOBS[::-1]) == BLOBS
    assert push((INDEX,), BLOBS) == BLOBS


@pytest.mark.parametrize(
    ("manifests", "reported"),
    [
        ((MANIFEST, INDEX), (*BLOBS, ESCAPE)),
        ((INDEX,), (*BLOBS, ESCAPE)),
        ((INDEX,), (*BLOBS, Blob(digest=compute_digest(b""), size_bytes=-1))),
        ((MANIFEST, INDEX), (*BLOBS, blob(b"of another stack"))),
        ((MANIFEST, INDEX), BLOBS[:2]),
        ((b"{}",), (blob(b"{}"),)),
    ],
)
def test_any_other_list_fails_the_push(
    manifests: tuple[bytes, ...], reported: tuple[Blob, ...]
) -> None:
    with pytest.raises(CallError, match="node n1 sent an invalid response"):
        push(manifests, reported)
