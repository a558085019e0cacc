"""Detects option values that could harm a node or other tasks.

Each function returns a description of an unsafe value, or "" for a safe one. Only admins may use
unsafe values. Some expose the node's files, processes and keys, and thereby its identity. Others
take memory, CPU or connections from other tasks. With safe values, tasks are confined like default
Docker containers. Options that deployers may not use at all are declared without `allow_deployers`
in `skep.domain.options`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable

from skep.domain.base import SECOND_NS, Pairs
from skep.domain.spec.container import BlockLimit, ContainerSpec, Ulimit
from skep.domain.spec.service import PROCESS, RunSpec, TaskSpec
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.errors import Rejected
from skep.patterns import Pattern

# Docker's default capabilities, plus IPC_LOCK, which affects only the calling process.
_DEFAULT_CAPABILITIES = """
AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE NET_RAW SETFCAP SETGID
SETPCAP SETUID SYS_CHROOT IPC_LOCK
"""
_SAFE_CAPABILITIES = frozenset(_DEFAULT_CAPABILITIES.split())
_SAFE_SECURITY_OPTIONS = frozenset({"no-new-privileges", "no-new-privileges:true"})
# Other drivers open files or connections on the node, or write to its journal.
_SAFE_LOG_DRIVERS = frozenset({"json-file", "local", "none"})
_SAFE_LOG_OPTIONS = frozenset(
    (
        "max-size",
        "max-file",
        "compress",
        "mode",
        "tag",
        "labels",
        "labels-regex",
        "env",
        "env-regex",
    )
)
# These limits let a process gain real-time priority without any capability.
_PRIORITY_LIMITS = frozenset({"nice", "rtprio"})
# Docker's default weights, which every other container has.
_CPU_SHARES, _BLOCK_WEIGHT = 1024, 500
_STOP_NS = 24 * 3600 * SECOND_NS
# Traefik labels that only configure routing to the service itself. Other labels can read files on
# the node, or make the router connect to any server, including on the node's loopback address.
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
# Each increment of the bcrypt cost doubles the time. A cost of 12 takes 200 ms.
_BCRYPT, _PASSWORD_COST = re.compile(r"\$2[a-z]?\$([0-9]+)\$"), 12
_SCHEMES = frozenset({"http", "https", "h2c"})
# A task without a container sees the node's files, so its user must not own any of them.
COMMON_USERS = frozenset({"nobody", "65534"})
# Safe mount targets for process tasks. Some setup commands still run as root after the volumes are
# mounted, but they never read from these directories.
_PROCESS_TARGETS = ("/srv/", "/mnt/", "/data/")

_HOST_BACKED_VOLUME = "a volume backed by a host directory or disk"

_COMMON = """
defaults ro rw exec noexec nosuid nodev sync async dirsync atime noatime diratime nodiratime
relatime norelatime strictatime nostrictatime
"""
_NFS = """
ac acdirmax acdirmin acl acregmax acregmin actimeo addr bg clientaddr cto fg hard intr local_lock
lock lookupcache minorversion mountaddr mountport mountproto mountvers namlen nconnect nfsvers noac
noacl nocto nointr nolock nordirplus noresvport nosharecache port proto rdirplus resvport retrans
retry rsize sec sharecache soft softerr softreval tcp timeo udp vers wsize
"""
_CIFS = """
acdirmax acregmax actimeo addr cache cifsacl closetimeo dir_mode dom domain echo_interval file_mode
forcegid forceuid gid guest hard iocharset ip mapchars mapposix mfsymlinks nobrl nocase nodfs
noforcegid noforceuid nohandlecache nolease noperm noserverino nosharesock nostrictsync nounix
nouser_xattr pass password perm persistenthandles port resilienthandles rsize rwpidforward seal sec
serverino sign soft uid user username vers workgroup wsize
"""
_TMPFS = "gid mode nr_blocks nr_inodes size uid"
# Other file system types could expose a disk or directory of the node.
_OPTIONS_BY_TYPE = {
    kind: frozenset(f"{_COMMON} {names}".split())
    for kind, names in {
        "nfs": _NFS,
        "nfs4": _NFS,
        "cifs": _CIFS,
        "smb3": _CIFS,
        "tmpfs": _TMPFS,
    }.items()
}
_WELL_KNOWN = frozenset({"bind", "rbind", "dev", "suid", "credentials"}).union(
    *_OPTIONS_BY_TYPE.values()
)
_CREDENTIALS = frozenset({"pass", "password", "user", "username"})
_CREDENTIAL = Pattern(r"""[^\x00-\x1f\x7f"\\]*""")
_VALUE = Pattern(r"[A-Za-z0-9_.:%@\[\]-]*")
_DEVICE = Pattern(r"(?!-)[\w .:/@%+$~\[\]-]*")
_TEMPLATE = Pattern(r"\{\{[^{}]*\}\}")
_TMPFS_MOUNT_VALUES = {"exec": "", "noexec": "", "uid": "[0-9]{1,10}", "gid": "[0-9]{1,10}"}


def find_unsafe_process_user(task: TaskSpec) -> str:
    """Return a description if a process task would run as a privileged host user, or ""."""
    if task.engine == PROCESS and task.run.user not in COMMON_USERS:
        return "a process without a container as a user other than 'nobody'"
    return ""


def find_unsafe_process_target(target: str) -> str:
    """Return a description if a process task's mount could shadow files that root reads.

    Return "" if the target is in a directory that the system does not use.
    """
    if f"{posixpath.normpath(target)}/".startswith(_PROCESS_TARGETS):
        return ""
    return f"a process volume outside /srv, /mnt and /data (at {target[:80]!r})"


def find_unsafe_mount(mount: Mount, *, is_expanded: bool = False) -> str:
    """Return a description of the host access that a mount grants, or "" if it is safe.

    If `is_expanded` is set, templates have already been expanded and braces are ordinary
    characters.
    """
    if mount.kind is MountKind.BIND:
        return f"the host path {mount.source}"
    if mount.kind is MountKind.TMPFS:
        return _find_unsafe_tmpfs_options(mount.driver_options)
    if mount.kind is MountKind.IMAGE:
        return ""
    if mount.driver not in ("", LOCAL, SHARED):
        return f"the volume driver {mount.driver!r}"
    return _find_unsafe_volume_options(mount.driver_options, is_expanded=is_expanded)


def check_expanded_run(declared: RunSpec, expanded: RunSpec) -> None:
    """Raise Rejected if template expansion produced an unsafe value.

    That is an admin-only mount, a mount over the root directory, or text that would inject lines
    into /etc/hosts.
    """
    check_expanded_mounts(declared.mounts, expanded.mounts)
    for mount in expanded.mounts:
        if "\0" in mount.target or not posixpath.normpath(mount.target).strip("/"):
            field = "spec.task.run.mounts"
            raise Rejected(f"{field}: invalid mount target {mount.target[:80]!r}", field=field)
    container = expanded.container
    for name, lines in (
        ("hostname", (container.hostname,)),
        ("extra_hosts", container.extra_hosts),
    ):
        if not all(line.isprintable() for line in lines):
            field = f"spec.task.run.container.{name}"
            raise Rejected(f"{field}: templates expand to control characters", field=field)


def check_expanded_mounts(declared: Iterable[Mount], expanded: Iterable[Mount]) -> None:
    """Raise Rejected if template expansion turned a safe mount into an admin-only one."""
    for before, after in zip(declared, expanded, strict=True):
        if not find_unsafe_mount(before) and (
            description := find_unsafe_mount(after, is_expanded=True)
        ):
            raise Rejected(
                f"the templates of the mount at {after.target[:80]} expand to {description}, "
                "which only admins may use",
                field="spec.task.run.mounts",
            )


def find_host_namespace(mode: str) -> str:
    """Return a description if the mode shares a host namespace, or ""."""
    return "a host namespace" if mode == "host" else ""


def find_unsafe_network_mode(mode: str) -> str:
    """Return a description if the mode shares a network that Skep cannot guard, or ""."""
    return "the engine's default bridge" if mode == "bridge" else find_host_namespace(mode)


def find_unsafe_capability(name: str) -> str:
    """Return a description if the capability is not granted by default in Docker, or ""."""
    is_safe = name.upper().removeprefix("CAP_") in _SAFE_CAPABILITIES
    return "" if is_safe else f"the capability {name}"


def is_network_admin(container: ContainerSpec) -> bool:
    """Return whether a container can configure its own network, which only admins can allow."""
    added = {name.upper().removeprefix("CAP_") for name in container.cap_add}
    return container.is_privileged or not added.isdisjoint(("NET_ADMIN", "ALL"))


def find_unsafe_security_option(option: str) -> str:
    """Return a description if the security option weakens confinement, or ""."""
    is_safe = option.replace("=", ":") in _SAFE_SECURITY_OPTIONS
    return "" if is_safe else f"the security option {option!r}"


def find_unsafe_ulimit(limit: Ulimit) -> str:
    """Return a description if the ulimit allows raising scheduling priority, or ""."""
    return f"the ulimit {limit.name!r}" if limit.name in _PRIORITY_LIMITS else ""


def find_unsafe_oom_score(score: int) -> str:
    """Return a description if the OOM score would get other tasks killed first, or ""."""
    return "a negative OOM score adjustment" if score < 0 else ""


def find_unsafe_cpu_shares(shares: int) -> str:
    """Return a description if the CPU shares exceed the default, or ""."""
    return f"more than {_CPU_SHARES} CPU shares" if shares > _CPU_SHARES else ""


def find_unsafe_stop_timeout(time_ns: int) -> str:
    """Return a description if the stop timeout could block a node drain for too long, or ""."""
    return "a stop timeout of more than a day" if time_ns > _STOP_NS else ""


def find_unsafe_block_weight(weight: int) -> str:
    """Return a description if the block I/O weight exceeds the default, or ""."""
    return f"a block I/O weight above {_BLOCK_WEIGHT}" if weight > _BLOCK_WEIGHT else ""


def find_unsafe_block_limit(limit: BlockLimit) -> str:
    """Return a description if the per-device block I/O weight exceeds the default, or ""."""
    return find_unsafe_block_weight(limit.rate) if limit.kind == "weight_device" else ""


def find_unsafe_log_driver(name: str) -> str:
    """Return a description if the log driver opens files or connections as root, or ""."""
    return "" if name in _SAFE_LOG_DRIVERS else f"the log driver {name!r}"


def find_unsafe_log_option(option: tuple[str, str]) -> str:
    """Return a description if the log option sets a path or address or uses engine memory, or
    "".
    """
    return "" if option[0] in _SAFE_LOG_OPTIONS else f"the log option {option[0]!r}"


def find_unsafe_router_label(label: tuple[str, str]) -> str:
    """Return a description if the Traefik label affects more than the service's routing, or ""."""
    name, value = label
    root, *path = name.lower().split(".")
    allowed = _ROUTER_LABELS.get(path[1]) if path[:1] == ["http"] and len(path) > 3 else None
    if root != "traefik" or allowed is None:
        return ""
    field = ".".join(path[3:])
    is_allowed = any(f"{field}.".startswith(f"{item}.") for item in allowed.split())
    if field.endswith(".scheme") and path[1] == "services":
        is_allowed &= value in _SCHEMES
    if path[-1] in ("service", "middlewares"):
        # Routers to Traefik's internal services are dropped, except for one that does nothing.
        is_internal = path[-1] == "service" and value.endswith("@internal")
        providers = {item.strip().partition("@")[2] for item in value.split(",")}
        is_allowed &= is_internal or providers <= {"", "swarm", "docker"}
    # The router computes the hash for every request that has a password.
    if any(int(cost) > _PASSWORD_COST for cost in _BCRYPT.findall(value)):
        return f"a password hash with an excessive bcrypt cost in the label {name!r}"
    return "" if is_allowed else f"the label {name!r}"


def _find_unsafe_tmpfs_options(options: Pairs) -> str:
    """Describe the admin-only options of a tmpfs mount, or return "" if there are none."""
    unsafe = {
        name
        for name, value in options
        if name not in _TMPFS_MOUNT_VALUES or not re.fullmatch(_TMPFS_MOUNT_VALUES[name], value)
    }
    return f"the mount options {', '.join(sorted(unsafe))}" if unsafe else ""


def _find_unsafe_volume_options(options: Pairs, *, is_expanded: bool) -> str:
    """Describe an admin-only option of the local volume driver, or return "" if there is none.

    Root passes mount options to mount(8) or to a container engine as one comma-separated string, in
    which quotes and commas are significant. Both the option names and the characters in values are
    therefore allowlisted.

    The description never includes an option's value, which may be a password. Unless `is_expanded`
    is set, the device may contain templates and must be checked again after they are expanded.
    """
    if not options:
        return ""
    by_name = dict(options)
    kind, flags, device = (by_name.get(name, "") for name in ("type", "o", "device"))
    if not is_expanded:
        if "{{" in kind or "{{" in flags:
            return "a volume whose options depend on templates"
        device = _TEMPLATE.sub("x", device)
    if by_name.keys() - {"type", "o", "device"} or kind not in _OPTIONS_BY_TYPE:
        return _HOST_BACKED_VOLUME
    for number, word in enumerate(flags.split(","), 1):
        name, _, value = word.partition("=")
        if word and name not in _OPTIONS_BY_TYPE[kind]:
            # The word may be the rest of a password that contains a comma.
            option = repr(name) if name in _WELL_KNOWN else f"number {number} in 'o'"
            return f"the mount option {option} (treated as {_HOST_BACKED_VOLUME})"
        if not (_CREDENTIAL if name in _CREDENTIALS else _VALUE).fullmatch(value):
            return f"special characters in the mount option {name!r}"
    return "" if _DEVICE.fullmatch(device) else "special characters in a volume's device"
