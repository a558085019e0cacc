"""Records the platforms of a service's image, so that its tasks get nodes that can run it.

They are recorded together with a digest and never change on their own, so they cause no update.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.options.constraints import normalize_architecture, runs_natively
from skep.domain.rows.images import Image, image_id
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.spec.imagename import parse_builtin_image
from skep.domain.spec.service import (
    ANY_PLATFORM,
    DOCKER,
    ServiceSpec,
    architectures_of,
    with_digest_of,
)
from skep.manager.database.store.core.tables import View


def is_mixed(view: View) -> bool:
    """Return whether the nodes that run containers have more than one architecture."""
    return len(_list_node_architectures(view)) > 1


def _list_node_architectures(view: View) -> set[str]:
    """Return the architectures of the nodes that run containers."""
    descriptions = (node.description for node in view.all(Node))
    return {normalize_architecture(node.arch) for node in descriptions if DOCKER in node.engines}


def record_platforms(view: View, spec: ServiceSpec) -> ServiceSpec:
    """Return a spec, whose images are pinned, with the platforms to store.

    For an external image, `spec` has those that its registry reported. They do not restrict
    placement if no node has one of them. A node may emulate one, and otherwise rejects the task.
    """
    run, existing = spec.task.run, view.named(Service, spec.name)
    old = None if existing is None else existing.spec.task.run
    if old is not None and (old.image, old.image_digest) == (run.image, run.image_digest):
        return with_digest_of(spec, old)
    platforms = run.image_platforms
    if (name := parse_builtin_image(run.image)) is not None:
        row = view.get(Image, image_id(name.repository, name.digest))
        platforms = () if row is None else tuple((item, "") for item in row.architectures)
    if offered := architectures_of(platforms):
        nodes = _list_node_architectures(view)
        if not any(runs_natively(image, node) for image in offered for node in nodes):
            platforms = (ANY_PLATFORM, *platforms)
    return with_digest_of(spec, replace(run, image_platforms=platforms))
