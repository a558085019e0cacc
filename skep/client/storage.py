"""Operations on configs, secrets, registry credentials and volumes, and the uploads of a deploy.

The API never returns a secret's data or a registry password.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import re
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import dataclass

from skep.client import execution
from skep.client.calls import Caller, ResourceClient
from skep.client.errors import (
    ClientError,
    FailedPrecondition,
    InvalidArgument,
    OperationFailed,
    OutcomeUnknown,
    Unavailable,
    from_call,
)
from skep.client.operations import Operations
from skep.domain import bundles, dumpfile
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.messages.control import RemoveRequest, RemoveResponse, ResolveImage
from skep.domain.messages.execution import ExecOutput, VolumeAction, VolumeRequest
from skep.domain.messages.files import (
    ConfigView,
    CreateConfigRequest,
    CreateSecretRequest,
    CreateVolumeRequest,
    ListConfigsRequest,
    ListConfigsResponse,
    ListRegistriesRequest,
    ListRegistriesResponse,
    ListSecretsRequest,
    ListSecretsResponse,
    ListVolumesRequest,
    ListVolumesResponse,
    RegistryView,
    RemoveRetainedCopyRequest,
    RetryCertificatesRequest,
    RetryCertificatesResponse,
    SecretView,
    SetRegistryRequest,
    VolumeView,
)
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.project import part_name
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.pool import EnableStorageRequest, GetStorageRequest, StorageView
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import SHARED, ConfigSpec, FileReference, SecretSpec
from skep.errors import CallError, Code, relabel_field

# The magic numbers of gzip, Zstandard, xz and bzip2.
_COMPRESSED = (b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ\0", b"BZh91AY&SY")


class Configs(ResourceClient):
    """Operations on configs, which hold immutable, non-sensitive data."""

    async def get(self, ref: str, *, allow_stale: bool = False) -> ConfigView:
        """Get a config.

        Args:
            ref: Name, ID, or unique ID prefix of the config.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The config with its data, and the services that use it.

        Raises:
            NotFound: The config does not exist.
        """
        return await self._get("GetConfig", ref, ConfigView, allow_stale=allow_stale)

    async def list(
        self, *, stack: str | None = None, allow_stale: bool = False
    ) -> tuple[ConfigView, ...]:
        """List configs.

        Args:
            stack: If set, list only the configs of this stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The configs without their data, sorted by name.

        Raises:
            NotFound: The stack does not exist.
        """
        request = ListConfigsRequest(stack=stack, allow_stale=allow_stale)
        return (await self._caller.call("ListConfigs", request, ListConfigsResponse)).configs

    async def create(
        self, spec: ConfigSpec, *, stack: str = "", versioned: bool = False
    ) -> ConfigView:
        """Create a config.

        Args:
            spec: The config's name, data and labels.
            stack: Name of the stack that owns the config, if any.
            versioned: Create a new version of the stack's config with this name, or reuse an
                existing version that has the same data.

        Returns:
            The config. A versioned config can have a different name than the spec.

        Raises:
            InvalidArgument: The spec is invalid.
            AlreadyExists: The name is already in use.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.
        """
        request = CreateConfigRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            stack=stack,
            versioned=versioned,
        )
        return await self._caller.call("CreateConfig", request, ConfigView)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a config.

        Args:
            ref: Name, ID, or unique ID prefix of the config.

        Returns:
            The ID and name of the removed config.

        Raises:
            NotFound: The config does not exist.
            FailedPrecondition: A service uses the config.
        """
        return await self._remove("RemoveConfig", ref)


class Secrets(ResourceClient):
    """Operations on secrets, which hold immutable data that is exposed only to tasks."""

    async def get(self, ref: str, *, allow_stale: bool = False) -> SecretView:
        """Get a secret's metadata.

        Args:
            ref: Name, ID, or unique ID prefix of the secret.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The secret without its data, and the services that use it.

        Raises:
            NotFound: The secret does not exist.
        """
        return await self._get("GetSecret", ref, SecretView, allow_stale=allow_stale)

    async def list(
        self, *, stack: str | None = None, allow_stale: bool = False
    ) -> tuple[SecretView, ...]:
        """List secrets.

        Args:
            stack: If set, list only the secrets of this stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The secrets without their data, sorted by name.

        Raises:
            NotFound: The stack does not exist.
        """
        request = ListSecretsRequest(stack=stack, allow_stale=allow_stale)
        return (await self._caller.call("ListSecrets", request, ListSecretsResponse)).secrets

    async def create(
        self, spec: SecretSpec, *, stack: str = "", versioned: bool = False
    ) -> SecretView:
        """Create a secret.

        Args:
            spec: The secret's name, data and labels.
            stack: Name of the stack that owns the secret, if any.
            versioned: Create a new version of the stack's secret with this name, or reuse an
                existing version that has the same data.

        Returns:
            The secret without its data. A versioned secret can have a different name than the spec.

        Raises:
            InvalidArgument: The spec is invalid.
            AlreadyExists: The name is already in use.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.

        Example:
            await cluster.secrets.create(SecretSpec(name="db-password", data=password.encode()))
        """
        request = CreateSecretRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            stack=stack,
            versioned=versioned,
        )
        return await self._caller.call("CreateSecret", request, SecretView)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a secret.

        Args:
            ref: Name, ID, or unique ID prefix of the secret.

        Returns:
            The ID and name of the removed secret.

        Raises:
            NotFound: The secret does not exist.
            FailedPrecondition: A service uses the secret.
        """
        return await self._remove("RemoveSecret", ref)

    async def retry_certificates(self) -> tuple[str, ...]:
        """Retry the ingress router's failed certificate orders, without waiting for the result.

        A host keeps its current certificate until a new one has been issued.

        Returns:
            The hostnames for which the last order failed, sorted.

        Raises:
            FailedPrecondition: No CA is configured, or no router is running.
            PermissionDenied: The caller is not an admin.
        """
        request = RetryCertificatesRequest(request_id=self._caller.ids.new_id())
        response = await self._caller.call("RetryCertificates", request, RetryCertificatesResponse)
        return response.hosts


class Registries(ResourceClient):
    """Operations on image registry credentials."""

    async def list(self, *, allow_stale: bool = False) -> tuple[RegistryView, ...]:
        """List the registries that have stored credentials.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The registries without their passwords, sorted by name.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        request = ListRegistriesRequest(allow_stale=allow_stale)
        response = await self._caller.call("ListRegistries", request, ListRegistriesResponse)
        return response.registries

    async def login(self, name: str, username: str, password: str) -> RegistryView:
        """Store the credentials that nodes use for a registry.

        The credentials are not verified until a node pulls an image.

        Args:
            name: The registry's host, such as "ghcr.io".
            username: The username.
            password: The password or access token.

        Returns:
            The registry without its password.

        Raises:
            InvalidArgument: The name or the credentials are malformed.
        """
        request = SetRegistryRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            username=username,
            password=password,
        )
        return await self._caller.call("SetRegistry", request, RegistryView)

    async def logout(self, name: str) -> RemoveResponse:
        """Remove the stored credentials for a registry.

        Args:
            name: The registry's host.

        Returns:
            The ID and name of the registry.

        Raises:
            NotFound: No credentials are stored for the registry.
        """
        return await self._remove("RemoveRegistry", name)


class Volumes(ResourceClient):
    """Operations on named volumes and their files."""

    async def get(self, ref: str, *, allow_stale: bool = False) -> VolumeView:
        """Get a volume.

        Args:
            ref: Name, ID, or unique ID prefix of the volume.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The volume with its nodes and the services that use it.

        Raises:
            NotFound: The volume does not exist.
        """
        return await self._get("GetVolume", ref, VolumeView, allow_stale=allow_stale)

    async def list(
        self, *, allow_stale: bool = False, bind_mounts: bool = False
    ) -> tuple[VolumeView, ...]:
        """List volumes.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.
            bind_mounts: Also list the host paths that pin services to nodes. Paths that are waiting
                for a restore are always listed.

        Returns:
            The volumes, sorted by name.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        request = ListVolumesRequest(allow_stale=allow_stale, include_bind_mounts=bind_mounts)
        return (await self._caller.call("ListVolumes", request, ListVolumesResponse)).volumes

    async def create(
        self,
        name: str,
        *,
        driver: str = "",
        options: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> VolumeView:
        """Create a volume, unless an identical volume already exists.

        Services that reference the volume only by name inherit its driver and options.

        Args:
            name: Name of the volume.
            driver: The volume driver, such as "shared". By default, the volume is local.
            options: Driver options.
            labels: Labels for the volume.

        Returns:
            The new or existing volume.

        Raises:
            InvalidArgument: The name, the options or the labels are invalid.
            AlreadyExists: A volume with this name has different settings.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.
        """
        request = CreateVolumeRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            driver=driver,
            driver_options=pairs(options or {}),
            labels=pairs(labels or {}),
        )
        return await self._caller.call("CreateVolume", request, VolumeView)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a volume and delete its files.

        The files of a shared volume are deleted before this returns. Nodes delete other volumes in
        the background, or when they reconnect. Until then, `Node.removed_volumes` has the volume's
        ID.

        Args:
            ref: Name, ID, or unique ID prefix of the volume.

        Returns:
            The ID and name of the volume, and the nodes that have yet to delete its files.

        Raises:
            NotFound: The volume does not exist.
            FailedPrecondition: The volume is in use, or its files cannot be deleted right now.
        """
        volume = (await self.get(ref)).volume
        if volume.driver == SHARED:
            await self._run(volume.id, VolumeAction.DELETE)
        request_id = self._caller.ids.new_id()
        request = RemoveRequest(request_id=request_id, ref=volume.id, delete_data=True)
        return await self._caller.call("RemoveVolume", request, RemoveResponse)

    async def enable_shared(
        self, nodes: Sequence[str] = (), *, replace_after_s: float | None = None
    ) -> StorageView:
        """Enable shared volumes, or change which nodes store them.

        Args:
            nodes: Names or IDs of the storage nodes: one, or at least three. Defaults to any nodes
                that have GlusterFS.
            replace_after_s: Replace a storage node after it has been lost for this long.

        Returns:
            The state of the shared storage.

        Raises:
            NotFound: A node does not exist.
            FailedPrecondition: Exactly two nodes are specified, or no node has GlusterFS.
            PermissionDenied: The caller is not an admin.
        """
        request = EnableStorageRequest(
            request_id=self._caller.ids.new_id(),
            nodes=tuple(nodes),
            replace_after_ns=None if replace_after_s is None else int(replace_after_s * SECOND_NS),
        )
        return await self._caller.call("EnableStorage", request, StorageView)

    async def shared(self, *, allow_stale: bool = False) -> StorageView:
        """Get the state of the cluster's shared storage.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The storage nodes and their state.

        Raises:
            NotFound: Shared storage is not enabled.
        """
        return await self._caller.call(
            "GetStorage", GetStorageRequest(allow_stale=allow_stale), StorageView
        )

    async def remove_retained(self, ref: str, copy: str) -> RemoveResponse:
        """Schedule the deletion of one of a volume's retained copies.

        Args:
            ref: Name, ID, or unique ID prefix of the volume.
            copy: The ID of an entry of `Ledger.retained` or, if it has none, its node.

        Returns:
            The ID and name of the volume, and the node that has yet to delete the files.

        Raises:
            NotFound: The volume has no such copy.
            FailedPrecondition: The volume is being moved, backed up or restored.
        """
        request = RemoveRetainedCopyRequest(
            request_id=self._caller.ids.new_id(), ref=ref, copy=copy
        )
        return await self._caller.call("RemoveRetainedCopy", request, RemoveResponse)

    async def export(
        self,
        ref: str,
        *,
        node: str = "",
        files: bool = False,
        retained: str = "",
        progress: Callable[[Operation | None], object] | None = None,
    ) -> AsyncGenerator[bytes, None]:
        """Stream a volume's files as a tar archive or, if its service has a dump command, a dump.

        The service's `x-backup` applies as it does to a backup. Closing the generator early fails
        the operation. After the last chunk, the operation still restarts the service and runs its
        `after` command; pass its ID to `operations.wait` to learn the outcome.

        Args:
            ref: Name, ID, or unique ID prefix of the volume.
            node: The node to read from. Required if several nodes have separate copies.
            files: Export the files even if there is a dump command. This needs no running task.
            retained: Export this retained copy instead; see `remove_retained`.
            progress: Called with the changed operation, or with None if no manager responds.
                `backup.export.is_dump` says what it exports.

        Yields:
            Consecutive chunks of the file. It is complete only if no error is raised.

        Raises:
            NotFound: The volume or the node does not exist.
            FailedPrecondition: No ready node has the files, `node` is required, or the volume is a
                bind mount or is partially restored.
            OperationFailed: The export has failed or was canceled.
            OutcomeUnknown: The connection was lost.

        Example:
            with open("data.tar", "wb") as file:
                async for chunk in cluster.volumes.export("shop_data", files=True):
                    file.write(chunk)
        """
        request = VolumeRequest(
            volume=ref, action=VolumeAction.EXPORT, node=node, files=files, retained=retained
        )
        transfer = _Transfer(self._caller, request, progress)
        async with contextlib.aclosing(transfer.download()) as chunks:
            async for chunk in chunks:
                yield chunk

    async def import_(  # noqa: PLR0913 - the options are keyword-only
        self,
        ref: str,
        data: AsyncIterable[bytes] | Iterable[bytes],
        *,
        node: str = "",
        size_bytes: int = 0,
        no_retain: bool = False,
        progress: Callable[[Operation | None], object] | None = None,
    ) -> Operation:
        """Replace a volume's data with a tar archive or an exported dump, and wait for the result.

        Files are replaced only when the entire archive has been received. As in a restore, the
        volume's services get their previous data back if they fail, and it is retained otherwise.
        If the volume was lost with a node, the data goes to another node, and the waiting slots
        move there.

        Args:
            ref: Name, ID, or unique ID prefix of the volume.
            data: Consecutive chunks of the file.
            node: The node to import on. Required if several nodes have separate copies.
            size_bytes: The size of the file, if known, so that the node can check for space first.
            no_retain: Delete the replaced data instead of retaining it for three days.
                If both may not fit, it is deleted first, and cannot be put back after a failure.
            progress: Called with the changed operation, or with None if no manager responds.

        Returns:
            The completed operation.

        Raises:
            NotFound: The volume or the node does not exist.
            FailedPrecondition: The volume is in use or is a bind mount, no suitable node is ready,
                `node` is required, or no service can load the dump.
            InvalidArgument: The file is compressed.
            OperationFailed: The file is invalid, or the import was interrupted or canceled.
        """
        request = VolumeRequest(
            volume=ref,
            action=VolumeAction.IMPORT,
            node=node,
            size_bytes=size_bytes,
            no_retain=no_retain,
        )
        return await _Transfer(self._caller, request, progress).upload(data)

    async def measure(self, ref: str, *, node: str = "") -> int:
        """Measure a volume's disk usage.

        Args:
            ref: Name, ID, or unique ID prefix of the volume.
            node: The node to measure on. Required if several nodes have separate copies.

        Returns:
            The size of the files in bytes.

        Raises:
            NotFound: The volume or the node does not exist.
            FailedPrecondition: No ready node has the files, `node` is required, or the volume is a
                bind mount.
        """
        return int(await self._run(ref, VolumeAction.MEASURE, node) or 0)

    async def _run(self, ref: str, action: VolumeAction, node: str = "") -> bytes:
        """Run an action on a volume's files, and return its output."""
        request, data = VolumeRequest(volume=ref, action=action, node=node), b""
        opened = await execution.open_volume_stream(self._caller, request)
        async with _closing(opened):
            while (output := await opened.receive()) is not None:
                data += output.data
        return data


async def measure_copies(volumes: Volumes, volume: Volume) -> int:
    """Return the total size of a volume's copies in bytes. For errors, see `Volumes.measure`."""
    nodes = dict.fromkeys(str(location.node_id) for location in volume.ledger.usable) or {"": None}
    return sum([await volumes.measure(volume.id, node=node) for node in nodes])


async def write_files(
    caller: Caller, spec: StackSpec, configs: Sequence[ConfigSpec], secrets: Sequence[SecretSpec]
) -> StackSpec:
    """Create a stack's configs and secrets, and return the spec with their assigned names.

    The spec also has their IDs, because another user could give a name to other content before the
    deploy. Configs and secrets that end up unused are garbage-collected later.
    """
    config_client, secret_client = Configs(caller), Secrets(caller)
    config_names: dict[str, tuple[str, str]] = {}
    for index, config in enumerate(configs):
        with _errors_at("configs", index):
            view = await config_client.create(config, stack=spec.name, versioned=True)
        config_names[config.name] = view.config.name, view.config.id
    secret_names: dict[str, tuple[str, str]] = {}
    for index, secret in enumerate(secrets):
        with _errors_at("secrets", index):
            created = await secret_client.create(secret, stack=spec.name, versioned=True)
        secret_names[secret.name] = created.name, created.id

    def with_new_names(service: ServiceSpec) -> ServiceSpec:
        run = replace(
            service.task.run,
            configs=tuple(_rename_reference(use, config_names) for use in service.task.run.configs),
            secrets=tuple(_rename_reference(use, secret_names) for use in service.task.run.secrets),
        )
        return replace(service, task=replace(service.task, run=run))

    return replace(spec, services=tuple(map(with_new_names, spec.services)))


@contextlib.contextmanager
def _errors_at(kind: str, index: int) -> Iterator[None]:
    """Rewrite the field "spec" in errors to the item's position, such as "configs[2]"."""
    try:
        yield
    except ClientError as error:
        if not error.field:
            raise
        field = re.sub(r"^spec\b", f"{kind}[{index}]", error.field)
        message = relabel_field(error.message, error.field, field)
        raise type(error)(message, error.details | {"field": field}) from None


def _rename_reference(reference: FileReference, names: dict[str, tuple[str, str]]) -> FileReference:
    """Return the reference with its assigned name and ID, keeping the target path unchanged."""
    name, id_ = names.get(reference.name, (reference.name, reference.id))
    reference = replace(reference, id=id_)
    return (
        reference
        if name == reference.name
        else replace(reference, name=name, target=reference.target or reference.name)
    )


async def request_plan(caller: Caller, request: PlanStackRequest) -> PlanStackResponse:
    """Request a plan, without sending the content of project paths.

    Raises:
        ClientError: The error with which a deploy would fail. `others` has all further errors.
    """
    spec = request.deploy.spec
    paths = tuple(local.without_bundles() for local in spec.local_paths)
    deploy = replace(request.deploy, spec=replace(spec, local_paths=paths))
    request = replace(request, deploy=deploy, all_errors=True)
    return check_plan(await caller.call("PlanStack", request, PlanStackResponse))


def check_plan(response: PlanStackResponse) -> PlanStackResponse:
    """Return a plan, or raise its first error as a ClientError that has the rest as `others`."""
    if not response.errors:
        return response
    first, *others = (
        from_call(CallError(Code[error.code], error.message, dict(error.details)))
        for error in response.errors
    )
    first.others, first.warnings = tuple(others), response.spec_notes
    raise first


@contextlib.asynccontextmanager
async def reporting_all_errors(caller: Caller, plan: PlanStackRequest) -> AsyncIterator[None]:
    """If a deploy is rejected, add the other errors of its plan: a deploy stops at the first."""
    try:
        yield
    except ClientError as error:
        if not error.is_rejection or (isinstance(error, InvalidArgument) and not error.field):
            raise
        deploy = replace(plan.deploy, resolve_image=ResolveImage.NEVER)
        try:
            await request_plan(caller, replace(plan, deploy=deploy))
        except ClientError as planned:
            reported = (planned, *planned.others)
            if any(item.message == error.message for item in reported):
                error.others = tuple(item for item in reported if item.message != error.message)
                error.warnings = planned.warnings
        raise


async def upload_content(caller: Caller, request: PlanStackRequest) -> StackSpec:
    """Upload the content that a deploy needs, and return the spec to deploy.

    A plan comes first, so that nothing is uploaded for a deploy that the managers would reject, or
    for a path that is unchanged, a developer's data, or used in place.
    """
    spec = request.deploy.spec
    if not spec.local_paths:
        return spec
    deploy = replace(request.deploy, resolve_image=ResolveImage.NEVER)
    plan = await request_plan(caller, replace(request, deploy=deploy))
    outcomes = {outcome.path: outcome for outcome in plan.mounts}
    paths = []
    for local in spec.local_paths:
        outcome, tracked = outcomes.get(local.path), local.tracked
        if outcome is not None and outcome.needs_upload:
            local = replace(local, parts=await _upload(caller, spec.name, local.path, local.bundle))
        if outcome is not None and outcome.needs_tracked_upload and tracked is not None:
            parts = await _upload(caller, spec.name, local.path, tracked.bundle)
            local = replace(local, tracked=replace(tracked, parts=parts))
        paths.append(local.without_bundles())
    return replace(spec, local_paths=tuple(paths))


async def _upload(caller: Caller, stack: str, path: str, bundle: bytes) -> tuple[str, ...]:
    names = []
    for number, data in enumerate(bundles.split(bundle)):
        part = SecretSpec(name=part_name(stack, path, number), data=data)
        names.append((await Secrets(caller).create(part, stack=stack, versioned=True)).name)
    return tuple(names)


@dataclass
class _Transfer:
    """One export or import."""

    caller: Caller
    request: VolumeRequest
    progress: Callable[[Operation | None], object] | None
    _operation_id: str = ""

    async def download(self) -> AsyncGenerator[bytes, None]:
        """Yield the exported file."""
        opened = await execution.open_volume_stream(self.caller, self.request)
        try:
            async with _closing(opened):
                while (output := await self._receive(opened)).exit_code is None:
                    if output.data:
                        yield output.data
        except (FailedPrecondition, OutcomeUnknown, Unavailable) as error:
            await self._wait(error)
            raise

    async def upload(self, data: AsyncIterable[bytes] | Iterable[bytes]) -> Operation:
        """Send a file, and return the completed operation."""
        chunks, head = aiter(execution.as_async(data)), b""
        while len(head) < len(dumpfile.HEADER) and (chunk := await anext(chunks, None)) is not None:
            head += chunk
        if head.startswith(_COMPRESSED):
            raise InvalidArgument("the file is compressed; decompress it, or pipe it through zcat")
        request = replace(self.request, is_dump=head.startswith(dumpfile.HEADER))
        opened = await execution.open_volume_stream(self.caller, request)
        try:
            async with _closing(opened):
                await self._receive(opened)
                await self._exchange(opened, _prepend(head, chunks))
        except (FailedPrecondition, OutcomeUnknown, Unavailable) as error:
            return await self._wait(error)
        return await Operations(self.caller).wait(self._operation_id, progress=self.progress)

    async def _exchange(self, opened: execution.Execution, chunks: AsyncIterator[bytes]) -> None:
        """Send the file, but stop as soon as the operation ends, even if the source is idle."""

        async def receive_all() -> None:
            while (await self._receive(opened)).exit_code is None:
                pass

        async def capture(work: Awaitable[None]) -> Exception | None:
            try:
                await work
            except Exception as error:  # Raised again by the caller.
                return error
            return None

        spawn = self.caller.tasks.spawn
        sending = spawn("import/send", capture(execution.send_all(opened, chunks)))
        receiving = spawn("import/receive", capture(receive_all()))
        try:
            await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
            if error := (sending.done() and sending.result()) or await receiving:
                raise error
        finally:
            sending.cancel()
            receiving.cancel()
            await asyncio.wait((sending, receiving))

    async def _receive(self, opened: execution.Execution) -> ExecOutput:
        """Report changes of the operation, and return the next other message."""
        while (output := await execution.receive_output(opened.stream)).operation_id:
            # The first ID is from the leader. Later messages may come from a node.
            self._operation_id = self._operation_id or output.operation_id
            if self.progress is not None:
                operation = await Operations(self.caller).get(self._operation_id)
                if inspect.isawaitable(result := self.progress(operation)):
                    await result
        return output

    async def _wait(self, error: ClientError) -> Operation:
        """Wait for the outcome of an operation that has lost its stream."""
        if not self._operation_id:
            raise error
        try:
            return await Operations(self.caller).wait(self._operation_id, progress=self.progress)
        except OperationFailed as failure:
            message = ": ".join(filter(None, (failure.message, error.details.get("output"))))
            raise OperationFailed(message, failure.operation) from None


@contextlib.asynccontextmanager
async def _closing(opened: execution.Execution) -> AsyncIterator[None]:
    try:
        yield
    finally:
        await opened.close()


async def _prepend(head: bytes, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield head
    async for chunk in chunks:
        yield chunk
