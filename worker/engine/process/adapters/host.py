"""Host lookups and validation for users, directories, executables and shim tools."""

from __future__ import annotations

import contextlib
import grp
import os
import pwd
import shutil
import signal
import stat
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from skep.domain.base import Pairs, pairs, replace
from skep.domain.options.confinement import find_unsafe_process_target
from skep.domain.rows.problems import ProblemCode
from skep.domain.volumes import NETWORK_FILESYSTEMS
from skep.errors import Fatal, Rejected
from skep.worker.engine.core.causes import TaskRejected, build_cause
from skep.worker.engine.process.adapters import impersonate
from skep.worker.engine.process.adapters.programs import Program, start
from skep.worker.engine.process.core.launch import DEFAULT_PATH, PROC, Tools
from skep.worker.engine.process.core.records import HOSTS_FILE, RESOLV_FILE, UserIds
from skep.worker.storage.adapters.directories import read_mounts

# System directories, which provide a task's executables and the commands that run before it drops
# privileges.
_SYSTEM_DIRS = (
    *("/bin", "/boot", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/libx32", "/proc", "/run"),
    *("/sbin", "/sys", "/usr"),
    # Skep's state directories. A mount point here would prevent the node from becoming a manager.
    *("/var/lib/skep-agent", "/var/lib/skep-manager", "/var/lib/skep-netproxy"),
)
# Directories in which root may create mount points for any task. Elsewhere, merely creating a
# directory can affect the node: for example, systemd boots into update mode if /system-update
# exists.
_MOUNT_POINT_DIRS = ("/mnt", "/srv")

USER_FIELD = "spec.task.run.user"


def find_tools(launcher: str, shared: str = "") -> Tools:
    """Locate the tools that shims use, all of which are in Debian's essential packages.

    See `Tools` for the meaning of `launcher` and `shared`.
    """
    names = ("setsid", "setpriv", "env", "sync", "nsenter", "unshare", "mount", "tee", "tail")
    paths: dict[str, Any] = {name: shutil.which(name, path=DEFAULT_PATH) or "" for name in names}
    missing = sorted(name for name, path in paths.items() if not path)
    if missing:
        raise Fatal(
            f"the process engine requires {', '.join(missing)} (packages coreutils and util-linux)"
        )
    # Python itself ignores SIGPIPE and SIGXFSZ, and its subprocess module undoes that.
    candidates = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGCHLD)
    ignored = [s for s in candidates if signal.getsignal(s) is signal.SIG_IGN]
    resets = tuple(s.name.removeprefix("SIG") for s in ignored)
    # Prefer the system Python, because task users may not have access to the agent's.
    python = shutil.which("python3", path=DEFAULT_PATH) or sys.executable
    tools = Tools(reset_signals=resets, python=python, launcher=launcher, shared=shared, **paths)
    socket_filter = (sys.executable, "-I", "-S", str(Path(__file__).with_name("nosockets.py")))
    return replace(
        tools,
        supports_pid_namespaces=can_mount() and _supports_pid_namespaces(tools),
        socket_filter=socket_filter,
    )


def _supports_pid_namespaces(tools: Tools) -> bool:
    """Return whether the host allows a new PID namespace with its own /proc.

    Some container environments do not.
    """
    enter = (tools.unshare, "--pid", "--fork", "--mount", "--propagation", "private", "--")
    mount = (tools.mount, "-t", "proc", "-o", PROC, "task", "/proc")
    with open(os.devnull, "r+b") as devnull:
        files = (devnull.fileno(),) * 3
        return start(tools.launcher, Program(argv=(*enter, *mount)), files).reap() == 0


def resolve_user(user: str) -> UserIds | None:
    """Resolve "name", "name:group", "uid" or "uid:gid". Return None to run as the agent's user.

    As with Docker, the user gets all of its supplementary groups unless a group is specified.

    Raises:
        Rejected: The user or group does not exist, or the agent cannot switch to it.
    """
    if not user:
        return None
    name, _, group = user.partition(":")
    entry = _find_user(name)
    if entry is None and not name.isdecimal():
        raise Rejected(f'user "{name}" not found on this node', field=USER_FIELD)
    uid = entry.pw_uid if entry else int(name)
    gid = _find_group(group) if group else (entry.pw_gid if entry else 0)
    groups: tuple[int, ...] = ()
    if entry is not None and not group:
        groups = tuple(sorted(os.getgrouplist(entry.pw_name, gid)))
    if os.geteuid() == 0:
        return UserIds(uid=uid, gid=gid, groups=groups)
    if uid != os.geteuid() or (group and gid != os.getegid()):
        raise Rejected(
            f'cannot run as user "{user}": the agent on this node is not root and can only run '
            f"tasks as uid {os.geteuid()}",
            field=USER_FIELD,
        )
    return None


def _find_user(name: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwuid(int(name)) if name.isdecimal() else pwd.getpwnam(name)
    except (KeyError, OverflowError):
        return None


def _find_group(name: str) -> int:
    if name.isdecimal():
        return int(name)
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError:
        raise Rejected(f'group "{name}" not found on this node', field=USER_FIELD) from None


def get_home_directory(user: UserIds | None) -> str:
    """Return the home directory of a task's user. As with Docker, the default is "/"."""
    uid = os.geteuid() if user is None else user.uid
    entry = _find_user(user.name if user is not None and user.name else str(uid))
    return entry.pw_dir if entry else "/"


def check_working_dir(directory: str, user: UserIds | None) -> None:
    """Raise Rejected unless the user can enter the working directory."""
    with impersonate.as_user(user):
        # Looking up "." requires search permission on the directory.
        is_accessible = os.path.exists(f"{directory}/.")
    if not is_accessible:
        raise Rejected(
            f'working directory "{directory}" not found on this node{_access_hint(user)}',
            field="spec.task.run.working_dir",
        )


def _access_hint(user: UserIds | None) -> str:
    """Return a suffix for "not found" errors that may really be permission errors."""
    return "" if user is None or user.uid == 0 else f", or not accessible to uid {user.uid}"


def check_executable(
    program: str, path: str, working_dir: str, user: UserIds | None = None
) -> None:
    """Raise Rejected unless the user can find and execute `program`, as execvp(3) would."""
    directories = [""] if "/" in program else path.split(":")
    with impersonate.as_user(user):
        exists = any(_is_executable(Path(working_dir) / folder / program) for folder in directories)
    if not exists:
        where = "" if "/" in program else " in PATH"
        raise TaskRejected(
            f'executable "{program}" not found on this node{where}{_access_hint(user)}',
            build_cause(ProblemCode.NO_EXECUTABLE),
            field="spec.task.run.command",
        )


def _is_executable(path: Path) -> bool:
    try:
        mode = path.stat().st_mode
    except OSError:
        return False
    return stat.S_ISREG(mode) and bool(mode & 0o111)


def can_mount() -> bool:
    """Return whether the host supports private mounts for tasks."""
    return os.geteuid() == 0


def make_mount_point(target: str, user: UserIds | None, agent_dirs: Iterable[str]) -> str:
    """Create the mount point for a task's volume if needed, and return its normalized path.

    Outside the task, the directory appears empty. The mount is performed as root before the task
    drops privileges. Users must therefore not be able to redirect it with a symbolic link, shadow
    the node's executables, or make root create directories in arbitrary places.

    Args:
        target: Path at which to mount the volume.
        user: The task's user, or None for the agent's user.
        agent_dirs: Directories of the agent, in which a new directory could be mistaken for another
            stack's volume.

    Raises:
        Rejected: The path is unsafe or cannot be created.
    """

    def reject(why: str) -> Rejected:
        return Rejected(f"volume at {target}: {why}", field="spec.task.run.mounts")

    if not can_mount():
        raise reject("the agent on this node is not root, so only containers can mount volumes")
    # normpath preserves two leading slashes, which would bypass the check for protected paths.
    path = Path(os.path.normpath(f"/{target.lstrip('/')}"))
    protected = (*_SYSTEM_DIRS, *filter(None, agent_dirs))
    if any(
        path.is_relative_to(protected_dir) or Path(protected_dir).is_relative_to(path)
        for protected_dir in protected
    ):
        raise reject("this directory is reserved for the node; choose another, such as /srv/NAME")
    is_writable_by_others = False
    can_create = user is None or user.uid == 0 or any(map(path.is_relative_to, _MOUNT_POINT_DIRS))
    for directory in (*reversed(path.parents), path):
        try:
            if not _exists(directory, user):
                if not can_create:
                    raise reject(
                        f"{directory} does not exist on this node; create it, or choose a "
                        "directory such as /srv/NAME"
                    )
                with contextlib.suppress(FileExistsError):
                    directory.mkdir(0o755)
            status = directory.lstat()
        except PermissionError:
            raise reject(
                f"{directory.parent} is not accessible to the task's user; choose a directory such "
                "as /srv/NAME"
            ) from None
        except OSError as error:
            raise reject(f"{directory}: {error.strerror}") from None
        if not stat.S_ISDIR(status.st_mode):
            raise reject(f"{directory} is not a directory")
        if status.st_uid != 0 and (is_writable_by_others or directory != path):
            raise reject(
                f"{directory} is not owned by root; choose another directory, such as /srv/NAME"
            )
        # In a sticky directory such as /tmp, other users cannot replace entries owned by root.
        is_writable_by_others = bool(status.st_mode & 0o022)
        can_create |= bool(status.st_mode & 0o002)
        if is_writable_by_others and not status.st_mode & stat.S_ISVTX and directory != path:
            raise reject(
                f"{directory} is writable by other users; choose another directory, such as "
                "/srv/NAME"
            )
    return str(path)


def check_confined_target(
    target: str, user: UserIds | None, mountinfo: Path = Path("/proc/self/mountinfo")
) -> None:
    """Raise Rejected unless a deployer may mount a volume at `target`.

    For each process of the task, the volume is mounted by path as root before setpriv(1) drops
    privileges. The path must therefore not contain any files that root reads, and must be
    modifiable only by the local root user.
    """

    def reject(reason: str) -> Rejected:
        return Rejected(f"volume at {target}: {reason}", field="spec.task.run.mounts")

    if what := find_unsafe_process_target(target):
        raise reject(f"only admins may use {what}")
    path = Path(os.path.normpath(f"/{target.lstrip('/')}"))
    types = {mount.point: mount.type for mount in read_mounts(mountinfo)}
    for directory in reversed(path.parents):
        # Containers can mount these too, and write to them as root.
        kind = types.get(str(directory), "") if directory.name else ""
        if kind in NETWORK_FILESYSTEMS or kind.startswith("fuse."):
            raise reject(f"{directory} is a network file system; choose a local directory")
        with contextlib.suppress(OSError):  # `make_mount_point` reports it.
            with impersonate.as_user(user):
                mode = directory.lstat().st_mode
            if stat.S_ISDIR(mode) and mode & 0o022:
                raise reject(f"{directory} is writable by other users; choose another directory")


def _exists(directory: Path, user: UserIds | None) -> bool:
    """Return whether a path exists. Raises OSError if the user cannot access its parent."""
    with impersonate.as_user(user):
        try:
            directory.lstat()
        except FileNotFoundError:
            return False
    return True


def check_nesting(targets: Sequence[str], needed: Sequence[str]) -> None:
    """Raise Rejected if a volume would contain another volume's target or a `needed` path.

    Root would otherwise follow symbolic links in the volume while mounting.
    """
    paths = list(map(Path, targets))
    for path in (*paths, *map(Path, needed)):
        if outer := next(
            (target_path for target_path in paths if target_path in path.parents), None
        ):
            raise Rejected(
                f"volume at {outer}: only containers can mount a volume here, because it contains "
                f"{path}",
                field="spec.task.run.mounts",
            )


def ensure_dns_files(etc: Path = Path("/etc")) -> None:
    """Create /etc/resolv.conf and /etc/hosts if missing, so that tasks can mount over them.

    Minimal hosts have no /etc/hosts, and /etc/resolv.conf may link to the file of a stopped
    service. An empty file is equivalent to a missing one. Raises OSError on failure.
    """
    for name in (RESOLV_FILE, HOSTS_FILE):
        target = (etc / name).resolve()
        if not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()


def notes(limits: str) -> Pairs:
    """Return node attributes that describe the engine's support for limits, DNS and users.

    `limits` describes the cgroups in use, or is "" if there are none.
    """
    users = "any" if os.geteuid() == 0 else f"uid {os.geteuid()} only"
    dns = "each task has a private resolv.conf" if can_mount() else "SKEP_DNS in the environment"
    default_limits = "memory is limited by RLIMIT_DATA (best effort); cpu and pids are not enforced"
    return pairs(
        {"process.limits": limits or default_limits, "process.names": dns, "process.users": users}
    )
