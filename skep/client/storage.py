"""Configs, secrets, registry logins and volumes; see `skep.client.objects`.

The API never returns a secret's data or a registry's password.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)

from skep.client import execution
from skep.client.calls import Caller, Part
from skep.client.errors import ClientError
from skep.client.execution import Execution
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.messages.control import RemoveResponse
from skep.domain.messages.execution import VolumeAction, VolumeRequest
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
    RenewVolumeRequest,
    SecretView,
    SetRegistryRequest,
    VolumeView,
)
from skep.domain.rows.pool import EnableStorageRequest, GetStorageRequest, StorageView
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import SHARED, ConfigSpec, FileReference, SecretSpec


class Configs(Part):
    """Configs: immutable data that every user may read."""

    async def get(self, ref: str, *, is_stale: bool = False) -> ConfigView:
        """One config with its data and the services that use it. Raises NotFound."""
        return await self._get("GetConfig", ref, ConfigView, is_stale=is_stale)

    async def list(
        self, *, stack: str | None = None, is_stale: bool = False
    ) -> tuple[ConfigView, ...]:
        """All configs, or those of one stack, by name, without their data. Raises NotFound for an
        unknown stack."""
        request = ListConfigsRequest(stack=stack, is_stale=is_stale)
        return (await self._caller.call("ListConfigs", request, ListConfigsResponse)).configs

    async def create(
        self, spec: ConfigSpec, *, stack: str = "", is_versioned: bool = False
    ) -> ConfigView:
        """Create a config. With `is_versioned`, return the config of the same family in the stack
        that has the same data, if there is one. Raises AlreadyExists, InvalidArgument."""
        request = CreateConfigRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            stack=stack,
            is_versioned=is_versioned,
        )
        return await self._caller.call("CreateConfig", request, ConfigView)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a config that no service uses. Raises NotFound, Refused."""
        return await self._remove("RemoveConfig", ref)


class Secrets(Part):
    """Secrets: immutable data that only the tasks using it can read."""

    async def get(self, ref: str, *, is_stale: bool = False) -> SecretView:
        """One secret without its data, and the services that use it. Raises NotFound."""
        return await self._get("GetSecret", ref, SecretView, is_stale=is_stale)

    async def list(
        self, *, stack: str | None = None, is_stale: bool = False
    ) -> tuple[SecretView, ...]:
        """All secrets, or those of one stack, by name. Raises NotFound for an unknown stack."""
        request = ListSecretsRequest(stack=stack, is_stale=is_stale)
        return (await self._caller.call("ListSecrets", request, ListSecretsResponse)).secrets

    async def create(
        self, spec: SecretSpec, *, stack: str = "", is_versioned: bool = False
    ) -> SecretView:
        """Create a secret. With `is_versioned`, return the secret of the same family in the stack
        that has the same data, if there is one. Raises AlreadyExists, InvalidArgument."""
        request = CreateSecretRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            stack=stack,
            is_versioned=is_versioned,
        )
        return await self._caller.call("CreateSecret", request, SecretView)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a secret that no service uses. Raises NotFound, Refused."""
        return await self._remove("RemoveSecret", ref)


class Registries(Part):
    """Logins of nodes to image registries."""

    async def list(self, *, is_stale: bool = False) -> tuple[RegistryView, ...]:
        """All registries with a login, by name."""
        request = ListRegistriesRequest(is_stale=is_stale)
        answer = await self._caller.call("ListRegistries", request, ListRegistriesResponse)
        return answer.registries

    async def login(self, name: str, username: str, password: str) -> RegistryView:
        """Set the login that nodes use for a registry. Whether the registry accepts it shows when a
        node pulls an image. Raises InvalidArgument."""
        request = SetRegistryRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            username=username,
            password=password,
        )
        return await self._caller.call("SetRegistry", request, RegistryView)

    async def logout(self, name: str) -> RemoveResponse:
        """Remove the login to a registry. Raises NotFound."""
        return await self._remove("RemoveRegistry", name)


class Volumes(Part):
    """Named volumes, as managers know them, and their files."""

    async def get(self, ref: str, *, is_stale: bool = False) -> VolumeView:
        """One volume with its nodes and the services that use it. Raises NotFound."""
        return await self._get("GetVolume", ref, VolumeView, is_stale=is_stale)

    async def list(
        self, *, is_stale: bool = False, bind_mounts: bool = False
    ) -> tuple[VolumeView, ...]:
        """All volumes, by name. With `bind_mounts`, also the host paths that pin services; those
        that wait for a restore are always included."""
        request = ListVolumesRequest(is_stale=is_stale, bind_mounts=bind_mounts)
        return (await self._caller.call("ListVolumes", request, ListVolumesResponse)).volumes

    async def create(
        self,
        name: str,
        *,
        driver: str = "",
        options: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> VolumeView:
        """Create a volume, or return the same one if it exists. Services that only name it take its
        driver and options. Raises AlreadyExists, InvalidArgument."""
        request = CreateVolumeRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            driver=driver,
            driver_options=pairs(options or {}),
            labels=pairs(labels or {}),
        )
        return await self._caller.call("CreateVolume", request, VolumeView)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a volume that no service uses, with its files. Those of a shared one are gone when
        this returns. The answer names the nodes that then begin to delete others, or will when they
        return: as long as `Node.removed_volumes` has the volume's id. Raises NotFound, Refused."""
        volume = (await self.get(ref)).volume
        if volume.driver == SHARED:
            async with self._work(volume.id, VolumeAction.DELETE) as work:
                await _ended(work)
        return await self._remove("RemoveVolume", volume.id)

    async def renew(self, ref: str, *, node: str = "", accepts_partial: bool = False) -> VolumeView:
        """Let the slots that have lost this volume with a removed node begin with an empty one, or
        with what `node` has of it. With `accepts_partial`, accept the files that an interrupted
        restore has left. Raises Refused, NotFound."""
        request = RenewVolumeRequest(
            request_id=self._caller.ids.new_id(),
            ref=ref,
            node=node,
            accepts_partial=accepts_partial,
        )
        return await self._caller.call("RenewVolume", request, VolumeView)

    async def enable_shared(
        self, nodes: Sequence[str] = (), *, replace_after_s: float | None = None
    ) -> StorageView:
        """Have the cluster store shared volumes, on these nodes or on any that have GlusterFS. One
        that is lost for longer than `replace_after_s` is replaced. Raises Refused, NotFound."""
        request = EnableStorageRequest(
            request_id=self._caller.ids.new_id(),
            nodes=tuple(nodes),
            replace_after_ns=None if replace_after_s is None else int(replace_after_s * SECOND_NS),
        )
        return await self._caller.call("EnableStorage", request, StorageView)

    async def shared(self) -> StorageView:
        """Where the cluster stores shared volumes. Raises NotFound if it doesn't."""
        return await self._caller.call("GetStorage", GetStorageRequest(), StorageView)

    async def backup(self, ref: str, *, node: str = "") -> AsyncGenerator[bytes, None]:
        """The files of a volume as a tar archive. `node` chooses among several that have files of
        their own. An archive is whole only if no error was raised: Refused, NotFound, or
        OutcomeUnknown for a lost connection."""
        async with self._work(ref, VolumeAction.BACKUP, node) as work:
            while (output := await work.receive()) is not None:
                yield output.data

    async def restore(
        self, ref: str, archive: AsyncIterable[bytes] | Iterable[bytes], *, node: str = ""
    ) -> None:
        """Replace the files of a volume by those of a tar archive. Nothing changes before all of it
        has arrived. If the volume was lost with a node, another node gets the files, and the slots
        that wait for them. Raises Refused, also while tasks use the volume, NotFound,
        OutcomeUnknown."""
        async with self._work(ref, VolumeAction.RESTORE, node) as work:
            await execution.send_all(work, archive)
            await _ended(work)

    async def measure(self, ref: str, *, node: str = "") -> int:
        """How many bytes a volume's files take. Raises NotFound, Refused."""
        async with self._work(ref, VolumeAction.MEASURE, node) as work:
            return int(await _ended(work) or 0)

    @contextlib.asynccontextmanager
    async def _work(
        self, ref: str, action: VolumeAction, node: str = ""
    ) -> AsyncIterator[Execution]:
        request = VolumeRequest(volume=ref, action=action, node=node)
        work = await execution.on_volume(self._caller, request)
        try:
            yield work
        finally:
            await work.close()


async def _ended(work: Execution) -> bytes:
    """All output of some work that has ended well."""
    found = b""
    while (output := await work.receive()) is not None:
        found += output.data
    return found


async def write_files(
    caller: Caller, spec: StackSpec, configs: Sequence[ConfigSpec], secrets: Sequence[SecretSpec]
) -> StackSpec:
    """Create a stack's configs and secrets, and put the names that the managers gave them into the
    specs that use them. Unused ones are garbage-collected later."""
    made, hidden = Configs(caller), Secrets(caller)
    config_names: dict[str, str] = {}
    for place, config in enumerate(configs):
        with _one_of("configs", place):
            view = await made.create(config, stack=spec.name, is_versioned=True)
        config_names[config.name] = view.config.name
    secret_names: dict[str, str] = {}
    for place, secret in enumerate(secrets):
        with _one_of("secrets", place):
            shown = await hidden.create(secret, stack=spec.name, is_versioned=True)
        secret_names[secret.name] = shown.name

    def named(service: ServiceSpec) -> ServiceSpec:
        run = replace(
            service.task.run,
            configs=tuple(_renamed(use, config_names) for use in service.task.run.configs),
            secrets=tuple(_renamed(use, secret_names) for use in service.task.run.secrets),
        )
        return replace(service, task=replace(service.task, run=run))

    return replace(spec, services=tuple(map(named, spec.services)))


@contextlib.contextmanager
def _one_of(kind: str, place: int) -> Iterator[None]:
    """Errors for one item name the field "spec"; make that its place in the caller's list."""

    def named(text: str) -> str:
        return re.sub(r"^spec\b", f"{kind}[{place}]", text)

    try:
        yield
    except ClientError as error:
        details = {key: named(value) for key, value in error.details.items()}
        raise type(error)(named(error.message), details) from None


def _renamed(use: FileReference, names: dict[str, str]) -> FileReference:
    """The same reference by the name that the managers gave, with its path unchanged."""
    name = names.get(use.name, use.name)
    return use if name == use.name else replace(use, name=name, target=use.target or use.name)
