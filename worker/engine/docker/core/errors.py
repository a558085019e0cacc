"""Translates the API's errors into one sentence, and into whether a retry may help.

The API has few codes and many messages, which stay the same from release to release. Unknown ones
are passed on unchanged.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from skep.errors import Rejected, Retryable
from skep.worker.engine.core import causes
from skep.worker.engine.docker.core.records import ContainerRecord

# The client's status for an engine that it can't reach.
UNREACHABLE = 900
NOT_FOUND = 404
CONFLICT = 409
NOT_MODIFIED = 304

# The prefixes that dockerd, containerd and runc add to an error, in all their releases.
_NOISE = re.compile(
    r"^(?:(?:failed to create (?:shim task|shim|task for container)|OCI runtime create failed"
    r"|runc create failed|unable to start container process|error during container init"
    r"|\w+_linux\.go:\d+: [a-z ]+ caused): )+"
)


_NAME_TAKEN = re.compile(
    r'container name \S+ is already in use by (?:container )?"?(\w+)', re.IGNORECASE
)


class ApiError(Exception):
    """The engine has answered with an error."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = text_of(message)


def text_of(message: str) -> str:
    """The message of an answer, which may be JSON."""
    try:
        found = json.loads(message)
        if isinstance(found, dict):
            message = str(found.get("message", message))
    except ValueError:
        pass
    return " ".join(message.split())


# Errors that may pass: a pattern, and the message for users.
_TEMPORARY = {
    "no space left on device|database or disk is full": (
        "the node's disk is full: no space left on device"
    ),
    "container with (?:given ID already exists|id exists)": (
        "an earlier start of its container was cut off, and is not cleared away yet"
    ),
    "(?:port is already allocated|address already in use)": (
        "a port that it publishes is taken on this node"
    ),
}
# Errors that stay, in the same form. The first match counts.
_PERMANENT = {
    r"No such image: (\S+)": r"No such image: \1",
    "No command specified": (
        f"its image {causes.NO_DEFAULT_COMMAND}, and the service sets none: set `command`"
    ),
    # runc's message for a missing program in the image is similar.
    'exec: "docker-init": executable file not found|to rootfs at "/sbin/docker-init"': (
        "dockerd has no docker-init program, which `init: true` needs: install tini on this node,"
        " or remove `init`"
    ),
    r'exec: "([^"]*)": (?:stat \S+: no such file|executable file not found)': (
        rf'no program "\1" {causes.IN_IMAGE} (exit code 127)'
    ),
    'exec: "([^"]*)": permission denied': (
        rf'"\1" {causes.IN_IMAGE} may not be executed (exit code 126)'
    ),
    'exec: "([^"]*)": is a directory': rf'"\1" {causes.IN_IMAGE} is a folder (exit code 126)',
    "exec format error": (
        f"its image is {causes.OTHER_ARCHITECTURE} than this node's: exec format error"
    ),
    r"namespace path: lstat \S+: no such file|network namespace path: faccessat": (
        "the network of its container is gone"
    ),
    "did not receive systemd slice as cgroup parent": (
        "Podman leaves control groups to systemd, which has no place for this container: run "
        "`skep node setup-podman` on this node; a `cgroup_parent` must be a slice until then"
    ),
    "unable to find user ([^:]+): ": r"there is no user \1 in its image",
    "unable to find group ([^:]+): ": r"there is no group \1 in its image",
    "Unknown runtime specified skep|unknown or invalid runtime name: skep": (
        "dockerd doesn't know Skep's runtime: run `skep node setup-docker` on this node"
    ),
    "cgroup-parent for systemd cgroup": (
        "dockerd leaves control groups to systemd: there `cgroup_parent` must be a slice, as in "
        "NAME.slice"
    ),
    r"(?:Unknown runtime specified|unknown or invalid runtime name:) (\S+)": (
        r"dockerd has no runtime \1"
    ),
    # A user namespace has no rights in a network namespace that was made outside of it.
    'mounting "sysfs" to rootfs at "/sys": .*operation not permitted'
    "|when user namespaces are enabled|incompatible with user namespaces": (
        "dockerd runs containers in user namespaces (userns-remap), where they can't have Skep's "
        "networks, the node's own, or privileges: give the service `userns_mode: host`, or take "
        "userns-remap out of the node's daemon.json"
    ),
    'mounting "([^"]*)" to rootfs at "([^"]*)": .*: not a directory': (
        r"\1 can't be mounted at \2: one is a folder, the other a file"
    ),
    r"mount (/[^:]*):\S*?/merged(/\S*), flags: \S+: not a directory": (
        r"\1 can't be mounted at \2: one is a folder, the other a file"
    ),
    r"bind source path does not exist: (\S+)": r"there is no \1 on this node to mount",
    "(?:error looking up|uses) volume plugin ([^: ]+)": (
        r"there is no volume driver \1 on this node"
    ),
    "invalid log driver": (
        "this node's engine is Podman, which doesn't have the service's log driver"
    ),
    "error looking up logging plugin ([^:]+): ": r"there is no log driver \1 on this node",
    'could not select device driver "cdi"': (
        "this node's Docker engine can't give containers devices by name (CDI): it needs Docker 25 "
        "or newer"
    ),
    r'could not select device driver "(?:nvidia)?" with capabilities: \[\[[^]]*\bgpu\b': (
        "this node's Docker engine can't give containers GPUs: that needs nvidia-container-toolkit"
    ),
    r'could not select device driver "([^"]*)" with capabilities: (\S+)': (
        r'this node has no device driver "\1" with capabilities \2'
    ),
    "unresolvable CDI devices (.+)": r"this node has no CDI device \1",
    "container create: stat (/dev/[^:]+): no such file": r"there is no device \1 on this node",
    '(?:gathering device information|error gathering device).*"([^"]+)"': (
        r"there is no device \1 on this node"
    ),
    r"^stat (/dev/\S+): no such file": r"there is no device \1 on this node",
    r"proc/(?:\./)?sys/(\S+): no such file": r"this node's kernel has no sysctl \1",
    r"error setting rlimit": "its `ulimits` are above what this node allows",
    "container-init binary not found": "Podman has no catatonit program, which `init: true` needs",
    r"network (\S+) not found": r"Docker has no network \1 on this node",
    "(?:unauthorized|authentication required|denied: requested access|no basic auth)": (
        "the registry asks for a login, or refuses the one it was given"
    ),
}


def unreachable(url: str, why: str) -> Retryable:
    """The error of an engine that doesn't answer."""
    return Retryable(f"the Docker engine does not answer at {url}: {why}")


def holder_of_name(error: ApiError) -> str | None:
    """The id of the container that already has the name of one to be created, if that is the error:
    409 by Docker, 500 by Podman."""
    found = _NAME_TAKEN.search(error.message)
    return found[1] if found is not None else None


def refusal(error: ApiError, doing: str) -> Rejected | Retryable:
    """The error for the agent. `doing` begins the message of an unknown error."""
    for kind, known in ((Retryable, _TEMPORARY), (Rejected, _PERMANENT)):
        for pattern, text in known.items():
            if found := re.search(pattern, error.message, re.IGNORECASE):
                return kind(found.expand(text))
    text = f"{doing}: {_NOISE.sub('', error.message).removesuffix(': unknown')}"
    # Errors of the client are permanent. Those of the server may pass, but include containers that
    # can't be set up.
    if error.status in (400, 403, NOT_FOUND, CONFLICT) or "OCI runtime" in error.message:
        return Rejected(text)
    return Retryable(text)


# Explains a container's failure by its last output.
#
# The engine reports only an exit code. A program that met a limit of its node or its task mostly
# says so at the end of its output, but not what to change.

# Runtimes that fail to start a program write a dozen lines about it.
OUTPUT_LINES = 20
_LIMIT = 200
DISK_FULL = "its node's disk is full, so what it wrote last may be missing"

_NOT_EXECUTABLE = re.compile(r"exec format error", re.IGNORECASE)
_NO_SPACE = re.compile(r"no space left on device", re.IGNORECASE)
_NO_PROCESS = re.compile(
    r"\bfork\b|\b(?:can't|cannot|can not|unable to|failed to) (?:start|create|spawn) .*thread"
    r"|resource temporarily unavailable",
    re.IGNORECASE,
)


def explain_output(lines: Sequence[str], record: ContainerRecord) -> str:
    """The newest line with a known cause, and its meaning; "" if there is none."""
    for line in reversed(lines):
        if meaning := _meaning(line, record):
            return f"{' '.join(line.split())[:_LIMIT]} ({meaning})"
    return ""


def _meaning(line: str, record: ContainerRecord) -> str:
    if _NOT_EXECUTABLE.search(line):
        return (
            f"it is {causes.OTHER_ARCHITECTURE} than this node's, or a script without a first line "
            "such as #!/bin/sh"
        )
    if _NO_SPACE.search(line):
        return "the node's disk, or a volume, is full"
    if record.pids is not None and _NO_PROCESS.search(line):
        return f"{causes.PROCESS_LIMIT} {record.pids} processes"
    return ""
