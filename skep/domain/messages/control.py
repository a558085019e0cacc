"""The control API's requests and answers, as domain objects.

Every mutation carries the client's `request_id`: a retry with the same id gets the same answer
and does nothing twice. An update carries the `version` the client read; a mismatch is a conflict.
`ref` fields take an id, a unique prefix of one, or a name. Reads are linearizable unless
`is_stale`, which asks the manager that was called for what it has.
"""

from __future__ import annotations

import enum
from collections.abc import Collection

from skep.domain.base import NodeId, Pairs, ServiceId, Struct
from skep.domain.messages.endpoints import Diagnosis
from skep.domain.messages.files import SecretView
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Cluster, Config, Network, ProcessUse, Revision, Service, Task
from skep.domain.rows.problems import Phase, Problem
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.order import Dependency
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import NetworkSpec, ServiceSpec, StackSpec

# Sizes are checked at the API, with the limit in the message.
STACK_FILE_LIMIT_BYTES = 1024 * 1024
SPEC_LIMIT_BYTES = 256 * 1024
ENVIRONMENT_LIMIT_BYTES = 128 * 1024
LABEL_LIMIT = 64


class GetRequest(Struct, frozen=True, kw_only=True):
    """Requests one object by its id, a unique prefix of it, or its name."""

    ref: str
    is_stale: bool = False


class GetClusterRequest(Struct, frozen=True, kw_only=True):
    """Requests the cluster's own row and the leader."""

    is_stale: bool = False


class UpdateClusterRequest(Struct, frozen=True, kw_only=True):
    """Changes the cluster's settings."""

    request_id: str
    processes: ProcessUse


class GetClusterResponse(Struct, frozen=True, kw_only=True):
    """The cluster's own row and the leader. `version` is the last commit that the answer includes;
    `managers` are the control addresses of all managers."""

    cluster: Cluster
    leader_id: NodeId | None = None
    term: int = 0
    version: int = 0
    release: str = ""
    managers: tuple[str, ...] = ()


class ListNodesRequest(Struct, frozen=True, kw_only=True):
    """Requests all nodes."""

    is_stale: bool = False


class ListNodesResponse(Struct, frozen=True, kw_only=True):
    """Nodes by name; `leader_id` names the leading manager's node."""

    nodes: tuple[Node, ...] = ()
    leader_id: NodeId | None = None
    version: int = 0


class UpdateNodeRequest(Struct, frozen=True, kw_only=True):
    """Changes the operator's settings of a node; absent fields stay unchanged. `job_deadline_ns` is
    for a node that is or gets drained: how long tasks of jobs that have begun may take to end. 0
    stops them; by default they have an hour since the node was drained."""

    request_id: str
    ref: str
    version: int | None = None
    availability: Availability | None = None
    labels_set: Pairs = ()
    labels_removed: tuple[str, ...] = ()
    job_deadline_ns: int | None = None


class AcceptDuplicateRequest(Struct, frozen=True, kw_only=True):
    """Makes a duplicate the node `ref`, which must be down, and locks out the node's current
    machine. `duplicate` is an address or ID prefix, and may be empty if there is only one. `force`
    is required if the node stores shared volumes."""

    request_id: str
    ref: str
    duplicate: str = ""
    force: bool = False


class DismissDuplicateRequest(Struct, frozen=True, kw_only=True):
    """Deletes the record of a duplicate of the node `ref`. `duplicate` is an address or ID prefix,
    and may be empty if there is only one."""

    request_id: str
    ref: str
    duplicate: str = ""


class RemoveRequest(Struct, frozen=True, kw_only=True):
    """Removes one object. For a service, `stack` is as in CreateServiceRequest, and is removed with
    its last one."""

    request_id: str
    ref: str
    stack: str = ""


class RestartTaskRequest(Struct, frozen=True, kw_only=True):
    """Replaces one task. The answer is its successor, or the task itself if it was stopped at once,
    because it doesn't serve."""

    request_id: str
    ref: str


class RemoveNodeRequest(Struct, frozen=True, kw_only=True):
    """Removes a node that is down, or with `is_forced` in any state."""

    request_id: str
    ref: str
    is_forced: bool = False


class RemoveResponse(Struct, frozen=True, kw_only=True):
    """The removed object, or one that is removed when its tasks have ended. `nodes` are those that
    now delete the files of a volume, or will when they return; see `Node.removed_volumes`."""

    id: str
    name: str = ""
    nodes: tuple[NodeId, ...] = ()


class ResolveImage(enum.Enum):
    """When an image's name is resolved at its registry: always, only for images that the service
    didn't have before, or never. Other images keep their digest, as do those whose registry doesn't
    answer."""

    ALWAYS = "always"
    CHANGED = "changed"
    NEVER = "never"


class CreateServiceRequest(Struct, frozen=True, kw_only=True):
    """Creates a service from a spec. Clients that deploy the services of a stack one by one, as
    Docker's do, name it in `stack`: what they send within half a minute is one revision of it."""

    request_id: str
    spec: ServiceSpec
    resolve_image: ResolveImage = ResolveImage.CHANGED
    stack: str = ""


class UpdateServiceRequest(Struct, frozen=True, kw_only=True):
    """Replaces a service's spec. The name can't change. `stack` is as in CreateServiceRequest."""

    request_id: str
    ref: str
    spec: ServiceSpec
    version: int | None = None
    resolve_image: ResolveImage = ResolveImage.CHANGED
    stack: str = ""


class RollbackServiceRequest(Struct, frozen=True, kw_only=True):
    """Restores the spec of an earlier revision: by number, or (absent) the one before the last
    update. It proceeds like an update, by the current spec's rollback policy."""

    request_id: str
    ref: str
    revision: int | None = None
    version: int | None = None


class ListRevisionsRequest(Struct, frozen=True, kw_only=True):
    """Requests the specs that a service has had, as far as they are kept."""

    service: str
    is_stale: bool = False


class ListRevisionsResponse(Struct, frozen=True, kw_only=True):
    """Revisions, the newest first."""

    revisions: tuple[Revision, ...] = ()
    version: int = 0


class ListServicesRequest(Struct, frozen=True, kw_only=True):
    """Requests services, of one stack if `stack` is given."""

    stack: str | None = None
    is_stale: bool = False
    include_stacks: bool = False
    """Also return the view of that stack, or of all stacks. Skep 0.2.0 ignores this."""


class ServiceView(Struct, frozen=True, kw_only=True):
    """A service and how far reality has come. `desired` counts the slots that are to run: of a
    global service those whose nodes can run them now. `running` counts slots with a healthy running
    task, of whichever revision; `completed` those whose task was to run once and did; `given_up`
    those whose last task ended otherwise and that the restart policy doesn't try again.
    `is_converged` says that nothing else is left to do, that published ports answer on all nodes as
    far as netproxies report, and that no update is under way or paused. `phase` puts all of it into
    one word, and `problems` say what is missing."""

    service: Service
    running: int = 0
    desired: int = 0
    is_converged: bool = False
    given_up: int = 0
    completed: int = 0
    problems: tuple[Problem, ...] = ()
    phase: Phase = Phase.STARTING


class StackStatus(enum.Enum):
    """The current state of a stack.

    CONVERGING means that a required service is not as specified while no update is in progress.
    DEGRADED is CONVERGED with warnings.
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


class StackVerdict(enum.Enum):
    """The outcome of a stack's latest deploy. It determines how a wait for the stack ends."""

    PENDING = "pending"
    SUCCEEDED = "succeeded"
    ROLLED_BACK = "rolled_back"
    PAUSED = "paused"
    FAILED = "failed"
    REMOVED = "removed"


class StackWarningCode(enum.Enum):
    """A kind of problem that does not fail a stack.

    OPTIONAL_FAILED is for a `required: false` dependency, and ORPHAN_FAILED for a service that is
    no longer in the stack's spec. JOB_FAILED is for a run that no deploy waited for. With
    TASKS_FAILED, other tasks of the service are running.
    """

    OPTIONAL_FAILED = "optional_failed"
    ORPHAN_FAILED = "orphan_failed"
    JOB_FAILED = "job_failed"
    TASKS_FAILED = "tasks_failed"


class StackWarning(Struct, frozen=True, kw_only=True):
    """A problem of one service that does not fail its stack. The service's view has the details."""

    code: StackWarningCode
    service: str


class StackView(Struct, frozen=True, kw_only=True):
    """A stack and its status, as computed by the manager."""

    stack: Stack
    status: StackStatus
    verdict: StackVerdict
    warnings: tuple[StackWarning, ...] = ()
    causes: tuple[str, ...] = ()
    """The required services that are not as specified and are not waiting for another service."""
    waiting: tuple[str, ...] = ()
    """The services that are waiting for other services."""
    unmet: tuple[Dependency, ...] = ()
    """The dependencies that keep services from converging."""
    services: tuple[ServiceView, ...] = ()
    """The stack's services. Omitted in a `ListServicesResponse`, which already lists them."""

    def select(self, names: Collection[str]) -> tuple[ServiceView, ...]:
        """Return the stack's services with these names."""
        wanted = set(names)
        return tuple(view for view in self.services if view.service.name in wanted)


class ListServicesResponse(Struct, frozen=True, kw_only=True):
    """Services by name."""

    services: tuple[ServiceView, ...] = ()
    version: int = 0
    stacks: tuple[StackView, ...] = ()
    """Stacks by name, if the request has `include_stacks`."""


class ListTasksRequest(Struct, frozen=True, kw_only=True):
    """Requests tasks, of one service, node or stack if given; ended ones only with `is_all`. With a
    `page_size`, requests at most so many, after those of the page with this token. Without one,
    more than 30,000 tasks may not fit into a message."""

    service: str | None = None
    node: str | None = None
    stack: str | None = None
    is_all: bool = False
    is_stale: bool = False
    page_size: int = 0
    page_token: str = ""


class ListTasksResponse(Struct, frozen=True, kw_only=True):
    """Tasks by service name, slot, and newest first. Without a `next_page_token` these were the
    last."""

    tasks: tuple[Task, ...] = ()
    version: int = 0
    next_page_token: str = ""


class CreateNetworkRequest(Struct, frozen=True, kw_only=True):
    """Creates a network."""

    request_id: str
    spec: NetworkSpec


class UpdateNetworkRequest(Struct, frozen=True, kw_only=True):
    """Gives a network further subnets."""

    request_id: str
    ref: str
    subnets_added: tuple[str, ...] = ()


class NetworkView(Struct, frozen=True, kw_only=True):
    """A network, the names of its services, and the number of live tasks that have an address on
    it."""

    network: Network
    services: tuple[str, ...] = ()
    tasks: int = 0


class ListNetworksRequest(Struct, frozen=True, kw_only=True):
    """Requests networks, of one stack if `stack` is given."""

    stack: str | None = None
    is_stale: bool = False


class ListNetworksResponse(Struct, frozen=True, kw_only=True):
    """Networks by name."""

    networks: tuple[NetworkView, ...] = ()
    version: int = 0


class DiagnoseNetworkRequest(Struct, frozen=True, kw_only=True):
    """Asks every node's netproxy for its view of the network, or how `name` resolves for the task
    `from_task`."""

    name: str = ""
    from_task: str = ""


class DiagnoseNetworkResponse(Struct, frozen=True, kw_only=True):
    """The diagnoses of the nodes, by node name. `silent` are nodes whose netproxy didn't answer,
    with the reason. `version` is the called manager's; `differences` are where nodes deviate from
    the managers."""

    version: int
    diagnoses: tuple[Diagnosis, ...] = ()
    silent: Pairs = ()
    differences: tuple[str, ...] = ()


class DeployStackRequest(Struct, frozen=True, kw_only=True):
    """Deploys a stack: creates and updates its services, and removes others with `is_prune`.

    A failure takes all services back to the last complete revision, unless `is_kept`. A rollback,
    which `is_rollback`, waits for no dependencies and runs no jobs. A new stack with a
    `lifetime_ns` is a preview, which is removed so long after its last such deploy, with its
    volumes. With `preview`, managers replace what it would share with other stacks; without
    `preview`, they reject it."""

    request_id: str
    spec: StackSpec
    is_prune: bool = False
    resolve_image: ResolveImage = ResolveImage.ALWAYS
    is_kept: bool = False
    is_rollback: bool = False
    lifetime_ns: int | None = None
    preview: PreviewSpec | None = None
    reject_downgrade: bool = False
    """Reject a rollback that would start an earlier version of a service on data that a later
    version has written. The error lists the services in its detail "downgrades"."""


class ListStackRevisionsRequest(Struct, frozen=True, kw_only=True):
    """Requests the specs that are kept of a stack."""

    stack: str
    is_stale: bool = False
    rollback_to: int = 0
    """A revision for which to return `downgrades`; 0 for none."""


class ListStackRevisionsResponse(Struct, frozen=True, kw_only=True):
    """The specs, the newest first."""

    revisions: tuple[StackRevision, ...] = ()
    version: int = 0
    downgrades: tuple[str, ...] = ()
    """The services that the requested rollback would start on data of a later version."""


class ScaledDown(Struct, frozen=True, kw_only=True):
    """A service whose number of replicas was reduced."""

    name: str
    before: int
    after: int


class DeployStackResponse(Struct, frozen=True, kw_only=True):
    """The changes of the deploy, by service name. `kept` are running services that the stack no
    longer names; they are removed only with `is_prune`. `image_problems` are those of the services
    that have one; see `Service`. `jobs_kept` are those that a rollback doesn't run again.
    `preview_notes` describe how a preview differs from its spec in order to be isolated."""

    stack: Stack
    created: tuple[str, ...] = ()
    updated: tuple[str, ...] = ()
    unchanged: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    networks_created: tuple[str, ...] = ()
    image_problems: Pairs = ()
    scaled_down: tuple[ScaledDown, ...] = ()
    jobs_kept: tuple[str, ...] = ()
    preview_notes: tuple[str, ...] = ()
    renamed: Pairs = ()
    """Services that take over the storage of a removed one, as (new name, old name)."""
    disk_alerts: Pairs = ()
    """Nodes of the stack with full or nearly full disks, as (name, alert)."""


class ListStacksRequest(Struct, frozen=True, kw_only=True):
    """Requests all stacks."""

    is_stale: bool = False


class ListStacksResponse(Struct, frozen=True, kw_only=True):
    """Stacks by name."""

    stacks: tuple[Stack, ...] = ()
    version: int = 0


class WatchAction(enum.Enum):
    """The kind of change of an object."""

    CREATE = "create"
    UPDATE = "update"
    REMOVE = "remove"


class WatchRequest(Struct, frozen=True, kw_only=True):
    """Requests changes after `from_version` (absent: from now). `kinds` selects "node", "service",
    "task", "stack", "network", "config", "secret"; empty means all of these. With `is_batched`, an
    event may carry `more`, which costs less when much changes."""

    from_version: int | None = None
    kinds: tuple[str, ...] = ()
    is_batched: bool = False


class WatchEvent(Struct, frozen=True, kw_only=True):
    """One change, in commit order, with the object as it was written (or last was); configs and
    secrets come without their data. `is_resync` alone means that changes after `from_version` are
    no longer known: read everything again, and continue from `version`. An event with nothing but a
    version marks that all changes up to it have been sent. `more` are the events that follow this
    one."""

    version: int
    action: WatchAction | None = None
    node: Node | None = None
    service: Service | None = None
    task: Task | None = None
    stack: Stack | None = None
    is_resync: bool = False
    network: Network | None = None
    config: Config | None = None
    secret: SecretView | None = None
    more: tuple[WatchEvent, ...] = ()


class RunJobRequest(Struct, frozen=True, kw_only=True):
    """Runs a job now, whatever its schedule says."""

    request_id: str
    ref: str


class RunJobResponse(Struct, frozen=True, kw_only=True):
    """The job, and the number of its new run."""

    service_id: ServiceId
    name: str
    run: int


class PauseJobRequest(Struct, frozen=True, kw_only=True):
    """Pauses a job's schedule, or resumes it from the next planned time."""

    request_id: str
    ref: str
    is_paused: bool = True
