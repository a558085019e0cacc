"""Image properties, and the health checks that containers inherit from images."""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from skep.domain.base import Pairs, Struct, pairs, replace
from skep.domain.options.constraints import normalize_architecture, runs_natively
from skep.domain.spec.imagename import ImageName, parse_image
from skep.domain.spec.service import HealthCheck
from skep.errors import Rejected

_QEMU = "qemu-"
_DEFAULTS = HealthCheck()
_TIMINGS = ("interval_ns", "timeout_ns", "start_period_ns", "start_interval_ns", "retries")


class ImageInfo(Struct, frozen=True, kw_only=True):
    """An image on this node."""

    id: str
    """Content-addressed image ID."""
    reference: str
    """One of the image's names."""
    digest: str = ""
    """Registry digest, or "" if the image did not come from the registry in `reference`."""
    os: str = ""
    architecture: str = ""
    size_bytes: int = 0
    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    user: str = ""
    working_dir: str = ""
    stop_signal: str = ""
    exposed: tuple[str, ...] = ()
    """Exposed ports, such as "80/tcp"."""
    volumes: tuple[str, ...] = ()
    """Paths declared with `VOLUME`."""
    labels: Pairs = ()
    health: HealthCheck | None = None


class _Health(msgspec.Struct, frozen=True, rename="pascal"):
    test: list[str] | None = None
    interval: int = 0
    timeout: int = 0
    start_period: int = 0
    start_interval: int = 0
    retries: int = 0


class _Config(msgspec.Struct, frozen=True, rename="pascal"):
    entrypoint: list[str] | None = None
    cmd: list[str] | None = None
    env: list[str] | None = None
    user: str = ""
    working_dir: str = ""
    stop_signal: str = ""
    exposed_ports: dict[str, object] | None = None
    volumes: dict[str, object] | None = None
    labels: dict[str, str] | None = None
    healthcheck: _Health | None = None


class _Inspected(msgspec.Struct, frozen=True, rename="pascal"):
    id: str
    repo_tags: list[str] | None = None
    repo_digests: list[str] | None = None
    digest: str = ""
    os: str = ""
    architecture: str = ""
    size: int = 0
    config: _Config | None = None
    # Podman reports the health check here instead of in the config.
    healthcheck: _Health | None = None


def parse_image_info(inspected: bytes, name: ImageName) -> ImageInfo:
    """Parse a Docker or libpod response to GET /images/{name}/json.

    Raises msgspec.DecodeError if the response is invalid.
    """
    image = msgspec.json.decode(inspected, type=_Inspected)
    config = image.config or _Config()
    digest = _digest(image.repo_digests or (), name, image.digest)
    return ImageInfo(
        id=f"sha256:{image.id.removeprefix('sha256:')}",
        reference=name.familiar,
        digest=digest,
        os=image.os,
        architecture=image.architecture,
        size_bytes=image.size,
        entrypoint=tuple(config.entrypoint or ()),
        command=tuple(config.cmd or ()),
        env=tuple(config.env or ()),
        user=config.user,
        working_dir=config.working_dir,
        stop_signal=config.stop_signal,
        exposed=tuple(sorted(config.exposed_ports or ())),
        volumes=tuple(sorted(config.volumes or ())),
        labels=pairs(config.labels or {}),
        health=_health(config.healthcheck or image.healthcheck),
    )


def _digest(digests: Collection[str], requested: ImageName, platform_digest: str) -> str:
    """Return the image's digest in the requested repository.

    For a multi-platform image, Podman also lists `platform_digest`, which is not the digest that
    the registry serves for the tag.
    """
    candidates = []
    for text in digests:
        try:
            name = parse_image(text)
        except Rejected:
            continue  # "<none>@<none>"
        if name.name == requested.name:
            candidates.append(name.digest)
    if requested.digest in candidates:
        return requested.digest
    return next(
        (digest for digest in candidates if digest != platform_digest), next(iter(candidates), "")
    )


def _health(config: _Health | None) -> HealthCheck | None:
    """Convert an image's health check, using Docker's defaults for missing and zero values."""
    if config is None or not config.test or config.test[0] == "":
        return None
    if config.test[0] == "NONE":
        return HealthCheck(test=("NONE",))
    return HealthCheck(
        test=tuple(config.test),
        interval_ns=config.interval or _DEFAULTS.interval_ns,
        timeout_ns=config.timeout or _DEFAULTS.timeout_ns,
        start_period_ns=config.start_period,
        start_interval_ns=config.start_interval or _DEFAULTS.start_interval_ns,
        retries=config.retries or _DEFAULTS.retries,
    )


def can_run_on(image_architecture: str, node_architecture: str, handlers: Collection[str]) -> bool:
    """Return whether a node can run an image of the given architecture.

    `handlers` lists the node's binfmt_misc handlers, such as "qemu-aarch64".
    """
    image = normalize_architecture(image_architecture)
    if not image or not node_architecture or runs_natively(image, node_architecture):
        return True
    return any(normalize_architecture(name.removeprefix(_QEMU)) == image for name in handlers)


def merge_health_checks(spec: HealthCheck | None, image: HealthCheck | None) -> HealthCheck | None:
    """Return a container's effective health check, or None if it has none.

    The spec takes precedence over the image. A spec without a test overrides only the image's
    timings that it sets.
    """
    check = image
    if spec is not None and spec.test:
        check = spec
    elif spec is not None and image is not None:
        timings = {name: getattr(spec, name) for name in _TIMINGS}
        changes = {
            name: value
            for name, value in timings.items()
            if value and (name not in spec.unset or value != getattr(_DEFAULTS, name))
        }
        check = replace(image, **changes)
    return None if check is None or check.test[:1] in ((), ("NONE",)) else check
