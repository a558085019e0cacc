"""Decides whether two digests are the same image for a service.

An index gets a new digest whenever any of its entries changes: another architecture was rebuilt, or
the build added provenance. Only the entries that the service's nodes would run matter.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import Pairs
from skep.domain.options.constraints import (
    FALLBACK_ARCHITECTURES,
    are_met,
    is_supported,
    normalize_architecture,
)
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import ANY_PLATFORM, DOCKER, Placement, ServiceSpec

# The variants that a 32-bit ARM node runs, in order of preference. Other nodes do not report their
# variant, so all variants of their architecture are compared.
_ARM_VARIANTS = {"armv7l": ("arm/v7", "arm/v6", "arm/v5"), "armv6l": ("arm/v6", "arm/v5")}


def is_same_image(spec: ServiceSpec, digest: str, platforms: Pairs, nodes: Iterable[Node]) -> bool:
    """Return whether a service would run the same image with another digest as with its own.

    Different digests are different images unless their platforms prove otherwise.

    Args:
        spec: The service's spec, with its recorded digest and platforms.
        digest: The other digest.
        platforms: The platforms of the other digest; see `RunSpec.image_platforms`.
        nodes: All nodes of the cluster. Nodes that are down or drained count, as they may return.
    """
    run = spec.task.run
    if not digest or digest == run.image_digest:
        return bool(digest)
    machines = _list_machines(spec.task.placement, nodes)
    choices = [
        (_select(run.image_platforms, machine), _select(platforms, machine)) for machine in machines
    ]
    if not any(old or new for old, new in choices):
        # No node runs the image natively, so any of its platforms may be emulated.
        choices = [(_manifests(run.image_platforms), _manifests(platforms))]
    is_known = any(old for old, _ in choices)
    return is_known and all(old == new and "" not in old for old, new in choices)


def _list_machines(placement: Placement, nodes: Iterable[Node]) -> set[str]:
    """Return the architectures, as kernels name them, on which a service could run."""
    eligible = {
        node.description.arch
        for node in nodes
        if DOCKER in node.description.engines
        and (not placement.platforms or is_supported(placement.platforms, node.description))
        and are_met(placement.constraints, node)
    }
    return eligible or {platform.arch for platform in placement.platforms if platform.arch}


def _select(platforms: Pairs, machine: str) -> set[str]:
    """Return the digests of the manifests that an engine may choose on a node."""
    offered, native = dict(platforms), normalize_architecture(machine)
    best = next((name for name in _ARM_VARIANTS.get(machine, ()) if name in offered), None)
    if best is not None:
        return _manifests(item for item in platforms if item[0] in (best, native, ""))
    architectures = {name.partition("/")[0] for name in offered}
    chosen = native if native in architectures else FALLBACK_ARCHITECTURES.get(native)
    return _manifests(item for item in platforms if item[0].partition("/")[0] in (chosen, ""))


def _manifests(platforms: Iterable[tuple[str, str]]) -> set[str]:
    return {item[1] for item in platforms if item != ANY_PLATFORM}
