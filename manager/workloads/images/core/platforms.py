"""Records the architectures of a service's image, so that its tasks get nodes that can run it.

They are recorded together with a digest and never change on their own, so they cause no update.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.options.constraints import normalize_architecture, runs_natively
from skep.domain.rows.images import Image, image_id
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.spec.imagename import parse_builtin_image
from skep.domain.spec.service import DOCKER, ServiceSpec, with_digest_of
from skep.manager.database.store.core.tables import View


def is_mixed(view: View) -> bool:
    """Return whether the nodes that run containers have more than one architecture."""
    return len(_list_node_architectures(view)) > 1


def _list_node_architectures(view: View) -> set[str]:
    """Return the architectures of the nodes that run containers."""
    descriptions = (node.description for node in view.all(Node))
    return {normalize_architecture(node.arch) for node in descriptions if DOCKER in node.engines}


def record_architectures(view: View, spec: ServiceSpec) -> ServiceSpec:
    """Return a spec, whose images are pinned, with the architectures to store.

    For an external image, `spec` has those that its registry reported. Nothing is recorded if no
    node has one of them. A node may still emulate one, and otherwise rejects the task.
    """
    run, existing = spec.task.run, view.named(Service, spec.name)
    old = None if existing is None else existing.spec.task.run
    if old is not None and (old.image, old.image_digest) == (run.image, run.image_digest):
        return with_digest_of(spec, old)
    resolved = run.image_architectures
    if (name := parse_builtin_image(run.image)) is not None:
        row = view.get(Image, image_id(name.repository, name.digest))
        resolved = () if row is None else row.architectures
    nodes = _list_node_architectures(view) if resolved else ()
    is_native = any(runs_natively(image, node) for image in resolved for node in nodes)
    return with_digest_of(spec, replace(run, image_architectures=resolved if is_native else ()))
