"""Releases the images that one stack runs to another stack.

An image of the source stack is stored again under the target's name. It then belongs to the target
for permissions and retention, and no data moves, because nodes store images by digest.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.base import replace
from skep.domain.image_platforms import is_same_image
from skep.domain.messages.control import DeployStackRequest, Promotion
from skep.domain.options.option import with_value
from skep.domain.releases import step_jobs, with_release
from skep.domain.rows.images import Image, image_id, map_images
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Phase
from skep.domain.rows.releases import list_active
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import UpdateState
from skep.domain.rows.users import User
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import parse_builtin_image
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, with_digest_of
from skep.errors import CallError, Code, invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.images.core import running
from skep.manager.workloads.images.core.copies import stack_of
from skep.manager.workloads.images.core.previous import PreviousImages
from skep.manager.workloads.images.core.registry import address_of, store_image
from skep.manager.workloads.resources.core.status import service_view

_HEALTHY = (Phase.CONVERGED, Phase.COMPLETED, Phase.RUNNING, Phase.WAITING)


def promote(tx: Transaction, request: DeployStackRequest, user: User | None) -> DeployStackRequest:
    """Return a deploy with the source stack's images. `user` is None if the caller is unrestricted.

    Raises:
        Rejected: The request is inconsistent.
        CallError: A stack is missing or is a preview, the source is not healthy, a built service
            has no counterpart, or the user may not store the images.
    """
    promotion = request.promotion
    assert promotion is not None, request.spec.name
    if request.keep_images or request.rollback or promotion.source == request.spec.name:
        raise invalid_field("promotion", "a promotion must take its images from another stack")
    source, target = tx.named(Stack, promotion.source), tx.named(Stack, request.spec.name)
    if source is None:
        raise CallError(Code.NOT_FOUND, f"stack {promotion.source!r} not found")
    if any(item and item.expires_at_ns for item in (source, target)) or request.lifetime_ns:
        raise failed_precondition(
            "cannot promote from or to a preview; deploy the reviewed code to a regular stack"
        )
    revision = tx.get(StackRevision, stack_revision_id(source.id, source.revision))
    if problem := _find_source_problem(tx, source, revision):
        raise failed_precondition(
            f"cannot promote stack {source.name!r}: {problem}; see 'skep why -p {source.name}'"
        )
    spec = request.spec if request.spec.services else _current_spec(tx, target, request.spec.name)
    sources = _match(spec, promotion, running.running_specs(tx, source))
    current = {} if target is None else running.running_specs(tx, target)
    history = PreviousImages(tx, request)
    for service in running.main_services(spec):
        if _key(spec, service) in promotion.skip:
            sources.pop(service.name, None)
            sources |= {service.name: current[service.name]} if service.name in current else {}
        elif service.name in sources:
            counterpart = sources[service.name]
            sources[service.name] = _check_moved_tag(tx, request, history, service, counterpart)
        name = parse_builtin_image(service.task.run.image)
        if service.name not in sources and name and stack_of(name.repository) == spec.name:
            raise failed_precondition(
                f"stack {source.name!r} has no image for service {service.name!r}; name its "
                f"counterpart (--map {_key(spec, service)}=SERVICE), or keep its running image "
                f"(--skip {_key(spec, service)})"
            )
        if service.name in sources:
            sources[service.name] = _adopt(tx, user, (spec, source), service, sources[service.name])
    origin = f"promoted from {source.name} revision {source.revision}"
    return replace(
        request,
        spec=running.with_images_of(spec, sources),
        message=f"{request.message} ({origin})" if request.message else origin,
        git_commit="" if revision is None else revision.git_commit,
        is_dirty=revision is not None and revision.is_dirty,
    )


def source_name(promotion: Promotion, target: str, service: str) -> str:
    """Return the full name of the service that a service of the target takes its image from."""
    key = service.removeprefix(f"{target}_")
    return f"{promotion.source}_{dict(promotion.services).get(key, key)}"


def _key(stack: StackSpec, service: ServiceSpec) -> str:
    return service.name.removeprefix(f"{stack.name}_")


def _find_source_problem(view: View, stack: Stack, revision: StackRevision | None) -> str:
    state = UpdateState.COMPLETED if stack.update is None else stack.update.state
    if stack.is_down:
        return "it is down"
    if stack.is_removing or state.is_active:
        return f"it is being {'removed' if stack.is_removing else 'rolled out'}"
    if state is not UpdateState.COMPLETED or (revision and revision.abandoned_at_ns is not None):
        return "its latest release failed"
    for service in filter(None, (view.named(Service, spec.name) for spec in stack.spec.services)):
        if service.spec.schedule is None and service_view(view, service).phase not in _HEALTHY:
            return f"service {service.name!r} has not converged"
    return ""


def _current_spec(view: View, stack: Stack | None, name: str) -> StackSpec:
    """Return a stack's spec, including the changes that were made to its services since."""
    if stack is None or not stack.spec.services:
        raise CallError(
            Code.NOT_FOUND, f"stack {name!r} not found; to create it, pass its stack file with -c"
        )
    if list_active(view.releases_of(stack.id)):
        raise failed_precondition(
            f"stack {name!r} is being updated; wait for the update: skep service wait -p {name}"
        )
    changes = () if stack.update is None else stack.update.services
    waiting = {change.name for change in changes if change.is_waiting}
    specs = []
    for spec in stack.spec.services:
        service = view.named(Service, spec.name)
        if service is not None and not service.is_removing and spec.name not in waiting:
            specs.append(service.spec)
        elif spec.name in waiting or spec.mode.is_job:
            specs.append(spec)
    if not specs or stack.is_down:
        raise failed_precondition(f"stack {name!r} has no services; pass its stack file with -c")
    # A service without steps is passed as the release, so that no job is derived again.
    unchanged = next((spec for spec in specs if not step_jobs(spec)), specs[0])
    return with_release(stack.spec, specs, unchanged)


def _match(
    spec: StackSpec, promotion: Promotion, available: Mapping[str, ServiceSpec]
) -> dict[str, ServiceSpec]:
    """Return the source's spec for each service of the target that has a counterpart."""
    keys = {_key(spec, service) for service in running.main_services(spec)}
    for key in (*dict(promotion.services), *promotion.skip):
        if key not in keys:
            raise invalid_field("promotion", f"stack {spec.name!r} has no service {key[:80]!r}")
    for _, key in promotion.services:
        if f"{promotion.source}_{key}" not in available:
            raise invalid_field(
                "promotion", f"stack {promotion.source!r} has no service {key[:80]!r}"
            )
    names = {item.name: source_name(promotion, spec.name, item.name) for item in spec.services}
    for key in promotion.skip:
        del names[f"{spec.name}_{key}"]
    sources = {name: available[other] for name, other in names.items() if other in available}
    if not any(service.name in sources for service in running.main_services(spec)):
        raise failed_precondition(
            f"no container service of stack {spec.name!r} has a counterpart in "
            f"{promotion.source!r}; pair the services with --map SERVICE=SOURCE_SERVICE"
        )
    return running.match_services(spec, sources)


def _check_moved_tag(
    view: View,
    request: DeployStackRequest,
    history: PreviousImages,
    service: ServiceSpec,
    counterpart: ServiceSpec,
) -> ServiceSpec:
    """Return the counterpart, with the target's digest if both have the same tag and image.

    Raises:
        CallError: Only the digest would change for a service with storage, and nothing asks for it.
    """
    theirs, stack = counterpart.task.run, request.spec
    spec = with_value(service, "task.run.image", theirs.image)
    previous = history.find(spec, stack.name) if theirs.image_digest else None
    if previous is None or request.promotion is None:
        return counterpart
    ours = RunSpec(image_digest=previous.digest, image_platforms=previous.platforms)
    old, key = with_digest_of(spec, ours), _key(stack, service)
    if is_same_image(old, theirs.image_digest, theirs.image_platforms, view.all(Node)):
        return with_digest_of(counterpart, ours)
    is_requested = key in dict(request.promotion.services) or (
        service.task.run.container.pull_policy is PullPolicy.ALWAYS
    )
    if not (is_requested or service.mode.is_job) and history.has_storage(spec, previous):
        raise failed_precondition(
            f"service {service.name!r} has storage, and {counterpart.name!r} runs another image "
            f"for the same tag {theirs.image}; to keep the image, pass --skip {key}; to replace "
            f"it, pass --map {key}={counterpart.name.removeprefix(f'{request.promotion.source}_')}"
        )
    return counterpart


def _adopt(
    tx: Transaction,
    user: User | None,
    stacks: tuple[StackSpec, Stack],
    service: ServiceSpec,
    counterpart: ServiceSpec,
) -> ServiceSpec:
    """Store a counterpart's images in the target stack, and return it with their new names."""
    target, source = stacks
    own = parse_builtin_image(service.task.run.image)

    def copy(text: str) -> str:
        name = parse_builtin_image(text)
        if name is None or stack_of(name.repository) != source.name:
            return text
        image = tx.get(Image, image_id(name.repository, name.digest))
        copies = [item for item in (image.copies if image else ()) if item.is_complete]
        nodes = (tx.get(Node, item.node_id) for item in copies)
        if image is None or not any(node and address_of(node) for node in nodes):
            raise failed_precondition(
                f"image {text} is on no live node; deploy stack {source.name!r} again to push it"
            )
        repository, tag = target.name + name.repository.removeprefix(source.name), name.tag
        if own and stack_of(own.repository) == target.name and text == counterpart.task.run.image:
            repository, tag = own.repository, own.tag
        row = Image(id="", name=repository, digest=image.digest, tag=tag, blobs=image.blobs)
        store_image(tx, user, replace(row, architectures=image.architectures), copies)
        return row.reference

    return map_images(counterpart, copy)


def list_notes(view: View, promotion: Promotion, target: StackSpec) -> tuple[str, ...]:
    """Describe where the result of a promotion may differ from its source."""
    source = view.named(Stack, promotion.source)
    assert source is not None, promotion
    available = running.running_specs(view, source)
    names = {item.name: source_name(promotion, target.name, item.name) for item in target.services}
    main = running.main_services(source.spec)
    notes = [
        f"{spec.name} was not promoted, because stack {target.name} has no such service"
        for spec in main
        if spec.name not in names.values()
    ]
    notes += (
        f"{spec.name} has no recorded digest, so {spec.task.run.image} was promoted only by name"
        for spec in running.find_unpinned(available.values())
        if spec.name in names.values()
    )
    return tuple(notes)
