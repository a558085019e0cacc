"""Derives from the stored checks whether a service runs the latest image.

Every manager loads this module. The code that performs the checks is loaded on demand.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.image_platforms import is_same_image
from skep.domain.rows.image_checks import CHECKS_OFF, ImageCheck, ImageState, ImageStatus
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster, Registry, Revision, Service, revision_id
from skep.domain.spec.imagename import parse_builtin_image, parse_image, select_credentials
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.tags import parse_version
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.images.core.digests import image_of

CHECK_INTERVAL_NS = 6 * 3600 * SECOND_NS
# An automatic update must not release a digest that the tag has long since left.
AUTO_UPDATE_INTERVAL_NS = 900 * SECOND_NS
# A list of tags can take a hundred requests, and nothing is deployed from it.
TAGS_INTERVAL_NS = 24 * 3600 * SECOND_NS
# A result expires this long after the next check was due, which may have to wait for its turn.
GRACE_NS = 1800 * SECOND_NS
NOT_CHECKED = "not checked yet"


def get_check_interval_ns(spec: ServiceSpec) -> int:
    """Return how often a service's tag must be checked. A shared tag gets the shortest interval."""
    return CHECK_INTERVAL_NS if spec.auto_update is None else AUTO_UPDATE_INTERVAL_NS


def are_checks_enabled(view: View) -> bool:
    """Return whether the cluster checks images."""
    return all(cluster.checks_images for cluster in view.all(Cluster))


def is_checked(service: Service) -> bool:
    """Return whether a service has a tag to check in an external registry."""
    return not service.is_removing and service.one_off is None and image_of(service.spec) != ""


def get_check(view: View, service: Service) -> ImageCheck:
    """Return the row of a service that `is_checked`, or a blank row if none is stored."""
    name = parse_image(service.spec.task.run.image)
    logins = (row.name for row in view.all(Registry))
    login = select_credentials(logins, name.server, stack_name(view, service)) or ""
    id_ = f"{name.text}/{login}"
    return view.get(ImageCheck, id_) or ImageCheck(id=id_, image=name.text, credentials_name=login)


def is_deployed_since(view: View, service: Service, check: ImageCheck) -> bool:
    """Return whether a service may run a digest that is newer than the one that was checked."""
    if service.spec.task.run.image_digest in ("", check.digest):
        return False
    revision = view.get(Revision, revision_id(service.id, service.revision))
    return (revision or service).created_at_ns >= check.checked_at_ns


def get_image_status(view: View, service: Service, now_ns: int) -> ImageStatus | None:
    """Return how a service's image compares with its registry, or None if that does not apply."""
    image = service.spec.task.run.image
    if service.spec.task.engine != DOCKER or service.is_removing or service.one_off is not None:
        return None
    if parse_builtin_image(image) is not None:
        return ImageStatus(state=ImageState.BUILT_IN)
    if not is_checked(service):
        return ImageStatus(state=ImageState.PINNED if "@" in image else ImageState.LOCAL)
    if not are_checks_enabled(view):
        return ImageStatus(reason=CHECKS_OFF)
    check = get_check(view, service)
    if check.error or not check.checked_at_ns:
        return ImageStatus(reason=check.error or NOT_CHECKED, checked_at_ns=check.checked_at_ns)
    if now_ns - check.checked_at_ns > get_check_interval_ns(service.spec) + GRACE_NS:
        return ImageStatus(reason="the last check is too old", checked_at_ns=check.checked_at_ns)
    if is_deployed_since(view, service, check):
        reason = "not checked since the service was deployed"
        return ImageStatus(reason=reason, checked_at_ns=check.checked_at_ns)
    status = _compare_digests(view, service, check)
    if status.state is ImageState.UP_TO_DATE and (progress := _find_rollout(view, service)):
        reason = f"{progress}, so tasks may still run another image"
        status = replace(status, state=ImageState.UNKNOWN, reason=reason)
    return _with_tags(status, check, now_ns)


def _find_rollout(view: View, service: Service) -> str:
    """Describe an unfinished update or rollback that involves another image, or return ""."""
    update, digest = service.update, service.spec.task.run.image_digest
    if update is None or service.is_stopped:
        return ""
    if not (update.state.is_active or update.state.is_paused):
        return ""
    rows = (row for row in view.revisions_of(service.id) if row.number >= update.base_revision)
    if all(row.spec.task.run.image_digest == digest for row in rows):
        return ""
    if service.is_awaiting_promotion:
        return "its release is awaiting promotion"
    kind = "rollback" if update.state.is_rollback else "update"
    return f"its {kind} is {'paused' if update.state.is_paused else 'in progress'}"


def _compare_digests(view: View, service: Service, check: ImageCheck) -> ImageStatus:
    status = ImageStatus(
        digest=check.digest, changed_at_ns=check.changed_at_ns, checked_at_ns=check.checked_at_ns
    )
    digest = service.spec.task.run.image_digest
    if not digest:
        # An ordinary deploy does not record one for a service with storage.
        command = f"skep service update --image {service.spec.task.run.image} {service.name}"
        return replace(status, reason=f"the service has no recorded digest; run: {command}")
    if digest == check.digest:
        return replace(status, state=ImageState.UP_TO_DATE)
    if not check.has_platforms:
        problem = check.platforms_error or NOT_CHECKED
        reason = f"the tag has a new digest, but its platforms are unknown: {problem}"
        return replace(status, reason=reason)
    is_same = is_same_image(service.spec, check.digest, check.platforms, view.all(Node))
    return replace(status, state=ImageState.UP_TO_DATE if is_same else ImageState.MOVED)


def _with_tags(status: ImageStatus, check: ImageCheck, now_ns: int) -> ImageStatus:
    if parse_version(parse_image(check.image).tag) is None:
        return status
    tags, problem = check.tags, NOT_CHECKED
    if check.tags_listed_at_ns and now_ns - check.tags_listed_at_ns <= 2 * TAGS_INTERVAL_NS:
        status = replace(status, newer_tag=tags.newer_tag, newer_major_tag=tags.newer_major_tag)
        problem = tags.problem
    if problem and not status.reason:
        status = replace(status, reason=f"newer tags may exist: {problem}")
    if status.state is not ImageState.UP_TO_DATE or not (status.is_outdated or problem):
        return status
    return replace(status, state=ImageState.NEWER_TAG if status.is_outdated else ImageState.UNKNOWN)
