"""The shim: a dash script, written for one task, that runs it and records its exit.

dash is on every Debian, uses 0.4 MB of memory and starts within a millisecond. The script
guarantees:

- A task has one shim at a time. The shim inherits the flocked `lock` as its standard input, and so
holds it while it runs. - No command runs unrecorded. The task's process writes its identity before
it becomes the command. - The exit code is recorded even if the task's whole process group is
killed, since the command leads a session of its own (setsid). When the command has ended, the rest
of its group is killed, as a container's processes are with its first. A stack's shim is the first
process of a pid namespace, with which all others there end. - The command gets all
signals. It runs in the foreground of a subshell, because background jobs of a shell ignore SIGINT
and SIGQUIT.

Nothing that the task's user chooses reaches a program that still runs as root. The environment is
empty until then, and programs have full paths. The first program of the task's own user, a shell,
enters the working folder, sets the environment and becomes the command. It reads both from the file
`environment` (`worker/engine/process/core/environment.py`), which root opens for it.

The exit file is one line in one write, so an incomplete one is recognized when it is read. It is
synced before the shim ends."""

from __future__ import annotations

from pathlib import PurePosixPath
from shlex import quote

from skep.domain.base import Struct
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
    TaskMount,
    TaskRecord,
)
from skep.worker.storage.core.entering import enter_command, path_below

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

NOBODY_UID = 65534
PROC = "nosuid,nodev,noexec"
# The end of a hook's output, which has the error, is shown to users.
HOOK_OUTPUT_BYTES = 2000


class Tools(Struct, frozen=True, kw_only=True):
    """The paths of the programs that a shim uses. `reset_signals` are the signals that the engine's
    own process ignores, and that tasks must not ignore. With `has_pids`, the kernel lets tasks have
    pid namespaces. `launcher` is the socket of the program that starts shims, or "" if the engine
    does. `shared` is the directory that all nodes share, or "". `socket_filter` is the command that
    runs its arguments without Unix sockets."""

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
    has_pids: bool = False
    launcher: str = ""
    shared: str = ""
    socket_filter: tuple[str, ...] = ("/bin/false",)


def becoming(record: TaskRecord, tools: Tools) -> tuple[str, ...]:
    """The commands by which a process becomes the task's user, and then gets its environment from
    file descriptor 3. The words of its command follow."""
    words: tuple[str, ...] = ()
    if tools.reset_signals:
        words += (tools.env, *(f"--default-signal={name}" for name in tools.reset_signals), "--")
    if record.user is not None:
        groups = ",".join(str(gid) for gid in record.user.groups)
        words += (tools.setpriv, f"--reuid={record.user.uid}", f"--regid={record.user.gid}")
        words += (f"--groups={groups}" if groups else "--clear-groups",)
        # Users without admin rights run such tasks, which must not gain privileges.
        is_stacks = record.user.name != ""
        words += ("--no-new-privs", "--") if is_stacks or record.user.uid == NOBODY_UID else ("--",)
    return (*words, *ENTER)


def entering(record: TaskRecord, folder: str, tools: Tools) -> tuple[str, ...]:
    """The commands that enter a task's namespaces. None of them forks, so that the pid stays the
    same. The task's own files of names and users, and its volumes, are mounted in a private mount
    namespace."""
    words = tools.socket_filter if record.denies_unix_sockets else ()
    if record.namespace:
        words += (tools.nsenter, f"--net={record.namespace}", "--")
    # One program mounts them all, in half the time of several.
    table = (tools.mount, "--all", "--fstab", f"{folder}/{FSTAB_FILE}")
    steps = [" ".join(map(quote, table))] if _own_files(record) else []
    for mount in record.mounts:
        steps += [_checking_target(mount.target), *_mounting(mount, tools)]
    if steps:
        script = "".join(f"{step} || exit {EXIT_NOT_SET_UP}; " for step in steps)
        words += (tools.unshare, "--mount", "--propagation", "private", "--")
        words += (SHELL_PATH, "-c", f'{script}exec "$@"', SHELL_PATH)
    return words


def _own_files(record: TaskRecord) -> list[str]:
    """The files of /etc that a task has of its own."""
    names = [RESOLV_FILE, HOSTS_FILE] if record.has_own_names else []
    if record.user is not None and record.user.name:
        names += [PASSWD_FILE, GROUP_FILE]
    return names


def fstab(record: TaskRecord, folder: str, tools: Tools) -> str:
    """The task's table of mounts."""
    # Spaces and the like are octal numbers there.
    place = "".join(f"\\{ord(c):03o}" if c in " \t\n\\#" else c for c in folder)
    files = "".join(f"{place}/{name} /etc/{name} none bind 0 0\n" for name in _own_files(record))
    # mount(8) leaves out what has the same source as the node's own.
    return f"{files}task /proc proc {PROC} 0 0\n" if has_own_pids(record, tools) else files


def has_own_pids(record: TaskRecord, tools: Tools) -> bool:
    """Whether a task has a pid namespace: arguments of programs, which may be secret, are open to
    all users. What admins run as another user may be there to watch the node."""
    return tools.has_pids and record.user is not None and record.user.name != ""


def _checking_target(target: str) -> str:
    """A command that fails if a user has replaced a directory of a mount point's path, which is
    possible after one in a sticky directory such as /tmp was removed."""

    def enter_roots(directory: str) -> str:
        return f'cd -P {quote(directory)} && [ "$PWD" = {quote(directory)} ] && [ -O . ]'

    tests = [enter_roots(str(parent)) for parent in reversed(PurePosixPath(target).parents)]
    # Elsewhere the mount point itself may have any owner.
    tests.append(f"{{ [ ! -k . ] || {{ {enter_roots(target)}; }}; }}")
    message = quote(f"the mount point {target} was removed or replaced")
    return f"( {' && '.join(tests)} || ! printf '%s\\n' {message} >&2 )"


def _mounting(mount: TaskMount, tools: Tools) -> list[str]:
    """The commands that mount a volume. As with Docker, no program for the file system's type is
    called. No container limits what a process can open, so a volume's device files must be useless,
    and so must its programs that give others' rights."""
    options = ",".join(filter(None, (mount.options, "nosuid", "nodev")))
    below = path_below(tools.shared, mount.device)
    source = ("--no-canonicalize", "--", ".") if below else ("--", mount.device)
    commands: list[tuple[str, ...]] = [("-t", mount.type, "-o", options, *source, mount.target)]
    if mount.options not in ("bind", "bind,ro"):
        # Options from a spec can change how the rest of the string is read, so the flags are set
        # again without them. The mount's other flags are taken from the kernel's table.
        flags = "remount,bind,nosuid,nodev" + (",ro" if mount.options.endswith(",ro") else "")
        commands.append(("--options-source", "mtab", "-o", flags, "--", mount.target))
    steps = [" ".join(map(quote, (tools.mount, "-i", *words))) for words in commands]
    if below:
        steps[0] = f"( {enter_command(tools.shared, below)} && exec {steps[0]} )"
    return steps


def command_line(record: TaskRecord, folder: str, tools: Tools) -> tuple[str, ...]:
    """The command that the task's process becomes."""
    enter = entering(record, folder, tools)
    return (*enter, tools.setsid, "--", *becoming(record, tools), *record.argv)


def join_cgroups(record: TaskRecord) -> str:
    """Shell lines by which a process moves itself into the task's control groups."""
    # In a version 2 tree a process is in one group only, and inherits from the groups above.
    above = record.network_cgroup.rpartition("/")[0] + "/"
    is_below = any(folder.startswith(above) for folder in record.cgroups)
    network = (record.network_cgroup,) if record.network_cgroup and not is_below else ()
    return "".join(
        f"echo 0 >{quote(folder + '/cgroup.procs')} || exit {EXIT_NOT_SET_UP}\n"
        for folder in (*record.cgroups, *network)
    )


def script(record: TaskRecord, folder: str, tools: Tools) -> str:
    """The shim's script for one task. Its argument is the boot id, its stdin the lock, and its
    stdout a pipe that gets one line when the task has started, and another one with its exit code.
    A broken pipe must not end the task."""

    def path(name: str) -> str:
        return quote(f"{folder}/{name}")

    limit = ""
    if record.limits.memory_bytes is not None and not record.cgroups:
        # RLIMIT_DATA; dash counts in kilobytes.
        limit = f"ulimit -d {record.limits.memory_bytes // 1024} || exit {EXIT_NOT_SET_UP}\n"
    command = " ".join(quote(word) for word in command_line(record, folder, tools))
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
exec </dev/null >>{path(STDOUT_FILE)} || exit {EXIT_NOT_SET_UP}
{join_cgroups(record)}{limit}exec 2>>{path(STDERR_FILE)} || exit {EXIT_NOT_SET_UP}
exec {command} 3<{path(ENVIRONMENT_FILE)}
)
_skep_code=$?
read -r _skep_format _skep_pid <{path(MAIN_FILE)} && kill -s KILL -- "-$_skep_pid" 2>/dev/null
echo "{FORMAT_MARK} $_skep_code -" >{path(EXIT_FILE)}
{quote(tools.sync)} {path(EXIT_FILE)} {path(RECORD_FILE)} {quote(folder)}
echo "$_skep_code" 2>/dev/null
exit "$_skep_code"
"""


def joining(
    record: TaskRecord, folder: str, tools: Tools, environment: str, argv: tuple[str, ...]
) -> tuple[str, ...]:
    """The arguments of another program of a task, with the task's user, limits and namespaces.
    `environment` is a file as `core/environment.py` makes it."""
    join = f'{join_cgroups(record)}exec "$@" 3<{quote(environment)}'
    enter = (*entering(record, folder, tools), *becoming(record, tools))
    return (SHELL_PATH, "-c", join, SHELL_PATH, *enter, *argv)


# Its arguments are the boot id, the hook's files without their endings, the file of the task's
# output, tee(1), tail(1), and the command.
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
    """The arguments of the shell that runs a hook, in a session of its own, and records its end.
    `paths` are those of the hook's files, without their endings, and of the task's output."""
    path, output = paths
    folder = path.rpartition("/")[0]
    command = (tools.setsid, "--", *joining(record, folder, tools, f"{path}.env", argv))
    words = (boot_id, path, output, tools.tee, tools.tail)
    return (SHELL_PATH, "-c", _HOOK, SHELL_PATH, *words, *command)


def health_command(test: tuple[str, ...]) -> tuple[str, ...]:
    """The words of a health test."""
    kind, *rest = test
    return (SHELL_PATH, "-c", rest[0]) if kind == "CMD-SHELL" else tuple(rest)
