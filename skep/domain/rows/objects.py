"""The core objects of the cluster database.

Every object has an `id`, the `version` (commit index) of its last write, and creation and update
times, which are set by the leader that proposed the write. A row's `owner` is the deployer who last
changed it, and the row counts against that deployer's quota. It is "" if the last change was not
made by a deployer.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable

from skep.domain.address import is_public, parse_address
from skep.domain.base import (
    ConfigId,
    NetworkId,
    NodeId,
    Pairs,
    RegistryId,
    SecretId,
    ServiceId,
    SessionId,
    StackId,
    Struct,
    TaskId,
    VolumeId,
    redacted_repr,
    replace,
)
from skep.domain.confidential import Confidential
from skep.domain.logs import LogRetention
from skep.domain.node_timeout import MIN_NODE_TIMEOUT_NS
from skep.domain.principal import UNKNOWN_PRINCIPAL, DataRestriction, Principal
from skep.domain.project import display_volume
from skep.domain.rows.auto_updates import AutoUpdateStatus
from skep.domain.rows.autoscale import AutoscaleStatus
from skep.domain.rows.busy_stops import BusyStops
from skep.domain.rows.canary import CanaryPhase, CanaryStatus
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.devices import DeviceGrant
from skep.domain.rows.handovers import ServiceHandover, Successor
from skep.domain.rows.holds import ServiceHold, VolumeLock
from skep.domain.rows.instances import InstanceStatus
from skep.domain.rows.ledger import Ledger
from skep.domain.rows.listening import Listening, ListenRecord
from skep.domain.rows.oneoffs import OneOff, Origin
from skep.domain.rows.positions import ClockJump, Epoch, UnknownNode
from skep.domain.rows.problems import Cause, TaskReason
from skep.domain.rows.routes import FailingRoute
from skep.domain.rows.shipments import Shipment
from skep.domain.rows.sleep import SleepStatus
from skep.domain.rows.states import TERMINAL, WANTED, DesiredState, TaskState
from skep.domain.rows.stop_checks import StopCheckRequest, StopCheckResult
from skep.domain.rows.updates import RevisionOutcome, UpdateState, UpdateStatus
from skep.domain.spec.jobs import JobStatus, Run
from skep.domain.spec.rules import Claim
from skep.domain.spec.service import (
    NAMESPACE,
    PROCESS,
    NetworkSpec,
    Port,
    ServiceSpec,
)
from skep.domain.spec.stopping import StopTimeout
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.domain.tasktext import Text

# Docker Swarm's default pools, which users already avoid in their own networks.
DEFAULT_ADDRESS_POOLS = ("10.0.0.0/8",)
DEFAULT_SUBNET_PREFIX = 24


class Object(Struct, frozen=True, kw_only=True):
    """Common metadata for all rows. Only the store sets `version` and the timestamps."""

    id: str
    namespace: str = NAMESPACE
    version: int = 0
    created_at_ns: int = 0
    updated_at_ns: int = 0


class ProcessPolicy(enum.Enum):
    """The policy for who may run tasks as host processes, without a container."""

    DEPLOYERS = "deployers"
    ADMINS = "admins"
    OFF = "off"


UNNAMED = "default"
"""The `Cluster.name` of a local cluster, and of a cluster that only 0.4.0 has led."""


class OperationSchedule(Struct, frozen=True, kw_only=True):
    """Makes the leader start operations of one kind whenever they have something to do."""

    kind: str
    """The value of an `OperationKind`."""
    interval_ns: int
    """The minimum time between the end of one operation and the start of the next."""


class PortAccess(Struct, frozen=True, kw_only=True):
    """A limit on the clients of published ports. Nodes and tasks can always connect."""

    sources: tuple[str, ...] = ()
    """The networks that may connect to every published port, in CIDR notation."""
    open_ports: str = ""
    """The published ports to which anyone may connect, such as "25,8000-8099"."""


class Cluster(Object, frozen=True, kw_only=True):
    """The singleton row that describes the cluster. Its ID is the cluster ID."""

    name: str = UNNAMED
    """What users call the cluster. By default, it is the name of its first leader's node."""
    block: int = 0
    """The cluster's loopback address block B: nodes use 127.B.0.k and tasks use 127.B.16-255.x."""
    feature_level: int = 1
    """The stored form that all managers support. It never decreases."""
    task_history_limit: int = 5
    address_pools: tuple[str, ...] = ()
    """The pools for networks that specify no subnet. Empty selects the default pools."""
    subnet_prefix: int = DEFAULT_SUBNET_PREFIX
    """The prefix length of subnets that are allocated from the pools."""
    default_engine: str = PROCESS
    """The engine for services in stack files that do not specify one."""
    processes: ProcessPolicy = ProcessPolicy.DEPLOYERS
    """Who may use the "process" engine."""
    node_timeout_ns: int = MIN_NODE_TIMEOUT_NS
    """How long a node may be silent before it is marked down and its tasks are replaced."""
    mesh_mtu: int = 0
    """The MTU of the WireGuard tunnel if the cluster is a mesh, or else 0."""
    initial_routes: str = ""
    """The ranges that the first machine used when the cluster was created, as in the node attribute
    `network.routes`. The ingress network is allocated before any node has registered.
    """
    schedules: tuple[OperationSchedule, ...] = ()
    epochs: tuple[Epoch, ...] = ()
    """The latest epochs, oldest first."""
    unknown_nodes: tuple[UnknownNode, ...] = ()
    """The unknown workers that are trying to register."""
    checks_images: bool = True
    """Whether the leader checks registries for newer images."""
    log_retention: LogRetention = LogRetention()
    clock_jumps: tuple[ClockJump, ...] = ()
    """The latest jumps of the leader's clock, oldest first."""
    public_listeners: bool | None = None
    """Whether managers serve the web UI and the Docker API on public addresses. Absent in a cluster
    from 0.4.0, where they do until an admin decides.
    """
    port_access: PortAccess | None = None
    """Who may connect to published ports. If absent, anyone may."""

    @property
    def listens_publicly(self) -> bool:
        """Whether managers serve the web UI and the Docker API on public addresses."""
        return self.public_listeners is not False

    def find_web_ui_host(self, control_addresses: Iterable[str]) -> str:
        """Return the IP address of the first manager that serves the web UI, or "" if none does."""
        hosts = (parse_address(address)[0] for address in control_addresses)
        return next((host for host in hosts if self.listens_publicly or not is_public(host)), "")

    def get_interval_ns(self, kind: str) -> int:
        """Return the interval of a kind of operation, or 0 if it has no schedule."""
        return next((row.interval_ns for row in self.schedules if row.kind == kind), 0)


class Network(Object, frozen=True, kw_only=True):
    """A network that tasks can attach to. The allocator sets `vni`, `subnet` and `gateway`."""

    id: NetworkId
    name: str
    spec: NetworkSpec
    stack_id: StackId | None = None
    is_ingress: bool = False
    """Whether this is the network that carries traffic to published ports."""
    vni: int | None = None
    """The VXLAN network identifier. Absent until the network is allocated."""
    subnet: str = ""
    gateway: str = ""
    message: str = ""
    """Why the network has not been allocated."""
    is_removing: bool = False
    """The network is marked for removal, and is deleted once no task is attached to it."""
    owner: str = ""
    extra_subnets: tuple[str, ...] = ()
    """Subnets that were added when the network ran out of addresses. They are never removed."""
    is_renumbering: bool = False
    """Whether the ingress network has a new subnet, and some addresses are still in the old one."""

    @property
    def subnets(self) -> tuple[str, ...]:
        """All subnets of the network, oldest first. Empty until one is allocated."""
        return (self.subnet, *self.extra_subnets) if self.subnet else ()


class Vip(Struct, frozen=True, kw_only=True):
    """A service's virtual IP on one network."""

    network_id: NetworkId
    index: int
    """A cluster-wide index, which each node maps into its own address block in the relay data
    plane.
    """
    address: str
    """The address in the network's subnet, used in the kernel data plane."""
    is_fixed: bool = False
    """Whether the service's spec requests this address."""


class Attachment(Struct, frozen=True, kw_only=True):
    """A task's address on one network."""

    network_id: NetworkId
    address: str


class AddressLease(enum.Enum):
    """The owner of a task's addresses."""

    TASK = "task"
    """The addresses are released when the task terminates."""
    PROVISIONAL = "provisional"
    """The task may still inherit its slot's addresses, and must not start until that is decided."""
    SLOT = "slot"
    """The addresses belong to the task's numbered slot, and pass to the slot's next task."""


class WriterRecord(Struct, frozen=True, kw_only=True):
    """Whether a service has written to some storage with one replica or with several."""

    service_name: str
    storage: Confidential[str]
    """A volume name, host path or network export. Empty for the service's anonymous volumes."""
    is_single: bool


class Service(Object, frozen=True, kw_only=True):
    """A service: its desired spec and its managed state."""

    id: ServiceId
    name: str
    spec: ServiceSpec
    revision: int = 1
    """Increases with every new spec, but not by scaling. In a stack, the numbers come from the
    stack's sequence, so they are not consecutive and may not start at 1.
    """
    task_revision: int = 1
    """The revision that tasks should run: the oldest one with the same task definition as the
    current spec. Scaling therefore replaces no tasks, and tasks from before an update remain valid
    after a rollback.
    """
    stack_id: StackId | None = None
    ports: tuple[Port, ...] | None = None
    """The spec's ports, with published ports filled in by the allocator."""
    is_removing: bool = False
    """The service is marked for removal, and is deleted once its tasks have exited."""
    previous_revision: int | None = None
    """The default target of a rollback: the last revision that had been fully released before the
    current one.
    """
    update: UpdateStatus | None = None
    vips: tuple[Vip, ...] = ()
    """The virtual IPs allocated so far on the service's networks. Empty in dnsrr mode."""
    image_problem: str = ""
    """Why the last change could not resolve the image name at its registry."""
    resolved_digest: str = ""
    """Only 0.4.0 wrote this; see `StackImages`."""
    resolved_at_ns: int = 0
    """When `resolved_digest` was received."""
    notes: tuple[str, ...] = ()
    """Notes and warnings on the request that created or updated the service. Only its response has
    them.
    """
    job: JobStatus | None = None
    """The runs of a job. Jobs have no `update`."""
    claims: tuple[Claim, ...] = ()
    """Ingress route claims added after the service was created."""
    owner: str = ""
    started_revision: int = 0
    """The latest revision with writable storage that may have run, as recorded from tasks that have
    since been deleted, or 0 if there is none.
    """
    handover: ServiceHandover | None = None
    """Set while other services take over its storage, published ports, routes or aliases."""
    done_revision: int = 0
    """The task revision that is known to run to completion (see `Task.is_done`), or 0."""
    one_off: OneOff | None = None
    """Set if the row is a one-off run rather than a service that users manage."""
    is_stopped: bool = False
    """Whether a user has stopped the service. It has no tasks until it is started or changed."""
    queued_at_ns: int | None = None
    """If set, a stop, start or restart that was requested at this time is waiting for its turn in
    the stack's dependency order.
    """
    budget_wait: str = ""
    """If set, an update, rollback, restart, drain or move is waiting for the disruption budget or
    for a safe-to-stop check. The text names the unavailable members or the task.
    """
    holds: tuple[ServiceHold, ...] = ()
    """The operations that keep slots stopped, and the nodes that keep slots as they are."""
    hold_ended_at_ns: int = 0
    """When the last hold, or a task's wait for lost data, ended. The deadlines of updates count
    from this time at the earliest.
    """
    restored_memory_bytes: int = 0
    """The memory that each task reserved when the cluster was restored. It stands in for the lost
    task history when the scheduler exempts replacements from the system's reserve.
    """
    scaled_revision: int = 0
    """The revision that was current when a user last scaled the service, or 0."""
    autoscale: AutoscaleStatus | None = None
    """The status of automatic scaling. Absent until there is something to report."""
    sleep: SleepStatus | None = None
    """The status of scaling to zero. Absent until there is something to report."""
    writers: tuple[WriterRecord, ...] = ()
    """How the service has used its current and former storage; see `skep.domain.writers`."""
    failing_routes: tuple[FailingRoute, ...] = ()
    """The hostnames on which a substantial share of the service's requests is failing."""
    busy_stops: BusyStops | None = None
    """The tasks that were stopped with busy connections, if there have been any."""
    auto_update: AutoUpdateStatus | None = None
    """The pending automatic update. Absent if the service runs the latest image of its tag."""
    stop_timeout: StopTimeout | None = None
    """Overrides the grace period of the tasks that the latest request stops or replaces."""
    started_at_ns: int = 0
    """When it was last started after being stopped, or 0. That may be its first run."""
    needs_spreading: bool = False
    """Whether a failover has left all replicas on one node. It is cleared once they run on two."""

    @property
    def is_sleeping(self) -> bool:
        """Whether the service has scaled to zero, and starts a task when it is needed."""
        is_at_zero = not self.spec.replicas and self.spec.can_sleep
        return is_at_zero and not (self.is_stopped or self.is_removing)

    def find_stop_grace_ns(self, task: Task) -> int | None:
        """Return the grace period that a user has requested for one of its tasks, if any."""
        timeout = self.stop_timeout
        is_covered = timeout is not None and task.created_at_ns <= timeout.requested_at_ns
        return timeout.grace_ns if timeout and is_covered else None

    def list_successors(self) -> tuple[Successor, ...]:
        """Return the services that take anything over from this service."""
        return () if self.handover is None else self.handover.successors

    @property
    def heirs(self) -> tuple[str, ...]:
        """The names of the services that take over this service's storage after a rename. They do
        not start until this service is removed and its tasks have exited.
        """
        if self.handover is None:
            return ()
        return tuple(new.name for new in self.handover.successors if new.is_heir)

    def hold_reason(self, slot: int | None = None) -> str:
        """Return why an operation keeps a slot (by default, any slot) stopped, or ""."""
        holds = [hold for hold in self.holds if slot is None or hold.covers(slot)]
        waiting = "waiting for its dependencies to start" if holds else ""
        return next((hold.reason for hold in holds if not hold.is_released), waiting)

    @property
    def is_updated(self) -> bool:
        """Whether the last change that a user requested is an update, and it has completed."""
        update = self.update
        return (
            update is not None
            and update.state is UpdateState.COMPLETED
            and update.revision == self.revision
            and not update.is_superseded
        )

    @property
    def canary(self) -> CanaryStatus | None:
        """The canary or blue-green release in progress, if any."""
        update = self.update
        if update is None or update.canary is None or not update.state.is_on_trial:
            return None
        return None if update.canary.phase is CanaryPhase.ABORTED else update.canary

    @property
    def released_revision(self) -> int:
        """The last revision that was fully released: its update completed, or it was promoted."""
        update, canary = self.update, self.canary
        if update is None or not update.state.is_on_trial:
            return self.revision
        is_promoted = canary is not None and not canary.phase.is_undecided
        return self.revision if is_promoted and update.state.is_active else update.base_revision

    def is_canary_task(self, task: Task) -> bool:
        """Return whether a task runs alongside its slot's stable task, instead of replacing it."""
        canary = self.canary
        return canary is not None and canary.phase.keeps_stable and task.revision == canary.revision

    @property
    def is_awaiting_promotion(self) -> bool:
        """Whether a release is ready, and continues only when a user promotes or aborts it."""
        canary, policy = self.canary, self.spec.canary
        return (
            canary is not None
            and canary.phase is CanaryPhase.RUNNING
            and (canary.is_withdrawn or canary.share == policy.share_at(canary.step))
            and (canary.is_held or not policy.is_automatic)
        )

    @property
    def is_rolled_back(self) -> bool:
        """Whether the service runs an earlier spec because its last update failed."""
        update = self.update
        is_over = update is not None and update.state is UpdateState.ROLLBACK_COMPLETED
        return is_over and self.requested_revision != self.revision

    @property
    def is_aborted_by_user(self) -> bool:
        """Whether the service has an earlier spec because a user has aborted its release."""
        is_undone = self.requested_revision != self.revision
        canary = self.update.canary if self.update and is_undone else None
        return canary is not None and canary.is_aborted_by_user

    @property
    def requested_revision(self) -> int:
        """The last revision that a user requested, ignoring automatic rollbacks."""
        update = self.update
        is_auto_rollback = (
            update is not None
            and update.state.is_rollback
            and not (update.is_requested or update.is_superseded)
            # A rollback creates its own revision. Any later revision takes precedence.
            and update.rollback_revision == self.revision
        )
        return update.revision if update is not None and is_auto_rollback else self.revision

    @property
    def latest_run(self) -> Run | None:
        """The run that determines a job's status: the latest run that uses the current spec.

        For a scheduled job, this is the latest run of any spec. It is None if there is no such run
        or it is no longer retained, as when a stack rollback restores a spec without running it.
        """
        runs = () if self.job is None else self.job.runs
        is_any = self.spec.schedule is not None
        matching = (run for run in reversed(runs) if is_any or run.revision == self.task_revision)
        return next(matching, None)

    @property
    def effective_ports(self) -> tuple[Port, ...]:
        """The allocated ports, or the spec's ports if allocation is still pending."""
        return self.ports or self.spec.ports


class Revision(Object, frozen=True, kw_only=True):
    """A current or earlier spec of a service."""

    service_id: ServiceId
    number: int
    spec: ServiceSpec
    predecessor: int = 0
    """The number of the revision that this one replaced, or 0 if it created the service."""
    predecessor_outcome: RevisionOutcome | None = None
    """How the predecessor ended. Absent if this revision continues its rollout."""
    outcome: RevisionOutcome | None = None
    """Derived when the history is read, and absent from stored rows."""
    task_revision: int = 0
    """The service's `task_revision` at that time."""
    note: str = ""
    """The origin of the spec, such as "rollback to 3". Empty for an ordinary update."""
    owner: str = ""
    author: str = ""
    """The user who created the revision, such as "deployer anna"."""
    principal: Principal = UNKNOWN_PRINCIPAL
    """The author of the task spec. Scaling, restarts and rollbacks do not change it."""
    spec_author: Principal = UNKNOWN_PRINCIPAL
    """The user who first submitted the spec as a whole, including its ports, routes and labels.
    Whoever scales, restarts or restores it does not become its author.
    """
    listeners: ListenRecord | None = None
    """For a task revision without a check, whether its tasks have listened on their ports."""


class TaskStatus(Struct, frozen=True, kw_only=True):
    """The last status that a worker reported for a task."""

    state: TaskState = TaskState.NEW
    since_ns: int = 0
    reason: TaskReason = TaskReason.NONE
    message: Text = ""
    """The details of `reason`. For display, see `skep.explain.conditions.describe_status`."""
    error: Text = ""
    exit_code: int | None = None
    """The exit code, or 128 plus the signal number if a signal terminated the task."""
    pid: int | None = None
    is_healthy: bool = True
    counter: int = 0
    """Incremented with each status of the task, and persisted by the worker."""
    session_id: SessionId | None = None
    """The session that delivered the status."""
    start_bound_ns: int = 0
    """The additional startup time that the task's health check allows."""
    has_image_check: bool = False
    """Whether the health check comes from the image, which only workers can inspect."""
    written_file: Text = ""
    """A host file that the task writes to outside of any volume, if one was detected."""
    cause: Cause | None = None
    """The machine-readable cause of `error`, or of the delay in `message`, if it is actionable."""
    container_id: bytes = b""
    """The engine's container ID, as raw bytes rather than hex."""
    memory_kills: int = 0
    """Number of the task's processes that were OOM-killed while the task kept running."""
    memory_killed_at_ns: int = 0
    """Time of the last OOM kill, or 0 if there has been none recently."""
    volumes: Pairs = ()
    """The anonymous volumes that its container mounts, including those that the image declares, as
    (target, volume name). Known once the task is prepared."""
    is_exit_unobserved: bool = False
    """Whether the task exited while its agent was not running, possibly because of a reboot."""
    is_ready: bool = True
    """False if the task's readiness check is failing or has not passed yet; see `listening`."""
    is_leader: bool = False
    """Whether the task's leader check is passing. See `skep.domain.members.find_leader`."""
    awaits_readiness: bool = False
    """Whether the task has been healthy, but is STARTING because its readiness check is failing."""
    check_error: Text = ""
    """Why one of the task's checks has no current result. See `is_health_unknown`."""
    is_health_unknown: bool = False
    """Whether the last result of a check has expired, or the node cannot report the task's status.
    `is_healthy`, `is_ready` and `is_leader` then hold the last known values.
    """
    listening: Listening = Listening.UNKNOWN
    """For a task without a check, whether it listens. This determines `is_ready`, unless the task
    shares its network namespace.
    """
    open_ports: tuple[int, ...] = ()
    """For a task without a check, the first few declared ports that have a listener."""
    stop_check: StopCheckResult | None = None
    """The last reported result of the safe-to-stop check. See `Task.stop_check_result`."""
    is_unlisted: bool = False
    """Whether the task is running although its engine has lost track of its container."""
    busy_connections: int = 0
    """In a final status, the connections that were still busy when the task stopped draining."""

    @property
    def is_unready(self) -> bool:
        """Whether the task is up and healthy, but fails its readiness check.

        The check's output is in `message`.
        """
        return self.is_up and self.is_healthy and not self.is_ready

    @property
    def is_up(self) -> bool:
        """Whether the task is RUNNING, or would be if its readiness check had passed."""
        is_waiting = self.state is TaskState.STARTING and self.awaits_readiness
        return self.state is TaskState.RUNNING or is_waiting

    @property
    def is_available(self) -> bool:
        """Whether the task is known to be running, healthy and ready."""
        return self.may_be_available and not self.is_health_unknown

    @property
    def may_be_available(self) -> bool:
        """Whether the task was running, healthy and ready when that was last known.

        Rules that protect a task use this. Rules that rely on a task use `is_available`.
        """
        return self.state is TaskState.RUNNING and self.is_healthy and self.is_ready


class TaskRole(enum.Enum):
    """What a task is for. Every role other than REGULAR makes it an *extra* task.

    An extra task belongs to an operation, and does not count as a task of its slot. Queries for a
    service's tasks omit it unless they ask for it.
    """

    REGULAR = "regular"
    """The task fills its slot."""
    TRIAL = "trial"
    """A volume move prepares the task to test its target. It never starts."""
    PROVISIONAL = "provisional"
    """An operation runs the task alongside the slot's task. It serves traffic once it is ready, and
    becomes a regular task when it takes over or is discarded.
    """


_NOT_LISTENING = (Listening.AWAITED, Listening.STOPPED)


class Task(Object, frozen=True, kw_only=True):
    """One attempt to run one slot of a service on one node. A task is never moved or restarted.

    The leader records when the task became healthy, became unhealthy and finished, so that
    durations are measured on a single clock.
    """

    id: TaskId
    service_id: ServiceId
    service_name: str
    revision: int
    slot: int
    desired_state: DesiredState = DesiredState.RUNNING
    status: TaskStatus = TaskStatus()
    node_id: NodeId | None = None
    address: str = ""
    """The task's address in the relay data plane, set by the allocator."""
    attempt: int = 0
    """The restart count within the current slot and task revision."""
    start_at_ns: int | None = None
    """The earliest wall time at which a replacement may start, given the restart delay."""
    healthy_at_ns: int | None = None
    """When the leader recorded that the task became healthy."""
    finished_at_ns: int | None = None
    """When the leader recorded that the task reached a terminal state."""
    unhealthy_at_ns: int | None = None
    """When the leader recorded that the task stopped being healthy."""
    attachments: tuple[Attachment, ...] = ()
    """The task's addresses on its networks, set by the allocator. They include the ingress network
    if the service publishes ports there.
    """
    lost_at_ns: int | None = None
    """When managers declared the task's node lost. The task's state is unknown until its worker
    reports it again, which clears this field.
    """
    pinned_node_id: NodeId | None = None
    """For a global service, the only node that may run the task. Otherwise the scheduler
    chooses.
    """
    run: int = 0
    """The number of the job run that the task belongs to, or 0."""
    uid: int = 0
    """For a task without a container, the user ID of its stack (see `TaskUser`)."""
    steady_after_ns: int = 0
    """The stabilization period after a crash loop: how long the task must stay healthy to count as
    stable. It is reset to 0 once the task is stable, and is 0 for all other tasks.
    """
    retains_volumes: bool = False
    """Whether the task's anonymous volumes are retained. If so, the worker waits until all of them
    are listed in `volumes` before starting the task, and does not delete them with the container.
    """
    volumes: Pairs = ()
    """The retained anonymous volumes of its slot, as (target, volume name)."""
    is_canceled: bool = False
    """Whether the task was canceled before starting, while its desired state was READY."""
    is_done: bool = False
    """Whether the task completed as a one-shot task; see `ServiceSpec.may_complete`."""
    origin: Origin | None = None
    """For the task of a one-off run, the service from which the run was derived."""
    ready_changed_at_ns: int = 0
    """When the leader last recorded that the RUNNING task lost or regained readiness, or 0."""
    address_lease: AddressLease = AddressLease.TASK
    """The owner of `address` and `attachments`. They can change only while it is PROVISIONAL."""
    ignores_budget: bool = False
    """Whether a user has allowed this task to replace its predecessor regardless of the disruption
    budget.
    """
    leader_at_ns: int = 0
    """When managers received the task's claim to lead its service. It is 0 without a claim, and for
    a claim of unknown age from a node that was lost.
    """
    kill_delay_ns: int | None = None
    """How long the worker waits before it kills the task, measured from when it became unhealthy.
    Set by the leader to stagger the kills within a service.
    """
    role: TaskRole = TaskRole.REGULAR
    target_node_id: NodeId | None = None
    """The only node that may run an extra task."""
    is_reported: bool = False
    """Whether only its node vouches for the task, after the managers were reverted. The row makes
    its successor wait, and grants the node nothing: no spec, image, router keys or exec session.
    """
    is_paced: bool = False
    """Whether the task's replacement was deferred after a mass loss; see `awaits_pacing`."""
    stop_check: StopCheckRequest | None = None
    """Set while a voluntary stop of the task waits for its safe-to-stop check."""
    owner_task_ids: tuple[TaskId, ...] = ()
    """For a dependent, the task of its owner, which never changes; see `skep.domain.groups`. The
    task runs on that task's node or not at all. Only tasks from 0.4.0 can have several.
    """
    instance: InstanceStatus | None = None
    """For an owner, the state of its dependents. `status` describes only the task itself."""

    @property
    def is_available(self) -> bool:
        """Whether the task and its dependents are known to be running, healthy and ready."""
        is_unknown = self.status.is_health_unknown or (
            self.instance is not None and self.instance.is_health_unknown
        )
        return not is_unknown and self.may_be_available

    @property
    def may_be_available(self) -> bool:
        """Whether `is_available` applied when that was last known."""
        return self.status.may_be_available and not self.awaits_instance

    @property
    def may_serve_alone(self) -> bool:
        """Whether the task lacks dependents, but gets traffic while no instance is complete."""
        instance = self.instance
        if instance is None or not (instance.awaited and instance.has_served):
            return False
        is_listening = self.status.listening not in _NOT_LISTENING
        return self.status.may_be_available and is_listening and not instance.awaits_check

    @property
    def awaits_instance(self) -> bool:
        """Whether the task waits for a dependent, or for a listener in its network namespace."""
        return self.status.listening in _NOT_LISTENING or (
            self.instance is not None and bool(self.instance.awaited)
        )

    devices: tuple[DeviceGrant, ...] = ()
    """The devices that the scheduler chose together with the node."""
    stop_cause: str = ""
    """Why the managers stopped the task, for display only. Managers of 0.4.0 do not record it."""
    check_started_at_ns: int | None = None
    """When the leader recorded that the task's process was awaiting its first successful check."""
    awaited_dependency: str | None = None
    """Set on the successor of an interrupted task, until it starts: the dependency that it is
    waiting for, or "" if there is none so far. See `depends_on` in a stack file.
    """

    @property
    def stop_check_result(self) -> StopCheckResult | None:
        """The result for the current request, or None if there is none or the task is stopping."""
        request, result = self.stop_check, self.status.stop_check
        is_current = request is not None and result is not None and result.number == request.number
        return result if is_current and self.is_wanted else None

    @property
    def awaits_pacing(self) -> bool:
        """Whether the task is lost, and is waiting for its turn to be replaced."""
        return self.is_paced and self.is_wanted and not self.is_terminal

    @property
    def is_extra(self) -> bool:
        """Whether the task belongs to an operation rather than to its slot; see `TaskRole`."""
        return self.role is not TaskRole.REGULAR

    def as_regular(self) -> Task:
        """Return an extra task as a task of its slot."""
        return replace(self, role=TaskRole.REGULAR, target_node_id=None)

    @property
    def kill_at_ns(self) -> int | None:
        """When an unhealthy task is due to be killed, on the leader's clock."""
        if self.unhealthy_at_ns is None or self.kill_delay_ns is None:
            return None
        return self.unhealthy_at_ns + self.kill_delay_ns

    def as_origin(self) -> Task:
        """Return the task as storage and templates see it.

        A one-off run stands in for a slot of the service from which it was derived.
        """
        if self.origin is None:
            return self
        return replace(
            self, service_id=self.origin.service_id, service_name=self.origin.service_name
        )

    @property
    def name(self) -> str:
        """The user-facing name: service and slot."""
        return f"{self.service_name}.{self.slot_name}"

    @property
    def full_name(self) -> str:
        """The unique name, including the task ID.

        It is the name of the task's container and the value of `{{.Task.Name}}`.
        """
        return f"{self.name}.{self.id}"

    @property
    def run_slot(self) -> tuple[int, int]:
        """A unique key for the slot within its service, even if overlapping job runs reuse slot
        numbers.
        """
        return self.run, self.slot

    @property
    def slot_name(self) -> str:
        """The user-facing slot: its number or, as in Swarm, the node ID for a global service."""
        return self.pinned_node_id or str(self.slot)

    @property
    def is_terminal(self) -> bool:
        """Whether the task has reached a terminal state."""
        return self.status.state in TERMINAL

    @property
    def is_wanted(self) -> bool:
        """Whether the task's desired state is READY or RUNNING."""
        return self.desired_state in WANTED

    @property
    def is_active_job_task(self) -> bool:
        """Whether this is a job task that may be running. Stopping such a task would lose work."""
        return (
            self.run > 0
            and self.is_wanted
            and self.status.state in (TaskState.STARTING, TaskState.RUNNING)
        )


TASK_UIDS = range(0x7000_0000, 0x8000_0000)
"""The user IDs for stacks. Neither regular users nor systemd and its containers use this range, and
it is positive as a signed 32-bit integer (see systemd's UIDS-GIDS.md).
"""

LAST_TASK_USER = "last"
"""The ID of the `TaskUser` that records the last allocated UID. Released UIDs are not reused soon,
because their files may remain on nodes that were offline.
"""


class TaskUser(Object, frozen=True, kw_only=True):
    """The cluster-wide Unix user that runs a stack's process tasks and owns their files.

    Its ID is `task_user_id(stack, service)`.
    """

    uid: int
    owner: str = ""
    """The deployer whose service first needed the user, if any. If set, the user is removed along
    with the stack's last service and volume.
    """


class Config(Object, frozen=True, kw_only=True):
    """An immutable config."""

    id: ConfigId
    name: str
    spec: ConfigSpec
    stack: str = ""
    """Name of the stack that defined the config."""
    family: str = ""
    """Groups the versions of a config. When its content changes, a new config is created in the
    same family.
    """
    owner: str = ""


class Secret(Object, frozen=True, kw_only=True):
    """A secret. It is immutable, except for ingress certificates, which the leader updates.

    Its data is sent only to nodes that run tasks using it. For `stack` and `family`, see `Config`.
    """

    id: SecretId
    name: str
    spec: SecretSpec
    stack: str = ""
    family: str = ""
    owner: str = ""


class AnonymousMount(Struct, frozen=True, kw_only=True):
    """The mount point of a retained anonymous volume."""

    target: str
    services: tuple[str, ...]
    """The name of the volume's service. During a rename, all names of the service, ending with the
    latest.
    """
    slot: int
    """The slot that retains the volume while the service has several replicas."""
    former_services: tuple[str, ...] = ()
    """The service's names before any completed renames."""


class VolumeWriter(Struct, frozen=True, kw_only=True):
    """The identity under which a service wrote to a volume."""

    service_name: str
    hostname: str = ""
    """The hostname in the service's spec, which may contain templates."""
    has_members: bool = False


class RecordedImage(Struct, frozen=True, kw_only=True):
    """The image that a removed service had. A successor on its storage keeps the digest."""

    service_name: str
    image: str
    digest: str
    platforms: Pairs = ()

    @classmethod
    def from_spec(cls, spec: ServiceSpec) -> RecordedImage:
        """Return the record of a service's image."""
        run = spec.task.run
        return cls(
            service_name=spec.name,
            image=run.image,
            digest=run.image_digest,
            platforms=run.image_platforms,
        )


class Volume(Object, frozen=True, kw_only=True):
    """A named volume, which outlives services and stacks."""

    id: VolumeId
    name: str
    stack: str = ""
    """The stack that first used the volume."""
    driver: str = ""
    """Set, with its options, for shared volumes and for volumes created before their first use.
    Services that only name the volume inherit both.
    """
    driver_options: Confidential[Pairs] = ()
    labels: Pairs = ()
    owner: str = ""
    is_expired: bool = False
    """Whether the volume belonged to an expired or removed preview. It is deleted with its files
    once it is unused.
    """
    is_from_preview: bool = False
    """Whether the volume was left behind by a removed preview. A later preview may reuse it."""
    anonymous: AnonymousMount | None = None
    """Set for a retained anonymous volume."""
    project_path: str = ""
    """The path in the project directory of `stack` that this volume or host path stands for. It
    keeps later deploys from storing that path anywhere else; see `ProjectMount`.
    """
    is_file: bool = False
    """Whether `project_path` is a file. The volume then holds it under its base name."""
    shipments: tuple[Shipment, ...] = ()
    """The files that the volume should have, for each project path that was mounted from it."""
    last_writer: VolumeWriter | None = None
    """The last removed service that wrote to the volume, if it had a hostname or members."""
    writers: tuple[WriterRecord, ...] = ()
    """How removed services have used the volume; see `skep.domain.writers`."""
    images: tuple[RecordedImage, ...] = ()
    """The images of the removed services that wrote to the volume, latest first."""
    lock: VolumeLock | None = None
    """Set while the volume is being backed up, restored from such a backup, or moved."""
    is_external: bool = False
    """Whether the volume is not its stack's to delete: its files were adopted, a stack file has
    declared it as external, or a user has restored a backup into it under a new name.
    """
    is_moved: bool = False
    """Whether the volume has ever moved, and so may have data where none of its tasks has run."""
    restriction: DataRestriction | None = None
    """Set once a restricted backup is restored into the volume, or a node reports that only admins
    may mount it. It applies to all of the volume's copies, and is never lifted.
    """
    ledger: Ledger = Ledger()
    """The volume's copies, and the slots that use them."""

    def expect_copy(self, node_id: NodeId | None, engine: str = "") -> ExpectedCopy | None:
        """Return what a task or job must find on a node. An empty `engine` matches any engine."""
        copy = self.ledger.confirmed_on(node_id, engine)
        return None if copy is None else copy.as_expected(self.name)

    @property
    def is_per_node(self) -> bool:
        """Whether each node has a separate copy of the files."""
        has_slots = any(copy.bindings for copy in self.ledger.current)
        return has_slots or not (self.driver or self.driver_options)

    @property
    def display_name(self) -> str:
        """What messages and lists call the volume. Requests accept it in place of the name."""
        return display_volume(self.name, self.project_path)

    @property
    def is_bind(self) -> bool:
        """Whether the row records the location of a bind mount. If so, its name is the host
        path.
        """
        return self.name.startswith("/")

    @property
    def is_stack_owned(self) -> bool:
        """Whether the volume was created for its stack and is deleted with the stack's volumes.

        A volume that is not named after the stack may have existed before it.
        """
        is_named = self.anonymous is not None or self.name.startswith(f"{self.stack}_")
        return is_named and not self.is_external


class Registry(Object, frozen=True, kw_only=True):
    """Credentials for an image registry. The password is never returned by the API."""

    id: RegistryId
    name: str
    """The registry's address, such as "registry.example.com:5000" or "docker.io". A prefix, as in
    "shop*@docker.io", limits the credentials to matching stacks.
    """
    username: str
    password: str
    owner: str = ""
    author: Principal | None = None
    """Who stored the credentials. Absent if unknown."""

    def __repr__(self) -> str:
        """Return the representation with the password redacted, so that it is safe to log."""
        return redacted_repr(self, "password")


class UnlockKey(Object, frozen=True, kw_only=True):
    """The singleton autolock row. It does not exist if autolock has never been enabled.

    Managers use its `version` to determine which of several changes is the latest.
    """

    key: str = ""
    """Encrypts the managers' data keys, so that a restarted manager must be unlocked. Empty if
    autolock is disabled.
    """

    def __repr__(self) -> str:
        """Return the representation with the key redacted."""
        return redacted_repr(self, "key")


class IdempotencyRecord(Object, frozen=True, kw_only=True):
    """The stored response to a mutation, so that a retry returns the same result.

    Its ID is the client's request ID.
    """

    method: str
    digest: str = ""
    """SHA-256 of the request."""
    response: bytes
    """The encoded response."""
    caller: str = ""
    """Set if the call changed something. The row then also serves as an audit log entry; see
    `AuditEntry`.
    """
    subject: str = ""
    address: str = ""

    def __repr__(self) -> str:
        """Return the representation with the response redacted, as it may contain an unlock key."""
        return redacted_repr(self, "response")


def default_hostname(task_id: TaskId) -> str:
    """Return the hostname of a task's container if its service sets none.

    It has the same length as Docker's default, which is a prefix of the container ID.
    """
    return task_id[:12]


def task_user_id(stack: str, service_name: str) -> str:
    """Return the ID of the `TaskUser` for a stack or a standalone service."""
    return f"stack/{stack}" if stack else f"service/{service_name}"


def revision_id(service_id: ServiceId, number: int) -> str:
    """Return the ID of a service revision."""
    return f"{service_id}.{number}"
