"""Records which pushed images belong to a release that failed or was rolled back.

The record is stored with the image, so it outlives the stack's revisions. A push clears it. A stack
can only affect its own images, so a preview cannot block an image of production.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.rows.images import Image, image_users
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.transaction import Transaction

Specs = Iterable[ServiceSpec]


def mark_failed(tx: Transaction, stack: str, abandoned: Specs, base: Specs, failure: str) -> None:
    """Set `Image.failure` on the images that the `abandoned` specs use and `base` does not."""
    _set_failure(tx, stack, image_users(abandoned).keys() - image_users(base).keys(), failure)


def mark_release(tx: Transaction, stack: Stack, release: Release) -> None:
    """Set `Image.failure` on the images that a failed release has introduced."""
    names = release.list_names()
    good = [spec for spec in stack.spec.services if spec.name not in names]
    good += (change.before for change in release.changes if change.before)
    new = (change.after for change in release.changes if change.after)
    mark_failed(tx, stack.name, new, good, f"revision {release.number} failed")


def clear_failed(tx: Transaction, stack: str, specs: Specs) -> None:
    """Clear `Image.failure` on the images of specs that have been released after all."""
    _set_failure(tx, stack, image_users(specs), "")


def _set_failure(tx: Transaction, stack: str, ids: Iterable[str], failure: str) -> None:
    for id_ in sorted(ids):
        image = tx.get(Image, id_) if id_.startswith(f"{stack}/") else None
        if image is not None and bool(image.failure) != bool(failure):
            tx.update(replace(image, failure=failure))
