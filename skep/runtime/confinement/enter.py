"""Confines this process and runs a tool in it. `grant.confine` builds the command line.

Root gives the tool a root directory with only the node's binaries and what the grant names. It has
no /proc, which would expose credentials to a tool that a symbolic link has redirected. A tool with
a volume keeps UID 0, because NFS and GlusterFS servers ignore capabilities. A tool without a
network also gets separate PID and network namespaces.

Other users, such as a manager, cannot create namespaces, so Landlock limits the tool to the same
files. In both cases, `syscalls` limits what it can do to anything else.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import warnings  # noqa: F401 (os.execvpe imports it, when Python's files may be hidden)
from collections.abc import Sequence

from skep.runtime.confinement import kernel
from skep.runtime.confinement.grant import (
    DATA,
    EXIT_NOT_CONFINED,
    EXIT_UNSUPPORTED,
    FILES,
    NETWORK_FILES,
    PATH,
    SCRATCH,
    SOURCE,
    TOOL_UID,
    UNSUPPORTED,
    Grant,
)
from skep.runtime.confinement.kernel import INERT, NODEV, NOSUID, RDONLY
from skep.runtime.confinement.seccomp import SyscallFilter
from skep.runtime.confinement.syscalls import allow_syscalls

# The new root is assembled here, in a private mount namespace.
_ROOT = "/mnt"
_BINARIES = ("/usr", "/bin", "/sbin", "/lib", "/lib64")
# These may hold configuration and keys.
_HIDDEN = ("/usr/local", "/usr/etc", "/usr/lib/ssl")
_DEVICES = ("/dev/null", "/dev/urandom")
# tar stores the users and groups of ACLs by name.
_NAME_FILES = ("/etc/passwd", "/etc/group")
_NSSWITCH = "passwd: files\ngroup: files\nhosts: files dns\n"
# ssh does not start unless its user exists.
_PASSWD = f"root:x:0:0::/:/bin/sh\nskep-tool:x:{TOOL_UID}:{TOOL_UID}::/:/bin/sh\n"
_READ = kernel.READ_FILE | kernel.READ_DIR
_SCRATCH_ACCESS = (_READ | kernel.WRITE_FILE | kernel.TRUNCATE | kernel.REFER) | (
    kernel.MAKE_REG | kernel.MAKE_DIR | kernel.REMOVE_FILE | kernel.REMOVE_DIR
)


def main() -> None:
    """Run the command, or exit with one of the codes that `grant.confine` describes."""
    (may_skip_landlock, *fields), command = json.loads(sys.argv[1]), sys.argv[2:]
    grant, is_alone = Grant(*fields), False
    # Python sets LC_CTYPE, which would change how tar and rsync encode names.
    environment = {name: value for name, value in os.environ.items() if name != "LC_CTYPE"}
    environment |= {"PATH": PATH, "TMPDIR": SCRATCH}
    try:
        syscalls = SyscallFilter()
        _follow_parent(grant)
        if os.geteuid() == 0 and _enter_root(grant, command):
            if is_alone := not grant.network:
                _fork_into_namespaces()
            kernel.drop_privileges(0 if grant.has_volume else TOOL_UID, grant.capabilities)
        else:
            _restrict_files(grant, command[0], may_skip_landlock=may_skip_landlock)
            kernel.drop_privileges(None)
            # ssh closes the descriptors that it inherits, but may open those of its parent.
            files, environment["TMPDIR"] = f"/proc/{os.getpid()}/fd", grant.scratch
            command = [w.replace(FILES, files).replace(SCRATCH, grant.scratch) for w in command]
        if is_alone:
            kernel.die_with_parent()
            # A process group spans PID namespaces, and all of its members can be signaled.
            os.setsid()
        else:
            _follow_parent(grant)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        allow_syscalls(syscalls, grant, is_alone=is_alone)
        syscalls.load()
        os.execvpe(command[0], command, environment)
    except OSError as error:
        print(f"cannot run {os.path.basename(command[0])} confined: {error}", file=sys.stderr)
        sys.exit(EXIT_NOT_CONFINED)


def _follow_parent(grant: Grant) -> None:
    if grant.parent_pid:
        kernel.die_with_parent()
        if os.getppid() != grant.parent_pid:
            raise ProcessLookupError("its parent has exited")


def _fork_into_namespaces() -> None:
    """Return in a child, whose exit ends everything that it has started. The parent waits."""
    kernel.unshare(kernel.NEW_PIDS | kernel.NEW_NETWORK)
    if child := os.fork():
        os.closerange(0, 2)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        os._exit(code if code >= 0 else 128 - code)


def _enter_root(grant: Grant, command: list[str]) -> bool:
    """Switch to a new root directory, and adjust `command` to it.

    Returns False if namespaces are denied, as in some containers, and the grant needs none.
    """
    source = kernel.clone_mount(grant.source) if grant.source else None
    try:
        kernel.unshare(kernel.NEW_MOUNTS)
    except PermissionError:
        if grant.has_volume:
            raise
        return False
    kernel.mount("none", "/", kernel.PRIVATE_RECURSIVE)
    _close_on_exec(())
    umask = os.umask(0o022)
    _build_root(grant, _list_mounts(grant, command))
    if source is not None:
        kernel.attach_mount(source, _ROOT + SOURCE, INERT | RDONLY)
    kernel.mount("none", _ROOT, kernel.REMOUNT | kernel.BIND | INERT | RDONLY)
    os.umask(umask)
    kernel.pivot_root(_ROOT)
    os.chdir(DATA if grant.has_volume else "/")
    return True


def _list_mounts(grant: Grant, command: list[str]) -> list[tuple[int, str, int]]:
    """Open what the tool may access, because it may be below _ROOT, and list where it belongs."""
    mounts = [(path, path, INERT | RDONLY) for path in _list_readable(grant)]
    mounts += [(path, path, NOSUID | kernel.NOEXEC | RDONLY) for path in _DEVICES]
    if os.path.isabs(executable := command[0]):
        command[0] = f"/{os.path.basename(executable)}"
        mounts.append((executable, command[0], NOSUID | NODEV | RDONLY))
    if grant.scratch:
        mounts.append((grant.scratch, SCRATCH, INERT))
    if grant.has_volume:
        mounts.append((".", DATA, INERT if grant.writes_volume else INERT | RDONLY))
    return [(os.open(path, os.O_PATH), target, flags) for path, target, flags in mounts]


def _list_readable(grant: Grant) -> list[str]:
    paths = ("/etc/ld.so.cache", *(NETWORK_FILES if grant.network else _NAME_FILES))
    return list(filter(os.path.exists, (*paths, *grant.readable)))


def _build_root(grant: Grant, mounts: Sequence[tuple[int, str, int]]) -> None:
    uid = 0 if grant.has_volume else TOOL_UID
    if grant.scratch:
        os.chown(grant.scratch, uid, uid)
    kernel.mount("skep", _ROOT, INERT, "tmpfs", "mode=755")
    for path in _BINARIES:
        if os.path.islink(path):
            os.symlink(os.readlink(path), _ROOT + path)
        elif os.path.isdir(path):
            kernel.bind(path, _ROOT + path, NOSUID | NODEV | RDONLY)
    hidden = [_ROOT + path for path in _HIDDEN if os.path.isdir(path) and not os.path.islink(path)]
    for path in filter(os.path.isdir, hidden):
        kernel.mount("skep", path, INERT, "tmpfs", "mode=755,size=4k")
    os.mkdir(f"{_ROOT}/etc")
    _write(f"{_ROOT}/etc/nsswitch.conf", _NSSWITCH.encode(), 0, 0o644)
    if grant.network:
        _write(f"{_ROOT}/etc/passwd", _PASSWD.encode(), 0, 0o644)
    if grant.files:
        # The tool may delete a file that it no longer needs.
        os.makedirs(_ROOT + FILES)
        kernel.mount("skep", _ROOT + FILES, INERT, "tmpfs", f"mode=700,size=1m,uid={uid}")
    for fd in grant.files:
        _write(f"{_ROOT}{FILES}/{fd}", os.pread(fd, os.fstat(fd).st_size, 0), uid, 0o600)
    for fd, target, flags in mounts:
        kernel.bind(f"/proc/self/fd/{fd}", _ROOT + target, flags)
    for path in filter(os.path.isdir, hidden):
        kernel.mount("none", path, kernel.REMOUNT | kernel.BIND | INERT | RDONLY)


def _write(path: str, content: bytes, uid: int, mode: int) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)
        os.fchown(file.fileno(), uid, uid)


def _restrict_files(grant: Grant, executable: str, *, may_skip_landlock: bool) -> None:
    assert not grant.source, "only root can mount it"
    if not grant.has_volume:
        os.chdir("/")
    _close_on_exec(grant.files)
    if kernel.read_landlock_abi() < (kernel.ABI_WITH_REFER if grant.writes_volume else 1):
        if may_skip_landlock:
            return
        print(UNSUPPORTED, file=sys.stderr)
        sys.exit(EXIT_UNSUPPORTED)
    # Landlock cannot hide a directory below one that it allows.
    binaries = [*_BINARIES[1:], *(f"/usr/{name}" for name in os.listdir("/usr"))]
    binaries = [path for path in binaries if path not in _HIDDEN and not os.path.islink(path)]
    readable = (*_list_readable(grant), "/etc/passwd", "/etc/nsswitch.conf", *_DEVICES)
    rules = dict.fromkeys(filter(os.path.exists, readable), _READ)
    rules |= dict.fromkeys(filter(os.path.exists, binaries), _READ | kernel.EXECUTE)
    rules[os.devnull] |= kernel.WRITE_FILE
    if os.path.isabs(executable):
        rules[executable] = _READ | kernel.EXECUTE
    if grant.scratch:
        rules[grant.scratch] = _SCRATCH_ACCESS
    if grant.has_volume:
        rules["."] = kernel.ALL_ACCESS & ~kernel.EXECUTE if grant.writes_volume else _READ
    kernel.restrict_files(rules)


def _close_on_exec(retained: Sequence[int]) -> None:
    """Withhold all other inherited descriptors, because a directory would lead outside."""
    for fd in map(int, os.listdir("/proc/self/fd")):
        if fd > 2 and fd not in retained:
            with contextlib.suppress(OSError):  # The descriptor of the listing is already closed.
                os.set_inheritable(fd, False)


if __name__ == "__main__":
    main()
