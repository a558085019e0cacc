"""Translates Docker API errors into short messages, and classifies them as temporary or permanent.

The API has few status codes but many messages, which are stable across releases. Unrecognized
messages are passed through.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from skep.domain.rows.problems import ProblemCode
from skep.domain.tasktext import quote
from skep.errors import Rejected, Retryable
from skep.worker.engine.core.causes import Explanation, TaskRejected, build_cause
from skep.worker.engine.docker.core.records import ContainerRecord

# The status that aiodocker uses when the engine is unreachable.
UNREACHABLE = 900
NOT_FOUND = 404
CONFLICT = 409
NOT_MODIFIED = 304

# Prefixes that the various releases of dockerd, containerd and runc add to an error.
_WRAPPER_PREFIXES = re.compile(
    r"^(?:(?:failed to create (?:shim task|shim|task for container)|OCI runtime create failed"
    r"|runc create failed|unable to start container process|error during container init"
    r"|\w+_linux\.go:\d+: [a-z ]+ caused): )+"
)


_NAME_TAKEN = re.compile(
    r'container name \S+ is already in use by (?:container )?"?(\w+)', re.IGNORECASE
)


class ApiError(Exception):
    """An error response from the engine."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = extract_message(message)


def extract_message(message: str) -> str:
    """Return the error message in a response body, which may be JSON."""
    try:
        body = json.loads(message)
        if isinstance(body, dict):
            message = str(body.get("message", message))
    except ValueError:
        pass
    return " ".join(message.split())


# Temporary errors: each pattern is mapped to a user-facing message.
_TEMPORARY = {
    "no space left on device|database or disk is full": (
        "the node's disk is full: no space left on device"
    ),
    "container with (?:given ID already exists|id exists)": (
        "an earlier start of the container was interrupted and has not been cleaned up yet"
    ),
    "(?:port is already allocated|address already in use)": (
        "a published port is already in use on this node"
    ),
}
# Permanent errors, in the same format or with a cause. The first match wins.
_PERMANENT: dict[str, str | tuple[str, ProblemCode]] = {
    r"No such image: (\S+)": r"No such image: \1",
    "No command specified": (
        "the image has no default command, and the service does not specify one: set `command`",
        ProblemCode.NO_IMAGE_EXECUTABLE,
    ),
    # Must come first: runc reports a missing executable in the image with a similar message.
    'exec: "docker-init": executable file not found|to rootfs at "/sbin/docker-init"': (
        "`init: true` requires docker-init, which was not found: install tini on this node, or "
        "remove `init`"
    ),
    r'exec: "([^"]*)": (?:stat \S+: no such file|executable file not found)': (
        r'executable "\1" not found in the image (exit code 127)',
        ProblemCode.NO_IMAGE_EXECUTABLE,
    ),
    'exec: "([^"]*)": permission denied': (
        r'"\1" in the image is not executable (exit code 126)',
        ProblemCode.NO_IMAGE_EXECUTABLE,
    ),
    'exec: "([^"]*)": is a directory': (
        r'"\1" in the image is a directory (exit code 126)',
        ProblemCode.NO_IMAGE_EXECUTABLE,
    ),
    "exec format error": (
        "the image is built for another architecture: exec format error",
        ProblemCode.WRONG_PLATFORM,
    ),
    r"namespace path: lstat \S+: no such file|network namespace path: faccessat": (
        "the container's network namespace no longer exists"
    ),
    "did not receive systemd slice as cgroup parent": (
        "Podman uses the systemd cgroup manager, which requires `cgroup_parent` to be a slice: "
        "run `skep node setup --engine podman` on this node"
    ),
    "unable to find user ([^:]+): ": r"user \1 not found in the image",
    "unable to find group ([^:]+): ": r"group \1 not found in the image",
    "Unknown runtime specified skep|unknown or invalid runtime name: skep": (
        "Skep's runtime is not registered with dockerd: run `skep node setup` on this node"
    ),
    "cgroup-parent for systemd cgroup": (
        "dockerd uses the systemd cgroup driver, so `cgroup_parent` must be a slice, such as "
        "NAME.slice"
    ),
    r"(?:Unknown runtime specified|unknown or invalid runtime name:) (\S+)": (
        r"runtime \1 is not registered with dockerd"
    ),
    # A user namespace has no privileges in a network namespace that was created outside it.
    'mounting "sysfs" to rootfs at "/sys": .*operation not permitted'
    "|when user namespaces are enabled|incompatible with user namespaces": (
        "dockerd has userns-remap enabled, which is incompatible with Skep networks, host "
        "networking and privileged mode: set `userns_mode: host` on the service, or remove "
        "userns-remap from the node's daemon.json"
    ),
    'mounting "([^"]*)" to rootfs at "([^"]*)": .*: not a directory': (
        r"cannot mount \1 at \2: one is a directory and the other is a file"
    ),
    r"mount (/[^:]*):\S*?/merged(/\S*), flags: \S+: not a directory": (
        r"cannot mount \1 at \2: one is a directory and the other is a file"
    ),
    r"bind source path does not exist: (\S+)": r"bind source \1 does not exist on this node",
    "(?:error looking up|uses) volume plugin ([^: ]+)": (
        r"volume driver \1 not found on this node"
    ),
    "invalid log driver": (
        "this node uses Podman, which does not support the service's log driver"
    ),
    "error looking up logging plugin ([^:]+): ": r"log driver \1 not found on this node",
    'could not select device driver "cdi"': (
        "this node's Docker engine does not support CDI devices: Docker 25 or later is required"
    ),
    r'could not select device driver "(?:nvidia)?" with capabilities: \[\[[^]]*\bgpu\b': (
        "this node's Docker engine does not support GPUs: install nvidia-container-toolkit"
    ),
    r'could not select device driver "([^"]*)" with capabilities: (\S+)': (
        r'this node has no device driver "\1" with capabilities \2'
    ),
    "unresolvable CDI devices (.+)": r"CDI device \1 not found on this node",
    "container create: stat (/dev/[^:]+): no such file": r"device \1 not found on this node",
    '(?:gathering device information|error gathering device).*"([^"]+)"': (
        r"device \1 not found on this node"
    ),
    r"^stat (/dev/\S+): no such file": r"device \1 not found on this node",
    r"proc/(?:\./)?sys/(\S+): no such file": r"sysctl \1 is not supported by this node's kernel",
    r"error setting rlimit": "`ulimits` exceed the limits allowed on this node",
    "container-init binary not found": (
        "`init: true` requires catatonit, which Podman could not find"
    ),
    r"network (\S+) not found": r"Docker network \1 not found on this node",
    "(?:unauthorized|authentication required|denied: requested access|no basic auth)": (
        "the registry requires authentication or rejected the credentials"
    ),
}


def unreachable(url: str, reason: str) -> Retryable:
    """Return the error for an unreachable engine."""
    return Retryable(f"cannot connect to the Docker engine at {url}: {reason}")


def find_conflicting_container(error: ApiError) -> str | None:
    """Return the ID of the conflicting container if the error is a name conflict, or None.

    Docker reports the conflict with status 409, and Podman with 500.
    """
    match = _NAME_TAKEN.search(error.message)
    return match[1] if match is not None else None


def translate_error(error: ApiError, context: str) -> Rejected | Retryable:
    """Convert an API error to Rejected or Retryable. `context` prefixes unrecognized errors."""
    for pattern, text in _TEMPORARY.items():
        if match := re.search(pattern, error.message, re.IGNORECASE):
            return Retryable(match.expand(text))
    for pattern, entry in _PERMANENT.items():
        if match := re.search(pattern, error.message, re.IGNORECASE):
            if isinstance(entry, str):
                return Rejected(match.expand(entry))
            return TaskRejected(match.expand(entry[0]), build_cause(entry[1]))
    text = f"{context}: {_WRAPPER_PREFIXES.sub('', error.message).removesuffix(': unknown')}"
    # Client errors are permanent. Server errors are temporary, unless the OCI runtime failed to set
    # up the container.
    if error.status in (400, 403, NOT_FOUND, CONFLICT) or "OCI runtime" in error.message:
        return Rejected(text)
    return Retryable(text)


# Explains a container's failure using its last log lines.
#
# The engine reports only an exit code. A process that hits a node or task limit usually says so at
# the end of its output, but does not say what to change.

# A runtime that fails to start a process writes about a dozen lines.
OUTPUT_LINES = 20
_LIMIT = 200
DISK_FULL = "the node's disk is full, so the last log lines may be missing"

_NOT_EXECUTABLE = re.compile(r"exec format error", re.IGNORECASE)
_NO_SPACE = re.compile(r"no space left on device", re.IGNORECASE)
_NO_PROCESS = re.compile(
    r"\bfork\b|\b(?:can't|cannot|can not|unable to|failed to) (?:start|create|spawn) .*thread"
    r"|resource temporarily unavailable",
    re.IGNORECASE,
)


def explain_output(lines: Sequence[str], record: ContainerRecord) -> Explanation | None:
    """Return the last log line that matches a known failure, with an explanation."""
    for line in reversed(lines):
        if explanation := _explain_line(line, record):
            output = quote(" ".join(line.split())[:_LIMIT])
            return Explanation(output + " (" + explanation.text + ")", explanation.cause)
    return None


def _explain_line(line: str, record: ContainerRecord) -> Explanation | None:
    if _NOT_EXECUTABLE.search(line):
        return Explanation(
            "the executable is built for another architecture, or is a script without a "
            "shebang line such as #!/bin/sh",
            build_cause(ProblemCode.WRONG_PLATFORM),
        )
    if _NO_SPACE.search(line):
        return Explanation("the node's disk or a volume is full")
    if record.pids is not None and _NO_PROCESS.search(line):
        cause = build_cause(ProblemCode.OUT_OF_PROCESSES, limit=record.pids)
        return Explanation(f"its limit is {record.pids} processes", cause)
    return None
