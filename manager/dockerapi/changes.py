"""Changes that clients ask for by Docker's API, as calls of Skep's own."""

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
# Statuses change a service's row all the time, and a spec is written on the row as it was read.
ATTEMPTS = 20
# Of updates, in the query. dockerode sends them in the body as well.
_PARAMETERS = frozenset(("version", "registryAuthFrom", "rollback"))
NOT_HERE = (
    "this is a Skep cluster: machines join and leave by 'skep join' and 'skep leave', and 'skep "
    "init' founds one"
)


class Changes:
    """See the module."""

    def __init__(self, context: Context) -> None:
        self._context = context
        calls = Calls(context)
        self._call, self._id, self._until = calls.call, calls.new_id, calls.until

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Answer]]]:
        """Handlers by method and path."""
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
        """Wait for the tasks of a removed service or network of this name.

        A Swarm forgets both at once, and scripts create the next one right after. If it takes too
        long, the call is refused with the reason.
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
                why = f"service {service.id} does not have a previous spec"
                raise CallError(Code.FAILED_PRECONDITION, why)
            back = control.RollbackServiceRequest(
                request_id=self._id(), ref=service.id, version=service.version
            )
            await self._call(f"{CONTROL}RollbackService", back, Service)
            return
        spec = self._spec(request, service)
        if spec == service.spec:
            return
        await self._log_in(request, spec)
        present = stack_name(self._context.tables, service)
        update = control.UpdateServiceRequest(
            request_id=self._id(),
            ref=service.id,
            spec=spec,
            version=service.version,
            stack=present or requests.named_stack(spec.labels),
        )
        await self._call(f"{CONTROL}UpdateService", update, Service)

    def _spec(self, request: Request, service: Service | None = None) -> ServiceSpec:
        """The spec that a client has posted. Raises Rejected."""
        view = self._context.tables
        name_of = partial(requests.network_name, view)
        present = None if service is None else service.spec
        body = {name: each for name, each in request.object().items() if name not in _PARAMETERS}
        convert = partial(service_from_docker, body, present, network_name=name_of, api=request.api)
        try:
            spec = self._context.channel.meter.run_limited(convert)
        except BadValue as error:
            raise Rejected(str(error)) from None
        return requests.own_spec(view, spec, service)

    async def _log_in(self, request: Request, spec: ServiceSpec) -> None:
        """Keep the client's login at the image's registry for nodes, where it sends one: for its
        stack, or for all if it deploys none."""
        login = _login(request.registry_login)
        if not login.get("username"):
            return
        server, stack = registry_of(spec.task.run.image), labelled_stack(spec.labels)
        registry = files.SetRegistryRequest(
            request_id=self._id(),
            name=f"{stack}@{server}" if stack else server,
            username=str(login["username"]),
            password=str(login.get("password", "")),
        )
        try:
            await self._call(f"{CONTROL}SetRegistry", registry, files.RegistryView)
        except CallError as error:
            # Deployers send theirs, too, but nodes use the one that an admin has set.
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
        """Configs and secrets never change: an update is fine where it changes nothing, as when a
        stack is deployed again."""
        method = f"Create{get_wire_name(kind)}"
        spec_of = requests.config_spec if kind is Config else requests.secret_spec

        async def update(request: Request, ref: str) -> Answer:
            await self._context.allow(method)
            row = resolve(self._context.tables, kind, ref)
            # The comparison reveals whether a guess is the secret.
            self._context.check_owner(method, row)
            if not requests.is_unchanged(row, spec_of(request.object())):
                what = get_wire_name(kind).lower()
                raise Rejected(
                    f"{what} {row.name} can't be changed; create one with another name, and let "
                    "the service use that"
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
                why = f"{row.name} is a pre-defined network and cannot be removed"
                raise CallError(Code.PERMISSION_DENIED, why)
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
        wanted = requests.node_change(node, request.object())
        if wanted.role is not None:
            role = joining.SetNodeRoleRequest(ref=node.id, role=wanted.role)
            await self._call(f"{IDENTITY}SetNodeRole", role, Node)
        change = control.UpdateNodeRequest(
            request_id=self._id(),
            ref=node.id,
            availability=wanted.availability,
            labels_set=wanted.labels_set,
            labels_removed=wanted.labels_removed,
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
        is_rotated = request.flag("rotateManagerUnlockKey")
        if change.autolock is not None or is_rotated:
            autolock = SetAutolockRequest(
                request_id=self._id(), is_on=change.autolock is not False, is_rotated=is_rotated
            )
            await self._call(f"{CONTROL}SetAutolock", autolock, AutolockSet)
        return Answer()

    async def _refuse_membership(self, request: Request, _: str) -> Answer:
        raise CallError(Code.UNIMPLEMENTED, NOT_HERE)


def _version(request: Request) -> int:
    version = request.number("version")
    if version is None:
        raise Rejected("invalid version '': it is the Version.Index of the object as it was read")
    return version


def _login(header: str) -> dict[str, Any]:
    try:
        padded = header + "=" * (-len(header) % 4)
        found = msgspec.json.decode(base64.urlsafe_b64decode(padded)) if header else {}
    except (ValueError, msgspec.DecodeError):
        return {}
    return found if isinstance(found, dict) else {}
