"""Determines which images of a request must be resolved to digests in their registries.

A digest makes all tasks of a revision run the same content, even if the tag moves. `pins` chooses
the digests from the results, and `pinning` stores them.

As in the Docker CLI's `service` and `stack` commands, failing to resolve a digest does not reject
the service. In addition, an unchanged image keeps its digest if the registry is unreachable, so
that a redeploy does not replace any tasks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from skep.domain.base import Pairs, Struct
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    ResolveImage,
    UpdateServiceRequest,
)
from skep.domain.rows.objects import Service
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import parse_builtin_image, registry_of
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.images.core import promotion
from skep.manager.workloads.images.core.platforms import is_mixed
from skep.manager.workloads.images.core.previous import Previous, PreviousImages

# Each costs a request to the registry. The services of a stack rarely have more than two.
_KNOWN_LIMIT = 4


@dataclass(frozen=True)
class Resolution:
    """What a registry has for an image, or why that is unknown; see `ImageResponse`."""

    digest: str = ""
    problem: str = ""
    platforms: Pairs = ()
    deleted_digests: tuple[str, ...] = ()


Resolutions = Mapping[tuple[str, str], Resolution]
"""The results of queries, by image and by the stack that provides the credentials."""


@dataclass(frozen=True)
class ImageLookup:
    """The digest lookup for one service in a request."""

    spec: ServiceSpec
    stack: str
    """The stack that provides the registry credentials."""
    query: str = ""
    """The image to look up, or "" if the registry is not queried."""
    previous: Previous | None = None
    is_requested: bool = False
    """Whether the request or the pull policy explicitly asks for the result of the query."""


def has_specs(kind: type[Struct]) -> bool:
    """Return whether requests of this type contain service specs."""
    return kind in (CreateServiceRequest, UpdateServiceRequest, DeployStackRequest)


def specs_of(request: Struct) -> tuple[ServiceSpec, ...]:
    """Return the service specs in a request."""
    match request:
        case CreateServiceRequest() | UpdateServiceRequest():
            return (request.spec,)
        case DeployStackRequest():
            return request.spec.services
        case _:
            return ()


def image_of(spec: ServiceSpec) -> str:
    """Return the image to resolve in a registry, or "" if there is none.

    There is none if the reference already has a digest, the image is in the built-in registry,
    pulling is disabled, or the service does not run a container.
    """
    image = spec.task.run.image
    return image if "@" not in image and _is_pulled(spec) else ""


def _is_pulled(spec: ServiceSpec) -> bool:
    """Return whether nodes pull a service's image from an external registry."""
    run = spec.task.run
    if spec.task.engine != DOCKER or run.container.pull_policy is PullPolicy.NEVER:
        return False
    return parse_builtin_image(run.image) is None and registry_of(run.image) != ""


def pinned_image_of(view: View, spec: ServiceSpec) -> str:
    """Return an image with a digest that is looked up only for its architectures, or ""."""
    run = spec.task.run
    if "@" not in run.image or not _is_pulled(spec):
        return ""
    existing = view.named(Service, spec.name)
    is_new = existing is None or existing.spec.task.run.image != run.image
    return run.image if is_new and is_mixed(view) else ""


def list_lookups(
    view: View, request: Any, history: PreviousImages, now_ns: int
) -> tuple[ImageLookup, ...]:
    """Return a lookup for each service in a request."""
    return tuple(_lookup(view, request, spec, history, now_ns) for spec in specs_of(request))


def list_queries(lookups: Iterable[ImageLookup]) -> dict[tuple[str, str], dict[str, Pairs]]:
    """Return the distinct queries, each with the platforms of the digests that are known."""
    queries: dict[tuple[str, str], dict[str, Pairs]] = {}
    for item in (item for item in lookups if item.query):
        known = queries.setdefault((item.query, item.stack), {})
        if item.previous and item.previous.digest and len(known) < _KNOWN_LIMIT:
            known[item.previous.digest] = item.previous.platforms
    return queries


def _lookup(
    view: View, request: Any, spec: ServiceSpec, history: PreviousImages, now_ns: int
) -> ImageLookup:
    existing, mode = view.named(Service, spec.name), request.resolve_image
    deploy = request if isinstance(request, DeployStackRequest) else None
    if mode is ResolveImage.ALWAYS and deploy and spec.name in deploy.spec.implied:
        mode = ResolveImage.AUTO  # The latest image of a service must not update its database.
    stack = deploy.spec.name if deploy else stack_name(view, existing) or labeled_stack(spec.labels)
    if not (image := image_of(spec)):
        is_skipped = mode is ResolveImage.NEVER
        return ImageLookup(spec, stack, "" if is_skipped else pinned_image_of(view, spec))
    previous = history.find(spec, stack)
    container, is_deployed = spec.task.run.container, previous is not None and previous.is_deployed
    if (
        mode is ResolveImage.NEVER
        or (mode is ResolveImage.CHANGED and is_deployed)
        or (mode is ResolveImage.AUTO and not _is_refresh_due(spec, existing, previous, now_ns))
        or (deploy and _has_other_source(view, deploy, spec))
    ):
        return ImageLookup(spec, stack, previous=previous)
    is_policy = container.pull_policy is PullPolicy.ALWAYS or container.pull_refresh_ns > 0
    is_requested = is_policy or mode is ResolveImage.ALWAYS
    return ImageLookup(spec, stack, image, previous, is_requested=is_requested)


def _has_other_source(view: View, request: DeployStackRequest, spec: ServiceSpec) -> bool:
    """Return whether a service gets its image from a running service instead of a registry."""
    if request.promotion is None:
        return request.keep_images
    source = promotion.source_name(request.promotion, request.spec.name, spec.name)
    return view.named(Service, source) is not None


def _is_refresh_due(
    spec: ServiceSpec, existing: Service | None, previous: Previous | None, now_ns: int
) -> bool:
    """Return whether a pull policy such as `daily` lets a deploy resolve the tag again.

    The interval protects only the digest that the registry returned, not one that a rollback has
    restored since.
    """
    if existing is None or previous is None:
        return True
    is_latest = previous.digest == existing.resolved_digest != ""
    age_ns = now_ns - existing.resolved_at_ns
    return not (is_latest and 0 <= age_ns < spec.task.run.container.pull_refresh_ns)
