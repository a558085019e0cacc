"""What a confined tool may do, and the command line that runs it with nothing more."""

from __future__ import annotations

import json
import os
import sys
from typing import NamedTuple

from skep.runtime.confinement import kernel

TOOL_UID = 65524
"""The user of tools that root starts without a volume."""
DATA, SOURCE = "/data", "/source"
"""The paths of the volume and of `Grant.source` in the root directory of a tool."""
FILES = "/run/skep-files"
"""In a command's arguments, `FILES/N` is the path of the descriptor N in `Grant.files`."""
SCRATCH = "/run/skep-scratch"
"""In a command's arguments, the path of `Grant.scratch`, which is also its TMPDIR."""
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
CA_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
)
"""Where distributions keep their trusted root certificates."""
NETWORK_FILES = ("/etc/hosts", "/etc/resolv.conf", *CA_BUNDLES)

EXIT_UNSUPPORTED, EXIT_NOT_CONFINED = 122, 125
OPT_OUT = "SKEP_ALLOW_UNCONFINED_TOOLS"
UNSUPPORTED = (
    "backup and volume tools cannot be confined, because Landlock (Linux 5.13 or later, and 5.19 "
    "for restoring files) is missing or disabled; enable it, or accept the risk by setting "
    f"{OPT_OUT}=1 in the daemon's environment"
)

_READ = (kernel.CAP_DAC_READ_SEARCH,)
_WRITE = (
    *(kernel.CAP_CHOWN, kernel.CAP_DAC_OVERRIDE, kernel.CAP_FOWNER, kernel.CAP_FSETID),
    *(kernel.CAP_MKNOD, kernel.CAP_SETFCAP),
)


class Grant(NamedTuple):
    """What a tool may do besides running the node's binaries. The default is nothing."""

    reads_volume: bool = False
    """Whether it may read every file below its working directory."""
    writes_volume: bool = False
    """Whether it may also create any kind of file there, with any owner and capabilities."""
    privileged_xattrs: bool = False
    """Whether it may read `trusted.*` attributes or, as a writer, set those and `security.*`."""
    network: bool = False
    """Whether it may make outgoing TCP and UDP connections."""
    source: str = ""
    """A directory that it may read at SOURCE. This requires root."""
    scratch: str = ""
    """The absolute path of a directory that it takes over, for regular files and directories."""
    readable: tuple[str, ...] = ()
    """The absolute paths of further files or directories that it may read, if they exist."""
    files: tuple[int, ...] = ()
    """Inherited descriptors of files in memory, which it may read below FILES."""
    parent_pid: int = 0
    """If set, the process that starts the tool. The tool is killed when that process exits."""

    @property
    def has_volume(self) -> bool:
        """Whether the tool's working directory is a volume."""
        return self.reads_volume or self.writes_volume

    @property
    def capabilities(self) -> tuple[int, ...]:
        """The tool's capabilities, if root starts it."""
        if not self.has_volume:
            return ()
        extra = (kernel.CAP_SYS_ADMIN,) if self.privileged_xattrs else ()
        return (*(_WRITE if self.writes_volume else _READ), *extra)


def confine(grant: Grant, *command: str) -> tuple[str, ...]:
    """Return a command line that runs `command` with only `grant`, and with PATH as its path.

    It exits with EXIT_UNSUPPORTED or EXIT_NOT_CONFINED, and prints the reason, if that is not
    possible. Signals that are sent to it reach the command only if the grant has `network`, but
    SIGKILL always does.
    """
    settings = json.dumps((os.environ.get(OPT_OUT) == "1", *grant))
    return (sys.executable, "-P", "-m", f"{__package__}.enter", settings, *command)


def locate_volume(directory: str) -> str:
    """Return the path at which a tool sees the volume in `directory`."""
    return DATA if os.geteuid() == 0 else os.path.realpath(directory)
