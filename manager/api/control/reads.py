"""Serves the control API's read calls from the local store."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from skep.domain import stackstatus
from skep.domain.base import Struct, replace
from skep.domain.identity import Caller, current_caller
from skep.domain.messages import control
from skep.domain.messages import files as filecalls
from skep.domain.messages.autolock import GetUnlockKeyRequest, UnlockKeyView
from skep.domain.messages.git import ListGitSourcesRequest, ListGitSourcesResponse
from skep.domain.messages.images import ListImagesRequest, ListImagesResponse
from skep.domain.messages.oneoffs import ListOneOffsRequest, ListOneOffsResponse, OneOffView
from skep.domain.messages.planning import PlanTeardownRequest, PlanTeardownResponse
from skep.domain.rows import users as people
from skep.domain.rows.git import GitSource
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster, Config, Network, Secret, Service, Task, Volume
from skep.domain.rows.pool import GetStorageRequest, StorageView
from skep.domain.rows.stacks import Stack
from skep.errors import CallError, Code
from skep.manager.api.control.core.task_lists import list_tasks
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.store import Store
from skep.manager.orchestration.identity.meter import UserMeter
from skep.manager.orchestration.pause import is_cluster_paused
from skep.manager.workloads.authorization.core import audit, permissions
from skep.manager.workloads.authorization.core.redaction import Access, Redactor
from skep.manager.workloads.images.core import registry
from skep.manager.workloads.images.core.cached import list_cache_statuses
from skep.manager.workloads.images.core.checks import get_image_status
from skep.manager.workloads.mounts.core.teardown import plan_teardown
from skep.manager.workloads.resources.core import (
    autolock,
    files,
    networks,
    stack_revisions,
    storage,
    volumes,
)
from skep.manager.workloads.resources.core.affinity import list_broken_rules
from skep.manager.workloads.resources.core.datapaths import list_path_problems
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.quotas import UsageIndex
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.resources.core.status import with_phase
from skep.manager.workloads.resources.core.status_cache import StatusCache, with_data_problems
from skep.manager.workloads.resources.core.urls import UrlFinder
from skep.manager.workloads.stacks.core import oneoffs
from skep.manager.workloads.stacks.core.docker_stacks import find_failure
from skep.manager.workloads.stacks.core.releases.records import read_report
from skep.runtime.env import Env

Read = Callable[[Any], Struct | Awaitable[Struct]]


class Reads:
    """Handlers for read calls.

    Each method is named after its RPC, and its annotation determines the request type.
    """

    def __init__(  # noqa: PLR0913
        self,
        env: Env,
        store: Store,
        leader: LeaderClient,
        release: str,
        owners: LiveIndex[UsageIndex],
        meter: UserMeter,
    ) -> None:
        self._meter = meter
        self._env = env
        self._store = store
        self._leader = leader
        self._release = release
        self._owners = owners
        self._services = LiveIndex(store, StatusCache, starts_empty=True)
        self._listing = asyncio.Lock()
        # List operations that have not started yet, by stack.
        self._next_lists: dict[str | None, asyncio.Task[control.ListServicesResponse]] = {}

    def by_service(self) -> Mapping[str, tuple[Read, ...]]:
        """Return the handlers, grouped by gRPC service."""
        return {
            "skep.v1.Control": (
                self._get_cluster,
                self._get_node,
                self._list_nodes,
                self._get_service,
                self._list_services,
                self._list_revisions,
                self._get_task,
                self._list_tasks,
                self._get_one_off,
                self._list_one_offs,
                self._get_stack,
                self._list_stacks,
                self._list_stack_revisions,
                self._list_git_sources,
                self._get_network,
                self._list_networks,
                self._get_config,
                self._list_configs,
                self._get_secret,
                self._list_secrets,
                self._list_registries,
                self._list_images,
                self._get_volume,
                self._list_volumes,
                self._plan_teardown,
                self._get_unlock_key,
                self._get_storage,
            ),
            "skep.v1.Users": (self._list_users, self._list_audit_entries, self._get_permissions),
        }

    @property
    def _tables(self) -> Tables:
        return self._store.tables

    @property
    def _version(self) -> int:
        return self._store.version

    def _rows(self, kind: type[Any], stack: str | None = None) -> tuple[Any, ...]:
        """Return rows sorted by name, optionally filtered by stack."""
        rows = sorted(self._tables.all(kind), key=lambda row: (row.name, row.id))
        stack_id = None if stack is None else find(self._tables, Stack, stack).id
        return tuple(row for row in rows if stack is None or row.stack_id == stack_id)

    # -------------------------------------------------------------------------- cluster

    def _get_cluster(self, request: control.GetClusterRequest) -> control.GetClusterResponse:
        cluster = next(iter(self._tables.all(Cluster)), None)
        if cluster is None:
            raise CallError(Code.UNAVAILABLE, "the cluster is still being initialized")
        return control.GetClusterResponse(
            cluster=cluster,
            leader_id=self._leader.node_id,
            term=self._leader.term,
            version=self._version,
            release=self._release,
            managers=self._leader.list_managers(),
            is_paused=is_cluster_paused(self._tables),
        )

    def _get_node(self, request: control.GetRequest) -> Node:
        return find(self._tables, Node, request.ref)

    def _list_nodes(self, request: control.ListNodesRequest) -> control.ListNodesResponse:
        return control.ListNodesResponse(
            nodes=self._rows(Node), leader_id=self._leader.node_id, version=self._version
        )

    def _get_unlock_key(self, request: GetUnlockKeyRequest) -> UnlockKeyView:
        return autolock.unlock_key(self._tables)

    def _get_storage(self, request: GetStorageRequest) -> StorageView:
        return storage.view_of(self._tables)

    def _list_users(self, request: people.ListUsersRequest) -> people.ListUsersResponse:
        users = sorted(self._tables.all(people.User), key=lambda user: user.id)
        usages = tuple(self._owners.now().usages(self._tables))
        return people.ListUsersResponse(users=tuple(users), version=self._version, usages=usages)

    def _list_audit_entries(
        self, request: people.ListAuditEntriesRequest
    ) -> people.ListAuditEntriesResponse:
        return audit.list_entries(self._tables, request, self._version)

    def _get_permissions(self, request: people.GetPermissionsRequest) -> people.Permissions:
        caller = current_caller.get()
        if request.service:
            service = find(self._tables, Service, request.service)
            return permissions.service_permissions(self._tables, caller, service)
        return permissions.stack_permissions(self._tables, caller, request.stack)

    # -------------------------------------------------------------------------- workloads

    def _get_service(self, request: control.GetRequest) -> control.ServiceView:
        return self._view(self._services.now(), find(self._tables, Service, request.ref))

    async def _list_services(
        self, request: control.ListServicesRequest
    ) -> control.ListServicesResponse:
        if not request.include_stacks:
            return await self._shared_list(request.stack)
        # Read the stacks first, so that a finished update is never paired with stale services.
        ref = request.stack
        stacks = self._rows(Stack) if ref is None else (find(self._tables, Stack, ref),)
        revision = 0 if ref is None else request.revision
        reports = [read_report(self._tables, stack, revision) for stack in stacks]
        response = await self._shared_list(ref)
        groups = stackstatus.group_by_stack(response.services)
        views = [
            report.evaluate(groups.get(report.stack.id, ()))
            async for report in with_pauses(self._env, reports)
        ]
        if ref is not None:
            finder = UrlFinder(self._tables, request.dialed_host)
            urls = finder.list_urls(view.service for view in response.services)
            views = [replace(view, urls=urls) for view in views]
        return replace(response, stacks=tuple(views))

    async def _shared_list(self, stack: str | None) -> control.ListServicesResponse:
        """List services, sharing the result between concurrent callers.

        Callers that arrive while a list is being built wait for the next list, so the result is
        never older than their call.
        """
        if stack not in self._next_lists:
            task = self._env.spawn("reads/services", self._next_list(stack, current_caller.get()))
            self._next_lists[stack] = task
        return await asyncio.shield(self._next_lists[stack])

    async def _next_list(
        self, stack: str | None, caller: Caller | None
    ) -> control.ListServicesResponse:
        """Build a service list, yielding regularly so that the leader does not lose leadership.

        Concurrent changes may be included in the response even though they are newer than its
        version. The time is charged to `caller`.
        """
        async with self._listing:
            del self._next_lists[stack]
            version, views = self._version, []
            async for row in with_pauses(self._env, self._rows(Service, stack)):
                service = self._tables.get(Service, row.id)
                if service is not None and service.one_off is None:
                    with self._meter.time(caller):
                        views.append(self._view(self._services.now(), service))
        return control.ListServicesResponse(services=tuple(views), version=version)

    def _view(self, views: StatusCache, service: Service) -> control.ServiceView:
        """Return a service's status.

        A service is converged only once every netproxy has applied its endpoints and opened its
        ports.
        """
        view, dispatcher = views.status_of(self._tables, service), self._leader.dispatcher
        if at_risk := registry.images_at_risk(self._tables, service):
            view = replace(view, problems=(*view.problems, *at_risk))
        if cached_images := list_cache_statuses(self._tables, service):
            view = replace(view, cached_images=cached_images)
        if image_status := get_image_status(self._tables, service, self._store.wall_ns):
            view = replace(view, image_status=image_status)
        view = with_data_problems(self._tables, view, views.list_troubled_volumes(self._tables))
        faulty = views.list_faulty_nodes(self._tables)
        if path_problems := list_path_problems(self._tables, service, faulty):
            view = replace(view, path_problems=path_problems)
        if broken := list_broken_rules(self._tables, service):
            view = replace(view, affinity_problems=broken)
        if dispatcher is None:
            return view
        if late := dispatcher.describe_late_nodes(service.id):
            view = replace(view, path_problems=(*late, *view.path_problems))
        if problems := dispatcher.ingress_problems(service.name):
            degraded = replace(view, is_converged=False, problems=(*problems, *view.problems))
            return with_phase(degraded)
        if view.is_converged and not dispatcher.is_applied(service.id):
            return with_phase(replace(view, is_converged=False))
        return view

    def _list_revisions(
        self, request: control.ListRevisionsRequest
    ) -> control.ListRevisionsResponse:
        if request.stack:
            stack = find(self._tables, Stack, request.stack)
            rows = stack_revisions.list_stack_service_history(self._tables, stack)
        else:
            service = find(self._tables, Service, request.service)
            rows = stack_revisions.list_service_history(self._tables, service)
        return control.ListRevisionsResponse(revisions=tuple(rows), version=self._version)

    def _get_task(self, request: control.GetRequest) -> Task:
        return find(self._tables, Task, request.ref)

    def _list_tasks(self, request: control.ListTasksRequest) -> control.ListTasksResponse:
        return list_tasks(self._tables, request, self._version)

    def _get_one_off(self, request: control.GetRequest) -> OneOffView:
        return oneoffs.get_one_off(self._tables, request.ref)

    def _list_one_offs(self, request: ListOneOffsRequest) -> ListOneOffsResponse:
        return oneoffs.list_one_offs(self._tables, request)

    def _get_stack(self, request: control.GetRequest) -> Stack:
        return find(self._tables, Stack, request.ref)

    def _list_stacks(self, request: control.ListStacksRequest) -> control.ListStacksResponse:
        return control.ListStacksResponse(stacks=self._rows(Stack), version=self._version)

    def _list_stack_revisions(
        self, request: control.ListStackRevisionsRequest
    ) -> control.ListStackRevisionsResponse:
        stack = find(self._tables, Stack, request.stack)
        rows = revisions_of(self._tables, stack)
        if rows and (failure := find_failure(self._tables, stack)):
            # This is not stored until the next revision.
            rows[0] = replace(rows[0], failure=failure, abandoned_at_ns=rows[0].updated_at_ns)
        return control.ListStackRevisionsResponse(
            revisions=stack_revisions.list_stack_history(self._tables, stack, rows),
            version=self._version,
        )

    async def _list_git_sources(self, request: ListGitSourcesRequest) -> ListGitSourcesResponse:
        stack = self._tables.get(Stack, request.stack)
        name = request.stack if stack is None else stack.name
        rows = (row for row in self._tables.all(GitSource) if name in ("", row.id))
        sources = tuple(sorted(rows, key=lambda row: row.id))
        if not (request.as_views and sources):
            return ListGitSourcesResponse(sources=tuple(row.with_quoted_error() for row in sources))
        # Front ends make this call in every cluster, and most clusters follow nothing.
        from skep.manager.workloads.stacks.core.following.views import iterate_views

        names, elected_at_ns = [row.id for row in sources], self._leader.elected_at_ns
        views = iterate_views(self._tables, names, self._store.wall_ns, elected_at_ns)
        return ListGitSourcesResponse(views=tuple([v async for v in with_pauses(self._env, views)]))

    # -------------------------------------------------------------------------- resources

    def _get_network(self, request: control.GetRequest) -> control.NetworkView:
        [view] = networks.network_views(self._tables, [find(self._tables, Network, request.ref)])
        return view

    def _list_networks(self, request: control.ListNetworksRequest) -> control.ListNetworksResponse:
        views = networks.network_views(self._tables, self._rows(Network, request.stack))
        return control.ListNetworksResponse(networks=views, version=self._version)

    def _get_config(self, request: control.GetRequest) -> filecalls.ConfigView:
        row = find(self._tables, Config, request.ref)
        return files.config_view(self._tables, row, include_data=True)

    def _list_configs(self, request: filecalls.ListConfigsRequest) -> filecalls.ListConfigsResponse:
        rows = files.list_files(self._tables, Config, request.stack)
        views = files.config_views(self._tables, rows)
        return filecalls.ListConfigsResponse(configs=views, version=self._version)

    def _get_secret(self, request: control.GetRequest) -> filecalls.SecretView:
        return files.secret_view(self._tables, find(self._tables, Secret, request.ref))

    def _list_secrets(self, request: filecalls.ListSecretsRequest) -> filecalls.ListSecretsResponse:
        rows = files.list_files(self._tables, Secret, request.stack)
        views = files.secret_views(self._tables, rows)
        return filecalls.ListSecretsResponse(secrets=views, version=self._version)

    def _list_registries(
        self, request: filecalls.ListRegistriesRequest
    ) -> filecalls.ListRegistriesResponse:
        views = files.registry_views(self._tables)
        return filecalls.ListRegistriesResponse(registries=views, version=self._version)

    def _list_images(self, request: ListImagesRequest) -> ListImagesResponse:
        redactor = Redactor(self._tables, current_caller.get())
        images = [
            image for image in self._tables.all(Image) if redactor.get_access(image) >= Access.LOGS
        ]
        images.sort(key=lambda image: (image.name, -image.pushed_at_ns))
        return ListImagesResponse(images=tuple(images), version=self._version)

    def _get_volume(self, request: control.GetRequest) -> filecalls.VolumeView:
        [view] = volumes.volume_views(self._tables, [find(self._tables, Volume, request.ref)])
        return view

    def _plan_teardown(self, request: PlanTeardownRequest) -> PlanTeardownResponse:
        return self._meter.run_limited(lambda: plan_teardown(self._tables, request))

    async def _list_volumes(
        self, request: filecalls.ListVolumesRequest
    ) -> filecalls.ListVolumesResponse:
        rows = (
            r
            for r in self._rows(Volume)
            if request.include_bind_mounts or r.ledger.losses or not r.is_bind
        )
        version, views = self._version, volumes.iterate_volume_views(self._tables, rows)
        listed = [view async for view in with_pauses(self._env, views)]
        return filecalls.ListVolumesResponse(volumes=tuple(listed), version=version)
