"""Images that the cluster keeps itself: pushing them, and the list."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence

from skep.api import codec
from skep.client.calls import Part
from skep.client.errors import ClientError, OutcomeUnknown, Refused, ServerError, from_call
from skep.client.execution import Execution, on_push
from skep.domain.base import Struct, replace
from skep.domain.messages.control import RemoveResponse
from skep.domain.messages.execution import ExecInput, ExecMessage, ExecOutput
from skep.domain.messages.images import (
    BlobEnd,
    BlobPart,
    ListImagesRequest,
    ListImagesResponse,
    Manifest,
    PushInput,
    PushOutput,
    PushRequest,
)
from skep.domain.rows.images import Blob, Image
from skep.errors import CallError, Rejected, StreamBroken

PART_BYTES = 256 * 1024


class NoSpace(Refused):
    """The disk of the node that takes the image is full. Others may have room."""

    @property
    def node(self) -> str:
        """The node's id; "" from older managers."""
        return self.details.get("node", "")


class PushedImage(Struct, frozen=True, kw_only=True):
    """An image of the cluster. `image` is its name for services: "skep.internal/...@sha256:..."."""

    image: str
    digest: str


class ImagePush:
    """A push of images with one name. Calls may run at the same time. All of them raise Refused,
    NoSpace, PermissionDenied, and OutcomeUnknown when the connection is lost: then open another
    push to the same `node`, which has the complete blobs of this one. That is the node's id, or ""
    before its first answer."""

    def __init__(self, work: Execution) -> None:
        self._work = work
        self.node = ""
        self._number = 0
        self._answers: dict[int, asyncio.Future[PushOutput]] = {}
        self._end: ClientError | None = None
        self._sending = asyncio.Lock()

    async def find(self, digests: Sequence[str]) -> Mapping[str, int]:
        """Those of these blobs that the cluster has already, with their sizes in bytes."""
        answer = await self._ask(PushInput(find=tuple(digests)))
        return {blob.digest: blob.size_bytes for blob in answer.blobs}

    async def layers(self, diff_ids: Sequence[str]) -> Mapping[str, Blob]:
        """The blobs that the cluster has for layers with these digests of their uncompressed
        content."""
        answer = await self._ask(PushInput(layers=tuple(diff_ids)))
        return {layer.diff_id: layer.blob for layer in answer.layers}

    async def write(self, upload: str, data: bytes) -> None:
        """Send the next bytes of a blob. `upload` is any text, another one for each blob."""
        for start in range(0, len(data), PART_BYTES):
            part = BlobPart(upload=upload, data=data[start : start + PART_BYTES])
            await self._send(PushInput(part=part))

    async def finish(self, upload: str, digest: str) -> Blob:
        """Store a blob that has been sent, if it has this digest."""
        answer = await self._ask(PushInput(end=BlobEnd(upload=upload, digest=digest)))
        return answer.blobs[0]

    async def manifest(self, data: bytes, tag: str = "") -> PushedImage:
        """Make an image of blobs that are there. Without a tag, it is only a part of an index that
        follows, and has no name for services."""
        answer = await self._ask(PushInput(manifest=Manifest(data=data, tag=tag)))
        return PushedImage(image=answer.image, digest=answer.blobs[0].digest)

    async def _ask(self, request: PushInput) -> PushOutput:
        self._number += 1
        number = self._number
        answer: asyncio.Future[PushOutput] = asyncio.Future()
        self._answers[number] = answer
        try:
            await self._send(replace(request, number=number))
            output = await answer
        finally:
            del self._answers[number]
        _check(output)
        return output

    async def _send(self, request: PushInput) -> None:
        # gRPC allows one write at a time.
        async with self._sending:
            if self._end is not None:
                raise self._end
            try:
                message = ExecMessage(input=ExecInput(push=request))
                await self._work.stream.send(codec.encode(message))
            except CallError as error:
                raise from_call(error) from None
            except StreamBroken as error:
                raise self._end or OutcomeUnknown(f"the push is cut off: {error}") from None

    async def receive(self) -> None:
        """Pass on answers until the stream ends."""
        try:
            while (frame := await self._work.stream.receive()) is not None:
                output = codec.decode(ExecOutput, frame).push
                if output is None:
                    continue
                self.node = output.node
                if not output.number:
                    _check(output)
                if (waiting := self._answers.get(output.number)) and not waiting.done():
                    waiting.set_result(output)
            self._end = OutcomeUnknown("the node has ended the push")
        except CallError as error:
            self._end = from_call(error)
        except StreamBroken as error:
            self._end = OutcomeUnknown(f"the push is cut off: {error}")
        except Rejected as error:
            self._end = ServerError(f"the node's answer can't be read: {error}")
        except ClientError as error:
            self._end = error
        for waiting in self._answers.values():
            if not waiting.done():
                waiting.set_exception(self._end)


def _check(output: PushOutput) -> None:
    if output.problem:
        details = {"node": output.node}
        raise NoSpace(output.problem, details) if output.is_full else Refused(output.problem)


class Images(Part):
    """The cluster's own images."""

    async def list(self, *, is_stale: bool = False) -> tuple[Image, ...]:
        """All images by name, the newest of each first."""
        request = ListImagesRequest(is_stale=is_stale)
        return (await self._caller.call("ListImages", request, ListImagesResponse)).images

    async def remove(self, id_: str) -> RemoveResponse:
        """Remove an image by its id ("shop/web@sha256:..."). Raises NotFound, and Refused if a
        service needs it, also for a rollback."""
        return await self._remove("RemoveImage", id_)

    @contextlib.asynccontextmanager
    async def push(
        self, name: str, full: Sequence[str] = (), node: str = ""
    ) -> AsyncIterator[ImagePush]:
        """Push images with a name such as "shop/web", which begins with that of the stack, to none
        of the `full` nodes (see NoSpace), and if possible to `node` (see ImagePush). Raises
        PermissionDenied, Refused, InvalidArgument, and Unavailable."""
        work = await on_push(self._caller, PushRequest(name=name, full=tuple(full), node=node))
        push = ImagePush(work)
        receiving = self._caller.tasks.spawn(f"push/{name}", push.receive())
        try:
            yield push
        finally:
            receiving.cancel()
            await asyncio.wait((receiving,))
            await work.close()
