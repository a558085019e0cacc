"""This machine's users, folders and programs, and the tools that shims need."""

from __future__ import annotations

import contextlib
import grp
import os
import pwd
import re
import shutil
import signal
import stat
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from skep.domain.base import Pairs, pairs, replace
from skep.domain.options.confinement import find_unsafe_process_target
from skep.domain.volumes import NETWORK_FILESYSTEMS
from skep.errors import Fatal, Rejected
from skep.worker.engine.core import causes
from skep.worker.engine.process.adapters import impersonate
from skep.worker.engine.process.adapters.programs import Program, start
from skep.worker.engine.process.core.launch import DEFAULT_PATH, PROC, Tools
from skep.worker.engine.process.core.records import HOSTS_FILE, RESOLV_FILE, UserIds

# What a task's programs come from, and what runs before it becomes its user.
_OWN_FOLDERS = (
    *("/bin", "/boot", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/libx32", "/proc", "/run"),
    *("/sbin", "/sys", "/usr"),
    # Skep's own on installed machines. A node could never become a manager with a folder there.
    *("/var/lib/skep-agent", "/var/lib/skep-manager", "/var/lib/skep-netproxy"),
)
# Where any task may have root make empty folders. Elsewhere their names can mean something to the
# node: systemd starts a machine with /system-update for updates only.
_OPEN_FOLDERS = ("/mnt", "/srv")

USER_FIELD = "spec.task.run.user"


def find_tools(launcher: str, shared: str = "") -> Tools:
    """The programs that shims use, which `launcher` starts. All are in Debian's essential
    packages. See `Tools` for `shared`."""
    names = ("setsid", "setpriv", "env", "sync", "nsenter", "unshare", "mount", "tee", "tail")
    found: dict[str, Any] = {name: shutil.which(name, path=DEFAULT_PATH) or "" for name in names}
    missing = sorted(name for name, path in found.items() if not path)
    if missing:
        raise Fatal(
            f"the process engine needs {', '.join(missing)} (packages coreutils and util-linux)"
        )
    # Python itself ignores SIGPIPE and SIGXFSZ, and its subprocess module undoes that.
    candidates = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGCHLD)
    ignored = [s for s in candidates if signal.getsignal(s) is signal.SIG_IGN]
    resets = tuple(s.name.removeprefix("SIG") for s in ignored)
    # Tasks' users may have no access to this process's own.
    python = shutil.which("python3", path=DEFAULT_PATH) or sys.executable
    tools = Tools(reset_signals=resets, python=python, launcher=launcher, shared=shared, **found)
    socket_filter = (sys.executable, "-I", "-S", str(Path(__file__).with_name("nosockets.py")))
    return replace(tools, has_pids=may_mount() and _has_pids(tools), socket_filter=socket_filter)


def _has_pids(tools: Tools) -> bool:
    """Whether tasks can have a pid namespace and its /proc. In some containers they can't."""
    enter = (tools.unshare, "--pid", "--fork", "--mount", "--propagation", "private", "--")
    mount = (tools.mount, "-t", "proc", "-o", PROC, "task", "/proc")
    with open(os.devnull, "r+b") as nothing:
        files = (nothing.fileno(),) * 3
        return start(tools.launcher, Program(argv=(*enter, *mount)), files).reap() == 0


def resolve_user(user: str) -> UserIds | None:
    """The user named by "name", "name:group", "uid" or "uid:gid"; None if it is the agent's own.

    As with Docker, a user has all its groups unless one is named. Raises Rejected.
    """
    if not user:
        return None
    name, _, group = user.partition(":")
    entry = _find_user(name)
    if entry is None and not name.isdecimal():
        raise Rejected(f'user "{name}" is unknown on this node', field=USER_FIELD)
    uid = entry.pw_uid if entry else int(name)
    gid = _find_group(group) if group else (entry.pw_gid if entry else 0)
    groups: tuple[int, ...] = ()
    if entry is not None and not group:
        groups = tuple(sorted(os.getgrouplist(entry.pw_name, gid)))
    if os.geteuid() == 0:
        return UserIds(uid=uid, gid=gid, groups=groups)
    if uid != os.geteuid() or (group and gid != os.getegid()):
        raise Rejected(
            f'user "{user}": this node\'s agent is not root and runs tasks as itself only '
            f"(uid {os.geteuid()})",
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
        raise Rejected(f'group "{name}" is unknown on this node', field=USER_FIELD) from None


def home_of(user: UserIds | None) -> str:
    """The home folder of a task's user; "/" if it has none, as with Docker."""
    ours = os.geteuid() if user is None else user.uid
    entry = _find_user(user.name if user is not None and user.name else str(ours))
    return entry.pw_dir if entry else "/"


def check_folder(folder: str, user: UserIds | None) -> None:
    """Raise Rejected unless the user can enter the working folder."""
    with impersonate.as_user(user):
        # Only those who may enter it find its own ".".
        is_there = os.path.exists(f"{folder}/.")
    if not is_there:
        raise Rejected(
            f'working folder "{folder}" does not exist on this node{_for(user)}',
            field="spec.task.run.working_dir",
        )


def _for(user: UserIds | None) -> str:
    """Ends a sentence about what is missing, and may only be closed to the user."""
    return "" if user is None or user.uid == 0 else f", or is closed to user id {user.uid}"


def check_program(program: str, path: str, working_dir: str, user: UserIds | None = None) -> None:
    """Raise Rejected unless the user finds `program` as execvp(3) does, and it is executable."""
    folders = [""] if "/" in program else path.split(":")
    with impersonate.as_user(user):
        found = any(_is_program(Path(working_dir) / folder / program) for folder in folders)
    if not found:
        where = "" if "/" in program else f" in PATH ({path})"
        raise Rejected(
            f'"{program}" {causes.NOT_ON_NODE}{where}{_for(user)}',
            field="spec.task.run.command",
        )


def _is_program(path: Path) -> bool:
    try:
        mode = path.stat().st_mode
    except OSError:
        return False
    return stat.S_ISREG(mode) and bool(mode & 0o111)


def may_mount() -> bool:
    """Whether tasks can be given mounts of their own."""
    return os.geteuid() == 0


def make_mount_point(target: str, user: UserIds | None, places: Iterable[str]) -> str:
    """Make the folder that a task's volume is mounted over, if it is missing, and return its path,
    which has no "..". Others see it empty.

    The mount is made as root, before the task becomes its user: no user may be able to lead it
    elsewhere by a link, nor to put files in place of the node's own programs. Nor may one have root
    make folders anywhere. `places` are folders of the agent, in which a new one could be taken for
    another stack's volume. Raises Rejected.
    """

    def refuse(why: str) -> Rejected:
        return Rejected(f"volume at {target}: {why}", field="spec.task.run.mounts")

    if not may_mount():
        raise refuse("this node's agent is not root, so that only containers can have volumes")
    # Two slashes at the beginning would stay, and make it another path than those that are kept.
    path = Path(os.path.normpath(f"/{target.lstrip('/')}"))
    kept = (*_OWN_FOLDERS, *filter(None, places))
    if any(path.is_relative_to(own) or Path(own).is_relative_to(path) for own in kept):
        raise refuse("the node itself needs this folder; choose one such as /srv/NAME")
    is_open = False
    may_make = user is None or user.uid == 0 or any(map(path.is_relative_to, _OPEN_FOLDERS))
    for folder in (*reversed(path.parents), path):
        try:
            if not _is_there(folder, user):
                if not may_make:
                    raise refuse(
                        f"this node has no {folder}; make it there, or choose a folder such as "
                        "/srv/NAME"
                    )
                with contextlib.suppress(FileExistsError):
                    folder.mkdir(0o755)
            found = folder.lstat()
        except PermissionError:
            raise refuse(
                f"{folder.parent} is closed to the task's user; choose a folder such as /srv/NAME"
            ) from None
        except OSError as error:
            raise refuse(f"{folder}: {error.strerror}") from None
        if not stat.S_ISDIR(found.st_mode):
            raise refuse(f"{folder} is no folder")
        if found.st_uid != 0 and (is_open or folder != path):
            raise refuse(f"{folder} is not root's; choose another folder, such as /srv/NAME")
        # In a sticky folder such as /tmp nobody can replace what is root's.
        is_open = bool(found.st_mode & 0o022)
        may_make |= bool(found.st_mode & 0o002)
        if is_open and not found.st_mode & stat.S_ISVTX and folder != path:
            raise refuse(f"others may write to {folder}; choose another folder, such as /srv/NAME")
    return str(path)


def check_confined_target(
    target: str, user: UserIds | None, mountinfo: Path = Path("/proc/self/mountinfo")
) -> None:
    """Raise Rejected unless a deployer may have a volume at `target`. Root mounts it by path for
    each program of the task, and then runs setpriv(1). So root must read nothing there, and only
    this node's root may be able to change where the path leads."""

    def reject(why: str) -> Rejected:
        return Rejected(f"volume at {target}: {why}", field="spec.task.run.mounts")

    if what := find_unsafe_process_target(target):
        raise reject(f"only admins may use {what}")
    path = Path(os.path.normpath(f"/{target.lstrip('/')}"))
    types = _read_mount_types(mountinfo)
    for directory in reversed(path.parents):
        # Containers can mount these too, and write to them as root.
        kind = types.get(str(directory), "") if directory.name else ""
        if kind in NETWORK_FILESYSTEMS or kind.startswith("fuse."):
            raise reject(f"{directory} is a network file system; choose a local directory")
        with contextlib.suppress(OSError):  # `make_mount_point` reports it.
            with impersonate.as_user(user):
                mode = directory.lstat().st_mode
            if stat.S_ISDIR(mode) and mode & 0o022:
                raise reject(f"others may write to {directory}; choose another directory")


def _read_mount_types(mountinfo: Path) -> dict[str, str]:
    """The file system's type for each mount point; see proc(5)."""
    types = {}
    for line in os.fsdecode(mountinfo.read_bytes()).split("\n")[:-1]:
        fields, _, rest = line.partition(" - ")
        point = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), fields.split(" ")[4])
        types[point] = rest.partition(" ")[0]
    return types


def _is_there(folder: Path, user: UserIds | None) -> bool:
    """Whether the user finds this folder. Raises OSError if the one above is closed to the user."""
    with impersonate.as_user(user):
        try:
            folder.lstat()
        except FileNotFoundError:
            return False
    return True


def check_nesting(targets: Sequence[str], needed: Sequence[str]) -> None:
    """Raise Rejected for volumes that are mounted over other volumes' places, or over paths that
    are `needed` to mount them: root would follow the links that a volume's files may be."""
    paths = list(map(Path, targets))
    for path in (*paths, *map(Path, needed)):
        if outer := next((one for one in paths if one in path.parents), None):
            raise Rejected(
                f"volume at {outer}: only containers can have one there, since {path} is inside",
                field="spec.task.run.mounts",
            )


def make_name_files(etc: Path = Path("/etc")) -> None:
    """Create missing files that a task's own are to be mounted over. Bare machines have no
    /etc/hosts, and /etc/resolv.conf may link to a stopped service's file. An empty file means the
    same as a missing one. Raises OSError."""
    for name in (RESOLV_FILE, HOSTS_FILE):
        target = (etc / name).resolve()
        if not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()


def notes(limits: str) -> Pairs:
    """The limits that the engine can enforce on this node, where `limits` describes its control
    groups; and whether tasks can have a resolv.conf of their own."""
    users = "any" if os.geteuid() == 0 else f"uid {os.geteuid()} only"
    own = "tasks have a resolv.conf of their own" if may_mount() else "SKEP_DNS in the environment"
    by_default = "memory by RLIMIT_DATA, as best effort; cpu and pids are not enforced"
    return pairs(
        {"process.limits": limits or by_default, "process.names": own, "process.users": users}
    )
