"""Requests and responses of the control API.

Every mutation carries a client-generated `request_id`. A retry with the same ID returns the same
response and is not applied twice. An update carries the `version` that the client read, and a
mismatch is a conflict. `ref` fields accept an ID, a unique ID prefix or a name. Reads are
linearizable unless `allow_stale` is set, in which case the called manager responds from its local
state.
"""

from __future__ import annotations

import enum
from collections.abc import Collection

from skep.domain.base import NodeId, Pairs, ServiceId, Struct
from skep.domain.messages.endpoints import Diagnosis
from skep.domain.messages.files import SecretView
from skep.domain.messages.oneoffs import StartOneOffRequest
from skep.domain.rows.handovers import PlannedHandover
from skep.domain.rows.image_checks import ImageStatus
from skep.domain.rows.images import CachedImageStatus
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import (
    Cluster,
    Config,
    Network,
    ProcessPolicy,
    Revision,
    Service,
    Task,
)
from skep.domain.rows.problems import Phase, Problem
from skep.domain.rows.shipments import FileChoices
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.order import Dependency
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import NetworkSpec, ServiceSpec, StackSpec
from skep.domain.spec.storage import MountKind

# These limits are enforced by the API, and errors state the limit.
STACK_FILE_LIMIT_BYTES = 1024 * 1024
SPEC_LIMIT_BYTES = 256 * 1024
LABEL_LIMIT = 64


class GetRequest(Struct, frozen=True, kw_only=True):
    """Requests one object by ID, unique ID prefix or name."""

    ref: str
    allow_stale: bool = False


class GetClusterRequest(Struct, frozen=True, kw_only=True):
    """Requests the cluster object and the current leader."""

    allow_stale: bool = False


class UpdateClusterRequest(Struct, frozen=True, kw_only=True):
    """Changes the cluster's settings. Absent fields are left unchanged."""

    request_id: str
    processes: ProcessPolicy | None = None
    node_timeout_ns: int | None = None
    ingress_subnet: str | None = None
    """A new subnet for the ingress network, or "auto" for one that no node uses."""
    mesh_mtu: int | None = None
    checks_images: bool | None = None
    log_max_age_ns: int | None = None
    log_max_size_bytes: int | None = None
    name: str | None = None
    public_listeners: bool | None = None
    allow_published: str | None = None
    """Who may connect to published ports, besides nodes and tasks: "all", "none", or a list of
    networks, and of ports that stay open to everyone, such as "203.0.113.0/24,2001:db8::1,25".
    """


class GetClusterResponse(Struct, frozen=True, kw_only=True):
    """The cluster object and the current leader."""

    cluster: Cluster
    leader_id: NodeId | None = None
    term: int = 0
    version: int = 0
    """The last commit that the response reflects."""
    release: str = ""
    managers: tuple[str, ...] = ()
    """Control addresses of all managers, starting with the leader's."""
    is_paused: bool = False
    """Whether schedules and notifications are paused because the cluster was restored."""


class ListNodesRequest(Struct, frozen=True, kw_only=True):
    """Requests all nodes."""

    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListNodesResponse(Struct, frozen=True, kw_only=True):
    """Nodes, sorted by name. `leader_id` is the node of the current leader."""

    nodes: tuple[Node, ...] = ()
    leader_id: NodeId | None = None
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class UpdateNodeRequest(Struct, frozen=True, kw_only=True):
    """Changes a node's operator-controlled settings. Absent fields are left unchanged."""

    request_id: str
    ref: str
    version: int | None = None
    availability: Availability | None = None
    labels_set: Pairs = ()
    labels_removed: tuple[str, ...] = ()
    job_deadline_ns: int | None = None
    """How long running job tasks may take to finish on a drained node. 0 stops them immediately.
    Defaults to one hour from the start of the drain.
    """
    node_timeout_ns: int | None = None
    """How long this node may be silent before it is marked down. 0 removes the override."""


class AcceptDuplicateRequest(Struct, frozen=True, kw_only=True):
    """Replaces the machine of node `ref` with a duplicate, and locks out the original machine.

    The node must be down.
    """

    request_id: str
    ref: str
    duplicate: str = ""
    """Address or ID prefix of the duplicate. May be empty if there is only one."""
    force: bool = False
    """Required if the node stores shared volumes."""


class DismissDuplicateRequest(Struct, frozen=True, kw_only=True):
    """Deletes the record of a duplicate machine from node `ref`."""

    request_id: str
    ref: str
    duplicate: str = ""
    """Address or ID prefix of the duplicate. May be empty if there is only one."""


class RemoveRequest(Struct, frozen=True, kw_only=True):
    """Removes one object."""

    request_id: str
    ref: str
    stack: str = ""
    """For a service, the name of its stack, as in `CreateServiceRequest`. The stack is removed
    along with its last service.
    """
    delete_data: bool = False
    """Required for a local volume that has data on a node."""


class RestartTaskRequest(Struct, frozen=True, kw_only=True):
    """Replaces one task.

    The response is the replacement task. A task that was not serving is stopped immediately, and is
    returned instead.
    """

    request_id: str
    ref: str


class OverrideScope(enum.Enum):
    """The operation for which a disruption budget is overridden.

    SERVICE is a service's update or rollback, and its pending restarts and moves. STACK is a deploy
    or rollback. TASK is the restart of one task. NODE is a drain, and requires an admin.
    """

    SERVICE = "service"
    STACK = "stack"
    TASK = "task"
    NODE = "node"


class OverrideBudgetRequest(Struct, frozen=True, kw_only=True):
    """Lets an operation that is in progress stop tasks regardless of disruption budgets.

    Later operations, including an automatic rollback, observe the budgets again.
    """

    request_id: str
    ref: str
    scope: OverrideScope = OverrideScope.SERVICE
    revision: int | None = None
    """If set, the request has no effect unless the service or stack is at this revision."""
    services: tuple[str, ...] = ()
    """For a stack, service names with or without its prefix. Empty selects all services."""


class OverrideBudgetResponse(Struct, frozen=True, kw_only=True):
    """The result of overriding a disruption budget."""

    is_applied: bool = False
    """False if no such operation is in progress."""


class RemoveNodeRequest(Struct, frozen=True, kw_only=True):
    """Removes a node that is down."""

    request_id: str
    ref: str
    force: bool = False
    """Remove the node regardless of its state."""


class RemoveResponse(Struct, frozen=True, kw_only=True):
    """Identifies a removed object. Deletion may be deferred until its tasks have exited."""

    id: str
    name: str = ""
    nodes: tuple[NodeId, ...] = ()
    """For a volume, the nodes that are deleting its files, or will when they reconnect. See
    `Node.removed_volumes`.
    """
    notes: tuple[str, ...] = ()
    """Other effects of the removal."""


class ResolveImage(enum.Enum):
    """When to resolve an image name to a digest at its registry.

    The services of a request that share a reference get a new digest together, or not at all. A
    service keeps its digest if the new one is the same image for its nodes.

    AUTO resolves every tag, but keeps the digests if one of its services has storage, unless a pull
    policy asks for new images. ALWAYS also updates those services, unless they are all in
    `StackSpec.implied`. CHANGED resolves only references that are new to the stack.

    The other values are those of `skep up`. KEEP resolves new references, applies pull policies,
    and reports tags that have moved. PULL, MISSING and LOCAL override the pull policies, like
    `--pull always`, `missing` and `never`.
    """

    ALWAYS = "always"
    CHANGED = "changed"
    NEVER = "never"
    AUTO = "auto"
    KEEP = "keep"
    PULL = "pull"
    MISSING = "missing"
    LOCAL = "local"

    @property
    def releases_pulls(self) -> bool:
        """Whether a deploy gives services the digests that the stack has pulled."""
        return self not in (ResolveImage.CHANGED, ResolveImage.NEVER)

    @property
    def is_compose(self) -> bool:
        """Whether this is one of the values of `skep up`, which managers of 0.4.0 reject."""
        return self.keeps_digests or self is ResolveImage.PULL

    @property
    def keeps_digests(self) -> bool:
        """Whether a new service gets the digest that its stack last had for the reference."""
        return self in (ResolveImage.KEEP, ResolveImage.MISSING, ResolveImage.LOCAL)


class CreateServiceRequest(Struct, frozen=True, kw_only=True):
    """Creates a service from a spec."""

    request_id: str
    spec: ServiceSpec
    resolve_image: ResolveImage = ResolveImage.CHANGED
    stack: str = ""
    """The service's stack, for clients such as Docker that deploy a stack one service at a time.
    Requests within 30 seconds of each other form one stack revision.
    """
    accept_public_ports: bool = False
    """See `DeployStackRequest.accept_public_ports`."""


class UpdateServiceRequest(Struct, frozen=True, kw_only=True):
    """Replaces a service's spec.

    The name cannot change. For `stack`, see `CreateServiceRequest`.
    """

    request_id: str
    ref: str
    spec: ServiceSpec
    version: int | None = None
    resolve_image: ResolveImage = ResolveImage.CHANGED
    stack: str = ""
    accept_new_storage: bool = False
    """See `DeployStackRequest.accept_new_storage`."""
    accept_public_ports: bool = False
    """See `DeployStackRequest.accept_public_ports`."""


class PromoteServiceRequest(Struct, frozen=True, kw_only=True):
    """Promotes a service's canary or blue-green release."""

    request_id: str
    ref: str
    revision: int | None = None
    """If set, the call fails unless this is the revision being released."""


class AbortServiceRequest(Struct, frozen=True, kw_only=True):
    """Aborts a service's canary or blue-green release."""

    request_id: str
    ref: str
    revision: int | None = None
    """If set, the call fails unless this is the revision being released."""


class RollbackServiceRequest(Struct, frozen=True, kw_only=True):
    """Restores the spec of an earlier revision.

    The rollback proceeds like an update, using the rollback policy of the current spec.
    """

    request_id: str
    ref: str
    revision: int | None = None
    """Revision number. Defaults to the revision before the last update."""
    version: int | None = None
    choices: FileChoices = FileChoices()
    """Resolves differences between the files to deploy and the files in writable project mounts."""
    accept_new_storage: bool = False
    """See `DeployStackRequest.accept_new_storage`."""


class ListRevisionsRequest(Struct, frozen=True, kw_only=True):
    """Requests the retained revisions of a service, or of all services of `stack`."""

    service: str = ""
    stack: str = ""
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListRevisionsResponse(Struct, frozen=True, kw_only=True):
    """Revisions, newest first."""

    revisions: tuple[Revision, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class ListServicesRequest(Struct, frozen=True, kw_only=True):
    """Requests all services, or only the services of `stack`."""

    stack: str | None = None
    allow_stale: bool = False
    include_stacks: bool = False
    """Also return the view of that stack, or of all stacks."""
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""
    dialed_host: str = ""
    """The IP address at which the client reaches a manager. `StackView.urls` prefer it."""
    revision: int = 0
    """With `stack`, limit its view to the release of this revision; see `StackView.revision`."""


class ServiceView(Struct, frozen=True, kw_only=True):
    """A service and its current status."""

    service: Service
    running: int = 0
    """Number of slots with a healthy running task of any revision."""
    desired: int = 0
    """Number of slots that should be running. For a global service, only nodes that can currently
    run a task count.
    """
    is_converged: bool = False
    """Whether the service has converged: netproxies report that its published ports are served on
    all nodes, and no update is in progress or paused.
    """
    given_up: int = 0
    """Number of slots that exited without completing and will not be restarted under the restart
    policy.
    """
    completed: int = 0
    """Number of slots that have run to completion."""
    problems: tuple[Problem, ...] = ()
    """The reasons why the service does not match its spec."""
    phase: Phase = Phase.STARTING
    """A one-word summary of the status."""
    leader_slot: int | None = None
    """The slot of the member that leads the service, if it has a leader check and a leader."""
    killed: tuple[str, ...] = ()
    """Names of the tasks that were killed at the end of their stop grace period since the spec
    last changed.
    """
    path_problems: tuple[str, ...] = ()
    """Descriptions of failed data paths between the service's tasks and possible clients. They do
    not prevent convergence, because no change to the service can repair them.
    """
    is_awaiting_promotion: bool = False
    """Whether a canary or blue-green release has started its tasks, and continues only when a user
    promotes or aborts it.
    """
    not_listening: int = 0
    """Number of tasks without a check that count as running, although they listen on none of the
    service's routed ports or, without routes, on none of its ports.
    """
    is_repeating: bool = False
    """Whether a one-shot service has exited successfully, but too late to be done."""
    cached_images: tuple[CachedImageStatus, ...] = ()
    """The copies of the service's images from external registries."""
    image_status: ImageStatus | None = None
    """Whether a newer image exists. Absent for processes, and for users of other stacks."""
    affinity_problems: tuple[str, ...] = ()
    """The service's required affinity rules that no longer hold, each with a remedy. They do not
    prevent convergence, because rules apply only when a task is placed.
    """

    @property
    def is_degraded(self) -> bool:
        """Whether the service is known to fail its clients, even if no work remains."""
        routes = self.service.failing_routes
        return self.not_listening > 0 or any(not route.is_recovering for route in routes)


class StackStatus(enum.Enum):
    """The current state of a stack.

    CONVERGING means that a required service does not match its spec although no update is in
    progress. DEGRADED means that no work remains, but that the stack has warnings, or a service
    that does not listen or has failing routes. DOWN means that its services have been taken down,
    and that everything else is kept for its next deploy.
    """

    EMPTY = "empty"
    CONVERGED = "converged"
    DEGRADED = "degraded"
    CONVERGING = "converging"
    UPDATING = "updating"
    PAUSED = "paused"
    ROLLING_BACK = "rolling_back"
    ROLLBACK_PAUSED = "rollback_paused"
    ROLLED_BACK = "rolled_back"
    REMOVING = "removing"
    DOWN = "down"


class StackVerdict(enum.Enum):
    """The outcome of a stack's latest deploy, as reported to clients that wait for the stack."""

    PENDING = "pending"
    SUCCEEDED = "succeeded"
    ROLLED_BACK = "rolled_back"
    PAUSED = "paused"
    FAILED = "failed"
    REMOVED = "removed"


class StackWarningCode(enum.Enum):
    """The type of a non-fatal stack problem.

    OPTIONAL_FAILED means that a `required: false` dependency has failed. ORPHAN_FAILED means that a
    service that is no longer in the stack's spec has failed. JOB_FAILED means that a job run failed
    while no deploy was waiting for it. TASKS_FAILED means that some tasks of a service have failed
    while others are running.
    """

    OPTIONAL_FAILED = "optional_failed"
    ORPHAN_FAILED = "orphan_failed"
    JOB_FAILED = "job_failed"
    TASKS_FAILED = "tasks_failed"


class StackWarning(Struct, frozen=True, kw_only=True):
    """A non-fatal service problem in a stack. See `ServiceView` for details."""

    code: StackWarningCode
    service: str


class ServiceUrl(Struct, frozen=True, kw_only=True):
    """The address of one of a service's routes or published ports."""

    service: str
    url: str
    """The scheme is "tcp" or "udp" for a port that is not expected to serve HTTP."""
    caveat: str = ""
    """Why the URL may not work for the caller, such as "only from a node"."""


class StackView(Struct, frozen=True, kw_only=True):
    """A stack and its status, as computed by the manager."""

    stack: Stack
    status: StackStatus
    verdict: StackVerdict
    warnings: tuple[StackWarning, ...] = ()
    causes: tuple[str, ...] = ()
    """The root causes: required services that have not converged and are not blocked by a
    dependency.
    """
    waiting: tuple[str, ...] = ()
    """The services that are blocked by a dependency."""
    unmet: tuple[Dependency, ...] = ()
    """The unmet dependencies that block convergence."""
    services: tuple[ServiceView, ...] = ()
    """The stack's services. Omitted in a `ListServicesResponse`, which already lists them."""
    awaiting_promotion: tuple[str, ...] = ()
    """If the stack makes no more progress until a user promotes services, their names."""
    urls: tuple[ServiceUrl, ...] = ()
    """Where the caller can reach the services. Omitted in a list of all stacks."""
    revision: int = 0
    """The requested revision, if the verdict and `stack.update` describe its release. It is 0 if
    they describe the whole stack, as they do once another request has superseded that release.
    """
    excluded: tuple[str, ...] = ()
    """With `revision`, the services of other unfinished releases, which the verdict ignores."""
    latest_release: int = 0
    """The revision that a rollback without a target starts with, or 0 if there is none."""

    def select(self, names: Collection[str]) -> tuple[ServiceView, ...]:
        """Return the stack's services with these names."""
        wanted = set(names)
        return tuple(view for view in self.services if view.service.name in wanted)


class ListServicesResponse(Struct, frozen=True, kw_only=True):
    """Services, sorted by name."""

    services: tuple[ServiceView, ...] = ()
    version: int = 0
    stacks: tuple[StackView, ...] = ()
    """Stacks by name, if the request has `include_stacks`."""
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class ListTasksRequest(Struct, frozen=True, kw_only=True):
    """Requests tasks, optionally filtered by service, node or stack."""

    service: str | None = None
    node: str | None = None
    stack: str | None = None
    all: bool = False
    """Include tasks that have terminated."""
    allow_stale: bool = False
    page_size: int = 0
    """Maximum number of tasks to return. It must be set to list more than 30,000 tasks."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""
    include_extra: bool = False
    """Include the extra tasks of operations; see `TaskRole`."""
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""


class ListTasksResponse(Struct, frozen=True, kw_only=True):
    """Tasks, sorted by service name and slot, newest first."""

    tasks: tuple[Task, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class CreateNetworkRequest(Struct, frozen=True, kw_only=True):
    """Creates a network."""

    request_id: str
    spec: NetworkSpec


class UpdateNetworkRequest(Struct, frozen=True, kw_only=True):
    """Adds subnets to a network."""

    request_id: str
    ref: str
    subnets_added: tuple[str, ...] = ()


class NetworkView(Struct, frozen=True, kw_only=True):
    """A network, the names of its services, and the number of live tasks attached to it."""

    network: Network
    services: tuple[str, ...] = ()
    tasks: int = 0


class ListNetworksRequest(Struct, frozen=True, kw_only=True):
    """Requests all networks, or only the networks of `stack`."""

    stack: str | None = None
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListNetworksResponse(Struct, frozen=True, kw_only=True):
    """Networks, sorted by name."""

    networks: tuple[NetworkView, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class DiagnoseNetworkRequest(Struct, frozen=True, kw_only=True):
    """Requests every netproxy's view of the network, or how `name` resolves for `from_task`."""

    name: str = ""
    from_task: str = ""


class DiagnoseNetworkResponse(Struct, frozen=True, kw_only=True):
    """The network diagnoses of all nodes."""

    version: int
    """The store version on the manager that handled the call."""
    diagnoses: tuple[Diagnosis, ...] = ()
    """Sorted by node name."""
    unresponsive: Pairs = ()
    """Nodes whose netproxy did not respond, each with the reason."""
    differences: tuple[str, ...] = ()
    """Differences between the state on the nodes and on the managers."""


class Promotion(Struct, frozen=True, kw_only=True):
    """Takes the images of a deploy from the running services of another stack."""

    source: str
    """Name of that stack."""
    services: Pairs = ()
    """Services with different names, as (name in the target, name in the source). The names have no
    stack prefix. All other services are matched by name.
    """
    skip: tuple[str, ...] = ()
    """Services of the target that keep their running image."""


class UpOptions(Struct, frozen=True, kw_only=True):
    """Makes a deploy treat existing tasks as `docker compose up` does.

    With or without any option, a service that has failed and is not restarted by its policy runs
    again. Services are given by their full names.
    """

    recreate: tuple[str, ...] = ()
    """The services that get new tasks even if they are unchanged. Jobs among them run again, unless
    they have triggers.
    """
    rerun: tuple[str, ...] = ()
    """The services and jobs that run again if they have completed."""
    no_start: bool = False
    """Start no tasks. New services, and services that need new tasks, are left stopped."""
    stop_grace_ns: int | None = None
    """The grace period of the tasks that the deploy replaces, in place of that of their spec."""


class PlanApproval(Struct, frozen=True, kw_only=True):
    """Identifies the plan of a deploy, so that a deploy can apply only what a user has seen."""

    token: str = ""
    """Changes with each new revision of the stack or of one of its services."""
    services: tuple[str, ...] = ()
    """The services that the deploy may create, change or remove."""


class DeployStackRequest(Struct, frozen=True, kw_only=True):
    """Deploys a stack by creating and updating its services."""

    request_id: str
    spec: StackSpec
    prune: bool = False
    """Remove services that are no longer in the spec."""
    resolve_image: ResolveImage = ResolveImage.AUTO
    keep_on_failure: bool = False
    """Do not roll back on failure. By default, a failure rolls all services back to the last
    complete revision.
    """
    rollback: bool = False
    """Deploy as a rollback, which does not wait for dependencies or run jobs."""
    lifetime_ns: int | None = None
    """Makes a new stack a preview with this lifetime. The preview and its volumes are removed when
    the lifetime expires, counted from the last deploy that set it.
    """
    preview: PreviewSpec | None = None
    """If set, managers isolate the preview by rewriting any resources that it would share with
    other stacks. Otherwise they reject a preview that shares resources.
    """
    reject_downgrade: bool = False
    """Reject a rollback that would start an earlier version of a service on data that a later
    version has written. The error lists the services in its detail "downgrades"."""
    rollback_to: int = 0
    """For a rollback, the revision that `spec` comes from. Defaults to the latest match."""
    undo_from: int = 0
    """For a rollback without an explicit target, the stack's current revision. Managers then undo
    the release that was last opened or committed, and use only the name from `spec`.
    """
    message: str = ""
    """Describes the release in the stack's history. Managers reduce it to one line of at most 500
    characters.
    """
    git_commit: str = ""
    """The Git commit of the project directory, in hexadecimal."""
    is_dirty: bool = False
    """Whether the project directory has uncommitted changes."""
    keep_images: bool = False
    """Replace the images in `spec` with the images that its services are running."""
    promotion: Promotion | None = None
    """If set and `spec` has no services, the stack keeps its current configuration."""
    partial: bool = False
    """`spec` contains only the services to deploy. The stack's other services are not changed,
    except that `prune` removes those that are not in `StackSpec.omitted`.
    """
    choices: FileChoices = FileChoices()
    """Resolves differences between the files to deploy and the files in writable project mounts."""
    accept_new_storage: bool = False
    """Confirm that services start with other storage in place of their data. Otherwise, such a
    change fails with FAILED_PRECONDITION and the detail "new-storage".
    """
    rollback_token: str = ""
    """The `PlannedRollback.token` of a plan. The rollback fails if that plan is out of date."""
    no_recreate: bool = False
    """As with Compose's `--no-recreate`, create the missing services of `spec` and start those that
    are stopped or have failed. Existing services keep their specs, and the files in their volumes.
    """
    up: UpOptions | None = None
    """If absent, a service gets new tasks only if its spec changes."""
    working_copy: str = ""
    """An opaque ID of the directory that is deployed, of up to 64 characters."""
    approval: PlanApproval | None = None
    """The `approval` of a plan. The deploy fails if that plan is out of date."""
    run: StartOneOffRequest | None = None
    """Start a one-off run of the service `run.ref` as `spec` defines it, instead of deploying it.
    The request is checked as a partial deploy, but creates only the networks and volumes.
    """
    run_paths: Pairs = ()
    """The host paths of `run` that must be the client's own files, with their identities. See
    `skep.runtime.fileidentity`.
    """
    accept_public_ports: bool = False
    """Confirm that the usual port of a database or cache becomes open on a public address. Unless
    the port has a `host_ip`, such a change otherwise fails with FAILED_PRECONDITION and the detail
    "public-ports". A rollback needs no confirmation.
    """


class ListStackRevisionsRequest(Struct, frozen=True, kw_only=True):
    """Requests the retained revisions of a stack."""

    stack: str
    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListStackRevisionsResponse(Struct, frozen=True, kw_only=True):
    """Stack revisions, newest first."""

    revisions: tuple[StackRevision, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class ScaledDown(Struct, frozen=True, kw_only=True):
    """A service that was scaled down."""

    name: str
    before: int
    after: int


class MountOutcome(Struct, frozen=True, kw_only=True):
    """What a deploy makes of one path in the project directory."""

    path: str
    """The path relative to the project directory."""
    kind: MountKind
    """See `ProjectMount`."""
    source: str = ""
    """The volume name or the host path."""
    summary: str = ""
    """A description for users, such as "new volume shop_data-1f2e3d4c, initially empty"."""
    warning: str = ""
    """Set if local content is not deployed. Includes the remedy."""
    needs_upload: bool = False
    """In a plan, whether the client must upload the content before it deploys."""
    needs_tracked_upload: bool = False
    """In a plan, whether the client must upload `LocalPath.tracked`."""
    has_restored_files: bool = False
    """Whether a restore has left files that differ from the release. `warning` names them."""


class DeployStackResponse(Struct, frozen=True, kw_only=True):
    """The changes made by a deploy, as lists of service names."""

    stack: Stack
    created: tuple[str, ...] = ()
    updated: tuple[str, ...] = ()
    unchanged: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    retained: tuple[str, ...] = ()
    """Running services that are no longer in the stack's spec and were not pruned."""
    networks_created: tuple[str, ...] = ()
    image_problems: Pairs = ()
    """Image resolution errors, by service. See `Service`."""
    scaled_down: tuple[ScaledDown, ...] = ()
    retained_jobs: tuple[str, ...] = ()
    """Jobs that the rollback did not rerun."""
    preview_notes: tuple[str, ...] = ()
    """The changes made to a preview's spec for isolation."""
    handovers: tuple[PlannedHandover, ...] = ()
    """The storage, published ports, routes and aliases that move to other services."""
    disk_alerts: Pairs = ()
    """Nodes of the stack with full or nearly full disks, as (name, alert)."""
    path_notes: tuple[str, ...] = ()
    """Notes and warnings on volumes and host paths: which ones exist, and which are created."""
    mounts: tuple[MountOutcome, ...] = ()
    """What each of the request's `local_paths` became."""
    image_notes: tuple[str, ...] = ()
    """Warnings about kept or promoted images, and about newer images that were not deployed."""
    backup_notes: tuple[str, ...] = ()
    """Warnings about the backups of the stack's volumes."""
    data_notes: tuple[str, ...] = ()
    """Warnings about data that the services no longer mount."""
    evidence_notes: tuple[str, ...] = ()
    """Warnings about automatic releases that will pause because they can have no evidence."""
    spec_notes: tuple[str, ...] = ()
    """Warnings and notes about settings that work differently than on a single machine."""
    has_new_storage: bool = False
    """Whether the deploy needed `accept_new_storage`."""
    started: tuple[str, ...] = ()
    """The `unchanged` services that `no_recreate` has started."""
    run_id: str = ""
    """The one-off run that the request has started."""
    opens_database: bool = False
    """Whether the deploy needed `accept_public_ports`."""


class ListStacksRequest(Struct, frozen=True, kw_only=True):
    """Requests all stacks."""

    allow_stale: bool = False
    paginate: bool = False
    """Return a large list in several pages. Otherwise, a list of more than 8 MiB is an error."""
    page_token: str = ""
    """The `next_page_token` of the previous page."""


class ListStacksResponse(Struct, frozen=True, kw_only=True):
    """Stacks, sorted by name."""

    stacks: tuple[Stack, ...] = ()
    version: int = 0
    next_page_token: str = ""
    """Token for the next page. Empty on the last page."""


class WatchAction(enum.Enum):
    """The kind of change to an object."""

    CREATE = "create"
    UPDATE = "update"
    REMOVE = "remove"


class WatchRequest(Struct, frozen=True, kw_only=True):
    """Requests a stream of changes."""

    from_version: int | None = None
    """Send the changes after this version. Defaults to the current version."""
    kinds: tuple[str, ...] = ()
    """Any of "node", "service", "task", "stack", "network", "config" and "secret". Empty selects
    all of them.
    """
    batch_events: bool = False
    """Allow events to carry further events in `batch`, which is cheaper at high change rates."""


class WatchEvent(Struct, frozen=True, kw_only=True):
    """One change, in commit order, with the object as written or as it was before its removal.

    Configs and secrets are sent without their data. An event with only a `version` is a bookmark:
    all changes up to that version have been sent.
    """

    version: int
    action: WatchAction | None = None
    node: Node | None = None
    service: Service | None = None
    task: Task | None = None
    stack: Stack | None = None
    is_resync: bool = False
    """The changes after `from_version` are no longer available. The client must list everything
    again and continue from `version`.
    """
    network: Network | None = None
    config: Config | None = None
    secret: SecretView | None = None
    batch: tuple[WatchEvent, ...] = ()
    """The events that follow this one."""


class RunJobRequest(Struct, frozen=True, kw_only=True):
    """Runs a job immediately, regardless of its schedule."""

    request_id: str
    ref: str
    cancel: int = 0
    """If set, no run starts. The run with this number is stopped instead, if it is active."""


class RunJobResponse(Struct, frozen=True, kw_only=True):
    """The job and the number of its new run."""

    service_id: ServiceId
    name: str
    run: int


class StackServicesRequest(Struct, frozen=True, kw_only=True):
    """Stops, starts, restarts or takes down services of a stack."""

    request_id: str
    ref: str
    services: tuple[str, ...] = ()
    """Service names, with or without the stack's prefix. Empty selects all services."""
    excluded: tuple[str, ...] = ()
    """Full names of services to leave alone, such as those of inactive profiles."""
    stop_grace_ns: int | None = None
    """The grace period of the tasks that are stopped, in place of that of their spec. With 0, they
    are killed without a drain, hooks or a stop signal.
    """
    forget_images: bool = False
    """When services are taken down, make the next deploy pull their tags, except those that other
    services of the stack still use.
    """


class StackServicesResponse(Struct, frozen=True, kw_only=True):
    """The full names of the services that a `StackServicesRequest` changed or left alone."""

    changed: tuple[str, ...] = ()
    unchanged: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    """Other effects of the request."""


class PauseJobRequest(Struct, frozen=True, kw_only=True):
    """Pauses a job's schedule, or resumes it from the next scheduled time."""

    request_id: str
    ref: str
    pause: bool = True
