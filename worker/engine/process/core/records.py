"""The files in a process task's directory.

task.msgpack  TaskRecord: everything needed to start, stop and probe the task
run.sh        the shim script, generated from the record when the task starts
environment   working directory and environment (see environment.py); with secrets, a symlink
lock          flocked by the shim while it runs
main          identity of the main process, written before it execs the command
exit          the task's exit status
fstab         mounts for the task's /etc; see fstab(5)
resolv.conf   the task's private /etc/resolv.conf, if any
hosts         the task's private /etc/hosts, if any
passwd group  private /etc/passwd and /etc/group, if it runs as its stack's user
shim.log      errors from the shim
stdout stderr the task's logs; stdout.1, stdout.2 and so on are rotated files
stdout.times  log timestamps (see timeline.py)
"""

from __future__ import annotations

from skep.domain.base import Pairs, Struct, TaskId, replace
from skep.domain.logs import LogOrigin
from skep.domain.options.templates import TemplateValues
from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.spec.service import LogPolicy, Resources
from skep.worker.engine.core.causes import build_cause
from skep.worker.engine.core.exits import EXIT_KILLED
from skep.worker.engine.core.procstat import parse_stat

RECORD_FORMAT = 1
FORMAT_MARK = "1"
"""Format version of the `main` and `exit` files, written as their first field."""

RECORD_FILE = "task.msgpack"
SCRIPT_FILE = "run.sh"
ENVIRONMENT_FILE = "environment"
FSTAB_FILE = "fstab"
LOCK_FILE = "lock"
MAIN_FILE = "main"
EXIT_FILE = "exit"
SHIM_LOG_FILE = "shim.log"
RESOLV_FILE = "resolv.conf"
HOSTS_FILE = "hosts"
PASSWD_FILE = "passwd"
GROUP_FILE = "group"
STDOUT_FILE = "stdout"
STDERR_FILE = "stderr"

# The largest value of pid_max that the kernel allows (see proc(5)).
_PID_LIMIT = 1 << 22
_TIME_LIMIT_NS = (1 << 63) - 1
_SETPRIV_EXEC_FAILED = "failed to execute"

# Shell exit codes: setup failed, command not executable, and command not found.
EXIT_NOT_SET_UP = 125
EXIT_NOT_EXECUTABLE = 126
EXIT_NOT_FOUND = 127


class UserIds(Struct, frozen=True, kw_only=True):
    """The user that a task runs as.

    `name` is the user name that the task sees, and is set only for per-stack users.
    """

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    name: str = ""


class TaskMount(Struct, frozen=True, kw_only=True):
    """A volume mounted at `target`. The other fields are arguments to mount(8)."""

    target: str
    device: str
    type: str
    options: str


class ExposedPath(Struct, frozen=True, kw_only=True):
    """A path that a task needs below `hidden`, which its user cannot enter."""

    path: str
    hidden: str
    is_directory: bool


class TaskRecord(Struct, frozen=True, kw_only=True):
    """A prepared task, with all templates expanded."""

    format: int
    task_id: TaskId
    log_origin: LogOrigin | None = None
    argv: tuple[str, ...]
    env: Pairs
    working_dir: str
    stop_signal: int
    stop_grace_ns: int
    log: LogPolicy
    limits: Resources
    values: TemplateValues
    user: UserIds | None = None
    """The user to run as, or None for the engine's user."""
    cgroups: tuple[str, ...] = ()
    """Directories of the task's cgroups, if it has limits."""
    namespace: str = ""
    """Path of the network namespace, or "" for the host network."""
    network_cgroup: str = ""
    """A cgroup, shared with other tasks, that identifies the task's connections."""
    has_own_names: bool = False
    """Whether the task has private resolv.conf and hosts files."""
    mounts: tuple[TaskMount, ...] = ()
    """The task's volumes."""
    denies_unix_sockets: bool = False
    """Whether its processes run under `worker/engine/process/adapters/nosockets.py`."""
    oom_score_adj: int | None = None
    """The OOM score adjustment of its processes, or None to inherit it."""
    capabilities: tuple[str, ...] | None = None
    """The only capabilities of its processes, or None for the defaults of its user."""
    exposed: tuple[ExposedPath, ...] = ()
    """At most six paths that are made accessible in its mount namespace."""
    secret_env: Pairs = ()
    """The variables that refer to secrets, unexpanded. `env` has placeholders for those secrets."""
    secrets_directory: str = ""
    """The in-memory directory with the task's secrets and environment files, if it has secrets."""


class MainProcess(Struct, frozen=True, kw_only=True):
    """A task's main process, identified by PID, start time and boot ID.

    `shim_pid` identifies its shim, unless that process started after the main process, which
    indicates PID reuse.
    """

    boot_id: str
    pid: int
    shim_pid: int
    start_ticks: int


class ExitRecord(Struct, frozen=True, kw_only=True):
    """The contents of the `exit` file.

    The shim cannot read the clock without spawning a process, so it omits `finished_at_ns` and the
    file's modification time is used instead.
    """

    exit_code: int
    finished_at_ns: int | None = None
    reason: str = ""
    problem: ProblemCode | None = None


def parse_main(text: str) -> MainProcess | None:
    """Parse the `main` file. Return None if it is incomplete.

    The file contains "1 PID", followed by a line with the boot ID and the rest of /proc/PID/stat.
    """
    first, _, second = text.partition("\n")
    mark, _, pid = first.partition(" ")
    boot_id, _, rest = second.partition(" ")
    if mark != FORMAT_MARK or not second.endswith("\n"):
        return None
    stat = parse_stat(f"{pid} {rest}")
    # The kernel treats zero and negative PIDs as process groups.
    if stat is None or not all(0 < number <= _PID_LIMIT for number in (stat.pid, stat.parent)):
        return None
    return MainProcess(
        boot_id=boot_id, pid=stat.pid, shim_pid=stat.parent, start_ticks=stat.start_ticks
    )


def parse_exit(text: str) -> ExitRecord | None:
    """Parse the `exit` file. Return None if it is invalid or was truncated by a crash.

    The file is a single line, "1 CODE TIME PROBLEM REASON". TIME and PROBLEM are "-" if they are
    unknown. The line may end after TIME.
    """
    if not text.endswith("\n"):
        return None
    mark, _, rest = text[:-1].partition(" ")
    code, _, rest = rest.partition(" ")
    time, _, rest = rest.partition(" ")
    problem, _, reason = rest.partition(" ")
    if mark != FORMAT_MARK or not _is_number(code, 255):
        return None
    if not (time == "-" or _is_number(time, _TIME_LIMIT_NS)):
        return None
    return ExitRecord(
        exit_code=int(code),
        finished_at_ns=None if time == "-" else int(time),
        reason=reason,
        problem=next((known for known in ProblemCode if known.value == problem), None),
    )


def _is_number(text: str, limit: int) -> bool:
    """Return whether `text` is a decimal number no greater than `limit`.

    A corrupt file may contain larger numbers, which would overflow fields sent to managers.
    """
    return text.isdecimal() and len(text) <= len(str(limit)) and int(text) <= limit


def format_exit(record: ExitRecord) -> str:
    """Format an exit status as the contents of the `exit` file."""
    time = "-" if record.finished_at_ns is None else str(record.finished_at_ns)
    reason = " ".join(record.reason.split())
    problem = "-" if record.problem is None else record.problem.value
    explanation = f" {problem} {reason}" if reason else ""
    return f"{FORMAT_MARK} {record.exit_code} {time}{explanation}\n"


def explain_exit(
    record: ExitRecord, last_error: str, *, is_oom: bool, memory_bytes: int | None
) -> ExitRecord:
    """Return an exit status with its explanation, if there is more to say than its code.

    `last_error` is the last stderr line of the task or its shim. It is used only if the command
    could not be started.
    """
    if record.reason:
        return record
    if is_oom and record.exit_code == EXIT_KILLED:
        reason = f"killed for using more memory than its limit of {memory_bytes} bytes (OOM)"
        return replace(record, reason=reason, problem=ProblemCode.OUT_OF_MEMORY)
    not_started = (EXIT_NOT_SET_UP, EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND)
    if record.exit_code in not_started and last_error:
        problem = ProblemCode.NO_EXECUTABLE if _SETPRIV_EXEC_FAILED in last_error else None
        return replace(record, reason=last_error, problem=problem)
    return record


def exit_cause(record: ExitRecord, memory_bytes: int | None) -> Cause | None:
    """Return the cause of an exit, given the task's memory limit."""
    limit = memory_bytes if record.problem is ProblemCode.OUT_OF_MEMORY else None
    return record.problem and build_cause(record.problem, limit=limit)
