"""The rows of the cluster database.

Every object has an `id`, the `version` (commit index) that last wrote it, and the wall times of
its creation and last change, stamped by the leader that proposed the write. The `owner` of a row is
the deployer who changed it last, to whose quota it counts; "" after a change by others.
"""

from __future__ import annotations

import enum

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
    shielded,
)
from skep.domain.rows.problems import Cause
from skep.domain.rows.states import TERMINAL, WANTED, DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.jobs import JobStatus, Run
from skep.domain.spec.rules import Claim
from skep.domain.spec.service import (
    NAMESPACE,
    PROCESS,
    NetworkSpec,
    Port,
    ServiceSpec,
)
from skep.domain.spec.storage import ConfigSpec, SecretSpec

# Docker Swarm's pools, which people avoid in their own networks.
DEFAULT_ADDRESS_POOLS = ("10.0.0.0/8",)
DEFAULT_SUBNET_PREFIX = 24


class Object(Struct, frozen=True, kw_only=True):
    """The fields that every row has. `version` and the times are written by the store alone."""

    id: str
    namespace: str = NAMESPACE
    version: int = 0
    created_ns: int = 0
    updated_ns: int = 0


class ProcessUse(enum.Enum):
    """Who may run programs of the nodes themselves, without a container."""

    DEPLOYERS = "deployers"
    ADMINS = "admins"
    OFF = "off"


class Cluster(Object, frozen=True, kw_only=True):
    """The one row that describes the cluster itself. Its id is the cluster's.

    `block` is B of the loopback plan: nodes are 127.B.0.k, tasks 127.B.16-255.x. Networks that name
    no subnet get one of `subnet_prefix` bits out of the `address_pools` (none: the default ones).
    Services of stack files that don't name an engine get the `default_engine`.
    `processes` says who may use the engine "process".
    """

    name: str = "default"
    block: int = 0
    feature_level: int = 1
    task_history_limit: int = 5
    address_pools: tuple[str, ...] = ()
    subnet_prefix: int = DEFAULT_SUBNET_PREFIX
    default_engine: str = PROCESS
    processes: ProcessUse = ProcessUse.DEPLOYERS


class Network(Object, frozen=True, kw_only=True):
    """A network that tasks can be on. The allocator gives it its VXLAN id `vni`, its `subnet` and
    its `gateway`; until then `vni` is absent, and `message` says why. One that is full gets
    `more_subnets`, and keeps them. `is_ingress` marks the one by which published ports are reached.
    One that is being removed is marked first, and deleted once no task is on it."""

    id: NetworkId
    name: str
    spec: NetworkSpec
    stack_id: StackId | None = None
    is_ingress: bool = False
    vni: int | None = None
    subnet: str = ""
    gateway: str = ""
    message: str = ""
    is_removing: bool = False
    owner: str = ""
    more_subnets: tuple[str, ...] = ()

    @property
    def subnets(self) -> tuple[str, ...]:
        """All of its subnets, the oldest first; none until managers have assigned one."""
        return (self.subnet, *self.more_subnets) if self.subnet else ()


class Vip(Struct, frozen=True, kw_only=True):
    """A service's virtual address on one network, in both of its forms: `address` in the network's
    subnet (kernel plane), and `index`, unique in the cluster, which each node of the relay plane
    maps into its own block."""

    network_id: NetworkId
    index: int
    address: str


class Attachment(Struct, frozen=True, kw_only=True):
    """A task's address on one network."""

    network_id: NetworkId
    address: str


class Service(Object, frozen=True, kw_only=True):
    """A service: a spec that the cluster keeps running.

    `revision` counts specs. `task_revision` is the revision that tasks should run: the oldest with
    the same task definition as the current spec. So scaling replaces no task, and tasks from before
    an update stay valid after a rollback. `previous_revision` is the spec before the current one,
    and the default target of a rollback. `ports` are the spec's, with published ports filled in by
    the allocator; `vips` are the service's virtual addresses on its networks, as far as they are
    allocated (none in mode dnsrr). `image_problem` says why the image's name couldn't be resolved
    at its registry. `job` has the runs of a job, which has no updates. `claims` are requests
    that it has wanted from the ingress router only since later than its creation. A service that is
    being removed is marked first, and deleted once its tasks have ended.
    """

    id: ServiceId
    name: str
    spec: ServiceSpec
    revision: int = 1
    task_revision: int = 1
    stack_id: StackId | None = None
    ports: tuple[Port, ...] | None = None
    is_removing: bool = False
    previous_revision: int | None = None
    update: UpdateStatus | None = None
    vips: tuple[Vip, ...] = ()
    image_problem: str = ""
    job: JobStatus | None = None
    claims: tuple[Claim, ...] = ()
    owner: str = ""
    started_revision: int = 0
    """The latest revision with writable storage that a deleted task may have run; 0 if none."""
    successors: tuple[str, ...] = ()
    """Names of the services that take over its storage after a rename. They do not start before
    this service is removed and its tasks have exited."""

    @property
    def is_rolled_back(self) -> bool:
        """Whether it runs an earlier spec because the last update failed."""
        update = self.update
        is_over = update is not None and update.state is UpdateState.ROLLBACK_COMPLETED
        return is_over and self.asked_revision != self.revision

    @property
    def asked_revision(self) -> int:
        """The last revision that was asked for: not one by which managers take a failed update
        back."""
        update = self.update
        is_back = (
            update is not None
            and update.state.is_rollback
            and not update.is_requested
            # A rollback is a revision of its own. Later ones have had the last word.
            and update.revision + 1 == self.revision
        )
        return update.revision if update is not None and is_back else self.revision

    @property
    def newest_run(self) -> Run | None:
        """The run that shows how a job is: the newest of its present spec. None if it had none, or
        if that is forgotten: a rollback of its stack restores a spec without a run. With a
        schedule, it is the newest of any spec."""
        runs = () if self.job is None else self.job.runs
        is_any = self.spec.schedule is not None
        of_spec = (run for run in reversed(runs) if is_any or run.revision == self.task_revision)
        return next(of_spec, None)

    @property
    def shown_ports(self) -> tuple[Port, ...]:
        """Its ports with the published numbers that managers chose, or until then the spec's."""
        return self.ports or self.spec.ports


class Revision(Object, frozen=True, kw_only=True):
    """An earlier or current spec of a service. `task_revision` is the service's at that time, and
    `note` says where the spec came from, such as "rollback to 3"."""

    service_id: ServiceId
    number: int
    spec: ServiceSpec
    task_revision: int = 0
    note: str = ""
    owner: str = ""
    author: str = ""
    """The user who caused it, such as "deployer anna"."""
    is_confined: bool = False
    """Whether a deployer chose what its tasks run; see `Assignment.is_confined`."""


class TaskStatus(Struct, frozen=True, kw_only=True):
    """The last status that a worker reported for a task.

    `counter` grows with each status of a task and is saved on its worker's disk; `session_id` is
    the session that delivered the status. `exit_code` is 128 + signal for a task that a signal
    ended. `start_bound_ns` is the additional time that its health check allows a task that is
    starting. `has_image_check`: its health check comes with its image, so only workers know it.
    `written_file` is a file of the node that it writes to without a volume, if one was found.
    `container_id` is its engine's id of its container, in half as many bytes as people see digits.
    `cause` is that of the `error`, or of a `message` that says why it waits, as far as something
    can be done about it. `memory_kills` counts the task's processes that the kernel has killed for
    memory while others went on, the last at `memory_killed_ns`; 0 if that was long ago.
    """

    state: TaskState = TaskState.NEW
    since_ns: int = 0
    message: str = ""
    error: str = ""
    exit_code: int | None = None
    pid: int | None = None
    is_healthy: bool = True
    counter: int = 0
    session_id: SessionId | None = None
    start_bound_ns: int = 0
    has_image_check: bool = False
    written_file: str = ""
    cause: Cause | None = None
    container_id: bytes = b""
    memory_kills: int = 0
    memory_killed_ns: int = 0
    volumes: Pairs = ()
    """The anonymous volumes that its container mounts, including those that the image declares, as
    (target, volume name). Known once the task is prepared."""


class Task(Object, frozen=True, kw_only=True):
    """One attempt to run one slot of a service on one node. A task is never moved or restarted.

    `pinned_node_id` is the only node that may run it, since each slot of a global service belongs
    to one node; without it, the scheduler chooses. `run` is the job run it belongs to; 0 if none.
    `attempt` counts replacements after a failure within one slot and task revision. `address` is
    the task's in the relay plane, and `attachments` are its addresses on networks, including the
    ingress network if it publishes ports there; the allocator sets both. `start_at_ns` (wall time)
    is the earliest start of a replacement, by its restart delay. `healthy_ns`, `sick_ns` and
    `ended_ns` are when the leader stored that it became healthy, stopped being healthy, and ended,
    so that durations are measured by one clock. `lost_ns` is when managers gave up its node; the
    task's state is unknown until its worker reports it again, which clears the mark. `uid` is the
    user id of its stack (`TaskUser`), if it has no container. If the tasks before it ended again
    and again, it counts as steady once it has been healthy for `steady_after_ns`, which is then set
    to 0, as it is for all other tasks.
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
    attempt: int = 0
    start_at_ns: int | None = None
    healthy_ns: int | None = None
    ended_ns: int | None = None
    sick_ns: int | None = None
    attachments: tuple[Attachment, ...] = ()
    lost_ns: int | None = None
    pinned_node_id: NodeId | None = None
    run: int = 0
    uid: int = 0
    steady_after_ns: int = 0
    retains_volumes: bool = False
    """Whether its anonymous volumes are retained. If so, the worker does not start the task before
    they are all in `volumes`, and does not delete them with its container."""
    volumes: Pairs = ()
    """The retained anonymous volumes of its slot, as (target, volume name)."""
    is_canceled: bool = False
    """Whether it was stopped while its desired state was READY, so that it never started."""

    @property
    def name(self) -> str:
        """The name that people use: service and slot."""
        return f"{self.service_name}.{self.slot_name}"

    @property
    def full_name(self) -> str:
        """The name with the task's id, which no other task ever has. Docker's containers have it,
        and the template `{{.Task.Name}}` stands for it."""
        return f"{self.name}.{self.id}"

    @property
    def run_slot(self) -> tuple[int, int]:
        """Unique slot key within the service; overlapping runs reuse slot numbers."""
        return self.run, self.slot

    @property
    def slot_name(self) -> str:
        """The slot as shown to people: its number, or the node's id for a global service, as in
        Swarm."""
        return self.pinned_node_id or str(self.slot)

    @property
    def is_terminal(self) -> bool:
        """Whether it has ended for good."""
        return self.status.state in TERMINAL

    @property
    def is_wanted(self) -> bool:
        """Whether managers still want it to run, now or soon."""
        return self.desired_state in WANTED

    @property
    def is_at_work(self) -> bool:
        """Whether it belongs to a job and its program may be running, so that work would be lost if
        it ended now."""
        return (
            self.run > 0
            and self.is_wanted
            and self.status.state in (TaskState.STARTING, TaskState.RUNNING)
        )


TASK_UIDS = range(0x7000_0000, 0x8000_0000)
"""The user ids of stacks: those that neither people nor systemd and its containers use, and that
are positive to all programs (systemd's UIDS-GIDS.md)."""

LAST_TASK_USER = "last"
"""The `TaskUser` with the last id that was given. Removed ones aren't given again soon, since files
of theirs may be left on nodes that were away."""


class TaskUser(Object, frozen=True, kw_only=True):
    """The user of all processes of one stack that have no container, on all nodes. Its id is
    `task_user_id(stack, service)`. `owner` is the deployer whose service needed it first, if it was
    one: then it is removed with the stack's last service and volume. Files belong to it."""

    uid: int
    owner: str = ""


class Config(Object, frozen=True, kw_only=True):
    """A config, which is never changed. `stack` is the name of the stack whose file it came with.
    When the file's content changes, a new config of the same `family` is created."""

    id: ConfigId
    name: str
    spec: ConfigSpec
    stack: str = ""
    family: str = ""
    owner: str = ""


class Secret(Object, frozen=True, kw_only=True):
    """A secret, which is never changed but by the leader (certificates of the ingress router). Its
    data never leave the managers but for nodes with tasks that use it. `stack` and `family` as
    with a config."""

    id: SecretId
    name: str
    spec: SecretSpec
    stack: str = ""
    family: str = ""
    owner: str = ""


class VolumePlace(Struct, frozen=True, kw_only=True):
    """A node that holds a volume, the service slot it was created for, and the engine that runs its
    tasks, where that is known."""

    service_name: str
    slot: int
    node_id: NodeId
    engine: str = ""
    is_network: bool = False
    """For a bind mount: the path is on a network file system, so the slot may move to any node
    that mounts one there."""
    is_read_only: bool = False
    """The slot has only read the volume on this node, so this copy may be empty."""


class LostPlace(Struct, frozen=True, kw_only=True):
    """A service slot whose volume was lost with a removed node or in a cluster restore. Its task
    waits until an operator restores the files or accepts an empty volume. A shared volume is lost
    as a whole: it has one entry without a service or a node."""

    service_name: str
    slot: int
    node_name: str


class AnonymousMount(Struct, frozen=True, kw_only=True):
    """Where a retained anonymous volume is mounted."""

    target: str
    services: tuple[str, ...]
    """The name of its service; during a rename, all names involved, ending with the latest."""
    slot: int
    """The slot that keeps it while the service has several replicas."""
    former_services: tuple[str, ...] = ()
    """The names that its service had before completed renames."""


class Volume(Object, frozen=True, kw_only=True):
    """A named volume, which outlives services and stacks. `stack` is the stack whose service used
    it first. `places` are the nodes that have a node-local volume, the oldest first, and decide
    where the next tasks run; `former_places` are those that slots have left, with files that are
    still there; `lost` are the slots that have lost theirs. `driver` and its options
    are those of shared volumes, and of volumes that were created before a task used them; services
    that only name the volume take them from here. One that `is_expired` is removed with its files
    once nothing uses it: its stack was a preview. `is_from_preview` marks a volume that a
    removed preview left behind, which a later preview may reuse."""

    id: VolumeId
    name: str
    places: tuple[VolumePlace, ...] = ()
    stack: str = ""
    driver: str = ""
    driver_options: Pairs = ()
    labels: Pairs = ()
    lost: tuple[LostPlace, ...] = ()
    owner: str = ""
    former_places: tuple[VolumePlace, ...] = ()
    is_expired: bool = False
    is_from_preview: bool = False
    anonymous: AnonymousMount | None = None
    """Set for a retained anonymous volume."""
    restore_id: str = ""
    """Identifies the restore that is replacing its files. No task gets the volume until then."""
    partly_restored_on: tuple[NodeId, ...] = ()
    """Nodes that may have started to replace its files, and have not confirmed that they finished.
    No task gets the volume until a restore succeeds there."""

    @property
    def is_bind(self) -> bool:
        """Whether the row records where a bind mount's data is; its name is then the host path."""
        return self.name.startswith("/")

    @property
    def is_of_its_stack(self) -> bool:
        """Whether it was created for its stack, and is deleted with that stack's volumes. A volume
        that is not named after the stack may have existed before."""
        return self.anonymous is not None or self.name.startswith(f"{self.stack}_")


class Registry(Object, frozen=True, kw_only=True):
    """How nodes log in to a registry of images. `name` is its address, such as
    "registry.example.com:5000", or "docker.io". In "shop*@docker.io", the login is only for stacks
    with such a name. The password is never shown."""

    id: RegistryId
    name: str
    username: str
    password: str
    owner: str = ""

    def __repr__(self) -> str:
        """Everything but the password: objects get into logs and errors."""
        return shielded(self, "password")


class UnlockKey(Object, frozen=True, kw_only=True):
    """The one row about autolock: the key that managers' data keys are encrypted with, so that one
    that starts again has to be unlocked. Empty where autolock is off; no row, where it never was
    on. Its `version` tells managers which of several changes is the newest."""

    key: str = ""

    def __repr__(self) -> str:
        """Everything but the key."""
        return shielded(self, "key")


class Request(Object, frozen=True, kw_only=True):
    """The answer to a client's mutation, kept so that a retry gets the same one. Its id is the
    client's request id; `digest` is the request's SHA-256, `answer` the encoded response. One that
    names its `caller` has changed something, and is an entry of the log of calls as well: see
    `skep.domain.rows.people.AuditEntry`."""

    method: str
    digest: str = ""
    answer: bytes
    caller: str = ""
    subject: str = ""
    address: str = ""

    def __repr__(self) -> str:
        """Everything but the answer, which may be an unlock key."""
        return shielded(self, "answer")


def default_hostname(task_id: TaskId) -> str:
    """The hostname of a task's container if its service sets none. Docker's default is as long, and
    the beginning of the container's id."""
    return task_id[:12]


def task_user_id(stack: str, service_name: str) -> str:
    """The id of a stack's `TaskUser`. A service without a stack has its own."""
    return f"stack/{stack}" if stack else f"service/{service_name}"


def revision_id(service_id: ServiceId, number: int) -> str:
    """The id of one revision of a service."""
    return f"{service_id}.{number}"
