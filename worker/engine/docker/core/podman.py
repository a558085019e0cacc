"""Translates requests for Podman, where it differs from Docker's API. Tested with Podman 5.8.6.

Podman can put a container into a network namespace and control groups by their paths, so it doesn't
need Skep's runtime. It silently ignores many other settings, or interprets them differently.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.errors import Rejected
from skep.worker.engine.docker.core import unsupported
from skep.worker.engine.docker.core.daemonfile import RUNTIME
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import ContainerRecord

Body = dict[str, Any]

# The answer at Docker's path lacks the image's health check.
IMAGES = ApiPath("v4.0.0", "libpod", "images", is_versioned=False)
# Docker's path ignores `tlsVerify`.
PULL = IMAGES / "pull"
# The server in the names of images that were built on the node, or loaded without a server.
BUILT_UNDER = "localhost"
# More than any machine has, for "unlimited": -1 means "not given" to Podman.
_UNLIMITED_BYTES = 2**62
_TMPFS_MODE = 0o1777
_SUBPATH_SINCE = 6
_REASONS = {
    unsupported.VOLUME_OPTIONS: "`driver_opts` of a volume without a name",
    unsupported.DOMAINNAME: "`domainname`",
    unsupported.MAC_ADDRESS: "`mac_address`",
    unsupported.RUNTIME: "`runtime`: it has one for all containers, in its containers.conf",
    unsupported.GPUS: "`gpus`: name them as CDI devices, as in `devices: [nvidia.com/gpu=all]`",
    unsupported.SECCOMP: "a profile in `security_opt`: it reads only files of the node",
    unsupported.SUBPATH: "`subpath` of a volume",
}


def unsupported_by(version: Mapping[str, Any]) -> dict[str, str]:
    """The settings that it would silently ignore, with messages for users."""
    major = str(version.get("Version", "")).partition(".")[0]
    known = {unsupported.SUBPATH} if major.isdecimal() and int(major) >= _SUBPATH_SINCE else set()
    return {
        field: f"this node's engine is Podman, whose API can't do {what}"
        for field, what in _REASONS.items()
        if field not in known
    }


def translated(body: Body, record: ContainerRecord) -> Body:
    """The body that creates the same container with Podman. Raises Rejected for a mount whose
    paths it can't be given."""
    host = dict(body["HostConfig"])
    _check_paths(host)
    if host.get("Runtime") == RUNTIME:
        del host["Runtime"]
        host["NetworkMode"] = f"ns:{record.namespace}"
        if record.cgroup_parent:
            host["CgroupParent"] = record.cgroup_parent
    # Its default is a limit.
    host.setdefault("PidsLimit", 0)
    if host.get("MemorySwap") == -1:
        host["MemorySwap"] = _UNLIMITED_BYTES
    mounts = host["Mounts"]
    host["Binds"] = [*host["Binds"], *(_bind(mount) for mount in mounts if _is_no_copy(mount))]
    host["Mounts"] = [_mount(mount) for mount in mounts if not _is_no_copy(mount)]
    return {**body, "HostConfig": host}


def volumes_of(body: Body) -> list[Body]:
    """The volumes to create before the container, since Podman would create them without drivers,
    options and labels. Existing ones stay as they are."""
    found = []
    for mount in body["HostConfig"]["Mounts"]:
        options = mount.get("VolumeOptions", {})
        driver = options.get("DriverConfig", {})
        if mount.get("Source") and (driver or options.get("Labels")):
            volume = {"Name": mount["Source"], "Labels": options.get("Labels", {})}
            if driver:
                volume |= {"Driver": driver["Name"], "DriverOpts": driver["Options"]}
            found.append(volume)
    return found


def _check_paths(host: Body) -> None:
    """Mounts reach Podman as text with separators, so their paths must not contain any."""
    paths = [(target, ':,"') for target in host.get("Tmpfs", ())]
    for mount in host["Mounts"]:
        separators = ':,"' if _is_no_copy(mount) else ',"'
        subpaths = (mount.get(key, {}).get("Subpath") for key in ("VolumeOptions", "ImageOptions"))
        paths += [
            (at, separators) for at in (mount.get("Source"), mount["Target"], *subpaths) if at
        ]
    for path, separators in paths:
        if not path.isprintable() or any(character in path for character in separators):
            raise Rejected(
                f"this node's engine is Podman, which can't mount {path[:80]!r}; use a path "
                f"without control characters and any of {' '.join(separators)}"
            )


def _is_no_copy(mount: Body) -> bool:
    return bool(mount.get("Source") and mount.get("VolumeOptions", {}).get("NoCopy"))


def _bind(mount: Body) -> str:
    """A volume in the older syntax, which has the `nocopy` option."""
    options = ["ro"] if mount.get("ReadOnly") else []
    return f"{mount['Source']}:{mount['Target']}:{','.join([*options, 'nocopy'])}"


def _mount(mount: Body) -> Body:
    if "TmpfsOptions" not in mount:
        return mount
    # Without a mode, only root could enter the folder.
    return {**mount, "TmpfsOptions": {"Mode": _TMPFS_MODE, **mount["TmpfsOptions"]}}
