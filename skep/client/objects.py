"""Nodes, services, tasks and networks.

`ref` is an id, a unique prefix of one, or a name. Reads see every write that was acknowledged
before them; with `is_stale` they return what the called manager has.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from skep.client import execution
from skep.client.calls import Part
from skep.client.convergence import is_paused
from skep.client.errors import Conflict, InvalidArgument
from skep.client.execution import ExecResult, Execution
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.messages.control import (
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
from skep.domain.messages.execution import ExecSpec
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Network, Revision, Service, Task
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
    from skep.explain.services import Scene, Story

# Two concurrent edits of a service need two attempts. The limit ends a race with a busy program.
CHANGE_ATTEMPTS = 10
# A big cluster's tasks don't fit into one message. A leader that encodes one does nothing else.
TASKS_AT_ONCE = 1000


def scaling(replicas: int) -> Callable[[ServiceSpec], ServiceSpec]:
    """An edit that sets the number of replicas. It raises InvalidArgument for a global service."""

    def edit(spec: ServiceSpec) -> ServiceSpec:
        if error := scaling_error(spec):
            raise InvalidArgument(error, {"field": "spec.replicas"})
        return replace(spec, replicas=replicas)

    return edit


def restarting(spec: ServiceSpec) -> ServiceSpec:
    """An edit that changes nothing but makes all tasks be replaced."""
    return replace(spec, task=replace(spec.task, force_update=spec.task.force_update + 1))


class Nodes(Part):
    """The machines of the cluster."""

    async def get(self, ref: str, *, is_stale: bool = False) -> Node:
        """One node. Raises NotFound."""
        return await self._get("GetNode", ref, Node, is_stale=is_stale)

    async def list(self, *, is_stale: bool = False) -> tuple[Node, ...]:
        """All nodes, by name."""
        return (await self.snapshot(is_stale=is_stale)).nodes

    async def engines(self) -> frozenset[str]:
        """The engines that the nodes have, such as "docker"."""
        return frozenset(name for node in await self.list() for name in node.description.engines)

    async def snapshot(
        self, *, is_stale: bool = False, deadline_s: float | None = None
    ) -> ListNodesResponse:
        """All nodes with the leader's id and the version they were read at."""
        request = ListNodesRequest(is_stale=is_stale)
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
        version: int | None = None,
    ) -> Node:
        """Change labels or availability; None leaves them as they are. Running jobs may take
        `job_deadline_s` to end on a drained node, by default an hour. With the `version` that was
        read, raises Conflict if the node was changed since. Raises NotFound, Refused."""
        request = UpdateNodeRequest(
            request_id=self._caller.ids.new_id(),
            ref=ref,
            version=version,
            availability=availability,
            labels_set=pairs(labels_set or {}),
            labels_removed=labels_removed,
            job_deadline_ns=None if job_deadline_s is None else int(job_deadline_s * SECOND_NS),
        )
        return await self._caller.call("UpdateNode", request, Node)

    async def upgrade(self, ref: str, release: str, package: bytes) -> None:
        """Install a Debian package of Skep on a node and restart its processes; tasks keep running.
        It is done when the node's description and its manager report `release`. Raises NotFound,
        Refused, and usually OutcomeUnknown, since the agent restarts before it can answer."""
        await execution.upgrade(self._caller, ref, release, package)

    async def remove(self, ref: str, *, is_forced: bool = False) -> RemoveResponse:
        """Remove a node that is down, and refuse it from now on; `is_forced` removes any node.
        Raises NotFound, Refused."""
        request = RemoveNodeRequest(
            request_id=self._caller.ids.new_id(), ref=ref, is_forced=is_forced
        )
        return await self._caller.call("RemoveNode", request, RemoveResponse)

    async def accept_duplicate(self, ref: str, duplicate: str = "", *, force: bool = False) -> Node:
        """Make a duplicate the node, and lock out the machine that has been the node.

        The node's tasks then start on the duplicate, with the data that it has.

        Args:
            ref: Name or ID of the node, which must be down.
            duplicate: Address or ID prefix of the duplicate. Optional if there is only one.
            force: Accept it even if the node stores shared volumes.

        Returns:
            The node. It becomes ready when the duplicate's agent next connects.

        Raises:
            NotFound: The node or the duplicate does not exist.
            Refused: The node is not down, a task that must never run twice may still run there,
                the node stores shared volumes, or several duplicates match.
        """
        request = AcceptDuplicateRequest(
            request_id=self._caller.ids.new_id(), ref=ref, duplicate=duplicate, force=force
        )
        return await self._caller.call("AcceptDuplicate", request, Node)

    async def dismiss_duplicate(self, ref: str, duplicate: str = "") -> Node:
        """Delete the record of a duplicate. One that is still running is detected again.

        Args:
            ref: Name or ID of the node.
            duplicate: Address or ID prefix of the duplicate. Optional if there is only one.

        Raises:
            NotFound: The node or the duplicate does not exist.
            Refused: Several duplicates match.
        """
        request = DismissDuplicateRequest(
            request_id=self._caller.ids.new_id(), ref=ref, duplicate=duplicate
        )
        return await self._caller.call("DismissDuplicate", request, Node)


class Services(Part):
    """Services: specs that the cluster keeps running."""

    async def get(
        self, ref: str, *, is_stale: bool = False, deadline_s: float | None = None
    ) -> ServiceView:
        """One service with its progress. Raises NotFound."""
        request = GetRequest(ref=ref, is_stale=is_stale)
        return await self._caller.call("GetService", request, ServiceView, deadline_s=deadline_s)

    async def list(
        self, *, stack: str | None = None, is_stale: bool = False, deadline_s: float | None = None
    ) -> tuple[ServiceView, ...]:
        """Services by name, all or those of one stack."""
        request = ListServicesRequest(stack=stack, is_stale=is_stale)
        return (await self._snapshot(request, deadline_s)).services

    async def snapshot(
        self, *, stack: str | None = None, is_stale: bool = False
    ) -> ListServicesResponse:
        """Services with the version that they were read at, from which a watch can start."""
        return await self._snapshot(ListServicesRequest(stack=stack, is_stale=is_stale), None)

    async def create(
        self, spec: ServiceSpec, *, resolve_image: ResolveImage = ResolveImage.CHANGED
    ) -> Service:
        """Create a service. Its `image_problem` says why its image's digest couldn't be resolved,
        which takes up to 2.5 s. Raises InvalidArgument, AlreadyExists (name or published port)."""
        request = CreateServiceRequest(
            request_id=self._caller.ids.new_id(), spec=spec, resolve_image=resolve_image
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
        """Create a service from its most common settings: containers of an `image`, or else the
        nodes' own program `command`. `ports` maps published ports to the tasks' own: {8080: 80}.
        Returns at once; `Cluster.wait_converged` waits until it runs. Raises as `create`."""
        run = RunSpec(image=image, command=tuple(command), env=pairs(env or {}))
        uses = tuple(NetworkUse(network=each) for each in networks)
        task = TaskSpec(run=run, engine=DOCKER if image else PROCESS, networks=uses)
        published = tuple(
            Port(target=target, published=port) for port, target in (ports or {}).items()
        )
        return await self.create(
            ServiceSpec(name=name, replicas=replicas, task=task, ports=published)
        )

    async def update(
        self,
        ref: str,
        spec: ServiceSpec,
        *,
        version: int | None = None,
        resolve_image: ResolveImage = ResolveImage.CHANGED,
    ) -> Service:
        """Replace the spec; the name can't change. With the `version` that was read, raises
        Conflict if the service was changed since. Raises NotFound, InvalidArgument."""
        request = UpdateServiceRequest(
            request_id=self._caller.ids.new_id(),
            ref=ref,
            spec=spec,
            version=version,
            resolve_image=resolve_image,
        )
        return await self._caller.call("UpdateService", request, Service)

    async def change(
        self,
        ref: str,
        edit: Callable[[ServiceSpec], ServiceSpec | Awaitable[ServiceSpec]],
        *,
        resolve_image: ResolveImage = ResolveImage.CHANGED,
    ) -> Service:
        """Read, `edit` and write back; again from the start when another client was faster. `edit`
        may be a coroutine function. An edit that changes nothing writes nothing, unless the image
        is `ALWAYS` to be resolved, or the service's update is paused and thereby continues. Raises
        NotFound, InvalidArgument, and Conflict if others were faster every time."""
        is_asked = resolve_image is ResolveImage.ALWAYS
        for attempt in range(1, CHANGE_ATTEMPTS + 1):
            service = (await self.get(ref)).service
            edited = edit(service.spec)
            spec = edited if isinstance(edited, ServiceSpec) else await edited
            if spec == service.spec and not is_asked and not is_paused(service):
                return service
            try:
                return await self.update(
                    service.id, spec, version=service.version, resolve_image=resolve_image
                )
            except Conflict:
                if attempt == CHANGE_ATTEMPTS:
                    raise
        raise AssertionError("the loop returns or raises")

    async def scale(self, ref: str, replicas: int) -> Service:
        """Set the number of replicas; running tasks stay. Raises as `change`, and InvalidArgument
        for a global service."""
        return await self.change(ref, scaling(replicas))

    async def restart(self, ref: str) -> Service:
        """Replace all its tasks, as an update does. Raises as `change`."""
        return await self.change(ref, restarting)

    async def rollback(
        self, ref: str, *, revision: int | None = None, version: int | None = None
    ) -> Service:
        """Return to the spec of an earlier revision, by default the one before the last update. It
        is monitored like an update. Raises NotFound, Refused when there is no earlier revision, and
        Conflict if the service was changed since `version`."""
        request = RollbackServiceRequest(
            request_id=self._caller.ids.new_id(), ref=ref, revision=revision, version=version
        )
        return await self._caller.call("RollbackService", request, Service)

    async def history(self, ref: str, *, is_stale: bool = False) -> tuple[Revision, ...]:
        """The service's revisions that are kept, newest first. Raises NotFound."""
        request = ListRevisionsRequest(service=ref, is_stale=is_stale)
        return (await self._caller.call("ListRevisions", request, ListRevisionsResponse)).revisions

    async def why(self, ref: str, *, at: str = "") -> Story:
        """Explain why a service, or that of a task, isn't as specified, and what to do. `at` is
        what the advice's commands need to reach this cluster. Raises NotFound."""
        from skep.explain.jobs import explain_any

        return explain_any(await self.scene(ref, at=at))

    async def scene(self, ref: str, *, at: str = "") -> Scene:
        """All the objects from which `why` explains a service. Raises NotFound."""
        # It is built on this module, and few calls need it.
        from skep.client import explanations

        return await explanations.scene(self._caller, ref, at)

    async def remove(self, ref: str) -> RemoveResponse:
        """Stop the service's tasks and remove it. Raises NotFound."""
        return await self._remove("RemoveService", ref)

    async def _snapshot(
        self, request: ListServicesRequest, deadline_s: float | None
    ) -> ListServicesResponse:
        return await self._caller.call(
            "ListServices", request, ListServicesResponse, deadline_s=deadline_s
        )


class Tasks(Part):
    """Tasks: attempts to run one slot of a service."""

    async def get(self, ref: str, *, is_stale: bool = False) -> Task:
        """One task. Raises NotFound."""
        return await self._get("GetTask", ref, Task, is_stale=is_stale)

    async def list(
        self,
        *,
        service: str | None = None,
        node: str | None = None,
        stack: str | None = None,
        is_all: bool = False,
        is_stale: bool = False,
    ) -> tuple[Task, ...]:
        """Tasks by service name and slot, newest first; `is_all` includes those that have ended.
        Raises NotFound for an unknown service, node or stack."""
        request = ListTasksRequest(
            service=service,
            node=node,
            stack=stack,
            is_all=is_all,
            is_stale=is_stale,
            page_size=TASKS_AT_ONCE,
        )
        # By id: a manager of an earlier release answers the second page with all tasks.
        tasks: dict[str, Task] = {}
        while True:
            page = await self._caller.call("ListTasks", request, ListTasksResponse)
            tasks.update((task.id, task) for task in page.tasks)
            if not page.next_page_token:
                return tuple(tasks.values())
            request = replace(request, page_token=page.next_page_token)

    async def remove(self, ref: str) -> RemoveResponse:
        """Stop one task; its service replaces it. Raises NotFound."""
        return await self._remove("RemoveTask", ref)

    async def restart(self, ref: str) -> Task:
        """Replace one task. If it serves, it continues until its successor is ready to start.
        Returns the successor, or the task itself if it was stopped at once. Raises NotFound."""
        request = RestartTaskRequest(request_id=self._caller.ids.new_id(), ref=ref)
        return await self._caller.call("RestartTask", request, Task)

    async def start_exec(self, ref: str, spec: ExecSpec) -> Execution:
        """Start a program inside a running task on any node, for exchanging input and output. Close
        it at the end. Raises NotFound, Refused (the task doesn't run, the program can't be started)
        and Unavailable when nothing was done."""
        return await execution.execute(self._caller, ref, spec)

    async def exec(self, ref: str, spec: ExecSpec) -> ExecResult:
        """Run a program without input inside a running task, and wait for its end. Raises as
        `start_exec`, and OutcomeUnknown when the connection is lost."""
        return await execution.run(self._caller, ref, spec)


class Networks(Part):
    """Networks, which connect tasks and isolate them."""

    async def get(self, ref: str, *, is_stale: bool = False) -> NetworkView:
        """One network, with its services and tasks. Raises NotFound."""
        return await self._get("GetNetwork", ref, NetworkView, is_stale=is_stale)

    async def list(
        self, *, stack: str | None = None, is_stale: bool = False
    ) -> tuple[NetworkView, ...]:
        """All networks, or those of one stack, by name. Raises NotFound for an unknown stack."""
        request = ListNetworksRequest(stack=stack, is_stale=is_stale)
        return (await self._caller.call("ListNetworks", request, ListNetworksResponse)).networks

    async def create(self, spec: NetworkSpec) -> Network:
        """Create a network. Raises AlreadyExists, InvalidArgument."""
        request = CreateNetworkRequest(request_id=self._caller.ids.new_id(), spec=spec)
        return await self._caller.call("CreateNetwork", request, Network)

    async def update(self, ref: str, *, subnets_added: Sequence[str]) -> Network:
        """Give a network further subnets. Raises NotFound, InvalidArgument, Refused."""
        request = UpdateNetworkRequest(
            request_id=self._caller.ids.new_id(), ref=ref, subnets_added=tuple(subnets_added)
        )
        return await self._caller.call("UpdateNetwork", request, Network)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a network that no service uses. Raises NotFound, Refused."""
        return await self._remove("RemoveNetwork", ref)

    async def diagnose(self, name: str = "", from_task: str = "") -> DiagnoseNetworkResponse:
        """The state of the network at every node's netproxy; or, with both arguments, what `name`
        resolves to for the task `from_task`. Raises NotFound for an unknown task."""
        request = DiagnoseNetworkRequest(name=name, from_task=from_task)
        return await self._caller.call("DiagnoseNetwork", request, DiagnoseNetworkResponse)
