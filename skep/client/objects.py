"""Operations on nodes, services, tasks and networks.

A `ref` is a name, an ID, or a unique ID prefix of at least 12 characters. Reads are linearizable:
they see every write that was acknowledged earlier. With `allow_stale`, they return the connected
manager's local state.
"""

from __future__ import annotations

import hashlib
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing
from typing import TYPE_CHECKING

from skep.client.calls import ResourceClient
from skep.client.convergence import is_paused
from skep.client.errors import Conflict, InvalidArgument
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.messages.control import (
    AbortServiceRequest,
    AcceptDuplicateRequest,
    CreateNetworkRequest,
    CreateServiceRequest,
    DiagnoseNetworkRequest,
    DiagnoseNetworkResponse,
    DismissDuplicateRequest,
    GetRequest,
    ListNetworksRequest,
    ListNetworksResponse,
    ListNodesRequest,
    ListNodesResponse,
    ListRevisionsRequest,
    ListRevisionsResponse,
    ListServicesRequest,
    ListServicesResponse,
    ListTasksRequest,
    ListTasksResponse,
    NetworkView,
    PromoteServiceRequest,
    RemoveNodeRequest,
    RemoveResponse,
    ResolveImage,
    RestartTaskRequest,
    RollbackServiceRequest,
    ServiceView,
    UpdateNetworkRequest,
    UpdateNodeRequest,
    UpdateServiceRequest,
)
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Network, Revision, Service, Task
from skep.domain.rows.shipments import NO_CHOICES, FileChoices
from skep.domain.spec.modes import scaling_error
from skep.domain.spec.service import (
    DOCKER,
    PROCESS,
    NetworkSpec,
    NetworkUse,
    Port,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)

if TYPE_CHECKING:
    from skep.client.execution import ExecResult, Execution
    from skep.client.forwarding import Connection
    from skep.client.task_files import TaskFiles
    from skep.domain.messages.execution import ExecSpec, UsageReport
    from skep.domain.rows.operations import Operation
    from skep.domain.rows.upgrades import Upgrade
    from skep.explain.services import Diagnosis, DiagnosisInput

# Two concurrent edits need two attempts. The limit bounds a race with a client that writes
# constantly.
CHANGE_ATTEMPTS = 10
# The tasks of a large cluster do not fit in one message, and encoding a message blocks the leader.
TASK_PAGE_SIZE = 1000


def scale_edit(replicas: int) -> Callable[[ServiceSpec], ServiceSpec]:
    """Return a spec edit that sets the replica count.

    The edit raises InvalidArgument for a global service, or a count outside the autoscaling range.
    """

    def edit(spec: ServiceSpec) -> ServiceSpec:
        if error := scaling_error(spec, replicas):
            raise InvalidArgument(error, {"field": "spec.replicas"})
        return replace(spec, replicas=replicas)

    return edit


def restart_edit(spec: ServiceSpec) -> ServiceSpec:
    """Return a copy of the spec that forces all tasks to be replaced."""
    return replace(spec, task=replace(spec.task, force_update=spec.task.force_update + 1))


class Nodes(ResourceClient):
    """Operations on the cluster's nodes."""

    async def get(self, ref: str, *, allow_stale: bool = False) -> Node:
        """Get a node.

        Args:
            ref: Name, ID, or unique ID prefix of the node.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The node.

        Raises:
            NotFound: The node does not exist.
        """
        return await self._get("GetNode", ref, Node, allow_stale=allow_stale)

    async def list(self, *, allow_stale: bool = False) -> tuple[Node, ...]:
        """List nodes.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The nodes, sorted by name.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        return (await self.snapshot(allow_stale=allow_stale)).nodes

    async def engines(self) -> frozenset[str]:
        """List the engines that are available in the cluster.

        Returns:
            The name of each engine that at least one node has, such as "docker".

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        return frozenset(name for node in await self.list() for name in node.description.engines)

    async def snapshot(
        self, *, allow_stale: bool = False, deadline_s: float | None = None
    ) -> ListNodesResponse:
        """List nodes together with the version at which they were read.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.
            deadline_s: Deadline for this call, including retries. Defaults to the client's
                deadline.

        Returns:
            The nodes, the leader's ID, and a version to pass to `Cluster.watch`.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        request = ListNodesRequest(allow_stale=allow_stale)
        return await self._caller.call(
            "ListNodes", request, ListNodesResponse, deadline_s=deadline_s
        )

    async def update(  # noqa: PLR0913 - each is one setting of a node
        self,
        ref: str,
        *,
        availability: Availability | None = None,
        labels_set: Mapping[str, str] | None = None,
        labels_removed: tuple[str, ...] = (),
        job_deadline_s: float | None = None,
        node_timeout_s: float | None = None,
        version: int | None = None,
    ) -> Node:
        """Update a node's availability, labels or timeout.

        Args:
            ref: Name, ID, or unique ID prefix of the node.
            availability: The new availability. By default, it is unchanged.
            labels_set: Labels to add or overwrite.
            labels_removed: Keys of labels to remove.
            job_deadline_s: How long running jobs may take to finish on a drained node. Defaults to
                one hour.
            node_timeout_s: How long this node may be silent before it is marked down, from 6 to
                600 seconds. 0 selects the cluster's setting.
            version: If set, apply the change only if the node is still at this version.

        Returns:
            The updated node.

        Raises:
            NotFound: The node does not exist.
            InvalidArgument: A label is invalid, `node_timeout_s` is out of range, or
                `job_deadline_s` is negative or the node is not drained.
            Conflict: The node has changed since `version`.
            PermissionDenied: The caller is not an admin.

        Example:
            await cluster.nodes.update("node-2", availability=Availability.DRAIN)
            await cluster.wait_drained(["node-2"], timeout_s=300)
        """
        request = UpdateNodeRequest(
            request_id=self._caller.ids.new_id(),
            ref=ref,
            version=version,
            availability=availability,
            labels_set=pairs(labels_set or {}),
            labels_removed=labels_removed,
            job_deadline_ns=None if job_deadline_s is None else int(job_deadline_s * SECOND_NS),
            node_timeout_ns=None if node_timeout_s is None else int(node_timeout_s * SECOND_NS),
        )
        return await self._caller.call("UpdateNode", request, Node)

    async def upgrade(
        self,
        release: str,
        packages: Mapping[str, bytes],
        *,
        nodes: Sequence[str] | None = None,
        timeout_s: float | None = None,
    ) -> Operation:
        """Start installing a release on one node at a time, or join the same upgrade in progress.

        The cluster does not store the packages. Call `upload_package` whenever the operation's
        `upgrade.needs_upload` is set. Tasks keep running.

        Args:
            release: The Skep version in the packages.
            packages: Contents of the Debian package for each architecture, such as "amd64".
            nodes: Names or IDs of the nodes. Defaults to all nodes.
            timeout_s: How long each node may take to receive its package, and then to report the
                release. Defaults to 15 minutes.

        Returns:
            The operation. See `Operations.wait`.

        Raises:
            NotFound: A node does not exist.
            InvalidArgument: `timeout_s` is not between 10 seconds and 24 hours.
            FailedPrecondition: A node is down or has no agent or no package, or a different
                upgrade is in progress.
            PermissionDenied: The caller is not an admin.
        """
        from skep.domain.rows.operations import Operation
        from skep.domain.rows.upgrades import UpgradeNodesRequest, UpgradePackage

        request = UpgradeNodesRequest(
            request_id=self._caller.ids.new_id(),
            release=release,
            packages=tuple(
                UpgradePackage(arch=arch, sha256=hashlib.sha256(data).hexdigest())
                for arch, data in packages.items()
            ),
            nodes=tuple(nodes or ()),
            all=nodes is None,
            timeout_ns=None if timeout_s is None else int(timeout_s * SECOND_NS),
        )
        return await self._caller.call("UpgradeNodes", request, Operation)

    async def upload_package(self, upgrade: Upgrade, packages: Mapping[str, bytes]) -> None:
        """Send the current node of an upgrade its package, which the node then installs.

        Args:
            upgrade: The current state of the operation.
            packages: The packages that the upgrade was started with.

        Raises:
            FailedPrecondition: The upgrade is not waiting for this package, another client is
                sending it, or the node has rejected it, which also fails the operation.
            Unavailable: Nothing was installed, and the upload can be repeated.
            OutcomeUnknown: The connection was lost. This is normal, because the agent usually
                restarts before it can respond.
        """
        from skep.client import execution

        target = upgrade.pending[0]
        await execution.upgrade(self._caller, target.id, upgrade.release, packages[target.arch])

    async def remove(self, ref: str, *, force: bool = False) -> RemoveResponse:
        """Remove a worker node that is down, and revoke its certificates.

        Args:
            ref: Name, ID, or unique ID prefix of the node.
            force: Remove the node even if it is not down, or if volumes or images would be lost.

        Returns:
            The ID and name of the removed node.

        Raises:
            NotFound: The node does not exist.
            FailedPrecondition: The node is a manager or may still run a task that must never run
                twice, or the removal requires `force`.
            PermissionDenied: The caller is not an admin.
        """
        request = RemoveNodeRequest(request_id=self._caller.ids.new_id(), ref=ref, force=force)
        return await self._caller.call("RemoveNode", request, RemoveResponse)

    async def accept_duplicate(self, ref: str, duplicate: str = "", *, force: bool = False) -> Node:
        """Accept a duplicate machine as the node, and lock out the original machine.

        The node's tasks then start on the duplicate, using the duplicate's data.

        Args:
            ref: Name or ID of the node, which must be down.
            duplicate: Address or ID prefix of the duplicate. Optional if there is only one.
            force: Accept the duplicate even if the node stores shared volumes.

        Returns:
            The node. It becomes ready when the duplicate's agent next connects.

        Raises:
            NotFound: The node or the duplicate does not exist.
            FailedPrecondition: The node is not down, may still run a task that must never run
                twice, or stores shared volumes; or several duplicates match.
            PermissionDenied: The caller is not an admin.
        """
        request = AcceptDuplicateRequest(
            request_id=self._caller.ids.new_id(), ref=ref, duplicate=duplicate, force=force
        )
        return await self._caller.call("AcceptDuplicate", request, Node)

    async def dismiss_duplicate(self, ref: str, duplicate: str = "") -> Node:
        """Delete the record of a duplicate. A duplicate that is still running is detected again.

        Args:
            ref: Name, ID, or unique ID prefix of the node.
            duplicate: Address or ID prefix of the duplicate. Optional if there is only one.

        Returns:
            The updated node.

        Raises:
            NotFound: The node or the duplicate does not exist.
            FailedPrecondition: Several duplicates match.
            PermissionDenied: The caller is not an admin.
        """
        request = DismissDuplicateRequest(
            request_id=self._caller.ids.new_id(), ref=ref, duplicate=duplicate
        )
        return await self._caller.call("DismissDuplicate", request, Node)


class Services(ResourceClient):
    """Operations on services."""

    async def get(
        self, ref: str, *, allow_stale: bool = False, deadline_s: float | None = None
    ) -> ServiceView:
        """Get a service and its status.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.
            deadline_s: Deadline for this call, including retries. Defaults to the client's
                deadline.

        Returns:
            The service with its phase, task counts and problems.

        Raises:
            NotFound: The service does not exist.
        """
        request = GetRequest(ref=ref, allow_stale=allow_stale)
        return await self._caller.call("GetService", request, ServiceView, deadline_s=deadline_s)

    async def list(
        self,
        *,
        stack: str | None = None,
        allow_stale: bool = False,
        deadline_s: float | None = None,
    ) -> tuple[ServiceView, ...]:
        """List services and their status.

        Args:
            stack: If set, list only the services of this stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.
            deadline_s: Deadline for this call, including retries. Defaults to the client's
                deadline.

        Returns:
            The services, sorted by name.

        Raises:
            NotFound: The stack does not exist.

        Example:
            for view in await cluster.services.list(stack="shop"):
                print(view.service.name, view.running, view.desired)
        """
        request = ListServicesRequest(stack=stack, allow_stale=allow_stale)
        return (await self._snapshot(request, deadline_s)).services

    async def snapshot(
        self, *, stack: str | None = None, allow_stale: bool = False
    ) -> ListServicesResponse:
        """List services together with the version at which they were read.

        Args:
            stack: If set, list only the services of this stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The services, and a version to pass to `Cluster.watch`.

        Raises:
            NotFound: The stack does not exist.
        """
        return await self._snapshot(ListServicesRequest(stack=stack, allow_stale=allow_stale), None)

    async def create(
        self,
        spec: ServiceSpec,
        *,
        resolve_image: ResolveImage = ResolveImage.CHANGED,
        accept_public_ports: bool = False,
    ) -> Service:
        """Create a service, without waiting for its tasks to start.

        Args:
            spec: The service's spec.
            resolve_image: When to resolve image tags to digests by querying the registry. This can
                take up to 2.5 seconds.
            accept_public_ports: Confirm that a database's port opens on a public address.

        Returns:
            The new service. If the image could not be resolved, `image_problem` has the reason.

        Raises:
            InvalidArgument: The spec is invalid or references a missing config or secret.
            AlreadyExists: The name or a published port is already in use.
            FailedPrecondition: The spec uses a missing network, or a volume or image that is
                unusable.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.

        Example:
            task = TaskSpec(run=RunSpec(image="nginx"), engine="docker")
            service = await cluster.services.create(ServiceSpec(name="web", task=task))
            await cluster.wait_converged([service.id], timeout_s=60)
        """
        request = CreateServiceRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            resolve_image=resolve_image,
            accept_public_ports=accept_public_ports,
        )
        return await self._caller.call("CreateService", request, Service)

    async def run(  # noqa: PLR0913 - each is a setting that most services have
        self,
        name: str,
        *,
        image: str = "",
        command: Sequence[str] = (),
        replicas: int = 1,
        ports: Mapping[int, int] | None = None,
        env: Mapping[str, str] | None = None,
        networks: Sequence[str] = (),
    ) -> Service:
        """Create a service from the most common settings, without waiting for its tasks to start.

        Args:
            name: Name of the service.
            image: Container image. If empty, `command` runs as a process directly on the node.
            command: The command and its arguments.
            replicas: Number of tasks.
            ports: Maps each published port to a target port, such as `{8080: 80}`.
            env: Environment variables.
            networks: Names of the networks to attach the tasks to.

        Returns:
            The new service.

        Raises:
            InvalidArgument: A setting is invalid.
            AlreadyExists: The name or a published port is already in use.
            FailedPrecondition: A network does not exist, or the image is missing from the built-in
                registry.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.

        Example:
            service = await cluster.services.run("web", image="nginx", ports={8080: 80})
            await cluster.wait_converged([service.id], timeout_s=60)
        """
        run = RunSpec(image=image, command=tuple(command), env=pairs(env or {}))
        attachments = tuple(NetworkUse(network=network) for network in networks)
        task = TaskSpec(run=run, engine=DOCKER if image else PROCESS, networks=attachments)
        published = tuple(
            Port(target=target, published=port) for port, target in (ports or {}).items()
        )
        return await self.create(
            ServiceSpec(name=name, replicas=replicas, task=task, ports=published)
        )

    async def update(  # noqa: PLR0913 - independent options
        self,
        ref: str,
        spec: ServiceSpec,
        *,
        version: int | None = None,
        resolve_image: ResolveImage = ResolveImage.CHANGED,
        accept_new_storage: bool = False,
        accept_public_ports: bool = False,
    ) -> Service:
        """Replace a service's spec, without waiting for the rollout.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            spec: The new spec. The name and the mode cannot change.
            version: If set, apply the change only if the service is still at this version.
            resolve_image: When to resolve image tags to digests by querying the registry.
            accept_new_storage: Confirm that other storage takes the place of a service's data.
            accept_public_ports: Confirm that a database's port opens on a public address.

        Returns:
            The updated service.

        Raises:
            NotFound: The service does not exist.
            InvalidArgument: The spec is invalid or changes the name.
            AlreadyExists: A published port is already in use.
            Conflict: The service has changed since `version`.
            FailedPrecondition: The service is being removed, or the spec changes the mode or uses a
                missing network or an unusable volume or image.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.
        """
        request = UpdateServiceRequest(
            request_id=self._caller.ids.new_id(),
            ref=ref,
            spec=spec,
            version=version,
            resolve_image=resolve_image,
            accept_new_storage=accept_new_storage,
            accept_public_ports=accept_public_ports,
        )
        return await self._caller.call("UpdateService", request, Service)

    async def change(
        self,
        ref: str,
        edit: Callable[[ServiceSpec], ServiceSpec | Awaitable[ServiceSpec]],
        *,
        resolve_image: ResolveImage = ResolveImage.CHANGED,
        accept_new_storage: bool = False,
        accept_public_ports: bool = False,
    ) -> Service:
        """Read, edit and write back a service's spec, retrying on conflicts.

        If the spec is unchanged, nothing is written unless `resolve_image` is `ALWAYS` or the
        service's update is paused. In the latter case, the update resumes.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            edit: Receives the current spec and returns the new spec. It can be a coroutine
                function, and is called again on each retry.
            resolve_image: When to resolve image tags to digests by querying the registry.
            accept_new_storage: Confirm that other storage takes the place of a service's data.
            accept_public_ports: Confirm that a database's port opens on a public address.

        Returns:
            The updated service.

        Raises:
            NotFound: The service does not exist.
            InvalidArgument: The new spec is invalid or changes the name.
            AlreadyExists: A published port is already in use.
            Conflict: Every attempt conflicted with a concurrent change.
            FailedPrecondition: The service is being removed, or the spec changes the mode or uses a
                missing network or an unusable volume or image.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.

        Example:
            service = await cluster.services.change("web", lambda spec: replace(spec, replicas=3))
            await cluster.wait_converged({service.id: service.revision}, timeout_s=120)
        """
        must_resolve = resolve_image is ResolveImage.ALWAYS
        for attempt in range(1, CHANGE_ATTEMPTS + 1):
            service = (await self.get(ref)).service
            edited = edit(service.spec)
            spec = edited if isinstance(edited, ServiceSpec) else await edited
            if spec == service.spec and not must_resolve and not is_paused(service):
                return service
            try:
                return await self.update(
                    service.id,
                    spec,
                    version=service.version,
                    resolve_image=resolve_image,
                    accept_new_storage=accept_new_storage,
                    accept_public_ports=accept_public_ports,
                )
            except Conflict:
                if attempt == CHANGE_ATTEMPTS:
                    raise
        raise AssertionError("unreachable")

    async def scale(self, ref: str, replicas: int) -> Service:
        """Set a service's replica count without restarting its running tasks.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            replicas: The new number of replicas.

        Returns:
            The updated service.

        Raises:
            NotFound: The service does not exist.
            InvalidArgument: The count is invalid or outside the autoscaling range, or the service
                is global.
            Conflict: Every attempt conflicted with a concurrent change.
            FailedPrecondition: The service is being removed.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.

        Example:
            await cluster.services.scale("web", 5)
        """
        return await self.change(ref, scale_edit(replicas))

    async def restart(self, ref: str) -> Service:
        """Start a rolling restart of a service, following its update policy.

        Args:
            ref: Name, ID, or unique ID prefix of the service.

        Returns:
            The updated service.

        Raises:
            NotFound: The service does not exist.
            Conflict: Every attempt conflicted with a concurrent change.
            FailedPrecondition: The service is being removed.
        """
        return await self.change(ref, restart_edit)

    async def rollback(
        self,
        ref: str,
        *,
        revision: int | None = None,
        version: int | None = None,
        choices: FileChoices = NO_CHOICES,
        accept_new_storage: bool = False,
    ) -> Service:
        """Start rolling a service back to an earlier revision.

        The rollback is monitored like an update.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            revision: Revision number. Defaults to the revision before the last update.
            version: If set, apply the change only if the service is still at this version.
            choices: Which version wins where project files have also changed on the node.
            accept_new_storage: Confirm that other storage takes the place of a service's data.

        Returns:
            The updated service, which has a new revision number.

        Raises:
            NotFound: The service does not exist, or the revision is not retained.
            FailedPrecondition: There is no earlier revision, its spec is identical to the current
                spec or references objects that no longer exist, or the service is being removed.
            AlreadyExists: A published port of that revision is now in use.
            Conflict: The service has changed since `version`.

        Example:
            service = await cluster.services.rollback("web")
            await cluster.wait_converged({service.id: service.revision}, timeout_s=120)
        """
        request = RollbackServiceRequest(
            request_id=self._caller.ids.new_id(),
            ref=ref,
            revision=revision,
            version=version,
            choices=choices,
            accept_new_storage=accept_new_storage,
        )
        return await self._caller.call("RollbackService", request, Service)

    async def promote(self, ref: str, *, revision: int | None = None) -> Service:
        """Promote a canary or blue-green release, so that the new revision gets all traffic.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            revision: If set, promote the release only if it is of this revision.

        Returns:
            The service. Its remaining old tasks are replaced in the background.

        Raises:
            NotFound: The service does not exist.
            FailedPrecondition: No such release is in progress, or its tasks are not ready.

        Example:
            (view,) = await cluster.wait_converged(["web"], timeout_s=120)
            if view.is_awaiting_promotion:
                await cluster.services.promote("web", revision=view.service.revision)
        """
        request_id = self._caller.ids.new_id()
        request = PromoteServiceRequest(request_id=request_id, ref=ref, revision=revision)
        return await self._caller.call("PromoteService", request, Service)

    async def abort(self, ref: str, *, revision: int | None = None) -> Service:
        """Abort a canary or blue-green release, and return all traffic to the stable revision.

        If the release is part of a stack's deploy, that deploy fails and is rolled back too.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            revision: If set, abort the release only if it is of this revision.

        Returns:
            The service, which has the stable spec under a new revision number.

        Raises:
            NotFound: The service does not exist.
            FailedPrecondition: No such release is in progress, or its old tasks are already being
                replaced.
        """
        request_id = self._caller.ids.new_id()
        request = AbortServiceRequest(request_id=request_id, ref=ref, revision=revision)
        return await self._caller.call("AbortService", request, Service)

    async def history(self, ref: str, *, allow_stale: bool = False) -> tuple[Revision, ...]:
        """List a service's revisions.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The retained revisions, newest first.

        Raises:
            NotFound: The service does not exist.
        """
        request = ListRevisionsRequest(service=ref, allow_stale=allow_stale)
        return (await self._caller.call("ListRevisions", request, ListRevisionsResponse)).revisions

    async def why(self, ref: str, *, cli_flags: str = "") -> Diagnosis:
        """Diagnose why a service has not converged, like `skep why`.

        Args:
            ref: Name or ID of the service, or of one of its tasks.
            cli_flags: Text to append to each suggested `skep` command, such as " --context test".

        Returns:
            A summary, and findings with suggested fixes.

        Raises:
            NotFound: No service or task matches `ref`.

        Example:
            diagnosis = await cluster.services.why("web")
            for finding in diagnosis.findings:
                print(finding.subject, finding.message, finding.advice)
        """
        from skep.explain.jobs import diagnose

        return diagnose(await self.diagnosis_input(ref, cli_flags=cli_flags))

    async def diagnosis_input(self, ref: str, *, cli_flags: str = "") -> DiagnosisInput:
        """Fetch the objects that `why` uses to diagnose a service.

        Args:
            ref: Name or ID of the service, or of one of its tasks.
            cli_flags: Text to append to each suggested `skep` command, such as " --context test".

        Returns:
            The service with its tasks and revisions, and the cluster's nodes.

        Raises:
            NotFound: No service or task matches `ref`.
        """
        # Imported lazily: it depends on this module, and few calls need it.
        from skep.client import explanations

        return await explanations.fetch_diagnosis_input(self._caller, ref, cli_flags)

    async def remove(self, ref: str) -> RemoveResponse:
        """Start removing a service. It is deleted once its tasks have stopped.

        Use `Cluster.wait_removed` to wait for the removal.

        Args:
            ref: Name, ID, or unique ID prefix of the service.

        Returns:
            The ID and name of the service.

        Raises:
            NotFound: The service does not exist.
        """
        return await self._remove("RemoveService", ref)

    async def _snapshot(
        self, request: ListServicesRequest, deadline_s: float | None
    ) -> ListServicesResponse:
        return await self._caller.call(
            "ListServices", request, ListServicesResponse, deadline_s=deadline_s
        )


class Tasks(ResourceClient):
    """Operations on tasks. A task is one attempt to run a slot of a service."""

    async def get(self, ref: str, *, allow_stale: bool = False) -> Task:
        """Get a task.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The task.

        Raises:
            NotFound: The task does not exist.
        """
        return await self._get("GetTask", ref, Task, allow_stale=allow_stale)

    async def list(  # noqa: PLR0913 - the filters are keyword-only
        self,
        *,
        service: str | None = None,
        node: str | None = None,
        stack: str | None = None,
        all: bool = False,
        include_extra: bool = False,
        allow_stale: bool = False,
    ) -> tuple[Task, ...]:
        """List tasks.

        Args:
            service: If set, list only the tasks of this service.
            node: If set, list only the tasks on this node.
            stack: If set, list only the tasks of this stack.
            all: Include tasks that have terminated.
            include_extra: Include the trial and provisional tasks of operations, which do not
                count as tasks of their slots.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The tasks, sorted by service name and slot, and then from newest to oldest.

        Raises:
            NotFound: The service, node or stack does not exist.
        """
        request = ListTasksRequest(
            service=service,
            node=node,
            stack=stack,
            all=all,
            include_extra=include_extra,
            allow_stale=allow_stale,
            page_size=TASK_PAGE_SIZE,
        )
        return (await self._caller.call("ListTasks", request, ListTasksResponse)).tasks

    async def remove(self, ref: str) -> RemoveResponse:
        """Stop a task. Its service then replaces it.

        Args:
            ref: Name, ID, or unique ID prefix of the task.

        Returns:
            The ID and name of the task.

        Raises:
            NotFound: The task does not exist.
            FailedPrecondition: It is an extra task, which belongs to an operation.
        """
        return await self._remove("RemoveTask", ref)

    async def restart(self, ref: str) -> Task:
        """Replace a task. A running task keeps serving until its replacement is ready to start.

        Args:
            ref: Name, ID, or unique ID prefix of the task.

        Returns:
            The replacement, or the task itself if it was stopped immediately.

        Raises:
            NotFound: The task does not exist.
            FailedPrecondition: It is an extra task, an operation holds its slot, or its disruption
                budget does not allow the stop.
        """
        request = RestartTaskRequest(request_id=self._caller.ids.new_id(), ref=ref)
        return await self._caller.call("RestartTask", request, Task)

    async def signal(self, ref: str, signal: str) -> None:
        """Send a signal to the main process of a running task.

        If the task exits as a result, its restart policy applies.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            signal: A name such as "HUP" or "SIGHUP", or a number.

        Raises:
            NotFound: The task does not exist.
            InvalidArgument: The signal is unknown.
            FailedPrecondition: The task is not running.
            Unavailable: The task's node could not be reached. The signal was not sent.
            OutcomeUnknown: The connection was lost, and the signal may have been sent.
        """
        from skep.client import execution

        await execution.send_signal(self._caller, ref, signal)

    async def start_exec(self, ref: str, spec: ExecSpec) -> Execution:
        """Start an interactive command in a running task.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            spec: The command and its options.

        Returns:
            A handle for sending input and receiving output. The caller must close it.

        Raises:
            NotFound: The task does not exist.
            InvalidArgument: The command is empty or invalid.
            FailedPrecondition: The task is not running, or the command could not be started.
            Unavailable: The task's node could not be reached. The command was not started.
        """
        from skep.client import execution

        return await execution.execute(self._caller, ref, spec)

    async def exec(self, ref: str, spec: ExecSpec) -> ExecResult:
        """Run a command in a running task, without stdin, and wait for it to exit.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            spec: The command and its options.

        Returns:
            The exit code, stdout and stderr. A nonzero exit code does not raise an error.

        Raises:
            NotFound: The task does not exist.
            InvalidArgument: The command is empty or invalid.
            FailedPrecondition: The task is not running, or the command could not be started.
            Unavailable: The task's node could not be reached. The command was not started.
            OutcomeUnknown: The connection was lost while the command was running.

        Example:
            result = await cluster.tasks.exec("web.1", ExecSpec(argv=("nginx", "-t")))
            print(result.exit_code, result.stderr.decode())
        """
        from skep.client import execution

        return await execution.run(self._caller, ref, spec)

    async def processes(self, ref: str) -> Sequence[Mapping[str, str]]:
        """List the processes of a running task.

        Args:
            ref: Name, ID, or unique ID prefix of the task.

        Returns:
            For each process, the columns of `ps -f` by title, such as "PID". The IDs are those on
            the task's node.

        Raises:
            NotFound: The task does not exist.
            FailedPrecondition: The task is not running.
            PermissionDenied: The caller may not run commands in the task.
        """
        from skep.client import execution

        return await execution.list_processes(self._caller, ref)

    async def sample_usage(self, ref: str) -> tuple[UsageReport, UsageReport]:
        """Measure the resource usage of a running task.

        Args:
            ref: Name, ID, or unique ID prefix of the task.

        Returns:
            Two samples, a second apart, from which rates can be computed.

        Raises:
            NotFound: The task does not exist.
            FailedPrecondition: The task is not running.
        """
        from skep.client import execution

        return await execution.sample_usage(self._caller, ref)

    async def connect(self, ref: str, port: int) -> Connection:
        """Open a TCP connection to a port of a running task, from inside the task's network.

        The port need not be published, and may be bound to the task's loopback address.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            port: The task's TCP port.

        Returns:
            The connection. The caller must close it.

        Raises:
            NotFound: The task does not exist.
            FailedPrecondition: The task is not running or refuses the connection, or a deployer
                requested a port that belongs to the node.
        """
        from skep.client import forwarding

        return await forwarding.connect(self._caller, ref, port)

    async def copy_from(
        self,
        ref: str,
        source: str,
        destination: str,
        *,
        follow_link: bool = False,
        keep_owners: bool = False,
    ) -> tuple[str, ...]:
        """Copy a file or directory from a running task, with the path semantics of `docker cp`.

        Nothing is written outside the destination, whatever the task sends.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            source: Path in the task. If it ends with "/.", the directory's contents are copied.
            destination: Path on this machine. If it is a directory, the source is copied into it.
            follow_link: If the source is a symbolic link, copy its target.
            keep_owners: Preserve user and group IDs, which usually requires root.

        Returns:
            The devices and FIFOs that were skipped.

        Raises:
            NotFound: The task, the source, or the destination's directory does not exist.
            PermissionDenied: The image has no `tar`, and the caller is not an admin.
            FailedPrecondition: The task is not running, the source cannot be read or is a link, or
                a directory would replace a file.
            OSError: The destination cannot be written.
        """
        from skep.client.adapters import copying

        files = await self._open_files(ref)
        return tuple(
            await copying.copy_from(
                files, source, destination, follow_link=follow_link, keep_owners=keep_owners
            )
        )

    async def copy_to(
        self,
        ref: str,
        source: str,
        destination: str,
        *,
        follow_link: bool = False,
        keep_owners: bool = False,
    ) -> None:
        """Copy a file or directory to a running task, with the path semantics of `docker cp`.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            source: Path on this machine. If it ends with "/.", the directory's contents are copied.
            destination: Path in the task. If it is a directory, the source is copied into it.
            follow_link: If the source is a symbolic link, copy its target.
            keep_owners: Preserve user and group IDs. By default, the files belong to a container's
                root user, or to the user of a process task.

        Raises:
            NotFound: The task or the destination's directory does not exist.
            PermissionDenied: The image has no `tar`, and the caller is not an admin.
            FailedPrecondition: The task is not running, or the destination cannot be written.
            OSError: The source cannot be read.
        """
        from skep.client.adapters import copying

        files = await self._open_files(ref)
        await copying.copy_to(
            files, source, destination, follow_link=follow_link, keep_owners=keep_owners
        )

    async def read_archive(
        self, ref: str, path: str, *, follow_link: bool = False
    ) -> AsyncGenerator[bytes, None]:
        """Read a file or directory of a running task as a tar archive.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            path: Path in the task.
            follow_link: If the path is a symbolic link, read its target.

        Yields:
            The chunks of the archive. The task controls its contents, so extract it with care.

        Raises:
            NotFound: The task or the path does not exist.
            PermissionDenied: The image has no `tar`, and the caller is not an admin.
            FailedPrecondition: The task is not running, or a file cannot be read.
        """
        files = await self._open_files(ref)
        if follow_link:
            path, _ = await files.resolve(path)
        async with aclosing(files.read(path)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def write_archive(
        self, ref: str, directory: str, chunks: AsyncIterable[bytes] | Iterable[bytes]
    ) -> None:
        """Extract a tar archive into a directory of a running task, preserving its owners.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            directory: An existing directory in the task.
            chunks: The chunks of the archive.

        Raises:
            NotFound: The task or the directory does not exist.
            PermissionDenied: The image has no `tar`, and the caller is not an admin.
            FailedPrecondition: The task is not running, the archive is invalid, or a file cannot
                be written.
        """
        await (await self._open_files(ref)).write(directory, chunks, keep_owners=True)

    async def _open_files(self, ref: str) -> TaskFiles:
        # Few commands need `tarfile`, which is slow to import.
        from skep.client.task_files import TaskFiles

        return await TaskFiles.open(self._caller, ref)


class Networks(ResourceClient):
    """Operations on networks, which connect and isolate tasks."""

    async def get(self, ref: str, *, allow_stale: bool = False) -> NetworkView:
        """Get a network.

        Args:
            ref: Name, ID, or unique ID prefix of the network.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The network with its services and tasks.

        Raises:
            NotFound: The network does not exist.
        """
        return await self._get("GetNetwork", ref, NetworkView, allow_stale=allow_stale)

    async def list(
        self, *, stack: str | None = None, allow_stale: bool = False
    ) -> tuple[NetworkView, ...]:
        """List networks.

        Args:
            stack: If set, list only the networks of this stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The networks, sorted by name.

        Raises:
            NotFound: The stack does not exist.
        """
        request = ListNetworksRequest(stack=stack, allow_stale=allow_stale)
        return (await self._caller.call("ListNetworks", request, ListNetworksResponse)).networks

    async def create(self, spec: NetworkSpec) -> Network:
        """Create a network.

        Args:
            spec: The network's spec.

        Returns:
            The new network.

        Raises:
            InvalidArgument: The spec is invalid.
            AlreadyExists: The name is already in use.
            FailedPrecondition: The subnet contains a node's address, or the network is encrypted
                and no node supports encryption.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.
        """
        request = CreateNetworkRequest(request_id=self._caller.ids.new_id(), spec=spec)
        return await self._caller.call("CreateNetwork", request, Network)

    async def update(self, ref: str, *, subnets_added: Sequence[str]) -> Network:
        """Add subnets to a network.

        Args:
            ref: Name, ID, or unique ID prefix of the network.
            subnets_added: The subnets, in CIDR notation.

        Returns:
            The updated network.

        Raises:
            NotFound: The network does not exist.
            InvalidArgument: A subnet is invalid.
            FailedPrecondition: A subnet overlaps with addresses in use, the network has too many
                subnets, is the ingress network or is being removed.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.
        """
        request = UpdateNetworkRequest(
            request_id=self._caller.ids.new_id(), ref=ref, subnets_added=tuple(subnets_added)
        )
        return await self._caller.call("UpdateNetwork", request, Network)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a network.

        Args:
            ref: Name, ID, or unique ID prefix of the network.

        Returns:
            The ID and name of the network.

        Raises:
            NotFound: The network does not exist.
            FailedPrecondition: A service uses the network, or it is the ingress network.
        """
        return await self._remove("RemoveNetwork", ref)

    async def diagnose(self, name: str = "", from_task: str = "") -> DiagnoseNetworkResponse:
        """Report the network state of each node, or resolve a name as a task would.

        Args:
            name: The name to resolve. Requires `from_task`.
            from_task: Name or ID of the task to resolve the name for. Requires `name`.

        Returns:
            The report from each node's netproxy or, with both arguments, how the name resolves.

        Raises:
            NotFound: The task does not exist.
            InvalidArgument: Only one of the two arguments is set.
            FailedPrecondition: The task is not assigned to a node, or has terminated.
        """
        request = DiagnoseNetworkRequest(name=name, from_task=from_task)
        # The manager waits several seconds for nodes and managers that do not respond.
        return await self._caller.call_slow(
            "DiagnoseNetwork", request, DiagnoseNetworkResponse, deadline_s=self._caller.deadline_s
        )
