"""Mutating Docker API endpoints, implemented as calls to the Skep API."""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import msgspec

from skep.domain.base import replace
from skep.domain.messages import control, files, joining
from skep.domain.messages.autolock import SetAutolockRequest, SetAutolockResponse
from skep.domain.options.docker import service_from_docker
from skep.domain.options.values import BadValue
from skep.domain.rows.nodes import Availability, Node, NodeRole
from skep.domain.rows.objects import Config, Network, Registry, Secret, Service
from skep.domain.spec.imagename import registry_of
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.errors import CallError, Code, Rejected
from skep.manager.api.dockerapi.calls import Calls
from skep.manager.api.dockerapi.context import CONTROL, Context
from skep.manager.api.dockerapi.core import requests
from skep.manager.api.dockerapi.core.cluster import cluster_index
from skep.manager.api.dockerapi.core.errors import OutOfSequence
from skep.manager.api.dockerapi.core.filters import resolve, resolve_for_removal
from skep.manager.api.dockerapi.core.nodes import node_index
from skep.manager.api.dockerapi.core.predefined_networks import is_predefined
from skep.manager.api.dockerapi.core.services import spec_index
from skep.manager.api.dockerapi.messages import Request, Response, json_response
from skep.manager.orchestration.services.revisions import stack_name

IDENTITY = "skep.v1.Identity/"
# Status updates change a service's row constantly, so the optimistic write of a spec can conflict.
ATTEMPTS = 20
# Query parameters of an update. dockerode also sends them in the body.
_PARAMETERS = frozenset(("version", "registryAuthFrom", "rollback"))
MEMBERSHIP_UNSUPPORTED = (
    "this is a Skep cluster: use 'skep init' to create a cluster, and 'skep join' or 'skep leave' "
    "to add or remove nodes"
)


class WriteHandlers:
    """Handlers that create, update and remove objects."""

    def __init__(self, context: Context) -> None:
        self._context = context
        calls = Calls(context)
        self._call, self._new_id, self._wait_until = calls.call, calls.new_id, calls.wait_until

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Response]]]:
        """Return the handlers, keyed by method and path."""
        return {
            "POST /services/create": self._create_service,
            "POST /services/{}/update": self._update_service,
            "DELETE /services/{}": self._remove_handler("RemoveService", Service, 200),
            "POST /networks/create": self._create_network,
            "DELETE /networks/{}": self._remove_handler("RemoveNetwork", Network, 204),
            "POST /configs/create": self._create_config,
            "POST /configs/{}/update": self._update_file(Config),
            "DELETE /configs/{}": self._remove_handler("RemoveConfig", Config, 204),
            "POST /secrets/create": self._create_secret,
            "POST /secrets/{}/update": self._update_file(Secret),
            "DELETE /secrets/{}": self._remove_handler("RemoveSecret", Secret, 204),
            "POST /nodes/{}/update": self._update_node,
            "DELETE /nodes/{}": self._remove_node,
            "POST /swarm/update": self._update_swarm,
            "POST /swarm/init": self._reject_membership,
            "POST /swarm/join": self._reject_membership,
            "POST /swarm/leave": self._reject_membership,
            "POST /swarm/unlock": self._reject_membership,
        }

    async def _wait_for_removal(self, kind: type[Service] | type[Network], name: str) -> None:
        """Wait until the tasks of a removed service or network with this name have stopped.

        Swarm removes services and networks immediately, so scripts expect to be able to recreate
        them right away. If the wait times out, the subsequent create call is rejected with the
        reason.
        """

        def is_gone() -> bool:
            row = self._context.tables.named(kind, name)
            return row is None or not row.is_removing

        await self._wait_until(is_gone)

    # ------------------------------------------------------------------------------ services

    async def _create_service(self, request: Request, _: str) -> Response:
        await self._context.authorize("CreateService")
        spec = requests.spec_for_new_service(self._context.tables, self._parse_spec(request))
        if not spec.name:
            spec = replace(spec, name=requests.generate_name(spec, self._new_id()))
        await self._wait_for_removal(Service, spec.name)
        await self._store_credentials(request, spec)
        created = await self._call(
            f"{CONTROL}CreateService",
            control.CreateServiceRequest(
                request_id=self._new_id(),
                spec=spec,
                stack=requests.stack_from_labels(spec.labels),
                accept_public_ports=True,  # Docker's clients cannot confirm, but print warnings.
            ),
            Service,
        )
        return json_response({"ID": created.id, "Warnings": list(created.notes) or None}, 201)

    async def _update_service(self, request: Request, ref: str) -> Response:
        await self._context.authorize("UpdateService")
        index = _parse_version(request)
        for _attempt in range(ATTEMPTS):
            service = resolve(self._context.tables, Service, ref)
            # Check ownership first, because comparing the specs would confirm a guessed value.
            self._context.check_owner("UpdateService", service)
            if index != spec_index(self._context.tables, service):
                raise OutOfSequence
            try:
                notes = await self._write_service(request, service)
            except CallError as error:
                if error.code is not Code.ABORTED:
                    raise
                await self._context.barrier.wait(after_write=True)
            else:
                return json_response({"Warnings": list(notes) or None})
        raise OutOfSequence

    async def _write_service(self, request: Request, service: Service) -> tuple[str, ...]:
        """Update or roll back a service, and return the notes on the change."""
        # Docker's clients cannot confirm anything, but they print the warnings. They also ignore
        # `x-members`, so an unchanged file would replace the volumes of members.
        accept_new_storage = not service.spec.has_members
        if request.query.get("rollback") == "previous":
            if service.previous_revision is None:
                message = f"service {service.id} does not have a previous spec"
                raise CallError(Code.FAILED_PRECONDITION, message)
            rollback = control.RollbackServiceRequest(
                request_id=self._new_id(),
                ref=service.id,
                version=service.version,
                accept_new_storage=accept_new_storage,
            )
            return (await self._call(f"{CONTROL}RollbackService", rollback, Service)).notes
        spec = self._parse_spec(request, service)
        if spec == service.spec:
            return ()
        await self._store_credentials(request, spec)
        current_stack = stack_name(self._context.tables, service)
        # A client that wants the tag resolved again omits the digest that it has read.
        is_unpinned = service.spec.task.run.image_digest and not spec.task.run.image_digest
        update = control.UpdateServiceRequest(
            resolve_image=control.ResolveImage.AUTO
            if is_unpinned
            else control.ResolveImage.CHANGED,
            request_id=self._new_id(),
            ref=service.id,
            spec=spec,
            version=service.version,
            stack=current_stack or requests.stack_from_labels(spec.labels),
            accept_new_storage=accept_new_storage,
            accept_public_ports=True,
        )
        return (await self._call(f"{CONTROL}UpdateService", update, Service)).notes

    def _parse_spec(self, request: Request, service: Service | None = None) -> ServiceSpec:
        """Convert the request body to a service spec.

        Raises:
            Rejected: The body is invalid.
        """
        view = self._context.tables
        name_of = partial(requests.network_name, view)
        current = None if service is None else service.spec
        body = {name: value for name, value in request.object().items() if name not in _PARAMETERS}
        convert = partial(service_from_docker, body, current, network_name=name_of, api=request.api)
        try:
            spec = self._context.channel.meter.run_limited(convert)
        except BadValue as error:
            raise Rejected(str(error)) from None
        return requests.normalize_spec(view, spec, service)

    async def _store_credentials(self, request: Request, spec: ServiceSpec) -> None:
        """Store the registry credentials sent by the client, if any, so that nodes can pull.

        The credentials are scoped to the service's stack, or are cluster-wide if it has none.
        """
        credentials = _decode_auth_header(request.registry_auth)
        if not credentials.get("username"):
            return
        server, stack = registry_of(spec.task.run.image), labeled_stack(spec.labels)
        registry = files.SetRegistryRequest(
            request_id=self._new_id(),
            name=f"{stack}@{server}" if stack else server,
            username=str(credentials["username"]),
            password=str(credentials.get("password", "")),
        )
        try:
            await self._call(f"{CONTROL}SetRegistry", registry, files.RegistryView)
        except CallError as error:
            # Deployers also send credentials. If an admin has already stored some, nodes use those.
            is_set = any(row.name == registry.name for row in self._context.tables.all(Registry))
            if error.code is not Code.PERMISSION_DENIED or not is_set:
                raise

    # ----------------------------------------------------------- networks, configs, secrets

    async def _create_network(self, request: Request, _: str) -> Response:
        await self._context.authorize("CreateNetwork")
        spec = requests.network_spec(request.object())
        await self._wait_for_removal(Network, spec.name)
        created = await self._call(
            f"{CONTROL}CreateNetwork",
            control.CreateNetworkRequest(request_id=self._new_id(), spec=spec),
            Network,
        )
        return json_response({"Id": created.id, "Warning": ""}, 201)

    async def _create_config(self, request: Request, _: str) -> Response:
        await self._context.authorize("CreateConfig")
        spec, stack = requests.extract_stack(requests.config_spec(request.object()))
        created = await self._call(
            f"{CONTROL}CreateConfig",
            files.CreateConfigRequest(request_id=self._new_id(), spec=spec, stack=stack),
            files.ConfigView,
        )
        return json_response({"ID": created.config.id}, 201)

    async def _create_secret(self, request: Request, _: str) -> Response:
        await self._context.authorize("CreateSecret")
        spec, stack = requests.extract_stack(requests.secret_spec(request.object()))
        created = await self._call(
            f"{CONTROL}CreateSecret",
            files.CreateSecretRequest(request_id=self._new_id(), spec=spec, stack=stack),
            files.SecretView,
        )
        return json_response({"ID": created.id}, 201)

    def _update_file(
        self, kind: type[Config] | type[Secret]
    ) -> Callable[[Request, str], Awaitable[Response]]:
        """Return a handler that accepts only no-op updates, such as from redeploying a stack.

        Configs and secrets are immutable.
        """
        method = f"Create{kind.__name__}"
        spec_of = requests.config_spec if kind is Config else requests.secret_spec

        async def update(request: Request, ref: str) -> Response:
            await self._context.authorize(method)
            row = resolve(self._context.tables, kind, ref)
            # Check ownership first, because the comparison would let a caller guess the secret.
            self._context.check_owner(method, row)
            if not requests.is_unchanged(row, spec_of(request.object())):
                kind_name = kind.__name__.lower()
                raise Rejected(
                    f"{kind_name} {row.name} is immutable; create a new one with a different name "
                    "and update the service to use it"
                )
            return Response()

        return update

    def _remove_handler(
        self, method: str, kind: type[Any], status: int
    ) -> Callable[[Request, str], Awaitable[Response]]:
        async def remove(request: Request, ref: str) -> Response:
            await self._context.authorize(method)
            row = resolve_for_removal(self._context.tables, kind, ref)
            if isinstance(row, Network) and is_predefined(row):
                message = f"{row.name} is a pre-defined network and cannot be removed"
                raise CallError(Code.PERMISSION_DENIED, message)
            stack = stack_name(self._context.tables, row) if isinstance(row, Service) else ""
            await self._call(
                f"{CONTROL}{method}",
                control.RemoveRequest(request_id=self._new_id(), ref=row.id, stack=stack),
                control.RemoveResponse,
            )
            return Response(status)

        return remove

    # ------------------------------------------------------------------- nodes and the cluster

    async def _update_node(self, request: Request, ref: str) -> Response:
        await self._context.authorize("UpdateNode")
        node = resolve(self._context.tables, Node, ref)
        if _parse_version(request) != node_index(self._context.tables, node):
            raise OutOfSequence
        desired = requests.node_change(node, request.object())
        if desired.role is not None:
            role = joining.SetNodeRoleRequest(ref=node.id, role=desired.role)
            await self._call(f"{IDENTITY}SetNodeRole", role, Node)
        change = control.UpdateNodeRequest(
            request_id=self._new_id(),
            ref=node.id,
            availability=desired.availability,
            labels_set=desired.labels_set,
            labels_removed=desired.labels_removed,
        )
        warnings: list[str] = []
        if desired.availability is Availability.DRAIN is not node.availability:
            from skep.manager.operations.moves.reads import predict_drain

            warnings = list(predict_drain(self._context.tables, [node]))
        await self._call(f"{CONTROL}UpdateNode", change, Node)
        return json_response({"Warnings": warnings}) if warnings else Response()

    async def _remove_node(self, request: Request, ref: str) -> Response:
        await self._context.authorize("RemoveNode")
        node = resolve_for_removal(self._context.tables, Node, ref)
        removal = control.RemoveNodeRequest(
            request_id=self._new_id(), ref=node.id, force=request.flag("force")
        )
        await self._call(f"{CONTROL}RemoveNode", removal, control.RemoveResponse)
        return Response()

    async def _update_swarm(self, request: Request, _: str) -> Response:
        await self._context.authorize("UpdateNode")
        if _parse_version(request) != cluster_index(self._context.tables):
            raise OutOfSequence
        change = requests.swarm_change(self._context.tables, request.object())
        for role, name in ((NodeRole.WORKER, "Worker"), (NodeRole.MANAGER, "Manager")):
            if request.flag(f"rotate{name}Token"):
                token = joining.GetJoinTokenRequest(role=role, rotate=True)
                await self._call(f"{IDENTITY}GetJoinToken", token, joining.GetJoinTokenResponse)
        if change.rotation_count:
            rotation = joining.RotateRootRequest(count=change.rotation_count)
            await self._call(f"{IDENTITY}RotateRoot", rotation, joining.AuthorityView)
        rotate_key = request.flag("rotateManagerUnlockKey")
        if change.autolock is not None or rotate_key:
            autolock = SetAutolockRequest(
                request_id=self._new_id(), enabled=change.autolock is not False, rotate=rotate_key
            )
            await self._call(f"{CONTROL}SetAutolock", autolock, SetAutolockResponse)
        return Response()

    async def _reject_membership(self, request: Request, _: str) -> Response:
        raise CallError(Code.UNIMPLEMENTED, MEMBERSHIP_UNSUPPORTED)


def _parse_version(request: Request) -> int:
    version = request.number("version")
    if version is None:
        raise Rejected("invalid version '': must be the object's Version.Index")
    return version


def _decode_auth_header(header: str) -> dict[str, Any]:
    try:
        padded = header + "=" * (-len(header) % 4)
        decoded = msgspec.json.decode(base64.urlsafe_b64decode(padded)) if header else {}
    except (ValueError, msgspec.DecodeError):
        return {}
    return decoded if isinstance(decoded, dict) else {}
