"""The host paths and devices that a service needs, and which of them Skep may create."""

from __future__ import annotations

import posixpath
import re

from skep.domain.base import Struct, lookup
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import DOCKER, ServiceSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import is_system_path, normalize_path
from skep.domain.volumes import is_node_local

PATH_ADVICE = (
    "mount or restore it, and its tasks start automatically, or deploy with --accept-new-storage "
    "to use the path as it is"
)
"""How to continue if a used path is missing, or has lost a mount point."""

# Compose creates a directory for any missing source, which breaks an application that expects a
# file, and the host itself in the case of /etc/localtime.
_FILE = re.compile(
    r"\.(ya?ml|json|toml|ini|conf|cfg|cnf|env|xml|properties|txt|log|sh|py|php|js|sql|db|sqlite3?"
    r"|pem|crt|key|sock|socket)$|/Caddyfile$"
    r"|^/etc/(localtime|timezone|hostname|hosts|machine-id|passwd|group|os-release)$"
)
_KERNEL = re.compile(r"/(dev|proc|sys)(/|$)")
# The kernel creates these directories only if there is such hardware.
_OPTIONAL_HARDWARE = re.compile(r"/dev/(bus|bus/usb|disk|dri|dvb|input|serial|snd)$|/dev/shm/")


class PathUse(Struct, frozen=True):
    """A path that must exist on a node before a task can start there."""

    path: str
    """A normalized absolute path, which may contain templates."""
    mount: Mount | None = None
    """The bind mount, or the volume that the path backs. None for a device."""

    @property
    def is_bind(self) -> bool:
        """Whether the path is the source of a bind mount."""
        return self.mount is not None and self.mount.kind is MountKind.BIND

    @property
    def is_data(self) -> bool:
        """Whether the path holds files that differ between nodes."""
        return self.mount is not None and not is_system_path(self.path)

    @property
    def is_writable(self) -> bool:
        """Whether tasks store data at the path."""
        return self.is_data and self.mount is not None and not self.mount.is_read_only

    @property
    def is_awaited(self) -> bool:
        """Whether tasks wait if the path disappears, or loses a mount point, after its use."""
        is_movable = self.mount is not None and self.mount.is_movable
        return self.is_data and not is_movable and self.path != "/"

    @property
    def is_template(self) -> bool:
        """Whether the path is known only on the node."""
        return "{{" in self.path


def find_path_uses(spec: ServiceSpec) -> list[PathUse]:
    """Return the host paths of a service's containers, each once. A writable use has priority."""
    if spec.task.engine != DOCKER:
        return []
    run = spec.task.run
    sources = [(_source_of(mount), mount) for mount in run.mounts]
    uses = [
        PathUse(normalize_path(source), mount)
        for source, mount in (
            *sources,
            *((device.source, None) for device in run.container.devices),
        )
        if source.startswith("/")
    ]
    by_path: dict[str, PathUse] = {}
    for use in uses:
        if use.path not in by_path or use.is_writable:
            by_path[use.path] = use
    return list(by_path.values())


def can_be_directory(path: str) -> bool:
    """Return whether an empty directory is a plausible substitute for a missing path."""
    if _KERNEL.match(path) and not _OPTIONAL_HARDWARE.match(path):
        return False
    return _FILE.search(path) is None


def uses_subpath(task: TaskSpec) -> bool:
    """Return whether the engine must mount a subdirectory of a volume for a task."""
    mounts = task.run.mounts
    return task.engine == DOCKER and any(mount.subpath and not mount.project for mount in mounts)


def supports_subpaths(node: Node) -> bool:
    """Return whether a node's engine can mount subpaths. An unknown version is assumed to."""
    release = lookup(node.description.attributes, DOCKER) or ""
    if podman := re.match(r"Podman ([0-9]{1,4})\.", release):
        return int(podman[1]) >= 6
    api = re.search(r", API ([0-9]{1,4})\.([0-9]{1,4})", release)
    return api is None or (int(api[1]), int(api[2])) >= (1, 45)


def _source_of(mount: Mount) -> str:
    if mount.kind is MountKind.BIND:
        return mount.source
    options = {word.strip() for word in (lookup(mount.driver_options, "o") or "").split(",")}
    if mount.kind is MountKind.VOLUME and is_node_local(mount) and options & {"bind", "rbind"}:
        return posixpath.join(lookup(mount.driver_options, "device") or "", mount.subpath)
    return ""
