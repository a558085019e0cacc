"""Operations on configs, secrets and registry credentials, and the uploads of a deploy.

The API never returns a secret's data or a registry password.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import (
    AsyncIterator,
    Iterator,
    Mapping,
    Sequence,
)

from skep.client.calls import Caller, ResourceClient
from skep.client.errors import (
    ClientError,
    InvalidArgument,
    from_call,
)
from skep.domain import bundles
from skep.domain.base import pairs, replace
from skep.domain.messages.control import RemoveResponse, ResolveImage
from skep.domain.messages.files import (
    ConfigView,
    CreateConfigRequest,
    CreateSecretRequest,
    ListConfigsRequest,
    ListConfigsResponse,
    ListRegistriesRequest,
    ListRegistriesResponse,
    ListSecretsRequest,
    ListSecretsResponse,
    RegistryView,
    RetryCertificatesRequest,
    RetryCertificatesResponse,
    SecretView,
    SetRegistryRequest,
)
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.project import part_name
from skep.domain.rows.domains import AddDomainRequest, AddDomainResponse
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import ConfigSpec, FileReference, SecretSpec
from skep.errors import CallError, Code, relabel_field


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

    async def add_domain(
        self,
        domain: str,
        *,
        provider: str,
        credentials: Mapping[str, str],
        resolvers: Sequence[str] = (),
    ) -> str:
        """Order and renew a certificate for a domain and its wildcard, through DNS-01 challenges.

        This does not wait for the order. For an existing domain, it replaces the settings, and the
        current certificate stays in use until the order succeeds.

        Args:
            domain: The domain, such as "example.org".
            provider: lego's code for the DNS provider.
            credentials: The provider's environment variables. Only managers can read them.
            resolvers: DNS servers (IP or IP:PORT) that resolve the public zone. Defaults to the
                leader's resolvers.

        Returns:
            The name of the certificate's secret. Its labels report the result of the order.

        Raises:
            InvalidArgument: The domain, the provider, a variable or a resolver is invalid.
            FailedPrecondition: No CA is configured, no router is running, or a manager is missing
                lego or has not been upgraded.
            PermissionDenied: The caller is not an admin.
        """
        request = AddDomainRequest(
            request_id=self._caller.ids.new_id(),
            name=domain,
            provider=provider,
            credentials=pairs(credentials),
            resolvers=tuple(resolvers),
        )
        return (await self._caller.call("AddDomain", request, AddDomainResponse)).secret

    async def remove_domain(self, domain: str) -> RemoveResponse:
        """Remove a domain and its credentials. Its certificate is served until it expires.

        Args:
            domain: The domain, such as "example.org".

        Returns:
            The name of the removed domain.

        Raises:
            NotFound: The domain does not exist.
            PermissionDenied: The caller is not an admin.
        """
        return await self._remove("RemoveDomain", domain)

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
