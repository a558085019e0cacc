"""Translates requests where Podman differs from Docker's API. Tested with Podman 5.8.6.

Podman can place a container in a network namespace and cgroup by path, so it does not need Skep's
runtime. It silently ignores many other settings, or interprets them differently.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.errors import Rejected
from skep.worker.engine.docker.core import unsupported
from skep.worker.engine.docker.core.daemonfile import RUNTIME
from skep.worker.engine.docker.core.namespaces import CONTAINER_PREFIX
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import ContainerRecord

Body = dict[str, Any]

# The Docker-compatible endpoint omits the image's health check.
IMAGES = ApiPath("v4.0.0", "libpod", "images", versioned=False)
# The Docker-compatible endpoint ignores `tlsVerify`.
PULL = IMAGES / "pull"
# The Docker-compatible endpoint omits `volume_path`.
INFO = ApiPath("v4.0.0", "libpod", "info", versioned=False)
# Registry host in the names of images that were built locally or loaded without a registry.
LOCAL_BUILD_REGISTRY = "localhost"
# Stands in for "unlimited", because Podman treats -1 as unset.
_UNLIMITED_BYTES = 2**62
_TMPFS_MODE = 0o1777
_SUBPATH_SINCE = 6
_REASONS = {
    unsupported.VOLUME_OPTIONS: "`driver_opts` on an anonymous volume",
    unsupported.DOMAINNAME: "`domainname`",
    unsupported.MAC_ADDRESS: "`mac_address`",
    unsupported.RUNTIME: "`runtime`: set it for all containers in containers.conf",
    unsupported.SECCOMP: "an inline profile in `security_opt`: profiles must be files on the node",
    unsupported.SUBPATH: "`subpath` on a volume",
}


def get_unsupported_settings(version: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings that Podman would silently ignore, each mapped to an error message."""
    major = str(version.get("Version", "")).partition(".")[0]
    supported = (
        {unsupported.SUBPATH} if major.isdecimal() and int(major) >= _SUBPATH_SINCE else set()
    )
    return {
        field: f"this node uses Podman, which does not support {setting}"
        for field, setting in _REASONS.items()
        if field not in supported
    }


def translate_body(body: Body, record: ContainerRecord) -> Body:
    """Translate a Docker container create request for Podman.

    Raises Rejected if a mount path contains characters that Podman cannot handle.
    """
    host = dict(body["HostConfig"])
    _check_paths(host)
    if host.get("Runtime") == RUNTIME:
        del host["Runtime"]
        if record.network_owner_id is None:
            host["NetworkMode"] = f"ns:{record.namespace}"
        if record.cgroup_parent:
            host["CgroupParent"] = record.cgroup_parent
    if host.get("NetworkMode", "").startswith(CONTAINER_PREFIX) and host.get("UTSMode") != "host":
        # Docker takes the hostname from the owner of the network namespace.
        body = {**body, "Hostname": record.hostname}
    if host.get("LogConfig", {}).get("Type") == "local":
        # Podman has only one driver that writes files.
        host["LogConfig"] = {**host["LogConfig"], "Type": "json-file"}
    # Podman applies a PID limit by default.
    host.setdefault("PidsLimit", 0)
    if host.get("MemorySwap") == -1:
        host["MemorySwap"] = _UNLIMITED_BYTES
    mounts = host["Mounts"]
    host["Binds"] = [*host["Binds"], *(_bind(mount) for mount in mounts if _is_no_copy(mount))]
    host["Mounts"] = [_mount(mount) for mount in mounts if not _is_no_copy(mount)]
    return {**body, "HostConfig": host}


def volumes_to_create(body: Body) -> list[Body]:
    """Return the volumes to create before the container.

    Podman would otherwise create them without their drivers, options and labels. Existing volumes
    are not modified.
    """
    volumes = []
    for mount in body["HostConfig"]["Mounts"]:
        options = mount.get("VolumeOptions", {})
        driver = options.get("DriverConfig", {})
        if mount.get("Source") and (driver or options.get("Labels")):
            volume = {"Name": mount["Source"], "Labels": options.get("Labels", {})}
            if driver:
                volume |= {"Driver": driver["Name"], "DriverOpts": driver["Options"]}
            volumes.append(volume)
    return volumes


def _check_paths(host: Body) -> None:
    """Reject mount paths containing the separators that Podman uses to serialize mounts."""
    paths = [(target, ':,"') for target in host.get("Tmpfs", ())]
    for mount in host["Mounts"]:
        separators = ':,"' if _is_no_copy(mount) else ',"'
        subpaths = (mount.get(key, {}).get("Subpath") for key in ("VolumeOptions", "ImageOptions"))
        paths += [
            (mount_path, separators)
            for mount_path in (mount.get("Source"), mount["Target"], *subpaths)
            if mount_path
        ]
    for path, separators in paths:
        if not path.isprintable() or any(character in path for character in separators):
            raise Rejected(
                f"this node uses Podman, which cannot mount {path[:80]!r}: the path must not "
                f"contain control characters or any of {' '.join(separators)}"
            )


def _is_no_copy(mount: Body) -> bool:
    return bool(mount.get("Source") and mount.get("VolumeOptions", {}).get("NoCopy"))


def _bind(mount: Body) -> str:
    """Format a volume in the Binds syntax, which supports the `nocopy` option."""
    options = ["ro"] if mount.get("ReadOnly") else []
    return f"{mount['Source']}:{mount['Target']}:{','.join([*options, 'nocopy'])}"


def _mount(mount: Body) -> Body:
    if "TmpfsOptions" not in mount:
        return mount
    # Without an explicit mode, only root can access the directory.
    return {**mount, "TmpfsOptions": {"Mode": _TMPFS_MODE, **mount["TmpfsOptions"]}}
