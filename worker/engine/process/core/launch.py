"""The shim: a per-task dash script that runs the task and records its exit status.

dash is available on every Debian system, uses 0.4 MB of memory, and starts within a millisecond.
The script guarantees the following:

- A task has at most one shim at a time. The shim inherits the flocked `lock` file as its standard
  input and holds it while it runs.
- No command runs unrecorded. The task's process writes its identity before it execs the command.
- The exit code is recorded even if the task's whole process group is killed, because the command
  runs in a separate session (setsid). When the command exits, the rest of its group is killed, as
  in a container. The shim of a stack's task is PID 1 of a PID namespace, so all other processes in
  it exit with the shim.
- The command receives all signals. It runs in the foreground of a subshell, because a shell's
  background jobs ignore SIGINT and SIGQUIT.

No user-controlled input reaches a process that is still running as root. Until privileges are
dropped, the environment is empty and executables have absolute paths. The first process that runs
as the task's user is a shell, which changes to the working directory, sets the environment, and
execs the command. It reads both settings from the `environment` file
(`worker/engine/process/core/environment.py`), which root opens for it.

The exit file is a single line written in one call, so readers can detect an incomplete file. It is
synced before the shim exits.
"""

from __future__ import annotations

from pathlib import PurePosixPath
from shlex import join, quote

from skep.domain.base import Struct
from skep.runtime.privileges import limit_capabilities
from skep.worker.engine.process.core.environment import ENTER, SHELL_PATH
from skep.worker.engine.process.core.records import (
    ENVIRONMENT_FILE,
    EXIT_FILE,
    EXIT_NOT_SET_UP,
    FORMAT_MARK,
    FSTAB_FILE,
    GROUP_FILE,
    HOSTS_FILE,
    MAIN_FILE,
    PASSWD_FILE,
    RECORD_FILE,
    RESOLV_FILE,
    STDERR_FILE,
    STDOUT_FILE,
    ExposedPath,
    TaskMount,
    TaskRecord,
)
from skep.worker.storage.core.entering import enter_command, path_below

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

NOBODY_UID = 65534
PROC = "nosuid,nodev,noexec"
# The tail of a hook's output usually contains the error and is shown to users.
HOOK_OUTPUT_BYTES = 2000


class Tools(Struct, frozen=True, kw_only=True):
    """Paths of the executables that a shim uses, and related host settings."""

    setsid: str
    setpriv: str
    env: str
    sync: str
    python: str = "/usr/bin/python3"
    nsenter: str = "/usr/bin/nsenter"
    unshare: str = "/usr/bin/unshare"
    mount: str = "/usr/bin/mount"
    tee: str = "/usr/bin/tee"
    tail: str = "/usr/bin/tail"
    reset_signals: tuple[str, ...] = ()
    """Signals that the engine's process ignores, and that must be reset for tasks."""
    supports_pid_namespaces: bool = False
    """Whether the kernel allows tasks to have PID namespaces."""
    launcher: str = ""
    """Socket of the launcher that starts shims, or "" if the engine starts them."""
    shared: str = ""
    """Directory shared by all nodes, or ""."""
    socket_filter: tuple[str, ...] = ("/bin/false",)
    """Command that runs its arguments without access to Unix sockets."""


class Stdio(Struct, frozen=True, kw_only=True):
    """The paths that a task's standard streams are connected to."""

    stdin: str
    stdout: str
    stderr: str
    is_tty: bool = False
    """Whether they are a terminal, which becomes the task's controlling terminal."""


def switch_user_command(record: TaskRecord, tools: Tools) -> tuple[str, ...]:
    """Return a command prefix that switches to the task's user and loads its environment.

    The environment is read from file descriptor 3.
    """
    argv: tuple[str, ...] = ()
    if tools.reset_signals:
        argv += (tools.env, *(f"--default-signal={name}" for name in tools.reset_signals), "--")
    if record.user is not None:
        groups = ",".join(str(gid) for gid in record.user.groups)
        argv += (tools.setpriv, f"--reuid={record.user.uid}", f"--regid={record.user.gid}")
        argv += (f"--groups={groups}" if groups else "--clear-groups",)
        if record.capabilities is not None:
            argv += limit_capabilities(record.capabilities)
        # Non-admin users can run these tasks, so they must not be able to gain privileges.
        is_stack_user = record.user.name != ""
        argv += (
            ("--no-new-privs", "--") if is_stack_user or record.user.uid == NOBODY_UID else ("--",)
        )
    return (*argv, *ENTER)


def enter_namespaces_command(record: TaskRecord, directory: str, tools: Tools) -> tuple[str, ...]:
    """Return a command prefix that enters a task's namespaces.

    None of the commands fork, so the PID is preserved. The task's volumes and private /etc files
    are mounted in a private mount namespace.
    """
    argv = tools.socket_filter if record.denies_unix_sockets else ()
    if record.namespace:
        argv += (tools.nsenter, f"--net={record.namespace}", "--")
    # A single mount command takes half as long as one command per file.
    table = (tools.mount, "--all", "--fstab", f"{directory}/{FSTAB_FILE}")
    steps = [" ".join(map(quote, table))] if _private_etc_files(record) else []
    for mount in record.mounts:
        steps += [_check_target_command(mount.target), *_mount_commands(mount, tools)]
    steps += _expose_commands(record.exposed, tools)
    if steps:
        script = "".join(f"{step} || exit {EXIT_NOT_SET_UP}; " for step in steps)
        argv += (tools.unshare, "--mount", "--propagation", "private", "--")
        argv += (SHELL_PATH, "-c", f'{script}exec "$@"', SHELL_PATH)
    return argv


def _expose_commands(exposed: tuple[ExposedPath, ...], tools: Tools) -> list[str]:
    """Return commands that replace each private directory with one that has only these paths."""
    # Descriptor 3 is the environment, and dash supports none above 9.
    opened = tuple(zip(range(4, 10), exposed, strict=False))
    steps = [f"exec {fd}<{quote(item.path)}" for fd, item in opened]
    for hidden in sorted({item.hidden for item in exposed}):
        steps.append(join((tools.mount, "-i", "-t", "tmpfs", "-o", "mode=755", "task", hidden)))
    for fd, item in opened:
        directory = item.path if item.is_directory else str(PurePosixPath(item.path).parent)
        steps.append(f"( umask 022 && /bin/mkdir -p {quote(directory)} )")
        if not item.is_directory:
            steps.append(f"true >>{quote(item.path)}")
        bind = (tools.mount, "-i", "--no-canonicalize", "--bind", f"/proc/self/fd/{fd}", item.path)
        steps += [join(bind), f"exec {fd}<&-"]
    return steps


def _private_etc_files(record: TaskRecord) -> list[str]:
    """Return the names of the files in /etc for which the task has a private copy."""
    names = [RESOLV_FILE, HOSTS_FILE] if record.has_own_names else []
    if record.user is not None and record.user.name:
        names += [PASSWD_FILE, GROUP_FILE]
    return names


def fstab(record: TaskRecord, directory: str, tools: Tools) -> str:
    """Return the contents of the task's fstab."""
    # fstab requires octal escapes for whitespace and other special characters.
    escaped_dir = "".join(f"\\{ord(c):03o}" if c in " \t\n\\#" else c for c in directory)
    files = "".join(
        f"{escaped_dir}/{name} /etc/{name} none bind 0 0\n" for name in _private_etc_files(record)
    )
    # Use a distinct source, because mount(8) skips entries that match an existing mount.
    return f"{files}task /proc proc {PROC} 0 0\n" if has_pid_namespace(record, tools) else files


def has_pid_namespace(record: TaskRecord, tools: Tools) -> bool:
    """Return whether a task runs in a separate PID namespace.

    Tasks that run as a stack's user get one, because command lines are world-readable and may
    contain secrets. Tasks that admins run as another user do not, because they may need to monitor
    the node.
    """
    return tools.supports_pid_namespaces and record.user is not None and record.user.name != ""


def _check_target_command(target: str) -> str:
    """Return a command that verifies that a mount point's path has not been tampered with.

    A user can replace a directory in the path if it is removed from a sticky directory such as
    /tmp.
    """

    def enter_root_owned(directory: str) -> str:
        return f'cd -P {quote(directory)} && [ "$PWD" = {quote(directory)} ] && [ -O . ]'

    tests = [enter_root_owned(str(parent)) for parent in reversed(PurePosixPath(target).parents)]
    # Outside a sticky directory, the mount point itself may have any owner.
    tests.append(f"{{ [ ! -k . ] || {{ {enter_root_owned(target)}; }}; }}")
    message = quote(f"the mount point {target} was removed or replaced")
    return f"( {' && '.join(tests)} || ! printf '%s\\n' {message} >&2 )"


def _mount_commands(mount: TaskMount, tools: Tools) -> list[str]:
    """Return the commands that mount a volume.

    As with Docker, no mount helper is invoked. There is no container to restrict what the process
    can open, so device files and setuid binaries on the volume are disabled.
    """
    options = ",".join(filter(None, (mount.options, "nosuid", "nodev")))
    shared_subpath = path_below(tools.shared, mount.device)
    source = ("--no-canonicalize", "--", ".") if shared_subpath else ("--", mount.device)
    commands: list[tuple[str, ...]] = [("-t", mount.type, "-o", options, *source, mount.target)]
    if mount.options not in ("bind", "bind,ro"):
        # User-supplied options can change how the rest of the option string is parsed, so remount
        # with only the required flags. The mount's other flags are taken from the kernel's mount
        # table.
        flags = "remount,bind,nosuid,nodev" + (",ro" if mount.options.endswith(",ro") else "")
        commands.append(("--options-source", "mtab", "-o", flags, "--", mount.target))
    steps = [" ".join(map(quote, (tools.mount, "-i", *args))) for args in commands]
    if shared_subpath:
        steps[0] = f"( {enter_command(tools.shared, shared_subpath)} && exec {steps[0]} )"
    return steps


def command_line(
    record: TaskRecord, directory: str, tools: Tools, *, is_tty: bool = False
) -> tuple[str, ...]:
    """Return the command line for the task's main process."""
    enter = enter_namespaces_command(record, directory, tools)
    setsid = (tools.setsid, "--ctty") if is_tty else (tools.setsid,)
    return (*enter, *setsid, "--", *switch_user_command(record, tools), *record.argv)


def join_cgroups(record: TaskRecord) -> str:
    """Return shell commands that move the current process into the task's cgroups."""
    # In cgroup v2, a process belongs to exactly one cgroup and inherits from its ancestors.
    above = record.network_cgroup.rpartition("/")[0] + "/"
    is_below = any(folder.startswith(above) for folder in record.cgroups)
    network = (record.network_cgroup,) if record.network_cgroup and not is_below else ()
    return "".join(
        f"echo 0 >{quote(folder + '/cgroup.procs')} || exit {EXIT_NOT_SET_UP}\n"
        for folder in (*record.cgroups, *network)
    )


def _adjust_oom_score(record: TaskRecord) -> str:
    """Return a shell command that gives the current process the task's OOM score adjustment.

    The shim keeps its score, so that it survives to record the exit. The write can be denied if
    the inherited score is already higher, which is harmless.
    """
    if record.oom_score_adj is None:
        return ""
    return f"echo {record.oom_score_adj} 2>/dev/null >/proc/self/oom_score_adj\n"


def script(record: TaskRecord, directory: str, tools: Tools, stdio: Stdio | None = None) -> str:
    """Return the shim script for one task.

    The script's argument is the boot ID and its stdin is the lock. Its stdout is a pipe, on which
    it writes one line when the task starts and another with the exit code. A broken pipe must not
    kill the task. By default, the task has no input and writes to its log files.
    """

    def path(name: str) -> str:
        return quote(f"{directory}/{name}")

    limit = ""
    if record.limits.memory_bytes is not None and not record.cgroups:
        # RLIMIT_DATA; dash counts in kilobytes.
        limit = f"ulimit -d {record.limits.memory_bytes // 1024} || exit {EXIT_NOT_SET_UP}\n"
    stdio = stdio or Stdio(
        stdin="/dev/null", stdout=f"{directory}/{STDOUT_FILE}", stderr=f"{directory}/{STDERR_FILE}"
    )
    command = " ".join(map(quote, command_line(record, directory, tools, is_tty=stdio.is_tty)))
    # Pagers read keys from stderr, and editors write to stdin.
    read, write = ("<>", "<>") if stdio.is_tty else ("<", ">>")
    stdout = f"{'1' if stdio.is_tty else ''}{write}{quote(stdio.stdout)}"
    return f"""\
# Written by Skep's process engine, format {record.format}: worker/engine/process/core/launch.py
trap : HUP INT QUIT USR1 USR2 PIPE ALRM TERM
(
read -r _skep_pid _skep_stat </proc/self/stat || exit {EXIT_NOT_SET_UP}
echo "{FORMAT_MARK} $_skep_pid
$1 $_skep_stat" >{path(MAIN_FILE)} || exit {EXIT_NOT_SET_UP}
trap '' PIPE
echo 2>/dev/null
trap - PIPE
exec {read}{quote(stdio.stdin)} {stdout} || exit {EXIT_NOT_SET_UP}
{_adjust_oom_score(record)}\
{join_cgroups(record)}{limit}exec 2{write}{quote(stdio.stderr)} || exit {EXIT_NOT_SET_UP}
exec {command} 3<{path(ENVIRONMENT_FILE)}
)
_skep_code=$?
read -r _skep_format _skep_pid <{path(MAIN_FILE)} && kill -s KILL -- "-$_skep_pid" 2>/dev/null
echo "{FORMAT_MARK} $_skep_code -" >{path(EXIT_FILE)}
{quote(tools.sync)} {path(EXIT_FILE)} {path(RECORD_FILE)} {quote(directory)}
echo "$_skep_code" 2>/dev/null
exit "$_skep_code"
"""


def exec_command(
    record: TaskRecord, directory: str, tools: Tools, environment: str, argv: tuple[str, ...]
) -> tuple[str, ...]:
    """Return the argv that runs an extra command with the task's user, limits and namespaces.

    `environment` is the path of a file generated by `core/environment.py`.
    """
    setup = f'{_adjust_oom_score(record)}{join_cgroups(record)}exec "$@" 3<{quote(environment)}'
    enter = (
        *enter_namespaces_command(record, directory, tools),
        *switch_user_command(record, tools),
    )
    return (SHELL_PATH, "-c", setup, SHELL_PATH, *enter, *argv)


# The arguments are the boot ID, the path prefix of the hook's files, the task's log file, tee(1),
# tail(1), and the command.
_HOOK = f"""\
{{
(
read -r _skep_pid _skep_stat </proc/self/stat || exit {EXIT_NOT_SET_UP}
echo "{FORMAT_MARK} $_skep_pid
$1 $_skep_stat" >"$2.main" || exit {EXIT_NOT_SET_UP}
exec </dev/null 2>&1 || exit {EXIT_NOT_SET_UP}
shift 5
exec "$@"
)
echo "{FORMAT_MARK} $? -" >"$2.exit"
}} | "$4" -a "$3" | "$5" -c {HOOK_OUTPUT_BYTES} >"$2.out"
"""


def hook_command(
    record: TaskRecord, tools: Tools, boot_id: str, paths: tuple[str, str], argv: tuple[str, ...]
) -> tuple[str, ...]:
    """Return the argv of the wrapper that runs a hook in a new session and records its exit.

    `paths` holds the path prefix of the hook's files and the path of the task's log file.
    """
    path, output = paths
    directory = path.rpartition("/")[0]
    command = (tools.setsid, "--", *exec_command(record, directory, tools, f"{path}.env", argv))
    args = (boot_id, path, output, tools.tee, tools.tail)
    return (SHELL_PATH, "-c", _HOOK, SHELL_PATH, *args, *command)


def health_command(test: tuple[str, ...]) -> tuple[str, ...]:
    """Return the argv for a health check."""
    kind, *rest = test
    return (SHELL_PATH, "-c", rest[0]) if kind == "CMD-SHELL" else tuple(rest)
