"""Image pushes from clients, and image queries from nodes.

A push is routed like an exec (see `exec`): the leader connects the client to the node that stores
the image, and records the image once the node has stored it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from skep.api import codec
from skep.domain.base import NodeId, Struct, replace
from skep.domain.identity import Caller, Role, current_caller
from skep.domain.manifest import valid_architectures
from skep.domain.messages.execution import ExecMessage, ExecOutput, ExecStreamRequest
from skep.domain.messages.images import (
    CheckReaderRequest,
    CheckReaderResponse,
    GetImageNeedsRequest,
    ImageNeeds,
    ImageReport,
    ImageReportResponse,
    ImageSources,
    LocateImageRequest,
    LocatePulledRequest,
    PulledSources,
    PushJob,
    PushOutput,
)
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.users import User
from skep.errors import CallError, Code, Rejected, Retryable
from skep.identity.certificates import read_caller
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.store.core.authors import caller_principal
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.workloads.authorization.core.audit import RecordCall
from skep.manager.workloads.authorization.core.permissions import check_rows, limited_user
from skep.manager.workloads.images.core import cached, peers, registry
from skep.manager.workloads.images.core.copies import stack_of
from skep.manager.workloads.images.core.needs import image_needs
from skep.manager.workloads.images.core.pushed_blobs import PushedManifests, check_output
from skep.runtime.env import CallHandler, Env, Stream, StreamHandler
from skep.runtime.rejections import create_rejection_log

log = logging.getLogger(__name__)

PUSH = "skep.v1.Execution/Push"
SERVICE = "skep.v1.Images"
# A client does not send many manifests without waiting for their responses.
MANIFESTS_LIMIT = 100
# Nodes find a new leader within about a second.
RECONNECT_S = 3.0
POLL_INTERVAL_S = 0.1


async def first_connected(
    env: Env, nodes: Sequence[Node], is_connected: Callable[[NodeId], bool]
) -> Node:
    """Return the first node in `nodes` that is connected.

    The preferred node gets `RECONNECT_S` to reconnect, because any other node would need all layers
    uploaded again.

    Raises:
        CallError: None of the nodes is connected.
    """
    deadline = env.now() + RECONNECT_S
    while not is_connected(nodes[0].id) and env.now() < deadline:
        await env.clock.sleep(POLL_INTERVAL_S)
    for node in nodes:
        if is_connected(node.id):
            return node
    raise CallError(Code.UNAVAILABLE, f"node {nodes[0].name} is not connected")


@dataclass(eq=False)
class PushProxy:
    """Serves Execution/Push."""

    env: Env
    store: Store
    execs: ExecProxy
    note: RecordCall

    def streams(self, leader: LeaderClient) -> dict[str, StreamHandler]:
        """Return the handlers, keyed by method name."""
        return leader.stream_handlers(PUSH, self._serve, self.execs.relay)

    async def _serve(self, stream: Stream, frame: bytes, sessions: Dispatcher) -> None:
        request = codec.decode(ExecMessage, frame).push
        if request is None:
            raise CallError(Code.INVALID_ARGUMENT, "push: image name is required")
        await catch_up(self.store)
        view = self.store.tables
        user = limited_user(view, current_caller.get())
        try:
            registry.check_push(user, request.name)
            _check_lock(view, user, request.name)
        except CallError as error:
            self.note(PUSH, request.name, error.message)
            raise
        node = await first_connected(
            self.env,
            registry.push_candidates(view, request),
            lambda node_id: sessions.session_of(node_id) is not None,
        )
        message = ExecStreamRequest(
            stream_id=self.env.ids.new_id(),
            principal=caller_principal(current_caller.get()),
            push=PushJob(
                name=request.name,
                readable=registry.reusable_digests(view, user, node.id),
                user="" if user is None else user.id,
                limit_bytes=0 if user is None else user.quota.disk_bytes,
            ),
        )
        log.info("push=%s image=%s node=%s", message.stream_id, request.name, node.name)
        client = _RecordingStream(
            stream, request.name, node.id, self._recorder(request.name, node.id)
        )
        await self.execs.run_on_node(client, node.id, message, sessions)

    def _recorder(self, name: str, node_id: NodeId) -> Callable[[Image], Awaitable[None]]:
        """Return a function that records a stored image, rechecking the caller's permissions."""
        caller = current_caller.get()

        async def record(image: Image) -> None:
            def write(tx: Transaction) -> None:
                tx.caller = caller
                user: User | None = limited_user(tx, caller)
                _check_lock(tx, user, name)
                registry.record_push(tx, user, image, node_id)

            try:
                await self.store.update(write)
            except Retryable as error:
                raise CallError(Code.UNAVAILABLE, f"leadership has changed: {error}") from None
            self.note(PUSH, f"{name}:{image.tag}", "")

        return record


@dataclass(eq=False)
class _RecordingStream:
    """A client stream that records each image before forwarding the node's response.

    The image's name and contents are taken from the client's requests, not from the node.
    """

    stream: Stream
    name: str
    node_id: NodeId
    record: Callable[[Image], Awaitable[None]]
    _pushed: dict[int, Image] = field(default_factory=dict)
    _manifests: PushedManifests = field(default_factory=PushedManifests)

    @property
    def peer(self) -> str:
        return self.stream.peer

    @property
    def certificate(self) -> bytes:
        return self.stream.certificate

    async def send(self, frame: bytes) -> None:
        output = codec.decode(ExecOutput, frame)
        if output.push is not None:
            image = self._stored_image(output.push)
            if image is not None:
                await self.record(image)
            reference = "" if image is None else image.reference
            push = replace(output.push, image=reference, node=self.node_id)
            frame = codec.encode(replace(output, push=push))
        await self.stream.send(frame)

    def _stored_image(self, push: PushOutput) -> Image | None:
        """Return the image that a node's response confirms as stored, if any.

        Raises:
            CallError: The response is invalid.
        """
        image = self._pushed.pop(push.number, None)
        try:
            check_output(push)
            if image is None or push.problem:
                return None
            blobs = self._manifests.derive_blobs(image.blobs[0], push.blobs)
            architectures = valid_architectures(push.architectures)
            return replace(image, blobs=blobs, architectures=architectures)
        except Rejected as error:
            log.warning("push=%s node=%s rejected why=%s", self.name, self.node_id, error)
            raise CallError(
                Code.FAILED_PRECONDITION,
                f"node {self.node_id} sent an invalid response to the push: {error}; the node may "
                "be compromised, so drain it and push again",
            ) from None

    async def receive(self) -> bytes | None:
        frame = await self.stream.receive()
        client_input = None if frame is None else codec.decode(ExecMessage, frame).input
        push = None if client_input is None else client_input.push
        if push is None or push.manifest is None:
            return frame
        manifest = self._manifests.add(push.manifest.data)
        if push.manifest.tag:
            if len(self._pushed) >= MANIFESTS_LIMIT:
                raise CallError(Code.RESOURCE_EXHAUSTED, "too many manifests in flight")
            self._pushed[push.number] = Image(
                id="",
                name=self.name,
                tag=push.manifest.tag,
                digest=manifest.digest,
                blobs=(manifest,),
            )
        return frame

    async def close(self) -> None:
        await self.stream.close()


@dataclass(eq=False)
class ImageHandlers:
    """Serves image calls from nodes.

    `check_valid` rejects a caller with a certificate that is no longer accepted.
    """

    store: Store
    leader: LeaderClient
    check_valid: Callable[[Caller], None]
    _rejections: logging.Logger = field(default_factory=lambda: create_rejection_log(__name__))

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handlers, keyed by method name."""
        return {
            **self._method("LocateImage", self._locate),
            **self._method("LocatePulled", self._locate_pulled),
            **self._method("CheckReader", self._check_reader),
            **self._method("ReportImage", self._report),
            **self._method("GetImageNeeds", self._needs),
        }

    def _method(
        self, name: str, handler: Callable[[bytes, str], Awaitable[Struct]]
    ) -> dict[str, CallHandler]:
        async def handle(data: bytes) -> bytes:
            caller = current_caller.get()
            if caller is None:
                raise CallError(Code.PERMISSION_DENIED, "a cluster certificate is required")
            await catch_up(self.store)
            node_id = caller.identity.name
            try:
                return codec.encode(await handler(data, node_id))
            except Rejected as error:
                self._rejections.warning("call=%s node=%s rejected why=%s", name, node_id, error)
                raise

        return self.leader.call_handlers(f"{SERVICE}/{name}", handle)

    async def _locate(self, data: bytes, node_id: str) -> ImageSources:
        digest = codec.decode(LocateImageRequest, data).digest
        self._check_needed(node_id, digest)
        return registry.sources_of(self.store.tables, digest, node_id)

    async def _locate_pulled(self, data: bytes, node_id: str) -> PulledSources:
        digest = codec.decode(LocatePulledRequest, data).digest
        return peers.pulled_sources(self.store.tables, digest, node_id)

    async def _needs(self, data: bytes, node_id: str) -> ImageNeeds:
        return image_needs(self.store.tables, codec.decode(GetImageNeedsRequest, data).references)

    async def _check_reader(self, data: bytes, node_id: str) -> CheckReaderResponse:
        request = codec.decode(CheckReaderRequest, data)
        reader = read_caller(request.certificate)
        if reader.identity.role is not Role.WORKER:
            raise CallError(Code.PERMISSION_DENIED, "only nodes may read images")
        self.check_valid(reader)
        name, digest = reader.identity.name, request.digest
        if not request.repository:
            self._check_needed(name, digest)
        elif not peers.may_read_pulled(
            self.store.tables, name, request.repository, digest, request.credentials_name
        ):
            message = f"node {name} has no task that may use {request.repository}@{digest}"
            raise CallError(Code.PERMISSION_DENIED, message)
        return CheckReaderResponse()

    def _check_needed(self, node_id: str, digest: str) -> None:
        if not registry.may_read(self.store.tables, node_id, digest):
            message = f"node {node_id} neither runs nor stores image {digest}"
            raise CallError(Code.PERMISSION_DENIED, message)

    async def _report(self, data: bytes, node_id: str) -> ImageReportResponse:
        report = codec.decode(ImageReport, data)
        apply = cached.apply_cache_report if report.cached_id else registry.apply_report
        try:
            await self.store.update(lambda tx: apply(tx, NodeId(node_id), report))
        except Retryable as error:
            raise CallError(Code.UNAVAILABLE, str(error)) from None
        return ImageReportResponse()


def _check_lock(view: View, user: User | None, name: str) -> None:
    """Raise CallError if an image's stack is read-only for a user, who could replace its tags."""
    if user is not None and stack_of(name):
        check_rows(view, user, (Image(id="", name=name, digest=""),))
