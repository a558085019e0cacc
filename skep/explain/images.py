"""Warnings about images that were not resolved or not updated, or have lost a copy."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from skep.domain.rows.images import CachedImageStatus, Image, image_users, split_holders
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import ServiceSpec

_DELETED = (
    "the registry has deleted the digest that it uses, so its tasks can start only while a node "
    "still has a copy"
)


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


def describe_held(
    spec: ServiceSpec, reason: str, *, is_deleted: bool = False, is_deployed: bool = True
) -> str:
    """Return the warning for a service that does not take the newer image of its tag."""
    image = spec.task.run.image
    state = f"a newer image exists for {image}"
    if not spec.task.run.image_digest:
        state = f"{image} may have changed, and its digest was never recorded"
    text = f"{state}, but {spec.name} keeps its image because {reason}"
    if is_deleted:
        text += f"; {_DELETED}"
    when = "" if is_deployed else " after this deploy"
    return f"{text}; to update it{when}: {_update_command(image, spec.name)}"


def describe_deleted(spec: ServiceSpec) -> str:
    """Return the warning for a service that keeps a deleted digest of an unchanged image."""
    command = _update_command(spec.task.run.image, spec.name)
    return f"{spec.name}: {_DELETED}; to restart it with a new digest of the same image: {command}"


def describe_repinned(spec: ServiceSpec) -> str:
    """Return the warning for a service that is updated only because its digest was deleted."""
    return (
        f"{spec.name} is updated although its image is the same, because the registry has deleted "
        f"the previous digest of {spec.task.run.image}"
    )


def describe_follower(job: ServiceSpec, service: str) -> str:
    """Return the warning for a job that stays on the image of a service outside the deploy."""
    image = job.task.run.image
    return (
        f"a newer image exists for {image}, but {job.name} runs the same image as {service}; to "
        f"update both: {_update_command(image, service)}"
    )


def describe_skipped(job: ServiceSpec, service: str) -> str:
    """Return the warning for a job that a deploy leaves on the previous image of a service."""
    command = _update_command(job.task.run.image, service)
    return f"{job.name} still has the previous image of {service}; to update it too: {command}"


def _update_command(image: str, service: str) -> str:
    return f"skep service update --image {image} {service}"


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
