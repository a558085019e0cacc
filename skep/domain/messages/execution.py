"""Running a program inside a task, beside what runs there: what passes between its user and it.

A client's stream goes to the leader, which requests another one from the task's worker, and passes
input down and output up. The program lives as long as both streams do.
"""

from __future__ import annotations

import enum

from skep.domain.base import ClusterId, NodeId, Pairs, Struct, TaskId
from skep.domain.messages.images import PushInput, PushJob, PushOutput, PushRequest
from skep.domain.messages.logs import LogStream

EXEC_FORMAT = 2


class TerminalSize(Struct, frozen=True, kw_only=True):
    """The size of a terminal, in characters."""

    rows: int
    columns: int


class ExecSpec(Struct, frozen=True, kw_only=True):
    """A program to run. It runs as the task's user, in its folder and with its environment, unless
    specified otherwise. With `has_input` it reads what the client sends; otherwise its stdin is
    closed."""

    argv: tuple[str, ...]
    is_tty: bool = False
    has_input: bool = False
    user: str = ""
    working_dir: str = ""
    env: Pairs = ()
    size: TerminalSize | None = None
    is_confined: bool = False
    """Whether a deployer chose the program. It is then rejected in a task with a volume that only
    admins may use, even if an admin runs it."""


class ExecRequest(Struct, frozen=True, kw_only=True):
    """The client's first message: the task and the program. `task` is an id, a unique prefix of
    one, or a name such as "web.1"."""

    task: str
    spec: ExecSpec


class ExecInput(Struct, frozen=True, kw_only=True):
    """Input for the program, its end, or a new size of the terminal; for a push of images, its next
    request."""

    data: bytes = b""
    is_end: bool = False
    size: TerminalSize | None = None
    push: PushInput | None = None


class ReleasePackage(Struct, frozen=True, kw_only=True):
    """A Debian package of Skep, whose content follows as input. It must have this size and
    digest."""

    release: str
    size_bytes: int
    sha256: str


class UpgradeRequest(Struct, frozen=True, kw_only=True):
    """The first message of a client that upgrades a node, which it names by its name, id, or a
    unique prefix of that."""

    node: str
    package: ReleasePackage


class VolumeAction(enum.Enum):
    """The work of a node on a volume's files: BACKUP writes a tar archive of them, RESTORE replaces
    them by those of an archive that follows as input, DELETE deletes those of a shared volume,
    MEASURE writes their size in bytes."""

    BACKUP = "backup"
    RESTORE = "restore"
    DELETE = "delete"
    MEASURE = "measure"


class VolumeRequest(Struct, frozen=True, kw_only=True):
    """The first message of a client that works on a volume's files. Volume and node are named by
    their name, id, or a unique prefix of that. Without `node`, any node that has the volume does
    the work."""

    volume: str
    action: VolumeAction
    node: str = ""


class VolumeJob(Struct, frozen=True, kw_only=True):
    """The same for the node. `driver` and its options say where the files are. With an `engine`, a
    volume that isn't there is created first, for tasks of that engine."""

    action: VolumeAction
    name: str
    driver: str = ""
    driver_options: Pairs = ()
    engine: str = ""
    is_confined: bool = False
    """Whether a deployer asks, who gets no engine volume that gives access to the node."""


class TaskAction(enum.Enum):
    """The work of a node for the users of a task: USAGE reports every second what it uses,
    PROCESSES writes a list of its processes as JSON. READ writes what Docker's header says of a
    file in its container, and then a tar archive of it. WRITE unpacks an archive, which follows as
    input, in a folder there."""

    USAGE = "usage"
    PROCESSES = "processes"
    READ = "read"
    WRITE = "write"


class TaskJob(Struct, frozen=True, kw_only=True):
    """The first message of a client that wants such work. `task` is named as in `ExecRequest`; the
    node gets its id. `options` are parameters of Docker's API for that work."""

    task: str
    action: TaskAction
    path: str = ""
    options: Pairs = ()


class TaskUsage(Struct, frozen=True, kw_only=True):
    """A task's resource usage; None for what its node's kernel doesn't count. `throttled_ns` is the
    time in which its processors' limit has kept it from running. `memory_bytes`
    includes the page cache, `working_set_bytes` excludes its inactive part, as `docker stats` does.
    Without a limit of its own, its memory limit is the machine's. Network bytes are those of its
    own namespace without loopback."""

    cpu_ns: int | None = None
    memory_bytes: int | None = None
    working_set_bytes: int | None = None
    memory_limit_bytes: int | None = None
    pids: int | None = None
    read_bytes: int | None = None
    written_bytes: int | None = None
    received_bytes: int | None = None
    sent_bytes: int | None = None
    throttled_ns: int | None = None


class UsageReport(Struct, frozen=True, kw_only=True):
    """The resources that a task used at a time: the node's wall time, and a monotonic one.
    `processors` is the number that the node has."""

    usage: TaskUsage
    wall_ns: int
    time_ns: int
    processors: int


class ExecMessage(Struct, frozen=True, kw_only=True):
    """A frame from the client: one of these."""

    request: ExecRequest | None = None
    input: ExecInput | None = None
    upgrade: UpgradeRequest | None = None
    volume: VolumeRequest | None = None
    job: TaskJob | None = None
    push: PushRequest | None = None


class ExecOutput(Struct, frozen=True, kw_only=True):
    """Output of the program; a terminal's is all on stdout. The last message has the exit code, or
    in `problem` the reason why the program could not run. `usage` is that of a job that reports
    it, `push` the answer to a request of a push."""

    stream: LogStream = LogStream.STDOUT
    data: bytes = b""
    exit_code: int | None = None
    problem: str = ""
    usage: UsageReport | None = None
    push: PushOutput | None = None
    is_partial: bool = False
    """With `problem`: the work failed after it had started to change files."""


class ExecStreamRequest(Struct, frozen=True, kw_only=True):
    """Requests a worker to open a RunExec stream with this `stream_id` and to run a program, to
    install a `package`, to work on a `volume`, to do a `job` for a task, or to store images of a
    `push`. The id is random and known only to the worker that receives it."""

    stream_id: str
    task_id: TaskId
    spec: ExecSpec
    package: ReleasePackage | None = None
    volume: VolumeJob | None = None
    job: TaskJob | None = None
    push: PushJob | None = None
    is_confined: bool = False
    """Whether a deployer wants to run a program or copy files, which is rejected if the task has an
    engine volume that gives access to the node."""


class ExecHeader(Struct, frozen=True, kw_only=True):
    """The first message of a RunExec stream: whose output follows, and on which request."""

    format: int
    cluster_id: ClusterId
    node_id: NodeId
    stream_id: str


class ExecAnswer(Struct, frozen=True, kw_only=True):
    """A frame from the worker: one of these."""

    header: ExecHeader | None = None
    output: ExecOutput | None = None
