"""Confines a running Python process that reads untrusted data from the network.

Afterward, it can import modules, start threads and make outgoing connections. It cannot read other
files, write any, start processes, or reach other processes through signals, /proc or Unix sockets.
"""

from __future__ import annotations

import os
import sys
import zoneinfo

import skep
from skep.runtime.confinement import kernel
from skep.runtime.confinement.grant import NETWORK_FILES, OPT_OUT
from skep.runtime.confinement.seccomp import SyscallFilter
from skep.runtime.confinement.syscalls import allow_interpreter_syscalls

_SYSTEM_FILES = (
    *("/lib", "/lib64", "/usr/lib", "/usr/lib64", "/etc/ld.so.cache", "/dev/urandom"),
    *("/etc/nsswitch.conf", "/etc/gai.conf", "/etc/host.conf", *zoneinfo.TZPATH),
)


def confine_interpreter(parent_pid: int) -> None:
    """Confine this process, which must not have threads yet, and tie its life to its parent's.

    Raises:
        OSError: It cannot be confined, or its parent has exited.
    """
    syscalls = SyscallFilter(threads_only=True)
    os.chdir("/")
    if kernel.read_landlock_abi():
        readable = filter(os.path.exists, (*_SYSTEM_FILES, *NETWORK_FILES, *_list_code()))
        kernel.restrict_files(dict.fromkeys(readable, kernel.READ_FILE | kernel.READ_DIR))
    elif os.environ.get(OPT_OUT) != "1":
        raise OSError(
            "Landlock (Linux 5.13 or later) is missing or disabled; enable it, or accept the risk "
            f"by setting {OPT_OUT}=1 in the manager's environment"
        )
    kernel.drop_privileges(None)
    kernel.die_with_parent()
    if os.getppid() != parent_pid:
        raise ProcessLookupError("its parent has exited")
    allow_interpreter_syscalls(syscalls)
    syscalls.load()


def _list_code() -> list[str]:
    """Return the directories of Python, its libraries and Skep.

    Other entries of `sys.path`, such as the root of a source tree, may also contain data.
    """
    package = os.path.dirname(skep.__file__)
    return [
        os.path.join(sys.base_prefix, "lib"),
        os.path.dirname(os.__file__),
        *(path for path in sys.path if path.endswith(("/site-packages", "/dist-packages"))),
        package,
        # In a source tree, this is a symbolic link.
        os.path.join(package, "manager"),
    ]
