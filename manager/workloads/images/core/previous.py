"""Finds the digest that a service's image reference had before a change.

For a service with storage, this outlives the service: its data is still there after `skep down`, a
removal or a rename, and is as sensitive to another image as before. It also outlives another
reference that was never released, such as a mistyped tag.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain

from skep.domain.base import Pairs, Struct
from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.objects import RecordedImage, Revision, Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import ImageName, is_same_reference, parse_image
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import has_writable_storage, write_same_storage, writes_to_any
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.downgrades import last_started
from skep.manager.orchestration.volumes.member_data import list_recent_revisions


@dataclass(frozen=True)
class Previous:
    """An image that a service, or its predecessor on the same storage, has had."""

    digest: str
    """Empty if the tag has never been resolved."""
    platforms: Pairs
    is_deployed: bool = False
    """Whether the service itself has the image now."""


class PreviousImages:
    """The earlier images of the services in one request."""

    def __init__(self, view: View, request: Struct) -> None:
        self._view = view
        self._deploy = request if isinstance(request, DeployStackRequest) else None

    def find(self, spec: ServiceSpec, stack: str) -> Previous | None:
        """Return the previous image of a service of `stack`, or None if its reference is new."""
        old = self._find_deployed(spec.name)
        if old is not None:
            run = old.task.run
            if is_same_reference(run.image, spec.task.run.image):
                return Previous(run.image_digest, run.image_platforms, True)
            if not (has_writable_storage(spec) or spec.name in self._anonymous_owners):
                return None
        recent = self._list_recent(spec.name)
        for run in (row.spec.task.run for row in recent):
            if run.image_digest and is_same_reference(run.image, spec.task.run.image):
                return Previous(run.image_digest, run.image_platforms)
        if recent and recent[-1].predecessor:
            return None  # The service has released an update since it took over the data.
        if self._deploy is not None and self._deploy.preview is not None:
            return None  # Its volumes are not yet isolated from those of other stacks.
        record = next(
            chain(self._list_other_writers(spec, stack), self._list_removed(spec, stack)), None
        )
        return None if record is None else Previous(record.digest, record.platforms)

    def has_storage(self, spec: ServiceSpec, previous: Previous) -> bool:
        """Return whether data is at stake if a service leaves its previous image.

        Storage that the change removes counts, because the removal may be a mistake.
        """
        service = self._view.named(Service, spec.name)
        if not previous.digest:
            return service is not None and last_started(self._view, service) is not None
        if has_writable_storage(spec):
            return True
        if service is None:
            is_policy = spec.task.run.container.pull_policy is PullPolicy.MISSING
            return not (previous.is_deployed or is_policy)
        return has_writable_storage(service.spec) or spec.name in self._anonymous_owners

    def _find_deployed(self, name: str) -> ServiceSpec | None:
        """Return a service's spec, or the spec that a deploy in progress is about to give it."""
        service = self._view.named(Service, name)
        return self._waiting.get(name) or (None if service is None else service.spec)

    def _list_recent(self, name: str) -> list[Revision]:
        """Return a service's revisions since the last one that was both released and started."""
        service = self._view.named(Service, name)
        if service is None:
            return []
        started = last_started(self._view, service)
        settled = 0 if started is None else min(started.number, service.released_revision)
        return list_recent_revisions(self._view, service, settled)

    def _list_other_writers(self, spec: ServiceSpec, stack_name: str) -> Iterator[RecordedImage]:
        """Yield the images of the services whose storage a new service takes over or shares."""
        has_storage, stack = has_writable_storage(spec), self._view.named(Stack, stack_name)
        if not has_storage and not self._anonymous_owners:
            return
        paths = _list_project_paths(spec)
        for other in self._writers.get(parse_image(spec.task.run.image), ()):
            is_sibling = stack is not None and other.stack_id == stack.id
            is_renamed = other.name in self._anonymous_owners and self._is_dropped(other.name)
            if (is_sibling and (is_renamed or paths & _list_project_paths(other.spec))) or (
                has_storage and write_same_storage(other.spec, spec)
            ):
                yield RecordedImage.from_spec(other.spec)

    def _is_dropped(self, name: str) -> bool:
        deploy = self._deploy
        if deploy is None or deploy.partial or name in deploy.spec.omitted:
            return False
        return all(spec.name != name for spec in deploy.spec.services)

    def _list_removed(self, spec: ServiceSpec, stack_name: str) -> Iterator[RecordedImage]:
        """Yield the images of removed services that have left data for a new service."""
        image, paths = spec.task.run.image, _list_project_paths(spec)
        has_storage = has_writable_storage(spec)
        for volume, record in self._records.get(parse_image(image), ()):
            is_own = record.service_name == spec.name and (has_storage or volume.anonymous)
            is_ours = volume.stack == stack_name and (is_own or volume.project_path in paths)
            if is_ours or (has_storage and writes_to_any(spec, (volume.name,))):
                yield record
        stack = self._view.named(Stack, stack_name)
        is_policy = spec.task.run.container.pull_policy is PullPolicy.MISSING
        for record in stack.removed_images if stack and (has_storage or is_policy) else ():
            if record.service_name == spec.name and is_same_reference(record.image, image):
                yield record

    @functools.cached_property
    def _anonymous_owners(self) -> set[str]:
        """The services that retain anonymous volumes, whether or not they have tasks."""
        mounts = (volume.anonymous for volume in self._view.all(Volume))
        return {name for mount in mounts if mount is not None for name in mount.services}

    @functools.cached_property
    def _waiting(self) -> dict[str, ServiceSpec]:
        stack = self._view.named(Stack, self._deploy.spec.name) if self._deploy else None
        if stack is None or stack.update is None or not stack.update.state.is_active:
            return {}
        names = {change.name for change in stack.update.services if change.is_waiting}
        return {spec.name: spec for spec in stack.spec.services if spec.name in names}

    @functools.cached_property
    def _writers(self) -> dict[ImageName, list[Service]]:
        """The long-running services that have a digest and may have storage, by reference."""
        writers: dict[ImageName, list[Service]] = {}
        for row in self._view.all(Service):
            run = row.spec.task.run
            may_write = bool(run.mounts) or row.name in self._anonymous_owners
            if may_write and run.image_digest and not (row.spec.mode.is_job or row.one_off):
                writers.setdefault(parse_image(run.image), []).append(row)
        return writers

    @functools.cached_property
    def _records(self) -> dict[ImageName, list[tuple[Volume, RecordedImage]]]:
        records: dict[ImageName, list[tuple[Volume, RecordedImage]]] = {}
        for volume in self._view.all(Volume):
            for record in volume.images:
                records.setdefault(parse_image(record.image), []).append((volume, record))
        return records


def _list_project_paths(spec: ServiceSpec) -> set[str]:
    """Return the writable paths in the project directory, which do not name their storage yet."""
    mounts = (mount for mount in spec.task.run.mounts if not mount.is_read_only)
    return {mount.project.path for mount in mounts if mount.project is not None}
