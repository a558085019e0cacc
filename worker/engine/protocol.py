"""The interface between the agent and its engines.

Every call names a task by its id and is idempotent, since a restarted agent repeats it. An engine
saves on disk what it needs for tasks that it started before a restart.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from skep.domain.base import Pairs, Struct, TaskId
from skep.domain.messages.execution import ExecOutput, ExecSpec, TerminalSize
from skep.domain.messages.logs import LogLine
from skep.domain.messages.session import Assignment, RegistryLogin
from skep.domain.spec.hooks import Hook
from skep.domain.spec.imagename import ImageName
from skep.domain.spec.service import HealthCheck
from skep.domain.spec.stopping import StopPolicy
from skep.errors import Rejected

FULL_BYTES = 8 << 20
"""A disk with less free space counts as full. It is enough for the state files of the agent and the
netproxy in a large cluster, or for a container."""

Report = Callable[[str], None]
"""Reports a call's progress to users. Never waits; the newest report counts."""


def ignore_report(_progress: str) -> None:
    """A `Report` without effect."""


class NodeFacts(Struct, frozen=True, kw_only=True):
    """The properties of a task's node that templates may name."""

    node_id: str
    hostname: str
    address: str = ""
    os: str = "linux"
    arch: str = ""
    router: str = ""


class Prepared(Struct, frozen=True, kw_only=True):
    """The result of preparing a task."""

    volumes: Pairs = ()
    """The container's anonymous volumes, as (target, name)."""


class Started(Struct, frozen=True, kw_only=True):
    """The process of a started task. `health` replaces the spec's health check where an image has
    one. `container_id` is the engine's; empty for a task without a container."""

    pid: int
    started_ns: int
    health: HealthCheck | None = None
    container_id: bytes = b""


class Exit(Struct, frozen=True, kw_only=True):
    """The end of a task. `exit_code` is 128 + signal for a signal; `reason` is for users. One that
    `is_interrupted` was stopped, but not by Skep: it isn't complete, whatever its exit code."""

    exit_code: int
    ended_ns: int
    reason: str = ""
    is_interrupted: bool = False


class Healthy(Struct, frozen=True, kw_only=True):
    """A successful health test that has found a file of the node that the task writes to, though it
    is in none of its volumes."""

    written_file: str


class ExistingState(enum.Enum):
    """How far a task has come in its engine."""

    PREPARED = "prepared"
    RUNNING = "running"
    ENDED = "ended"


class ExistingTask(Struct, frozen=True, kw_only=True):
    """A task that `engine` has, for adoption by a restarted agent. `name` is its service and slot,
    "web.1". With a `problem` it can't go on, and has to be stopped and replaced."""

    task_id: TaskId
    engine: str
    name: str = ""
    started: Started | None = None
    exit: Exit | None = None
    problem: str = ""
    volumes: Pairs = ()
    """As in `Prepared`."""

    @property
    def state(self) -> ExistingState:
        """How far the task has come."""
        if self.exit is not None:
            return ExistingState.ENDED
        return ExistingState.PREPARED if self.started is None else ExistingState.RUNNING


class LogQuery(Struct, frozen=True, kw_only=True):
    """The part of a task's output to read: the newest `tail` lines, if not older than `since_ns`;
    or everything after the `position` of an earlier reader."""

    tail: int | None = None
    since_ns: int | None = None
    position: str = ""
    is_follow: bool = False


class LogChunk(Struct, frozen=True, kw_only=True):
    """Some lines, and the position after them. `lost_bytes` before them were dropped unread;
    `is_end` says that no more will follow."""

    lines: tuple[LogLine, ...] = ()
    position: str = ""
    lost_bytes: int = 0
    is_end: bool = False


class LogReader(Protocol):
    """A reader of one task's output. Lines are ordered by time, as far as it is known."""

    @property
    def position(self) -> str:
        """The position after the last line, or before the first one."""

    async def read(self) -> LogChunk:
        """The next lines, up to some dozen kilobytes; none if there are no more yet."""

    async def more(self) -> None:
        """Wait until there may be more lines. Safe to cancel and call again."""

    def close(self) -> None:
        """Stop reading; idempotent."""


class ImageResolver(Protocol):
    """Looks up images in their registries."""

    async def resolve(self, image: str, login: RegistryLogin | None) -> str:
        """The digest, "sha256:...", of an image's name, within a few seconds. Raises Rejected or
        Retryable with the reason why there is none."""


class Offer(NamedTuple):
    """Where the engine gets an image from this node's agent: "127.0.0.1:40123", a login that is for
    this alone, and the image's name there, if that differs from its usual one."""

    server: str
    login: RegistryLogin
    repository: str = ""


class NodeOffers(Protocol):
    """Images that the engine gets from this node's agent: the cluster's own ones, and those of
    registries that nodes give each other."""

    async def offer(self, repository: str, digest: str) -> Offer:
        """Have one of the cluster's own images ready under this name, such as "shop/web". Raises
        Rejected if the cluster doesn't have it, and Retryable."""

    async def share(self, name: ImageName, login: RegistryLogin | None) -> Offer | None:
        """Have an image of a registry ready, whose name has a digest. None if the engine should ask
        the registry itself, as when there is no other node."""

    async def digest(self, name: ImageName, login: RegistryLogin | None) -> str:
        """The digest that a registry has for a tag; "" if the agent can't find that out."""

    async def is_public(self, name: ImageName, login: RegistryLogin | None) -> bool:
        """Whether its registry gives anyone an image that was pulled with `login`."""

    def use(self, name: ImageName, login: RegistryLogin | None) -> None:
        """Note that a task uses such an image, which the engine has already."""

    async def expendable(
        self, images: Mapping[str, Collection[str]], *, include_needed: bool
    ) -> set[str]:
        """Select the images that this node may delete.

        Args:
            images: For each image, under any key, its digests and its full names with tags.
            include_needed: Also select images that a service or a retained revision needs, if they
                can be fetched again right now.

        Returns:
            The keys of the selected images.

        Raises:
            Retryable: No manager responds.
        """


class LogsReclaimed(Rejected):
    """A finished task's logs were removed under disk pressure."""

    def __init__(self) -> None:
        super().__init__("its logs were removed to free disk space")


class TaskLeftovers(Protocol):
    """The disk space that an engine's tasks no longer need."""

    @property
    def data_paths(self) -> tuple[str, ...]:
        """The directories in which the engine stores tasks; () while they are unknown."""

    async def reclaim(
        self, task_id: TaskId, min_bytes: int = 0, scratch_volumes: tuple[str, ...] = ()
    ) -> bool:
        """Remove the container, logs and `scratch_volumes` (by name) of a finished task if together
        they use at least `min_bytes`. All other volumes stay.

        The engine still reports the task and its exit until `Engine.remove`. Returns whether
        anything was removed. Raises Retryable, Rejected or OSError if the removal fails.
        """

    def remove_rotated_logs(self) -> AsyncGenerator[None]:
        """Remove running tasks' rotated log files, yielding after each task that had any."""


class ImageLeftovers(Protocol):
    """Images that Skep has stored on this node."""

    @property
    def data_paths(self) -> tuple[str, ...]:
        """The directories that hold the images; () while they are unknown."""

    def remove_images(self, *, include_needed: bool) -> AsyncGenerator[None]:
        """Remove unused images that `NodeOffers.expendable` selects, yielding after each removal.
        Raises Retryable or OSError."""


class HookRun(Struct, frozen=True, kw_only=True):
    """The turn of one hook in a task. `name` is its own in the task, such as
    "post_start.1"; `is_before` says that it runs before the task's program, and not beside it."""

    name: str
    hook: Hook
    is_before: bool = False
    is_confined: bool = False
    """Whether it must not run in a task with an engine volume that only admins may use, or in a
    process that could pass descriptors to a container."""


class Execution(Protocol):
    """A program that runs inside a task, beside its own."""

    async def send(self, data: bytes) -> None:
        """Send input, waiting for a slow program. No effect once it has ended."""

    async def end_input(self) -> None:
        """End the input."""

    async def resize(self, size: TerminalSize) -> None:
        """Resize the terminal, if there is one."""

    async def receive(self) -> ExecOutput:
        """Some output; the last part has the exit code."""

    async def close(self) -> None:
        """Kill the program if it still runs; idempotent."""


class Engine(Protocol):
    """Runs tasks. Raises Rejected for what can never work here, Retryable for what may later."""

    @property
    def name(self) -> str:
        """The engine's name in specs: "process", "docker"."""

    async def prepare(
        self, assignment: Assignment, node: NodeFacts, report: Report = ignore_report
    ) -> Prepared | None:
        """Get a task ready to start: checks, folders, expanded templates, images. `report` is
        called with the progress of what takes long."""

    async def start(self, task_id: TaskId) -> Started:
        """Start a prepared task, unless it is running."""

    async def wait(self, task_id: TaskId) -> Exit:
        """Wait for a task's end. Safe to cancel and call again."""

    async def stop(self, task_id: TaskId, policy: StopPolicy | None = None) -> None:
        """Send a task its stop signal, and kill it after its grace period. Returns once it has no
        processes and no networks; `wait` then returns as well. Unknown, unstarted and ended tasks
        are ignored. Without a policy, the one that the task was prepared with applies. A new policy
        replaces that of a stop under way; the grace period counts from the first signal."""

    async def remove(self, task_id: TaskId, *retained_volumes: str) -> None:
        """Remove everything of an ended or unstarted task. Its anonymous volumes stay if they
        are among the `retained_volumes`, or were retained when it was prepared."""

    async def probe(self, task_id: TaskId, health: HealthCheck) -> str | Healthy | None:
        """Run the health test once, within its timeout: None or Healthy, else its output."""

    async def run_hook(self, task_id: TaskId, run: HookRun) -> str:
        """Run a hook to its end, once. Returns "" if it ended with 0, else why it failed, with its
        last output. It goes on if this is cancelled or the agent ends, and calling it again waits
        for its end, or returns how it ended before. `stop` and the next hook kill it. Raises
        Retryable if the task's program has ended."""

    async def existing(self) -> Sequence[ExistingTask]:
        """All tasks that the engine has."""

    async def logs(self, task_id: TaskId, query: LogQuery) -> LogReader:
        """A reader of a task's output. Lines of more than 64 KiB come in pieces; a last line
        without a newline comes when nothing can follow it. Raises Rejected for an unknown task."""

    async def exec(self, task_id: TaskId, spec: ExecSpec) -> Execution:
        """Run a program inside a running task. Raises Rejected for a task that isn't running here,
        and for a program that can't be started."""

    async def close(self) -> None:
        """Close the engine; running tasks keep running."""
