"""Values of a service's options that harm its node or others, each as a description; "" for the
others.

Only admins may use them: some give a task its node's files, processes and keys, and with them the
node's identity; others take memory, processors or connections that aren't the task's. With all
other values, tasks are confined as Docker's containers are by default. The options that no deployer
may use at all are those without `for_all` in `skep.domain.options`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable

from skep.domain.base import SECOND_NS
from skep.domain.options import mountoptions
from skep.domain.spec.container import BlockLimit, DeviceRequest, Ulimit
from skep.domain.spec.service import PROCESS, RunSpec, TaskSpec
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.errors import Rejected

# Docker's default capabilities, and one that affects only the process itself.
_DEFAULT_CAPABILITIES = """
AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE NET_RAW SETFCAP SETGID
SETPCAP SETUID SYS_CHROOT IPC_LOCK
"""
_HARMLESS_CAPABILITIES = frozenset(_DEFAULT_CAPABILITIES.split())
_HARMLESS_SECURITY = frozenset({"no-new-privileges", "no-new-privileges:true"})
# Others open files or connections of the node, or write to its journal.
_HARMLESS_LOG_DRIVERS = frozenset({"json-file", "local", "none"})
_HARMLESS_LOG_OPTIONS = frozenset(
    ["max-size", "max-file", "compress", "mode", "tag", "labels", "env"]
)
_GPU_DRIVERS = frozenset({"", "nvidia"})
# By these, a process without a capability gets a realtime priority.
_PRIORITY_LIMITS = frozenset({"nice", "rtprio"})
# Docker's defaults, of which the other containers have one each.
_CPU_SHARES, _BLOCK_WEIGHT = 1024, 500
_STOP_NS = 24 * 3600 * SECOND_NS
# Of Traefik's labels, those by which a service says only how it is reached itself. Others read
# files of the node, or have the router connect to any server, also at the node's loopback address.
_ROUTER_LABELS = {
    "routers": "rule entrypoints middlewares service priority rulesyntax tls",
    "services": """
    loadbalancer.server.port loadbalancer.server.scheme loadbalancer.sticky loadbalancer.swarm
    loadbalancer.passhostheader loadbalancer.responseforwarding loadbalancer.healthcheck
    loadbalancer.passivehealthcheck
    """,
    "middlewares": """
    addprefix basicauth.headerfield basicauth.realm basicauth.removeheader basicauth.users chain
    circuitbreaker compress contenttype digestauth.headerfield digestauth.realm
    digestauth.removeheader digestauth.users grpcweb headers inflightreq ipallowlist ipwhitelist
    passtlsclientcert ratelimit.average ratelimit.burst ratelimit.period ratelimit.sourcecriterion
    redirectregex redirectscheme replacepath replacepathregex stripprefix stripprefixregex
    """,
}
# Twice the time for each one more: 12 takes a fifth of a second.
_BCRYPT, _PASSWORD_COST = re.compile(r"\$2[a-z]?\$([0-9]+)\$"), 12
_SCHEMES = frozenset({"http", "https", "h2c"})
# Without a container, a task sees the node's files, so its user must own none of them.
COMMON_USERS = frozenset({"nobody", "65534"})
# Root runs programs after it has mounted a process's volumes, and they read nothing in these.
_PROCESS_TARGETS = ("/srv/", "/mnt/", "/data/")


def run_by_node(task: TaskSpec) -> str:
    """The user of the node that a process without a container would be; "" if that is harmless."""
    if task.engine == PROCESS and task.run.user not in COMMON_USERS:
        return "a process without a container as any user but 'nobody'"
    return ""


def find_unsafe_process_target(target: str) -> str:
    """Describe a target of a process's volume that may hide files that root reads; "" if it is in
    a directory that the system does not use."""
    if f"{posixpath.normpath(target)}/".startswith(_PROCESS_TARGETS):
        return ""
    return f"a process's volume outside /srv, /mnt and /data (at {target[:80]!r})"


def mounted_of_node(mount: Mount, *, is_expanded: bool = False) -> str:
    """The part of its node to which a mount gives access; "" if none. With `is_expanded`, its
    templates have been replaced, so braces are ordinary characters."""
    if mount.kind is MountKind.BIND:
        return f"the node's {mount.source}"
    if mount.kind is MountKind.TMPFS:
        return mountoptions.find_unsafe_tmpfs_options(mount.driver_options)
    if mount.kind is MountKind.IMAGE:
        return ""
    if mount.driver not in ("", LOCAL, SHARED):
        return f"the volume driver {mount.driver!r}"
    return mountoptions.find_unsafe_volume_options(mount.driver_options, is_expanded=is_expanded)


def check_expanded_run(declared: RunSpec, expanded: RunSpec) -> None:
    """Raise Rejected if templates result in a mount that is for admins, a mount over the root
    directory, or text that would add lines to /etc/hosts."""
    check_expanded_mounts(declared.mounts, expanded.mounts)
    for mount in expanded.mounts:
        if "\0" in mount.target or not posixpath.normpath(mount.target).strip("/"):
            field = "spec.task.run.mounts"
            raise Rejected(f"{field}: nothing can be mounted at {mount.target[:80]!r}", field=field)
    container = expanded.container
    for name, lines in (
        ("hostname", (container.hostname,)),
        ("extra_hosts", container.extra_hosts),
    ):
        if not all(line.isprintable() for line in lines):
            field = f"spec.task.run.container.{name}"
            raise Rejected(f"{field}: its templates result in control characters", field=field)


def check_expanded_mounts(declared: Iterable[Mount], expanded: Iterable[Mount]) -> None:
    """Raise Rejected if templates have turned a harmless mount into one that is for admins."""
    for before, after in zip(declared, expanded, strict=True):
        if not mounted_of_node(before) and (what := mounted_of_node(after, is_expanded=True)):
            raise Rejected(
                f"the templates of the mount at {after.target[:80]} result in {what}, which only "
                "admins may use",
                field="spec.task.run.mounts",
            )


def host_namespace(mode: str) -> str:
    """The node's namespace that a mode stands for."""
    return "a namespace of the node" if mode == "host" else ""


def added_capability(name: str) -> str:
    """A capability by which a container may do more than Docker's may."""
    is_harmless = name.upper().removeprefix("CAP_") in _HARMLESS_CAPABILITIES
    return "" if is_harmless else f"the capability {name}"


def security_option(option: str) -> str:
    """An option that confines a container less."""
    is_harmless = option.replace("=", ":") in _HARMLESS_SECURITY
    return "" if is_harmless else f"the security option {option!r}"


def raised_priority(limit: Ulimit) -> str:
    """A limit that lets processes pass all others by."""
    return f"the limit {limit.name!r}" if limit.name in _PRIORITY_LIMITS else ""


def requested_device(request: DeviceRequest) -> str:
    """Graphics processors are shared by all tasks that ask for them. Other devices, and all that
    are asked for by their name in CDI, may be anything."""
    is_named = any("=" in each for each in request.device_ids)
    return "devices of the node" if request.driver not in _GPU_DRIVERS or is_named else ""


def spared_memory(score: int) -> str:
    """A score by which other tasks are killed first if memory runs out."""
    return "memory at others' expense" if score < 0 else ""


def more_cpu(shares: int) -> str:
    """A larger share of processors than the other tasks'."""
    return f"more than {_CPU_SHARES} shares of processors" if shares > _CPU_SHARES else ""


def slow_to_stop(time_ns: int) -> str:
    """A time for which a drained node may have to wait for a task that doesn't want to stop."""
    return "more than a day to stop" if time_ns > _STOP_NS else ""


def more_disk(weight: int) -> str:
    """A larger share of disks than the other tasks'."""
    return f"a weight of more than {_BLOCK_WEIGHT} at disks" if weight > _BLOCK_WEIGHT else ""


def more_of_disk(limit: BlockLimit) -> str:
    """A larger share of one disk than the other tasks'."""
    return more_disk(limit.rate) if limit.kind == "weight_device" else ""


def log_driver(name: str) -> str:
    """A driver that the engine would run as the node's root, with a connection or a file."""
    return "" if name in _HARMLESS_LOG_DRIVERS else f"the log driver {name!r}"


def log_option(option: tuple[str, str]) -> str:
    """An option with a path or an address, or one that takes the engine's memory."""
    return "" if option[0] in _HARMLESS_LOG_OPTIONS else f"the log option {option[0]!r}"


def router_label(label: tuple[str, str]) -> str:
    """A label for Traefik by which the ingress router does more than to forward requests to the
    service's own tasks."""
    name, value = label
    root, *path = name.lower().split(".")
    known = _ROUTER_LABELS.get(path[1]) if path[:1] == ["http"] and len(path) > 3 else None
    if root != "traefik" or known is None:
        return ""
    field = ".".join(path[3:])
    is_known = any(f"{field}.".startswith(f"{each}.") for each in known.split())
    if field.endswith(".scheme") and path[1] == "services":
        is_known &= value in _SCHEMES
    if path[-1] in ("service", "middlewares"):
        # Routers of what is inside Traefik are left out anyway.
        is_inside = path[-1] == "service" and value.endswith("@internal")
        others = {each.strip().partition("@")[2] for each in value.split(",")}
        is_known &= is_inside or others <= {"", "swarm", "docker"}
    # The router computes one for each request with a password.
    if any(int(cost) > _PASSWORD_COST for cost in _BCRYPT.findall(value)):
        return f"a password that takes long to check, in the label {name!r}"
    return "" if is_known else f"the label {name!r}"
