"""Determines whether other versions in a stack's history have written to a service's storage."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from skep.domain.releases import is_same_version
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.storage import find_storage_roots, write_same_storage
from skep.manager.database.store.core.tables import View

# Maximum number of mounts that one search may inspect, which takes about 0.1 s.
WORK_LIMIT = 20_000


class StorageHistory:
    """An index of the services in `stacks` by storage, valid for a single request."""

    def __init__(self, view: View, stacks: Iterable[StackSpec]) -> None:
        self._view = view
        self._specs = [spec for stack in stacks for spec in stack.services]
        self._work = sum(len(spec.task.run.mounts) for spec in self._specs)

    def has_other_writer(self, target: ServiceSpec) -> bool:
        """Return whether another version has written to the storage of `target`.

        This includes inherited anonymous volumes. Once `WORK_LIMIT` is exceeded, the result is True
        for every target that has storage.
        """
        roots, heirs = find_storage_roots(target), self._heirs.get(target.name, set())
        if self._work > WORK_LIMIT:
            return bool(roots or heirs)
        for key in (*roots, *((Volume, name) for name in heirs)):
            for spec in self._specs_by_key.get(key, ()):
                self._work += 1 + len(spec.task.run.mounts) + len(target.task.run.mounts)
                if self._work > WORK_LIMIT:
                    return True
                if not is_same_version(target, spec) and (
                    spec.name in heirs or write_same_storage(target, spec)
                ):
                    return True
        return False

    @cached_property
    def _heirs(self) -> dict[str, set[str]]:
        """Service names mapped to the services that share an anonymous volume with them."""
        heirs: dict[str, set[str]] = {}
        for volume in self._view.all(Volume):
            if volume.anonymous is not None:
                names = {*volume.anonymous.services, *volume.anonymous.former_services}
                for name in names:
                    heirs.setdefault(name, set()).update(names)
        return heirs

    @cached_property
    def _specs_by_key(self) -> dict[object, list[ServiceSpec]]:
        specs: dict[object, list[ServiceSpec]] = {}
        for spec in self._specs:
            for key in (*find_storage_roots(spec), (Volume, spec.name)):
                specs.setdefault(key, []).append(spec)
        return specs
