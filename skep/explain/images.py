"""Warnings about images that could not be resolved to a digest, or have lost a copy."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from skep.domain.rows.images import CachedImageStatus, Image, image_users, split_holders
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import ServiceSpec


def warnings(specs: Iterable[ServiceSpec], problems: Mapping[str, str]) -> list[str]:
    """Return a warning for each unresolved image. `problems` is keyed by service name.

    The warning ends with Docker's wording, so that users can search for it.
    """
    lines = []
    for spec in specs:
        problem = problems.get(spec.name)
        if not problem:
            continue
        if spec.task.run.image_digest:
            outcome = "using the previously recorded digest"
        else:
            outcome = (
                "its digest was not recorded. Each node will access it independently, possibly "
                "leading to different nodes running different versions of the image"
            )
        lines.append(f"skep: warning: {problem}; {outcome}")
    return list(dict.fromkeys(lines))


def describe_copies(image: Image, nodes: Sequence[Node]) -> str:
    """Return how many copies of an image are available, such as "1 of 2 (w1 is down)"."""
    live, lost = split_holders(image, nodes)
    text = f"{len(live)} of {max(len(image.copies), 1)}"
    names = ", ".join(node.name for node in lost)
    return f"{text} ({names} {'is' if len(lost) == 1 else 'are'} down)" if lost else text


def find_lost_copies(
    spec: ServiceSpec, images: Iterable[Image], nodes: Sequence[Node]
) -> list[tuple[str, str]]:
    """Return a message and advice for each of a service's images that has lost a copy."""
    used, findings = image_users((spec,)), []
    for image in (image for image in images if image.id in used):
        live, lost = split_holders(image, nodes)
        copies = f"available copies: {describe_copies(image, nodes)}"
        if not live:
            advice = "restore a node that has it, or deploy from source to push it again"
            findings.append((f"{image.name} is on no live node; {copies}", advice))
        elif lost:
            advice = "unless the node returns, the image is copied to another node, if there is one"
            findings.append((f"{image.name} has reduced redundancy; {copies}", advice))
    return findings


def describe_cached(image: CachedImageStatus) -> str:
    """Return where a registry image is stored, such as "docker.io/library/redis: w1, w2"."""
    return f"{image.name}: {', '.join(image.nodes) or 'only in the engines that have pulled it'}"


def list_cache_warnings(images: Iterable[CachedImageStatus]) -> list[str]:
    """Return a warning for each registry image that has too few copies in the cluster."""
    return [
        f"only one copy of image {image.name}, on {image.nodes[0]} ({image.problem})"
        if image.nodes
        else f"no copy of image {image.name} that nodes can share ({image.problem})"
        for image in images
        if image.problem
    ]
