"""Decides which tags are checked, on whose behalf, and when.

All times come from rows, so that neither a restart nor a new leader repeats a check.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from skep.domain.base import SECOND_NS, ServiceId, replace
from skep.domain.principal import Principal
from skep.domain.rows.image_checks import ImageCheck
from skep.domain.rows.objects import Registry, Revision, Service, revision_id
from skep.domain.spec.imagename import DOCKER_HUB, parse_image, registry_of
from skep.domain.tags import parse_version
from skep.manager.controllers.image_checks.core.limits import get_backoff_end_ns
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.principals import revision_principal
from skep.manager.workloads.images.core import checks

# However often users ask or deploy, the checks of a tag are at least this far apart.
MIN_GAP_NS, HUB_MIN_GAP_NS = 5 * SECOND_NS, 60 * SECOND_NS
FIRST_RETRY_NS = 60 * SECOND_NS


@dataclass
class TagUse:
    """The services that use a tag with the same credentials."""

    check: ImageCheck
    service_ids: list[ServiceId] = field(default_factory=list)

    def iterate_services(self, view: View) -> Iterator[Service]:
        """Yield the services that still exist."""
        return filter(None, (view.get(Service, id_) for id_ in self.service_ids))

    def get_principal(self, view: View) -> Principal | None:
        """Return who is charged for a check: an admin if possible, and a preview if necessary."""
        revisions = (
            view.get(Revision, revision_id(service.id, service.revision))
            for service in self.iterate_services(view)
        )
        return min(
            (revision_principal(view, revision) for revision in revisions),
            key=lambda principal: (not principal.is_admin, principal.is_preview, principal.user),
            default=None,
        )

    def needs_platforms(self, view: View, check: ImageCheck) -> bool:
        """Return whether a service's status depends on platforms that have not been fetched."""
        digests = {row.spec.task.run.image_digest for row in self.iterate_services(view)}
        return not check.has_platforms and bool(digests - {"", check.digest})


def add_use(view: View, service: Service, uses: dict[str, TagUse]) -> None:
    """Add a service to the use of its tag, if that is checked. Uses are keyed by row ID."""
    if checks.is_checked(service) and checks.are_checks_enabled(view):
        check = checks.get_check(view, service)
        uses.setdefault(check.id, TagUse(check)).service_ids.append(service.id)


def sync_checks(tx: Transaction, uses: Mapping[str, TagUse | None]) -> None:
    """Create the rows with these IDs that are used, and delete the rest."""
    for id_, use in uses.items():
        if use is None:
            tx.remove(ImageCheck, id_)
        elif tx.get(ImageCheck, id_) is None:
            tx.create(_as_blank(use.check))


def request_checks(tx: Transaction, uses: Mapping[str, TagUse]) -> list[str]:
    """Request a check of each tag that may soon be checked again, and return their IDs."""
    requested = []
    for id_, use in uses.items():
        check = tx.get(ImageCheck, id_)
        if check is None:
            tx.create(replace(_as_blank(use.check), requested_at_ns=tx.now_ns))
        elif check.attempted_at_ns + get_min_gap_ns(check) > tx.now_ns + MIN_GAP_NS:
            continue
        elif not is_requested(check):
            tx.update(replace(check, requested_at_ns=max(tx.now_ns, check.attempted_at_ns + 1)))
        requested.append(id_)
    return requested


def _as_blank(check: ImageCheck) -> ImageCheck:
    return ImageCheck(id=check.id, image=check.image, credentials_name=check.credentials_name)


def is_requested(check: ImageCheck) -> bool:
    """Return whether a user is waiting for a check."""
    return check.requested_at_ns > check.attempted_at_ns


def get_min_gap_ns(check: ImageCheck) -> int:
    """Return the shortest time between two checks of a tag."""
    return HUB_MIN_GAP_NS if registry_of(check.image) == DOCKER_HUB else MIN_GAP_NS


def get_due_at_ns(view: View, use: TagUse, check: ImageCheck) -> int:
    """Return when a tag must be checked next."""
    earliest_ns = check.attempted_at_ns + get_min_gap_ns(check)
    if not check.attempted_at_ns or is_requested(check) or _is_superseded(view, use, check):
        return earliest_ns
    interval_ns = min(
        (checks.get_check_interval_ns(service.spec) for service in use.iterate_services(view)),
        default=checks.CHECK_INTERVAL_NS,
    )
    if not check.failures:
        return max(earliest_ns, check.attempted_at_ns + interval_ns)
    retry_ns = min(FIRST_RETRY_NS << min(check.failures - 1, 20), interval_ns)
    return max(earliest_ns, check.attempted_at_ns + retry_ns, get_backoff_end_ns(view, check))


def _is_superseded(view: View, use: TagUse, check: ImageCheck) -> bool:
    """Return whether the credentials or the services have changed since the last attempt."""
    login = view.named(Registry, check.credentials_name)
    if login is not None and login.updated_at_ns >= check.attempted_at_ns:
        return True
    if not (check.error or check.platforms_error) and use.needs_platforms(view, check):
        return True
    attempt = replace(check, checked_at_ns=check.attempted_at_ns)
    return any(checks.is_deployed_since(view, row, attempt) for row in use.iterate_services(view))


def needs_tags(check: ImageCheck, now_ns: int) -> bool:
    """Return whether a check that starts now must also list the repository's tags."""
    if parse_version(parse_image(check.image).tag) is None:
        return False
    if not check.tags.pages:
        return True
    age_ns = now_ns - check.tags_listed_at_ns
    if check.requested_at_ns > check.tags_listed_at_ns:
        return age_ns >= check.tags.pages * get_min_gap_ns(check)
    return age_ns >= checks.TAGS_INTERVAL_NS
