"""Differences between the engines with Docker's API, by their answers to GET /version.

Other code checks these traits, and never the engine's name.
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

# The first version of Docker's API with a setting, which older ones ignore.
_SINCE = {unsupported.SUBPATH: (1, 45), unsupported.ANNOTATIONS: (1, 43)}
_IMAGES = ApiPath("images")


@dataclass(frozen=True)
class Traits:
    """The traits of one engine. The defaults are Docker's."""

    architecture: str = ""
    """The machine's."""
    unsupported: Mapping[str, str] = field(default_factory=dict)
    """Settings that it would silently ignore, each with a message for users."""
    translated: Callable[[Body, ContainerRecord], Body] = lambda body, _: body
    """Translates the body that creates a container with Docker."""
    volumes_of: Callable[[Body], list[Body]] = lambda _: []
    """The volumes that must be created before the container of that body."""
    images: ApiPath = _IMAGES
    """The path of images' details."""
    built_under: str = ""
    """The server in the names of images that were built on the node."""
    pull_without_tls: ApiPath | None = None
    """The path of the call that pulls from a registry without TLS, where others need that also on
    loopback addresses."""
    asks_registries: bool = True
    """It can look up a tag's digest without pulling the image."""
    tells_slowly: bool = False
    """GET /info is expensive, and its answer stays the same while the engine runs."""
    marks_line_ends: bool = False
    """Its log messages have a newline only where a line ends."""
    outlives_engine: bool = False
    """Containers always continue without it."""
    shares_times: bool = False
    """Log messages that were written at once have the same time."""
    makes_folders: bool = False
    """It creates missing folders that are to be mounted, instead of refusing them."""
    keeps_holders: bool = False
    """Its processes for programs that ran in a container outlive the container for a while."""
    misses_ends: bool = False
    """It doesn't notice a container's end if its own process for the container was killed too."""
    stops_at_removal: bool = False
    """It waits for a running container to stop before it removes it, instead of killing it."""
    confines_copies: bool = False
    """It populates a volume when a container first mounts it, and confined to that volume."""


def traits_of(version: Mapping[str, Any]) -> Traits:
    """The traits of the engine with this answer to GET /version."""
    architecture = str(version.get("Arch", ""))
    if is_podman(version):
        return Traits(
            architecture=architecture,
            unsupported=podman.unsupported_by(version),
            translated=podman.translated,
            volumes_of=podman.volumes_of,
            images=podman.IMAGES,
            built_under=podman.BUILT_UNDER,
            pull_without_tls=podman.PULL,
            asks_registries=False,
            # It asks the package manager for the owner of each program that it uses.
            tells_slowly=True,
            marks_line_ends=True,
            outlives_engine=True,
            shares_times=True,
            makes_folders=True,
            keeps_holders=True,
            misses_ends=True,
            stops_at_removal=True,
            confines_copies=True,
        )
    return Traits(
        architecture=architecture, unsupported=_unsupported(str(version.get("ApiVersion", "")))
    )


def is_podman(version: Mapping[str, Any]) -> bool:
    """Whether this answer to GET /version is Podman's."""
    names = [str(each.get("Name", "")) for each in version.get("Components") or ()]
    return any(name.startswith("Podman") for name in names)


def _unsupported(api: str) -> dict[str, str]:
    known = tuple(int(part) for part in re.findall(r"\d+", api))
    return {
        setting: f"this node's Docker engine doesn't know `{setting.rpartition('.')[2]}`: its API "
        f"is {api}, and {since[0]}.{since[1]} is needed"
        for setting, since in _SINCE.items()
        if known < since
    }
