"""Deploys a stack with images that are already running, in this stack or in another.

The images are selected in the deploy's transaction, so no other deploy can come between.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.base import replace
from skep.domain.releases import step_jobs
from skep.domain.rows.images import Image, image_users, map_images, named_images
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import ReleaseKind
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.spec.imagename import parse_builtin_image, parse_image
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, StackSpec, with_digest_of
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View


def keep_images(view: View, spec: StackSpec) -> StackSpec:
    """Return a stack's new spec with the images that its services are running.

    Raises:
        CallError: A service has no running image, a change of images is unfinished, or a job
            would run the image of a release that was rolled back.
    """
    stack = view.named(Stack, spec.name)
    running = {} if stack is None else running_specs(view, stack)
    if stack is not None and (name := _find_unfinished(view, stack)):
        raise failed_precondition(
            f"cannot keep the images: the rollout of a new image for service {name!r} has not "
            f"completed; wait for it ('skep service wait -p {stack.name}'), roll it back ('skep "
            f"rollback -p {stack.name}'), or deploy without --keep-images"
        )
    if stack is not None and (name := _find_abandoned_job(view, stack, running, spec)):
        raise failed_precondition(
            f"cannot keep the images: job {name!r} stayed on the image of a release that was "
            "rolled back, and would run it again; deploy the other services with --no-deps, or "
            "deploy without --keep-images"
        )
    sources = match_services(spec, running)
    for service in main_services(spec):
        if service.name not in sources:
            raise failed_precondition(
                f"service {service.name!r} has no running image to keep; deploy it once without "
                "--keep-images"
            )
    return with_images_of(spec, sources)


def running_specs(view: View, stack: Stack) -> dict[str, ServiceSpec]:
    """Return the specs of a stack's container services, including services that are yet to start.

    A job that is no longer in the stack is omitted, because it may remain from a failed release.
    """
    specs = {spec.name: spec for spec in stack.spec.services}
    for service in view.all(Service):
        is_current = service.name in specs or not service.spec.mode.is_job
        if service.stack_id == stack.id and is_current and not service.is_removing:
            specs[service.name] = service.spec
    return {name: spec for name, spec in specs.items() if spec.task.engine == DOCKER}


def _find_unfinished(view: View, stack: Stack) -> str:
    """Return the name of a service that is between two images, or "" if there is none."""
    for release in view.releases_of(stack.id):
        # A rollback has already decided which images run.
        is_decided = release.kind is ReleaseKind.ROLLBACK or release.status.partial is not None
        for change in release.changes if release.is_open and not is_decided else ():
            before, after = change.before, change.after
            if change.revision and before and after and _image(before) != _image(after):
                return change.name
    return ""


def _find_abandoned_job(
    view: View, stack: Stack, running: Mapping[str, ServiceSpec], spec: StackSpec
) -> str:
    """Return a job of `spec` that a rollback left on a failed image, which no service runs."""
    current = view.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    retained = () if current is None or current.partial is None else current.partial.services
    in_service = {_identity(item) for item in running.values() if not item.mode.is_job}
    for job in filter(None, (running.get(item.name) for item in main_services(spec))):
        is_left = job.name in retained and job.schedule is None and _identity(job) not in in_service
        images = filter(None, (view.get(Image, id_) for id_ in image_users((job,))))
        if is_left and any(image.failure for image in images):
            return job.name
    return ""


def _image(spec: ServiceSpec) -> tuple[str, str]:
    return spec.task.run.image, spec.task.run.image_digest


def _identity(spec: ServiceSpec) -> str:
    """Return a text that is equal for services with the same image."""
    return spec.task.run.image.rpartition("@")[2]


def main_services(spec: StackSpec) -> list[ServiceSpec]:
    """Return a stack's container services, without the jobs of their pre-start steps."""
    steps = {job.name for service in spec.services for job in step_jobs(service)}
    return [item for item in spec.services if item.task.engine == DOCKER and item.name not in steps]


def match_services(spec: StackSpec, sources: Mapping[str, ServiceSpec]) -> dict[str, ServiceSpec]:
    """Extend `sources`, which is keyed by service name, to services that share an image."""
    services, matches = main_services(spec), dict(sources)
    for service in services:
        peers = (peer.name for peer in services if _identity(peer) == _identity(service))
        candidates = {_identity(sources[name]): sources[name] for name in peers if name in sources}
        if service.name not in sources and len(candidates) == 1:
            (matches[service.name],) = candidates.values()
    return matches


def with_images_of(spec: StackSpec, sources: Mapping[str, ServiceSpec]) -> StackSpec:
    """Return a stack in which each service has the images of `sources[name]`, if there is one.

    A pre-start step that runs its service's image follows that service.

    Raises:
        CallError: A step or a mount uses an image that is built, and is not running yet.
    """
    specs = {service.name: service for service in spec.services}
    main = [service for service in main_services(spec) if service.name in sources]
    shared = {service.task.run.image: sources[service.name].task.run.image for service in main}
    for service in main:
        source = sources[service.name]
        images = shared | _pair_extra_images(service, source)
        images[service.task.run.image] = source.task.run.image
        specs[service.name] = _substitute(service, images, source)
        for job in filter(None, (specs.get(step.name) for step in step_jobs(service))):
            is_own = job.task.run.image != service.task.run.image
            specs[job.name] = _substitute(job, images, sources.get(job.name) if is_own else source)
    return replace(spec, services=tuple(specs[service.name] for service in spec.services))


def _pair_extra_images(spec: ServiceSpec, source: ServiceSpec) -> dict[str, str]:
    """Map the images of a service's mounts and steps to the source's with the same repository.

    Images of one repository are paired in order, unless only their order has changed.
    """
    theirs, images = _extra_images(source), dict[str, str]()
    for repository, ours in _extra_images(spec).items():
        others = theirs.get(repository, [])
        if len(others) == 1:
            others = others * len(ours)
        if len(others) == len(ours) and set(others) != set(ours):
            images.update(zip(ours, others, strict=True))
    return images


def _extra_images(spec: ServiceSpec) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for image, _ in list(named_images(spec))[1:]:
        if image:
            groups.setdefault(parse_image(image).name, []).append(image)
    return groups


def _substitute(
    spec: ServiceSpec, images: Mapping[str, str], source: ServiceSpec | None
) -> ServiceSpec:
    def substitute(image: str) -> str:
        name = parse_builtin_image(image)
        if image not in images and name is not None and not name.digest:
            raise failed_precondition(
                f"service {spec.name!r} uses image {image} in a step or a mount, but no running "
                "service does; deploy it once from source"
            )
        return images.get(image, image)

    new = map_images(spec, substitute)
    resolved = spec.task.run if new.task.run.image == spec.task.run.image else RunSpec()
    theirs = None if source is None else source.task.run
    if (
        theirs
        and theirs.image == new.task.run.image
        and (theirs.image_digest or "@" in theirs.image)
    ):
        resolved = theirs
    return with_digest_of(new, resolved)


def find_unpinned(specs: Iterable[ServiceSpec]) -> list[ServiceSpec]:
    """Return the services that have an image without a recorded digest."""
    return [
        spec for spec in specs if "@" not in spec.task.run.image and not spec.task.run.image_digest
    ]
