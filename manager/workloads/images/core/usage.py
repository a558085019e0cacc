"""An index of the images used by services, including their earlier revisions.

See `skep.manager.database.reconciler.index`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from skep.domain.rows.images import builtin_images, image_id
from skep.domain.rows.objects import Object, Revision
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import StackRevision
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View


def images_of(row: Object | None) -> Iterator[str]:
    """Yield the IDs of the images that a revision or a release refers to."""
    specs: Iterable[ServiceSpec] = ()
    if isinstance(row, Revision):
        specs = (row.spec,)
    elif isinstance(row, StackRevision):
        specs = row.spec.services
    elif isinstance(row, Release):
        specs = row.list_specs()
    for spec in specs:
        for name in builtin_images(spec):
            yield image_id(name.repository, name.digest)


class UsedImages:
    """Image reference counts, with one reference per revision."""

    kinds: tuple[type[Object], ...] = (Revision, StackRevision, Release)

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    def __contains__(self, id_: object) -> bool:
        return id_ in self._counts

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        before, after = list(images_of(old)), list(images_of(new))
        if before == after:
            return
        self._counts.update(after)
        self._counts.subtract(before)
        for id_ in before:
            if not self._counts[id_]:
                del self._counts[id_]

    def settle(self, view: View, at_once: int | None = None) -> bool:
        return True

    def check(self, view: View) -> None:
        expected = UsedImages()
        for kind in self.kinds:
            for row in view.all(kind):
                expected.change(view, None, row)
        assert self._counts == expected._counts, f"{self._counts} != {expected._counts}"
