"""The messages between a worker and the leader.

A frame holds exactly one of its optional parts. The first message of a stream carries the format's
version and the cluster's id.
"""

from __future__ import annotations

import enum

from skep.domain.base import ClusterId, NodeId, SessionId, Struct, TaskId, VolumeId, shielded
from skep.domain.messages.execution import ExecStreamRequest
from skep.domain.messages.logs import LogLine
from skep.domain.rows.nodes import Machine, NodeDescription, NodeRole, RemovedVolume
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.pool import StorageDirective
from skep.domain.spec.service import ServiceSpec

# Format 1 was protobuf.
SESSION_FORMAT = 2
LOGS_FORMAT = 2
# An agent that restarts more often without reaching a leader is recognized by its fingerprint.
START_IDS_LIMIT = 32


class MachineClaim(Struct, frozen=True, kw_only=True):
    """An agent's report about its machine; see `Machine`. `start_ids` are its latest starts,
    oldest first. A registration has `address` and `boot_id` in its description instead."""

    fingerprint: str = ""
    start_ids: tuple[str, ...] = ()
    address: str = ""
    boot_id: str = ""

    @property
    def machine(self) -> Machine:
        """The machine as managers record it."""
        return Machine(
            address=self.address,
            fingerprint=self.fingerprint,
            start_id=self.start_ids[-1] if self.start_ids else "",
            boot_id=self.boot_id,
        )


class RegisterRequest(Struct, frozen=True, kw_only=True):
    """The worker's first message. `highest_term` is the highest term of a leader that it has
    followed; `instance_id` is new at each start. `managers` are the addresses that a leader has
    sent it last, which needn't be sent again. `machine` distinguishes the node from copies."""

    format: int
    cluster_id: ClusterId
    node_id: NodeId
    name: str
    role: NodeRole
    description: NodeDescription
    highest_term: int = 0
    instance_id: str = ""
    managers: tuple[str, ...] = ()
    machine: MachineClaim | None = None


class Heartbeat(Struct, frozen=True, kw_only=True):
    """Shows that the sender is alive; answered with another."""

    number: int


class TaskReport(Struct, frozen=True, kw_only=True):
    """The newest status of one task."""

    task_id: TaskId
    status: TaskStatus


class StatusBatch(Struct, frozen=True, kw_only=True):
    """Statuses to store. The leader acknowledges `number` once they are committed."""

    number: int
    reports: tuple[TaskReport, ...]


class ImageRequest(Struct, frozen=True, kw_only=True):
    """Asks the node's engine to resolve an image's name at its registry."""

    request_id: str
    image: str
    login: RegistryLogin | None = None


class ImageResponse(Struct, frozen=True, kw_only=True):
    """The image's digest, "sha256:...", or an error. If it `is_local`, another node may reach the
    registry, or trust it."""

    request_id: str
    digest: str = ""
    error: str = ""
    is_local: bool = False


class VolumeDeleted(Struct, frozen=True, kw_only=True):
    """The files of a removed volume are deleted; or can't be at present, because of a `problem`."""

    id: VolumeId
    engine: str = ""
    problem: str = ""


class WorkerMessage(Struct, frozen=True, kw_only=True):
    """A frame from the worker: one of these."""

    register: RegisterRequest | None = None
    heartbeat: Heartbeat | None = None
    statuses: StatusBatch | None = None
    image: ImageResponse | None = None
    volume: VolumeDeleted | None = None


class RegisterResponse(Struct, frozen=True, kw_only=True):
    """The leader's first message. All that follows belongs to this term and session.

    With a `heartbeat_key`, the leader also takes heartbeats by datagram, at the address of the
    stream. A worker that loses its session begins to look for the next leader within
    `return_within_ns`, at random, since all others do so as well.
    """

    format: int
    session_id: SessionId
    term: int
    heartbeat_period_ns: int
    heartbeat_key: bytes = b""
    return_within_ns: int = 0

    def __repr__(self) -> str:
        """Everything but the key: objects get into logs and errors."""
        return shielded(self, "heartbeat_key")


class AssignmentKind(enum.Enum):
    """Whether a set replaces the worker's assignments or changes them."""

    COMPLETE = "complete"
    INCREMENT = "increment"


class Assignment(Struct, frozen=True, kw_only=True):
    """A task with the spec of its revision."""

    task: Task
    spec: ServiceSpec
    stack: str = ""
    is_preview: bool = False
    """Whether the stack is a preview, whose processes never run as root by default."""
    is_confined: bool = False
    """Whether a deployer or a preview chose what the task runs. It then gets no access to its node
    that the spec does not state: neither from an existing volume, nor through templates."""


class FileKind(enum.Enum):
    """Whether a file is a config or a secret."""

    CONFIG = "config"
    SECRET = "secret"


class FileDependency(Struct, frozen=True, kw_only=True):
    """A config or secret that a task of the worker uses. Workers keep it in memory only."""

    id: str
    name: str
    kind: FileKind
    data: bytes = b""
    is_template: bool = False

    def __repr__(self) -> str:
        """Everything but the data: objects get into logs and errors."""
        return shielded(self, "data")


class RegistryLogin(Struct, frozen=True, kw_only=True):
    """The login for the registry of a task's image. `server` is the name of a
    `skep.domain.rows.objects.Registry`. Workers keep it in memory only."""

    server: str
    username: str
    password: str

    def __repr__(self) -> str:
        """Everything but the password: objects get into logs and errors."""
        return shielded(self, "password")


class AssignmentSet(Struct, frozen=True, kw_only=True):
    """The tasks that a worker must have, and their dependencies. Sets are numbered 1, 2, 3 ... in a
    session; after a gap the worker must register again. A large set comes in several frames, all
    but the last with `is_partial`, and is applied when complete.

    `files` are new to the worker; `files_removed` are the ids of those that no task uses any more.
    With `has_logins`, `logins` replace all earlier ones.
    """

    kind: AssignmentKind
    sequence: int
    assignments: tuple[Assignment, ...] = ()
    removed: tuple[TaskId, ...] = ()
    is_partial: bool = False
    files: tuple[FileDependency, ...] = ()
    files_removed: tuple[str, ...] = ()
    logins: tuple[RegistryLogin, ...] = ()
    has_logins: bool = False


class StatusesStored(Struct, frozen=True, kw_only=True):
    """Acknowledges all statuses up to this batch."""

    number: int


class Drained(Struct, frozen=True, kw_only=True):
    """Tasks that get no new connections any more, and may be stopped."""

    task_ids: tuple[TaskId, ...]


class LogWanted(Struct, frozen=True, kw_only=True):
    """One task whose output is requested: what `tail` and `since_ns` leave of it, or what follows
    `position`, where an earlier page of the task ended."""

    task_id: TaskId
    position: str = ""


class LogStreamRequest(Struct, frozen=True, kw_only=True):
    """Requests tasks' output on a PublishLogs stream with this `stream_id`.

    The id is random and known only to the worker that receives it. The request ends with the
    session, with `LogsCancelled`, and when the leader closes the stream.
    """

    stream_id: str
    tasks: tuple[LogWanted, ...]
    tail: int | None = None
    since_ns: int | None = None
    is_follow: bool = False


class LogsCancelled(Struct, frozen=True, kw_only=True):
    """Ends a LogStreamRequest."""

    stream_id: str


class ManagerAddresses(Struct, frozen=True, kw_only=True):
    """All managers' control addresses, sent after the registration and when they change."""

    addresses: tuple[str, ...]


class KeptImage(Struct, frozen=True, kw_only=True):
    """An image that a node should keep, by its digest. `is_known`: managers know that it has it."""

    digest: str
    is_known: bool = False


class NodeDirective(Struct, frozen=True, kw_only=True):
    """The role that the node must take, the state of the certificate authority (`Authority.serial`)
    from which it needs a certificate, the storage that the cluster provides, the removed volumes
    whose files it must delete, and the images that it should keep."""

    role: NodeRole | None = None
    authority_serial: int = 0
    storage: StorageDirective | None = None
    removed_volumes: tuple[RemovedVolume, ...] = ()
    images: tuple[KeptImage, ...] = ()


class LeaderMessage(Struct, frozen=True, kw_only=True):
    """A frame from the leader: one of these."""

    registered: RegisterResponse | None = None
    heartbeat: Heartbeat | None = None
    assignments: AssignmentSet | None = None
    stored: StatusesStored | None = None
    drained: Drained | None = None
    logs: LogStreamRequest | None = None
    logs_cancelled: LogsCancelled | None = None
    image: ImageRequest | None = None
    exec: ExecStreamRequest | None = None
    managers: ManagerAddresses | None = None
    directive: NodeDirective | None = None


class LogsHeader(Struct, frozen=True, kw_only=True):
    """The first message of a PublishLogs stream: whose output follows, and on which request."""

    format: int
    cluster_id: ClusterId
    node_id: NodeId
    stream_id: str


class LogPage(Struct, frozen=True, kw_only=True):
    """Some lines of one task. A stream that isn't followed has its pages in the order of their
    first lines' times.

    `position` is the end of the page; `problem` says why output is missing; `is_last` ends
    the task's output.
    """

    task_id: TaskId
    position: str = ""
    problem: str = ""
    is_last: bool = False
    lines: tuple[LogLine, ...] = ()


class LogMessage(Struct, frozen=True, kw_only=True):
    """A frame of a PublishLogs stream: one of these."""

    header: LogsHeader | None = None
    page: LogPage | None = None


class LogAnswer(Struct, frozen=True, kw_only=True):
    """Never sent: the leader closes the stream when it has everything or the reader is gone."""
