"""Differences between Docker-compatible engines, detected from GET /version.

Other code checks these capabilities and never the engine's name.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from skep.worker.engine.docker.core import podman, unsupported
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import ContainerRecord

Body = dict[str, Any]

# The Docker API version that introduced each setting. Older versions silently ignore it.
_MIN_API_VERSIONS = {unsupported.SUBPATH: (1, 45), unsupported.ANNOTATIONS: (1, 43)}
_IMAGES = ApiPath("images")


@dataclass(frozen=True)
class EngineCapabilities:
    """The capabilities and quirks of one engine. The defaults describe Docker."""

    architecture: str = ""
    """CPU architecture of the engine's host."""
    unsupported: Mapping[str, str] = field(default_factory=dict)
    """Settings that the engine would silently ignore, each mapped to an error message."""
    translate_body: Callable[[Body, ContainerRecord], Body] = lambda body, _: body
    """Translates a Docker container create request for this engine."""
    volumes_to_create: Callable[[Body], list[Body]] = lambda _: []
    """Returns the volumes that must be created before sending a container create request."""
    images: ApiPath = _IMAGES
    """API path prefix for inspecting images."""
    storage_info: ApiPath | None = None
    """API path that reports the directory of volumes, if it can be outside the data root."""
    local_build_registry: str = ""
    """Registry host in the names of locally built images."""
    pull_without_tls: ApiPath | None = None
    """API path for pulling without TLS, if the regular endpoint requires TLS even on loopback."""
    can_resolve_digests: bool = True
    """Whether the engine can resolve a tag to a digest without pulling the image."""
    has_slow_info: bool = False
    """Whether GET /info is expensive, and its response is constant while the engine runs."""
    marks_line_ends: bool = False
    """Whether a log message ends with a newline only if it completes a line."""
    outlives_engine: bool = False
    """Whether containers always keep running while the engine is down."""
    shares_timestamps: bool = False
    """Whether log messages from a single write share the same timestamp."""
    creates_bind_sources: bool = False
    """Whether the engine creates missing bind sources instead of rejecting the mount."""
    leaves_conmon_running: bool = False
    """Whether the monitor processes of exec sessions outlive the container for a while."""
    misses_exits: bool = False
    """Whether the engine misses a container's exit if its monitor process is also killed."""
    stops_before_removal: bool = False
    """Whether removing a running container waits for it to stop instead of killing it."""
    has_log_defaults: bool = True
    """Whether the engine's default log driver is used. Podman's default, journald, is chosen by its
    packagers rather than by the user, and does not support limits for each container.
    """
    confines_copies: bool = False
    """Whether the engine populates a volume on first mount without ever writing outside it."""
    tracks_dependents: bool = False
    """Whether a container can be removed only after those that have joined its namespaces."""
    has_ambient_capabilities: bool = False
    """Whether a container's user gets the added capabilities even if it is not root."""
    caches_device_numbers: bool = True
    """Whether the engine keeps the number of a CDI device after the device has been replaced."""


def detect_capabilities(version: Mapping[str, Any]) -> EngineCapabilities:
    """Return an engine's capabilities, given its GET /version response."""
    architecture = str(version.get("Arch", ""))
    if is_podman(version):
        return EngineCapabilities(
            architecture=architecture,
            unsupported=podman.get_unsupported_settings(version),
            translate_body=podman.translate_body,
            volumes_to_create=podman.volumes_to_create,
            images=podman.IMAGES,
            storage_info=podman.INFO,
            local_build_registry=podman.LOCAL_BUILD_REGISTRY,
            pull_without_tls=podman.PULL,
            can_resolve_digests=False,
            # Podman queries the package manager for each helper binary that it uses.
            has_slow_info=True,
            marks_line_ends=True,
            outlives_engine=True,
            shares_timestamps=True,
            creates_bind_sources=True,
            leaves_conmon_running=True,
            misses_exits=True,
            stops_before_removal=True,
            has_log_defaults=False,
            confines_copies=True,
            tracks_dependents=True,
            has_ambient_capabilities=True,
            caches_device_numbers=False,
        )
    return EngineCapabilities(
        architecture=architecture, unsupported=_unsupported(str(version.get("ApiVersion", "")))
    )


def is_podman(version: Mapping[str, Any]) -> bool:
    """Return whether a GET /version response came from Podman."""
    names = [str(component.get("Name", "")) for component in version.get("Components") or ()]
    return any(name.startswith("Podman") for name in names)


def _unsupported(api: str) -> dict[str, str]:
    api_version = tuple(int(part) for part in re.findall(r"\d+", api))
    return {
        setting: (
            f"`{setting.rpartition('.')[2]}` requires Docker API version {since[0]}.{since[1]}, "
            f"but this node's engine has version {api}"
        )
        for setting, since in _MIN_API_VERSIONS.items()
        if api_version < since
    }
