"""Digests for the images of services, written into specs before a service is created or updated: so
all tasks of a revision run the same content, whatever becomes of the tag.

The rules are those of Docker's clients (docker/cli, `service` and `stack`): a problem is no reason
to refuse a service. Beyond them, an image that a service has already keeps its digest when no
registry answers, so that a redeploy replaces no task.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from skep.domain.base import Struct, pairs, replace
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    DeployStackResponse,
    ResolveImage,
    UpdateServiceRequest,
)
from skep.domain.rows.objects import Service
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import own_image, registry_of
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.spec.stacklabel import labelled_stack
from skep.manager.images.core.registry import with_digest
from skep.manager.services.revisions import stack_name
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

Q = TypeVar("Q", bound=Struct)
A = TypeVar("A", bound=Struct)


@dataclass(frozen=True)
class Pin:
    """An image's digest, and the problem if no registry gave one. Both are set where an earlier
    digest is kept, neither where no registry was asked."""

    digest: str = ""
    problem: str = ""


@dataclass(frozen=True)
class ImageLookup:
    """One service of a request, and what is known of its `image` ("" if it needs no digest). The
    login of its `stack` is used."""

    spec: ServiceSpec
    image: str
    known: Pin
    is_asked: bool
    stack: str

    def pin(self, answers: Mapping[tuple[str, str], Pin]) -> Pin:
        """The digest and problem to write, given the registries' answers by image and stack."""
        if not self.is_asked:
            return self.known
        found = answers[self.image, self.stack]
        return Pin(found.digest or self.known.digest, found.problem)


def has_specs(kind: type[Struct]) -> bool:
    """Whether requests of this type have services."""
    return kind in (CreateServiceRequest, UpdateServiceRequest, DeployStackRequest)


def specs_of(request: Struct) -> tuple[ServiceSpec, ...]:
    """The specs of the services in a request."""
    match request:
        case CreateServiceRequest() | UpdateServiceRequest():
            return (request.spec,)
        case DeployStackRequest():
            return request.spec.services
        case _:
            return ()


def image_of(spec: ServiceSpec) -> str:
    """The image whose digest a registry can give; "" if its name has a digest, if no registry may
    be asked, or if the service runs no container."""
    run = spec.task.run
    is_local = run.container.pull_policy is PullPolicy.NEVER
    is_known = is_local or "@" in run.image or own_image(run.image) is not None
    if spec.task.engine != DOCKER or is_known or not registry_of(run.image):
        return ""
    return run.image


def image_lookups(view: View, request: Any) -> tuple[ImageLookup, ...]:
    """The images that a request needs digests for."""
    found = []
    for spec in specs_of(request):
        image, before = image_of(spec), view.named(Service, spec.name)
        is_same = before is not None and image_of(before.spec) == image != ""
        known = Pin()
        if before is not None and is_same:
            known = Pin(before.spec.task.run.image_digest, before.image_problem)
        how = request.resolve_image
        is_wanted = how is ResolveImage.ALWAYS or (how is ResolveImage.CHANGED and not is_same)
        stack = stack_name(view, before) or labelled_stack(spec.labels)
        if isinstance(request, DeployStackRequest):
            stack = request.spec.name
        found.append(ImageLookup(spec, image, known, is_wanted and image != "", stack))
    return tuple(found)


def pinned(view: View, request: Q, pins: Mapping[str, Pin]) -> Q:
    """The request with digests in its specs, by the services' names. Digests that the client sent
    are replaced: they may be those of another image. Raises CallError for an image that the cluster
    itself should have, and doesn't."""
    if not pins:
        return request
    specs = tuple(_with_digest(spec, pins[spec.name].digest) for spec in specs_of(request))
    if isinstance(request, DeployStackRequest):
        found = tuple(
            with_digest(view, spec, f"spec.services[{place}]") for place, spec in enumerate(specs)
        )
        return replace(request, spec=replace(request.spec, services=found))
    return replace(request, spec=with_digest(view, specs[0], "spec"))


def noted(tx: Transaction, answer: A, pins: Mapping[str, Pin]) -> A:
    """The answer to a request with the problems of its images, which are also written to the
    services."""
    if not pins:
        return answer
    for name, pin in pins.items():
        service = tx.named(Service, name)
        if service is not None and service.image_problem != pin.problem:
            tx.update(replace(service, image_problem=pin.problem))
    if isinstance(answer, DeployStackResponse):
        problems = {name: pin.problem for name, pin in pins.items() if pin.problem}
        return replace(answer, image_problems=pairs(problems))
    if isinstance(answer, Service):
        return replace(answer, image_problem=pins[answer.name].problem)
    return answer


def _with_digest(spec: ServiceSpec, digest: str) -> ServiceSpec:
    run = replace(spec.task.run, image_digest=digest)
    return replace(spec, task=replace(spec.task, run=run))
