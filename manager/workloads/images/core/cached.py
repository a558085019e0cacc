"""Chooses the nodes that keep copies of the registry images that services use.

A service counts whether or not it has tasks. Nodes on which it could run are preferred, and an
image that is pulled with credentials is stored only on those nodes.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.messages.images import ImageReport
from skep.domain.options.constraints import are_met, is_supported, normalize_architecture
from skep.domain.rows.images import (
    CachedImage,
    CachedImageStatus,
    ImageCopy,
    cached_image_id,
    image_port,
    pulled_images,
)
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Registry, Revision, Service, revision_id
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import ImageName, select_credentials
from skep.domain.spec.service import DOCKER, Placement, ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.images.core.copies import REPLICA_COUNT, can_store_images
from skep.manager.workloads.images.core.registry import PROBLEM_LENGTH_LIMIT, address_of

# If this many nodes cannot store an image, the fault is probably the registry's. They keep trying.
FAILURES_LIMIT = 3
# Workers report their own architectures.
ARCHITECTURES_LIMIT = 8
# Users who are limited to other stacks can read a copy's problem.
_DIGEST = re.compile("(sha256[:-])[0-9a-f]{64}")


@dataclass
class ImageUse:
    """The services that use an image with the same credentials."""

    image: CachedImage
    service_ids: dict[ServiceId, None] = field(default_factory=dict)
    placements: set[Placement] = field(default_factory=set)


def list_cacheable(spec: ServiceSpec) -> list[ImageName]:
    """Return the registry images that a spec pins to a digest and may pull."""
    is_pulled = spec.task.run.container.pull_policy is not PullPolicy.NEVER
    return list(pulled_images(spec)) if spec.task.engine == DOCKER and is_pulled else []


def _images_of(view: View, service: Service, spec: ServiceSpec) -> Iterator[CachedImage]:
    """Yield a row without copies for each image of one of a service's specs."""
    for name in list_cacheable(spec):
        logins = (row.name for row in view.all(Registry))
        login = select_credentials(logins, name.server, stack_name(view, service)) or ""
        yield CachedImage(
            id=cached_image_id(name.name, name.digest, login),
            repository=name.name,
            digest=name.digest,
            credentials_name=login,
        )


def _specs_in_use(view: View, service: Service) -> Iterator[ServiceSpec]:
    """Yield a service's spec, and the spec that an unfinished update is replacing."""
    yield service.spec
    update = service.update
    is_unfinished = update is not None and (update.state.is_active or update.state.is_paused)
    if update and is_unfinished:
        base = view.get(Revision, revision_id(service.id, update.base_revision))
        yield from () if base is None else (base.spec,)


def add_uses(view: View, service: Service, uses: dict[str, ImageUse]) -> None:
    """Add a service to the uses of its images, which are keyed by row ID."""
    is_counted = not service.is_removing and service.one_off is None
    for spec in _specs_in_use(view, service) if is_counted else ():
        for image in _images_of(view, service, spec):
            use = uses.setdefault(image.id, ImageUse(image))
            use.service_ids[service.id] = None
            use.placements.add(spec.task.placement)


def sync_cached_images(tx: Transaction, uses: Mapping[str, ImageUse | None]) -> None:
    """Make the rows with these IDs match their uses, if they have any, and the available nodes."""
    nodes = {node.id: node for node in tx.all(Node) if _has_store(node)}

    @functools.cache
    def list_eligible(placements: frozenset[Placement]) -> tuple[dict[NodeId, Node], set[str]]:
        eligible = {i: n for i, n in nodes.items() if any(_fits(n, p) for p in placements)}
        return eligible, {normalize_architecture(n.description.arch) for n in eligible.values()}

    for id_, use in uses.items():
        old = tx.get(CachedImage, id_)
        if use is None:
            tx.remove(CachedImage, id_)
            continue
        eligible, architectures = list_eligible(frozenset(use.placements))
        allowed = eligible if use.image.credentials_name or not eligible else nodes
        image = _with_architectures(old or use.image, architectures)
        # A single node has no peer to serve, and its engine has the image.
        desired = min(len(allowed), REPLICA_COUNT) if len(nodes) > 1 else 0
        rank = functools.partial(_rank_nodes, tx, use, allowed, eligible)
        image = place_copies(replace(image, desired_copies=desired), nodes, allowed, rank)
        if image != (old or use.image):
            (tx.create if old is None else tx.update)(image)


def _has_store(node: Node) -> bool:
    return image_port(node.description.attributes) is not None


def _fits(node: Node, placement: Placement) -> bool:
    is_compatible = not placement.platforms or is_supported(placement.platforms, node.description)
    return is_compatible and are_met(placement.constraints, node)


def _with_architectures(image: CachedImage, architectures: set[str]) -> CachedImage:
    """Return the image for these architectures. Its copies are incomplete if there is a new one."""
    names = tuple(sorted(architectures)[:ARCHITECTURES_LIMIT]) or image.architectures
    if set(names) <= set(image.architectures):
        return replace(image, architectures=names)
    copies = tuple(ImageCopy(node_id=copy.node_id) for copy in image.copies)
    return replace(image, architectures=names, copies=copies)


def _rank_nodes(
    view: View, use: ImageUse, allowed: Mapping[NodeId, Node], eligible: Mapping[NodeId, Node]
) -> list[Node]:
    """Return the nodes that can take a copy, best first.

    A node that runs the image has its layers already. The hash keeps the versions of an image on
    the same nodes.
    """
    tasks = (task for id_ in use.service_ids for task in view.tasks_of_service(id_))
    running = {task.node_id for task in tasks if task.is_wanted}

    def rank(node: Node) -> tuple[bool, bool, bool, bytes]:
        tie_breaker = hashlib.sha256(f"{use.image.repository}/{node.id}".encode()).digest()
        is_filling_up = bool(node.description.disk_alert)
        return node.id not in eligible, is_filling_up, node.id not in running, tie_breaker

    return sorted(filter(can_store_images, allowed.values()), key=rank)


def place_copies(
    image: CachedImage,
    nodes: Mapping[NodeId, Node],
    allowed: Mapping[NodeId, Node],
    rank: Callable[[], Sequence[Node]],
) -> CachedImage:
    """Return the image with a new copy in place of each one that is lost, drained or failing.

    A complete copy remains a source until there are enough complete copies without it.
    """

    def may_stay(copy: ImageCopy) -> bool:
        node = allowed.get(copy.node_id)
        if node is None or node.availability is Availability.DRAIN:
            return False
        # After a mass loss, the nodes are likely to return, and the others are busy enough.
        return node.state is not NodeState.DOWN or node.paces_replacements

    copies = [c for c in image.copies if may_stay(c) or (c.is_complete and c.node_id in nodes)]
    durable = [copy for copy in copies if may_stay(copy) and not copy.problem]
    complete = [copy for copy in durable if copy.is_complete]
    if len(complete) >= image.desired_copies:
        kept = complete[: image.desired_copies] or [copy for copy in copies if copy.is_complete]
        return replace(image, copies=tuple(kept))
    missing = image.desired_copies - len(durable)
    if missing > 0 and sum(bool(copy.problem) for copy in copies) < FAILURES_LIMIT:
        holders = {copy.node_id for copy in copies}
        added = [node for node in rank() if node.id not in holders][:missing]
        copies += (ImageCopy(node_id=node.id) for node in added)
    return replace(image, copies=tuple(copies))


def apply_cache_report(tx: Transaction, node_id: NodeId, report: ImageReport) -> None:
    """Store what a node has found out about its copy, if it is assigned one."""
    image = tx.get(CachedImage, report.cached_id)
    if image is None:
        return
    problem = _DIGEST.sub(r"\1...", report.problem[: 2 * PROBLEM_LENGTH_LIMIT])
    reported = ImageCopy(
        node_id=node_id, is_complete=not problem, problem=problem[:PROBLEM_LENGTH_LIMIT]
    )
    copies = tuple(reported if copy.node_id == node_id else copy for copy in image.copies)
    if copies != image.copies:
        tx.update(replace(image, copies=copies))


def list_cache_statuses(view: View, service: Service) -> tuple[CachedImageStatus, ...]:
    """Return where a service's registry images are stored, and why they lack copies."""
    statuses = []
    for new in {row.id: row for row in _images_of(view, service, service.spec)}.values():
        image = view.get(CachedImage, new.id) or new
        copies = [(c, node) for c in image.copies if (node := view.get(Node, c.node_id))]
        live = [(copy, node) for copy, node in copies if address_of(node)]
        names = tuple(sorted(node.name for copy, node in live if copy.is_complete))
        is_copying = any(not (copy.is_complete or copy.problem) for copy, _ in live)
        problem = ""
        if len(names) < image.desired_copies and not is_copying:
            failures = (f"{node.name}: {copy.problem}" for copy, node in live if copy.problem)
            problem = next(failures, "no other node is available")
        statuses.append(CachedImageStatus(name=image.repository, nodes=names, problem=problem))
    return tuple(statuses)
