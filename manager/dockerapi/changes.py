"""Mutating Docker API endpoints, implemented as calls to the Skep API."""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import msgspec

from skep.domain.base import get_wire_name, replace
from skep.domain.messages import control, files, joining
from skep.domain.messages.autolock import AutolockSet, SetAutolockRequest
from skep.domain.options.docker import service_from_docker
from skep.domain.options.values import BadValue
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Config, Network, Registry, Secret, Service
from skep.domain.spec.imagename import registry_of
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import labelled_stack
from skep.errors import CallError, Code, Rejected
from skep.manager.dockerapi.calls import Calls
from skep.manager.dockerapi.context import CONTROL, Context
from skep.manager.dockerapi.core import requests
from skep.manager.dockerapi.core.cluster import cluster_index
from skep.manager.dockerapi.core.errors import OUT_OF_SEQUENCE
from skep.manager.dockerapi.core.filters import resolve
from skep.manager.dockerapi.core.nodenetworks import is_of_nodes
from skep.manager.dockerapi.core.nodes import node_index
from skep.manager.dockerapi.core.services import spec_index
from skep.manager.dockerapi.messages import Answer, Request, answer
from skep.manager.services.revisions import stack_name

IDENTITY = "skep.v1.Identity/"
# Status updates change a service's row constantly, so the optimistic write of a spec can conflict.
ATTEMPTS = 20
# Query parameters of an update. dockerode also sends them in the body.
_PARAMETERS = frozenset(("version", "registryAuthFrom", "rollback"))
NOT_HERE = (
    "this is a Skep cluster: use 'skep init' to create a cluster, and 'skep join' or 'skep leave' "
    "to add or remove nodes"
)


class Changes:
    """Handlers that create, update and remove objects."""

    def __init__(self, context: Context) -> None:
        self._context = context
        calls = Calls(context)
        self._call, self._id, self._until = calls.call, calls.new_id, calls.until

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Answer]]]:
        """Return the handlers, keyed by method and path."""
        return {
            "POST /services/create": self._create_service,
            "POST /services/{}/update": self._update_service,
            "DELETE /services/{}": self._remover("RemoveService", Service, 200),
            "POST /networks/create": self._create_network,
            "DELETE /networks/{}": self._remover("RemoveNetwork", Network, 204),
            "POST /configs/create": self._create_config,
            "POST /configs/{}/update": self._update_file(Config),
            "DELETE /configs/{}": self._remover("RemoveConfig", Config, 204),
            "POST /secrets/create": self._create_secret,
            "POST /secrets/{}/update": self._update_file(Secret),
            "DELETE /secrets/{}": self._remover("RemoveSecret", Secret, 204),
            "POST /nodes/{}/update": self._update_node,
            "DELETE /nodes/{}": self._remove_node,
            "POST /swarm/update": self._update_swarm,
            "POST /swarm/init": self._refuse_membership,
            "POST /swarm/join": self._refuse_membership,
            "POST /swarm/leave": self._refuse_membership,
            "POST /swarm/unlock": self._refuse_membership,
        }

    async def _until_gone(self, kind: type[Service] | type[Network], name: str) -> None:
        """Wait for the tasks of a removed service or network with this name to stop.

        Swarm removes both immediately, and scripts recreate them right away. If the wait times out,
        the subsequent create call is rejected with the reason.
        """

        def is_gone() -> bool:
            row = self._context.tables.named(kind, name)
            return row is None or not row.is_removing

        await self._until(is_gone)

    # ------------------------------------------------------------------------------ services

    async def _create_service(self, request: Request, _: str) -> Answer:
        await self._context.allow("CreateService")
        spec = requests.new_spec(self._context.tables, self._spec(request))
        if not spec.name:
            spec = replace(spec, name=requests.new_name(spec, self._id()))
        await self._until_gone(Service, spec.name)
        await self._log_in(request, spec)
        created = await self._call(
            f"{CONTROL}CreateService",
            control.CreateServiceRequest(
                request_id=self._id(), spec=spec, stack=requests.named_stack(spec.labels)
            ),
            Service,
        )
        return answer({"ID": created.id, "Warnings": None}, 201)

    async def _update_service(self, request: Request, ref: str) -> Answer:
        await self._context.allow("UpdateService")
        index = _version(request)
        for _attempt in range(ATTEMPTS):
            service = resolve(self._context.tables, Service, ref)
            if index != spec_index(self._context.tables, service):
                raise CallError(Code.ABORTED, OUT_OF_SEQUENCE)
            try:
                await self._write_service(request, service)
            except CallError as error:
                if error.code is not Code.ABORTED:
                    raise
                await self._context.freshness.wait(has_written=True)
            else:
                return answer({"Warnings": None})
        raise CallError(Code.ABORTED, OUT_OF_SEQUENCE)

    async def _write_service(self, request: Request, service: Service) -> None:
        if request.query.get("rollback") == "previous":
            if service.previous_revision is None:
                message = f"service {service.id} does not have a previous spec"
                raise CallError(Code.FAILED_PRECONDITION, message)
            rollback = control.RollbackServiceRequest(
                request_id=self._id(), ref=service.id, version=service.version
            )
            await self._call(f"{CONTROL}RollbackService", rollback, Service)
            return
        spec = self._spec(request, service)
        if spec == service.spec:
            return
        await self._log_in(request, spec)
        current_stack = stack_name(self._context.tables, service)
        update = control.UpdateServiceRequest(
            request_id=self._id(),
            ref=service.id,
            spec=spec,
            version=service.version,
            stack=current_stack or requests.named_stack(spec.labels),
        )
        await self._call(f"{CONTROL}UpdateService", update, Service)

    def _spec(self, request: Request, service: Service | None = None) -> ServiceSpec:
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
        return requests.own_spec(view, spec, service)

    async def _log_in(self, request: Request, spec: ServiceSpec) -> None:
        """Store the registry credentials sent by the client, if any, so that nodes can pull.

        The credentials are scoped to the service's stack, or are cluster-wide if it has none.
        """
        credentials = _login(request.registry_login)
        if not credentials.get("username"):
            return
        server, stack = registry_of(spec.task.run.image), labelled_stack(spec.labels)
        registry = files.SetRegistryRequest(
            request_id=self._id(),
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

    async def _create_network(self, request: Request, _: str) -> Answer:
        await self._context.allow("CreateNetwork")
        spec = requests.network_spec(request.object())
        await self._until_gone(Network, spec.name)
        created = await self._call(
            f"{CONTROL}CreateNetwork",
            control.CreateNetworkRequest(request_id=self._id(), spec=spec),
            Network,
        )
        return answer({"Id": created.id, "Warning": ""}, 201)

    async def _create_config(self, request: Request, _: str) -> Answer:
        await self._context.allow("CreateConfig")
        spec, stack = requests.with_stack(requests.config_spec(request.object()))
        created = await self._call(
            f"{CONTROL}CreateConfig",
            files.CreateConfigRequest(request_id=self._id(), spec=spec, stack=stack),
            files.ConfigView,
        )
        return answer({"ID": created.config.id}, 201)

    async def _create_secret(self, request: Request, _: str) -> Answer:
        await self._context.allow("CreateSecret")
        spec, stack = requests.with_stack(requests.secret_spec(request.object()))
        created = await self._call(
            f"{CONTROL}CreateSecret",
            files.CreateSecretRequest(request_id=self._id(), spec=spec, stack=stack),
            files.SecretView,
        )
        return answer({"ID": created.id}, 201)

    def _update_file(
        self, kind: type[Config] | type[Secret]
    ) -> Callable[[Request, str], Awaitable[Answer]]:
        """Return a handler that accepts only no-op updates, such as from redeploying a stack.

        Configs and secrets are immutable.
        """
        method = f"Create{get_wire_name(kind)}"
        spec_of = requests.config_spec if kind is Config else requests.secret_spec

        async def update(request: Request, ref: str) -> Answer:
            await self._context.allow(method)
            row = resolve(self._context.tables, kind, ref)
            # Check ownership first, because the comparison would let a caller guess the secret.
            self._context.check_owner(method, row)
            if not requests.is_unchanged(row, spec_of(request.object())):
                kind_name = get_wire_name(kind).lower()
                raise Rejected(
                    f"{kind_name} {row.name} is immutable; create a new one with a different name "
                    "and update the service to use it"
                )
            return Answer()

        return update

    def _remover(
        self, method: str, kind: type[Any], status: int
    ) -> Callable[[Request, str], Awaitable[Answer]]:
        async def remove(request: Request, ref: str) -> Answer:
            await self._context.allow(method)
            row = resolve(self._context.tables, kind, ref)
            if isinstance(row, Network) and is_of_nodes(row):
                message = f"{row.name} is a pre-defined network and cannot be removed"
                raise CallError(Code.PERMISSION_DENIED, message)
            stack = stack_name(self._context.tables, row) if isinstance(row, Service) else ""
            await self._call(
                f"{CONTROL}{method}",
                control.RemoveRequest(request_id=self._id(), ref=row.id, stack=stack),
                control.RemoveResponse,
            )
            return Answer(status)

        return remove

    # ------------------------------------------------------------------- nodes and the cluster

    async def _update_node(self, request: Request, ref: str) -> Answer:
        await self._context.allow("UpdateNode")
        node = resolve(self._context.tables, Node, ref)
        if _version(request) != node_index(self._context.tables, node):
            raise CallError(Code.ABORTED, OUT_OF_SEQUENCE)
        desired = requests.node_change(node, request.object())
        if desired.role is not None:
            role = joining.SetNodeRoleRequest(ref=node.id, role=desired.role)
            await self._call(f"{IDENTITY}SetNodeRole", role, Node)
        change = control.UpdateNodeRequest(
            request_id=self._id(),
            ref=node.id,
            availability=desired.availability,
            labels_set=desired.labels_set,
            labels_removed=desired.labels_removed,
        )
        await self._call(f"{CONTROL}UpdateNode", change, Node)
        return Answer()

    async def _remove_node(self, request: Request, ref: str) -> Answer:
        await self._context.allow("RemoveNode")
        node = resolve(self._context.tables, Node, ref)
        removal = control.RemoveNodeRequest(
            request_id=self._id(), ref=node.id, is_forced=request.flag("force")
        )
        await self._call(f"{CONTROL}RemoveNode", removal, control.RemoveResponse)
        return Answer()

    async def _update_swarm(self, request: Request, _: str) -> Answer:
        await self._context.allow("UpdateNode")
        if _version(request) != cluster_index(self._context.tables):
            raise CallError(Code.ABORTED, OUT_OF_SEQUENCE)
        change = requests.swarm_change(self._context.tables, request.object())
        for role, name in ((NodeRole.WORKER, "Worker"), (NodeRole.MANAGER, "Manager")):
            if request.flag(f"rotate{name}Token"):
                token = joining.GetJoinTokenRequest(role=role, is_rotated=True)
                await self._call(f"{IDENTITY}GetJoinToken", token, joining.GetJoinTokenResponse)
        if change.rotation_count:
            rotation = joining.RotateRootRequest(count=change.rotation_count)
            await self._call(f"{IDENTITY}RotateRoot", rotation, joining.AuthorityView)
        rotate_key = request.flag("rotateManagerUnlockKey")
        if change.autolock is not None or rotate_key:
            autolock = SetAutolockRequest(
                request_id=self._id(), is_on=change.autolock is not False, is_rotated=rotate_key
            )
            await self._call(f"{CONTROL}SetAutolock", autolock, AutolockSet)
        return Answer()

    async def _refuse_membership(self, request: Request, _: str) -> Answer:
        raise CallError(Code.UNIMPLEMENTED, NOT_HERE)


def _version(request: Request) -> int:
    version = request.number("version")
    if version is None:
        raise Rejected("invalid version '': must be the object's Version.Index")
    return version


def _login(header: str) -> dict[str, Any]:
    try:
        padded = header + "=" * (-len(header) % 4)
        decoded = msgspec.json.decode(base64.urlsafe_b64decode(padded)) if header else {}
    except (ValueError, msgspec.DecodeError):
        return {}
    return decoded if isinstance(decoded, dict) else {}
