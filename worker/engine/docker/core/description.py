"""Node attributes that describe the Docker engine."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.domain.base import Pairs, Struct, pairs
from skep.domain.options.constraints import ENGINE_LABELS
from skep.domain.rows.devices import DeviceInventory
from skep.worker.engine.docker.core.capabilities import is_podman
from skep.worker.engine.docker.core.daemonfile import RUNTIME

NOTE = "docker"
# With the containerd image store, layers are not in Docker's data root. The API doesn't report
# where they are, so this is containerd's default.
CONTAINERD_ROOT = "/var/lib/containerd"


class DockerNotes(Struct, frozen=True, kw_only=True):
    """The engine's node attributes, and its name and devices if it has responded."""

    engines: tuple[str, ...] = ()
    notes: Pairs = ()
    inventory: DeviceInventory = DeviceInventory()


def build_attributes(info: Mapping[str, Any], version: Mapping[str, Any]) -> Pairs:
    """Return an engine's node attributes, given its GET /info and GET /version responses."""
    release = f"{version.get('Version', '?')}, API {version.get('ApiVersion', '?')}"
    cgroup = f"v{info.get('CgroupVersion', '1')}, {info.get('CgroupDriver', '?')}"
    notes = {NOTE: release, f"{NOTE}.cgroup": cgroup, f"{NOTE}.storage": str(info.get("Driver"))}
    details = _podman(info) if is_podman(version) else _docker(info)
    if is_podman(version):
        notes[NOTE] = f"Podman {release}"
    labels = (str(label).partition("=") for label in info.get("Labels") or ())
    return pairs(
        notes
        | {f"{NOTE}.{name}": text for name, text in details.items()}
        | {f"{ENGINE_LABELS}{name}": value for name, _, value in labels}
    )


def _docker(info: Mapping[str, Any]) -> dict[str, str]:
    runtimes = info.get("Runtimes") or {}
    path = (runtimes.get(RUNTIME) or {}).get("path", "")
    missing = "missing: run `skep node setup` to let containers join Skep networks"
    with_live_restore = "containers keep running while dockerd is down (live-restore)"
    without_live_restore = "containers stop when dockerd stops (live-restore is disabled)"
    return {
        "id": str(info.get("ID")),
        "data": _identify(info, "Name", "DockerRootDir"),
        "restart": with_live_restore if info.get("LiveRestoreEnabled") else without_live_restore,
        "runtime": f"{RUNTIME}: {path}" if RUNTIME in runtimes else missing,
    }


def _podman(info: Mapping[str, Any]) -> dict[str, str]:
    return {
        # Podman has no persistent engine ID.
        "id": _identify(info, "Name", "DockerRootDir"),
        "restart": "containers keep running while Podman's service is down",
        "runtime": f"{info.get('DefaultRuntime', '?')}: Podman does not need Skep's runtime",
    }


def _identify(info: Mapping[str, Any], *fields: str) -> str:
    """Return an identifier for the engine's volume store.

    With Docker 20.10, engines on one host have the same ID even with separate data roots
    (findings/docker-engine-id-shared.sh).
    """
    return ":".join(str(info[field]) for field in fields if info.get(field))


def data_paths(info: Mapping[str, Any]) -> tuple[str, ...]:
    """Return an engine's data directories from its GET /info response, data root first."""
    root = info.get("DockerRootDir")
    if not root:
        return ()
    uses_containerd = "io.containerd.snapshotter" in str(info.get("DriverStatus"))
    return (str(root), CONTAINERD_ROOT) if uses_containerd else (str(root),)


def find_unsupported_reason(info: Mapping[str, Any]) -> str:
    """Return the reason an engine is unsupported, or "" if it is supported.

    `info` is the engine's GET /info response.
    """
    if info.get("Rootless"):
        return (
            "rootless Podman cannot join Skep networks: use rootful Podman at "
            "unix:///run/podman/podman.sock"
        )
    return ""


def unavailable_attributes(reason: str) -> Pairs:
    """Return the node attributes for an engine that has not responded since the agent started."""
    return ((NOTE, f"cannot start containers on this node: {reason}"),)
