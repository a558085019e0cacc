"""The files in the folder of a process task.

task.msgpack  TaskRecord: everything needed to start, stop and probe it
run.sh        the shim's script, made from the record when the task starts
environment   its working folder and environment (worker/engine/process/core/environment.py)
lock          flocked by the shim while it runs
main          the identity of the task's own process, which writes it before it becomes the command
exit          the task's exit
fstab         what is mounted in its /etc: see fstab(5)
resolv.conf   the task's own /etc/resolv.conf, if it has one, and
hosts         its /etc/hosts
passwd group  its /etc/passwd and /etc/group, if it runs as its stack's user
shim.log      the shim's errors
stdout stderr the task's output, and stdout.1, stdout.2 ... its older parts
stdout.times  the times of its output (worker/engine/process/core/timeline.py)
"""

from __future__ import annotations

from skep.domain.base import Pairs, Struct, TaskId
from skep.domain.options.templates import TemplateValues
from skep.domain.spec.service import LogPolicy, Resources
from skep.worker.engine.core import causes
from skep.worker.engine.core.exits import EXIT_KILLED, describe_exit

RECORD_FORMAT = 1
FORMAT_MARK = "1"
"""The version of the `main` and `exit` files, their first word."""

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

# The kernel's highest limit (proc(5), pid_max).
_PID_LIMIT = 1 << 22
_TIME_LIMIT_NS = (1 << 63) - 1

# A shell's: an error before the command, a command that can't be executed, one that isn't there.
EXIT_NOT_SET_UP = 125
EXIT_NOT_EXECUTABLE = 126
EXIT_NOT_FOUND = 127


class UserIds(Struct, frozen=True, kw_only=True):
    """The user of a task. A stack's own user has the `name` by which the task knows it."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    name: str = ""


class TaskMount(Struct, frozen=True, kw_only=True):
    """A volume that a task sees at `target`. The other fields are those of mount(8)."""

    target: str
    device: str
    type: str
    options: str


class TaskRecord(Struct, frozen=True, kw_only=True):
    """A prepared task, with all its templates expanded. Without a `user` it runs as the engine's.
    `cgroups` are the folders of its control groups, if it has limits.

    `namespace` is the file of its network namespace, "" for the node's own. `network_cgroup` is a
    control group, shared with others, that identifies its connections. With `has_own_names` it has
    a resolv.conf and hosts of its own. `mounts` are its volumes. With `denies_unix_sockets`, its
    programs run under `worker/engine/process/adapters/nosockets.py`."""

    format: int
    task_id: TaskId
    argv: tuple[str, ...]
    env: Pairs
    working_dir: str
    stop_signal: int
    stop_grace_ns: int
    log: LogPolicy
    limits: Resources
    values: TemplateValues
    user: UserIds | None = None
    cgroups: tuple[str, ...] = ()
    namespace: str = ""
    network_cgroup: str = ""
    has_own_names: bool = False
    mounts: tuple[TaskMount, ...] = ()
    denies_unix_sockets: bool = False


class Stat(Struct, frozen=True, kw_only=True):
    """The parts of /proc/PID/stat that identify a process. `start_ticks` counts from boot."""

    pid: int
    state: str
    parent: int
    session: int
    start_ticks: int

    @property
    def is_alive(self) -> bool:
        """Whether it is no zombie."""
        return self.state not in "ZXx"


class MainProcess(Struct, frozen=True, kw_only=True):
    """A task's own process, identified by its pid, start and boot. Its shim is the process with
    `shim_pid` that started no later."""

    boot_id: str
    pid: int
    shim_pid: int
    start_ticks: int


class ExitRecord(Struct, frozen=True, kw_only=True):
    """The `exit` file. A shim can't read the time without another process, so it omits `ended_ns`,
    and the file's modification time counts."""

    exit_code: int
    ended_ns: int | None = None
    reason: str = ""


def parse_stat(line: str) -> Stat | None:
    """/proc/PID/stat (see proc(5)); None for what isn't one."""
    # The program's name stands in parentheses and may itself hold spaces and parentheses.
    head, _, tail = line.rpartition(")")
    fields = tail.split()
    pid = head.partition(" ")[0]
    try:
        return Stat(
            pid=int(pid),
            state=fields[0],
            parent=int(fields[1]),
            session=int(fields[3]),
            start_ticks=int(fields[19]),
        )
    except (ValueError, IndexError):
        return None


def parse_main(text: str) -> MainProcess | None:
    """The `main` file: "1 PID", then the boot id and the rest of /proc/PID/stat. None for one
    that isn't complete."""
    first, _, second = text.partition("\n")
    mark, _, pid = first.partition(" ")
    boot_id, _, rest = second.partition(" ")
    if mark != FORMAT_MARK or not second.endswith("\n"):
        return None
    stat = parse_stat(f"{pid} {rest}")
    # To the kernel, 0 and negative numbers mean groups of processes.
    if stat is None or not all(0 < each <= _PID_LIMIT for each in (stat.pid, stat.parent)):
        return None
    return MainProcess(
        boot_id=boot_id, pid=stat.pid, shim_pid=stat.parent, start_ticks=stat.start_ticks
    )


def parse_exit(text: str) -> ExitRecord | None:
    """The `exit` file: "1 CODE TIME REASON" in one line, "-" for no time; None for one that a
    crash cut off."""
    if not text.endswith("\n"):
        return None
    mark, _, rest = text[:-1].partition(" ")
    code, _, rest = rest.partition(" ")
    time, _, reason = rest.partition(" ")
    if mark != FORMAT_MARK or not _is_number(code, 255):
        return None
    if not (time == "-" or _is_number(time, _TIME_LIMIT_NS)):
        return None
    return ExitRecord(
        exit_code=int(code), ended_ns=None if time == "-" else int(time), reason=reason
    )


def _is_number(text: str, limit: int) -> bool:
    """Whether a text is a number up to this one. Damaged files have longer ones, which messages to
    managers have no room for."""
    return text.isdecimal() and len(text) <= len(str(limit)) and int(text) <= limit


def format_exit(record: ExitRecord) -> str:
    """Formats an exit for `parse_exit`."""
    time = "-" if record.ended_ns is None else str(record.ended_ns)
    reason = " ".join(record.reason.split())
    return f"{FORMAT_MARK} {record.exit_code} {time} {reason}".rstrip() + "\n"


def explain_exit(record: ExitRecord, words: str, *, is_oom: bool, memory_bytes: int | None) -> str:
    """Why a task ended, for users. `words` are the end of its or its shim's stderr, which count
    only if the command could not be started."""
    if record.reason:
        return record.reason
    if is_oom and record.exit_code == EXIT_KILLED:
        return f"killed for using {causes.OVER_MEMORY_LIMIT} of {memory_bytes} bytes (OOM)"
    not_started = (EXIT_NOT_SET_UP, EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND)
    if record.exit_code in not_started and words:
        return f"exit code {record.exit_code}: {words}"
    return describe_exit(record.exit_code)
