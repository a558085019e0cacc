"""Finds the images that a stack must not update to, because their release was abandoned.

They are derived from the history, so every kind of failure and rollback counts. The actor copies
them to `Stack.failed_images` long before the history is pruned.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from skep.domain.image_platforms import is_same_image
from skep.domain.rows.auto_updates import FailedImage
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.spec.imagename import parse_image
from skep.domain.spec.service import RunSpec, ServiceSpec, with_digest_of
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.images.core.digests import image_of
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

# The list is part of the stack's row. Tags return to recent images, so the oldest are dropped.
FAILED_IMAGES_LIMIT = 50
_UNDONE = (RevisionOutcome.ROLLED_BACK, RevisionOutcome.ABORTED)

_Abandoned = Iterator[tuple[int, ServiceSpec]]


def get_tag(spec: ServiceSpec) -> str:
    """Return the full reference of a service's tag, or "" if it has none in a registry."""
    return image_of(spec) and parse_image(spec.task.run.image).text


def list_failed(view: View, stack: Stack, services: Sequence[Service]) -> tuple[FailedImage, ...]:
    """Return the recorded failures, with the history's failures of the tags that are followed."""
    specs = (*stack.spec.services, *(service.spec for service in services))
    followed = {get_tag(spec) for spec in specs if spec.auto_update is not None}
    abandoned = [*_scan_stack(view, stack)] if followed else []
    for service in services:
        abandoned += _scan_service(view, service) if get_tag(service.spec) in followed else ()
    failed = {image.digest: image for image in stack.failed_images}
    for number, spec in sorted(abandoned, key=lambda item: item[0]):
        digest, platforms = spec.task.run.image_digest, spec.task.run.image_platforms
        if digest and get_tag(spec) in followed:
            known = failed.get(digest)
            if known is None or known.revision < number:
                platforms = platforms or (known.platforms if known else ())
                failed[digest] = FailedImage(digest=digest, platforms=platforms, revision=number)
    ordered = sorted(failed.values(), key=lambda image: (image.revision, image.digest))
    return tuple(ordered[-FAILED_IMAGES_LIMIT:])


def find_failure(
    view: View, failed: Iterable[FailedImage], spec: ServiceSpec
) -> FailedImage | None:
    """Return the failed image that a spec would run, even if it had another index digest."""
    digest, platforms = spec.task.run.image_digest, spec.task.run.image_platforms
    for image in failed:
        run = RunSpec(image_digest=image.digest, image_platforms=image.platforms)
        if is_same_image(with_digest_of(spec, run), digest, platforms, view.all(Node)):
            return image
    return None


def _scan_stack(view: View, stack: Stack) -> _Abandoned:
    """Yield the specs with a digest that an abandoned deploy introduced.

    The deploy may have failed in a pre-start step, before any service got the digest.
    """
    rows = {row.number: row for row in revisions_of(view, stack)}
    for row in rows.values():
        if row.abandoned_at_ns is not None and (previous := rows.get(row.predecessor)):
            while previous.outcome is RevisionOutcome.REPLACED and previous.predecessor in rows:
                previous = rows[previous.predecessor]
            good = {spec.task.run.image_digest for spec in previous.spec.services}
            for spec in row.spec.services:
                if spec.task.run.image_digest not in good:
                    yield row.number, spec


def _scan_service(view: View, service: Service) -> _Abandoned:
    """Yield the specs with a digest that a service's update failed on, or its rollback left."""
    rows = sorted(view.revisions_of(service.id), key=lambda row: row.number)
    digests = [row.spec.task.run.image_digest for row in rows]
    for index, row in enumerate(rows):
        if row.predecessor_outcome in _UNDONE:
            # A rollback to an explicit revision may skip several images.
            for earlier in reversed(rows[:index]):
                if earlier.spec.task.run.image_digest == digests[index]:
                    break
                yield earlier.number, earlier.spec
        has_failed = row.predecessor_outcome is RevisionOutcome.FAILED and index > 1
        if has_failed and digests[index - 1] not in (digests[index - 2], digests[index]):
            yield rows[index - 1].number, rows[index - 1].spec
