"""Pins service images to digests when a service is created or updated.

This makes all tasks of a revision run the same content, even if the tag moves.

As in the Docker CLI's `service` and `stack` commands, failing to resolve a digest does not reject
the service. In addition, an unchanged image keeps its digest if the registry is unreachable, so
that a redeploy does not replace any tasks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from skep.domain.base import Pairs, Struct, pairs, replace
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    DeployStackResponse,
    ResolveImage,
    UpdateServiceRequest,
)
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import parse_builtin_image, registry_of
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, with_digest_of
from skep.domain.spec.stacklabel import labeled_stack
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.images.core import promotion, running
from skep.manager.workloads.images.core.platforms import is_mixed, record_platforms
from skep.manager.workloads.images.core.registry import with_digest
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

Q = TypeVar("Q", bound=Struct)
A = TypeVar("A", bound=Struct)


@dataclass(frozen=True)
class Pin:
    """The result of resolving an image: its digest, and the error if the lookup failed.

    Both are set if a previous digest is reused. Both are empty if no registry was queried.
    """

    digest: str = ""
    problem: str = ""
    platforms: Pairs = ()
    is_fresh: bool = False
    """Whether the registry has just returned the digest."""


@dataclass(frozen=True)
class ImageLookup:
    """The digest lookup for one service in a request."""

    spec: ServiceSpec
    image: str
    """The image to resolve, or "" if it does not need a digest."""
    current: Pin
    """The pin that the service already has for this image."""
    needs_query: bool
    """Whether the registry must be queried."""
    stack: str
    """The stack that provides the registry credentials."""

    def pin(self, results: Mapping[tuple[str, str], Pin]) -> Pin:
        """Return the pin to store, given the registry results keyed by image and stack."""
        if not self.needs_query:
            return self.current
        result = results[self.image, self.stack]
        if "@" in self.image:
            return Pin(platforms=result.platforms)
        digest = result.digest or self.current.digest
        return Pin(digest, result.problem, result.platforms, bool(result.digest))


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


def image_lookups(view: View, request: Any, now_ns: int) -> tuple[ImageLookup, ...]:
    """Return a digest lookup for each service in a request."""
    lookups = []
    for spec in specs_of(request):
        image, existing = image_of(spec), view.named(Service, spec.name)
        is_same = existing is not None and image_of(existing.spec) == image != ""
        current = Pin()
        if existing is not None and is_same:
            current = Pin(existing.spec.task.run.image_digest, existing.image_problem)
        policy = request.resolve_image
        should_resolve = policy is ResolveImage.ALWAYS or (
            policy is ResolveImage.CHANGED and not is_same
        )
        stack = stack_name(view, existing) or labeled_stack(spec.labels)
        if isinstance(request, DeployStackRequest):
            stack = request.spec.name
            source = request.promotion and promotion.source_name(
                request.promotion, stack, spec.name
            )
            should_resolve &= not request.keep_images and not (
                source and view.named(Service, source)
            )
            should_resolve &= existing is None or _is_refresh_due(spec, existing, current, now_ns)
        if pinned := pinned_image_of(view, spec):
            image, should_resolve = pinned, policy is not ResolveImage.NEVER
        lookups.append(ImageLookup(spec, image, current, should_resolve and image != "", stack))
    return tuple(lookups)


def _is_refresh_due(spec: ServiceSpec, existing: Service, current: Pin, now_ns: int) -> bool:
    """Return whether a pull policy such as `daily` lets a deploy resolve the tag again.

    The interval protects only the digest that the registry returned, not one that a rollback has
    restored since.
    """
    is_latest = current.digest == existing.resolved_digest != ""
    age_ns = now_ns - existing.resolved_at_ns
    return not (is_latest and 0 <= age_ns < spec.task.run.container.pull_refresh_ns)


def apply_pins(
    view: Transaction, request: Q, pins: Mapping[str, Pin], user: User | None = None
) -> Q:
    """Return the request with the digests from `pins`, keyed by service name, in its specs.

    Digests sent by the client are overwritten, because they may belong to a different image. Only a
    rollback to a stored revision keeps its digests. A deploy may also ask for running images, which
    are selected on behalf of `user`.

    Raises:
        CallError: An image is missing from the built-in registry, or cannot be kept or promoted.
    """
    if not pins and getattr(request, "promotion", None) is None:
        return request
    specs = tuple(_with_pin(spec, pins[spec.name]) for spec in specs_of(request))
    if not isinstance(request, DeployStackRequest):
        return replace(request, spec=record_platforms(view, with_digest(view, specs[0], "spec")))
    deploy: DeployStackRequest = request
    is_restored = _restores_revision(view, deploy)
    if not is_restored:
        deploy = replace(deploy, spec=replace(deploy.spec, services=specs))
    if deploy.promotion is not None:
        deploy = promotion.promote(view, deploy, user)
    elif deploy.keep_images:
        deploy = replace(deploy, spec=running.keep_images(view, deploy.spec))
    resolved = tuple(
        with_digest(view, spec, f"spec.services[{index}]")
        for index, spec in enumerate(deploy.spec.services)
    )
    if not is_restored:
        resolved = tuple(record_platforms(view, spec) for spec in resolved)
    return cast("Q", replace(deploy, spec=replace(deploy.spec, services=resolved)))


def _restores_revision(view: View, request: DeployStackRequest) -> bool:
    stack = view.named(Stack, request.spec.name) if request.rollback else None
    return stack is not None and any(row.spec == request.spec for row in revisions_of(view, stack))


def with_image_notes(view: View, request: Struct, response: A) -> A:
    """Add warnings to the response of a deploy that kept or promoted images."""
    if not isinstance(request, DeployStackRequest) or not isinstance(response, DeployStackResponse):
        return response
    notes: tuple[str, ...] = ()
    if request.promotion is not None:
        notes = promotion.list_notes(view, request.promotion, response.stack.spec)
    elif request.keep_images:
        notes = tuple(
            f"{spec.name} has no recorded digest, so {spec.task.run.image} was kept only by name"
            for spec in running.find_unpinned(running.main_services(response.stack.spec))
        )
    return replace(response, image_notes=notes)


def record_image_problems(tx: Transaction, response: A, pins: Mapping[str, Pin]) -> A:
    """Store the results of lookups on the services, and add the errors to the response."""
    if not pins:
        return response
    for name, pin in pins.items():
        service = tx.named(Service, name)
        if service is not None and service.image_problem != pin.problem:
            tx.update(replace(service, image_problem=pin.problem))
    if isinstance(response, DeployStackResponse):
        for spec in response.stack.spec.services:
            pin, service = pins.get(spec.name, Pin()), tx.named(Service, spec.name)
            if service is not None and pin.is_fresh and spec.task.run.container.pull_refresh_ns:
                tx.update(replace(service, resolved_digest=pin.digest, resolved_at_ns=tx.now_ns))
        problems = {name: pin.problem for name, pin in pins.items() if pin.problem}
        return replace(response, image_problems=pairs(problems))
    if isinstance(response, Service):
        return replace(response, image_problem=pins[response.name].problem)
    return response


def _with_pin(spec: ServiceSpec, pin: Pin) -> ServiceSpec:
    resolved = RunSpec(image_digest=pin.digest, image_platforms=pin.platforms)
    return with_digest_of(spec, resolved)
