"""The cluster's own images: who may push and use them, and which nodes may read them.

Names begin with a stack's, as in "shop/web", and images belong to that stack. Others, as in
"tools", are of no stack, and for everyone.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.address import parse_host, show_address
from skep.domain.base import NodeId, replace
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.messages.images import ImageReport, ImageSources, PushRequest
from skep.domain.rows.images import (
    Blob,
    Image,
    ImageCopy,
    image_id,
    image_port,
    own_images,
)
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.people import User
from skep.domain.rows.problems import Problem
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.imagename import OWN_SERVER, ImageName, own_image
from skep.domain.spec.service import ServiceSpec
from skep.errors import CallError, Code, refuse
from skep.manager.images.core.copies import can_keep, in_order, stack_of, unneeded
from skep.manager.images.core.usage import UsedImages, images_of
from skep.manager.resources.core.checks import NAMES_LIMIT
from skep.manager.resources.core.find import find
from skep.manager.rpc.errors import failed_precondition
from skep.manager.services import revisions
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

# Layers of an image; engines take 127 of them.
BLOBS_LIMIT = 1000
# The newest images whose layers a push may use.
READABLE_LIMIT = 500
TEXT_LIMIT = 500


def check_push(user: User | None, name: str) -> None:
    """Refuse a name that is none, or that the user (None: no limits) may not push. Raises Rejected,
    and CallError."""
    parsed = own_image(f"{OWN_SERVER}/{name}")
    if parsed is None or parsed.repository != name:
        raise refuse("push.name", f"{name!r} is not a name such as 'shop/web', without a tag")
    if user is not None and not user.covers(stack_of(name)):
        limits = ", ".join(user.stacks)
        raise CallError(
            Code.PERMISSION_DENIED,
            f"{user.role.value} {user.id} is limited to the stacks {limits}, and may not push "
            f"{name!r}: names of images begin with that of their stack, as in 'shop/web'",
        )
    if user is not None and not user.pushes(name):
        raise CallError(
            Code.PERMISSION_DENIED,
            f"{user.role.value} {user.id} may push only {', '.join(user.images)}, and not {name!r}",
        )


def may_use(user: User | None, image: Image) -> bool:
    """Whether a user may run an image, and so read it."""
    stack = stack_of(image.name)
    return user is None or not stack or user.covers(stack)


def nodes_for(view: View, request: PushRequest) -> list[Node]:
    """The nodes that can receive a push, the best one first. Raises CallError if there is none."""
    found = in_order(request.name, view.all(Image), view.all(Node))
    if able := [node for node in found if node.id not in request.full]:
        return sorted(able, key=lambda node: node.id != request.node)
    if found:
        names = ", ".join(sorted(node.name for node in found)[:NAMES_LIMIT])
        raise failed_precondition(
            f"no node has space left for images: make room on one of {names}, or add a node"
        )
    raise failed_precondition(
        "no node is ready that keeps images: one with a Docker engine is needed, and not drained"
    )


def readable(view: View, user: User | None, node_id: NodeId) -> tuple[str, ...]:
    """The digests of the images on a node whose layers a user's push may use."""
    found = [
        image
        for image in view.all(Image)
        if may_use(user, image)
        and any(copy.node_id == node_id and copy.is_complete for copy in image.copies)
    ]
    found.sort(key=lambda image: image.pushed_ns, reverse=True)
    return tuple(image.digest for image in found[:READABLE_LIMIT])


def record_push(tx: Transaction, user: User | None, image: Image, node_id: NodeId) -> None:
    """Write the row of an image that a node has received. Raises CallError."""
    check_push(user, image.name)
    if len(image.blobs) > BLOBS_LIMIT:
        raise failed_precondition(f"an image has at most {BLOBS_LIMIT} blobs")
    known = tx.get(Image, image_id(image.name, image.digest))
    copies = {copy.node_id: copy for copy in (() if known is None else known.copies)}
    copies[node_id] = ImageCopy(node_id=node_id, is_complete=True)
    owner = "" if user is None else user.id
    image = replace(
        image,
        id=image_id(image.name, image.digest),
        copies=tuple(copies.values()),
        pushed_ns=tx.now_ns,
        owner=owner,
    )
    if known is not None:
        tx.update(image)
        return
    if user is not None:
        count = sum(each.owner == owner for each in tx.all(Image))
        if count >= user.quota.objects:
            raise CallError(
                Code.RESOURCE_EXHAUSTED,
                f"{user.role.value} {user.id} has {count} images, and the limit is "
                f"{user.quota.objects}; an admin can change it: "
                f"skep user limit {user.id} --objects N",
            )
    tx.create(image)


def remove_image(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove an image, by its name and digest, that no service needs to run or to go back to. Its
    nodes then delete it."""
    image = find(tx, Image, request.ref)
    services = {row.service_id for row in tx.all(Revision) if image.id in images_of(row)}
    stacks = {row.stack_id for row in tx.all(StackRevision) if image.id in images_of(row)}
    names = [row.name for row in tx.all(Service) if row.id in services]
    names += [f"stack {row.name}" for row in tx.all(Stack) if row.id in stacks and not names]
    if names:
        users = ", ".join(sorted(names)[:NAMES_LIMIT])
        raise failed_precondition(
            f"image {image.id} is needed by {users} to run, or for a rollback; it can be removed "
            "after some more deploys, or with what needs it"
        )
    tx.remove(Image, image.id)
    return RemoveResponse(id=image.id, name=image.name)


# -------------------------------------------------------------------------------------- services


def with_digest(view: View, spec: ServiceSpec, field: str) -> ServiceSpec:
    """A new spec whose images have their digests, if they are the cluster's own. Raises CallError
    if the cluster doesn't have such an image."""
    before = view.named(Service, spec.name)
    known = set() if before is None else {name.text for name in own_images(before.spec)}
    for name in own_images(spec):
        if name.text not in known and _find(view, name) is None:
            raise failed_precondition(
                f"{field}.task.run.image: image {name.text} isn't in the cluster; push it again, "
                "as 'skep deploy' does with images that it builds",
                f"{field}.task.run.image",
            )
    run = spec.task.run
    run = replace(
        run,
        image=_referenced(view, run.image, run.image_digest),
        pre_start=tuple(
            replace(step, image=_referenced(view, step.image)) for step in run.pre_start
        ),
    )
    return replace(spec, task=replace(spec.task, run=run))


def _referenced(view: View, text: str, digest: str = "") -> str:
    """The name of an image, with its digest if it is one of the cluster's own."""
    own = own_image(text, digest)
    image = None if own is None or own.digest else _find(view, own)
    return text if image is None else image.reference


def _find(view: View, name: ImageName) -> Image | None:
    """The image with this digest, or the last one that was pushed with this tag."""
    if name.digest:
        return view.get(Image, image_id(name.repository, name.digest))
    found = (
        image for image in view.all(Image) if (image.name, image.tag) == (name.repository, name.tag)
    )
    return max(found, key=lambda image: image.pushed_ns, default=None)


def images_at_risk(view: View, service: Service) -> tuple[Problem, ...]:
    """Images of a service that only a node has which is lost, or is to go."""
    found = []
    for name in own_images(service.spec):
        image = view.get(Image, image_id(name.repository, name.digest))
        if image is None:
            text = f"image {name.familiar} isn't in the cluster any more: build and push it again"
            found.append(Problem(text=text))
        elif not all(blob.is_valid for blob in image.blobs):
            text = f"a node reported invalid blobs for image {name.familiar}: push it again"
            found.append(Problem(text=text))
        elif (why := _why_at_risk(view, image)) is not None:
            found.append(Problem(text=f"the last copy of image {name.familiar} is on {why}"))
    return tuple(found)


def why_needed_for_images(view: View, node: Node) -> str:
    """Why a node can't be removed because of the images that it alone has; empty if it can."""
    for image in view.all(Image):
        complete = [copy.node_id for copy in image.copies if copy.is_complete]
        if complete == [node.id]:
            return (
                f"node {node.name!r} has the last copy of image {image.reference}; drain it and "
                "wait until another node has one, or use --force, after which it has to be built "
                "again"
            )
    return ""


def _why_at_risk(view: View, image: Image) -> str | None:
    """The node with the only copy, and why it may go; None if the image is safe."""
    complete = [copy.node_id for copy in image.copies if copy.is_complete]
    nodes = [node for node in (view.get(Node, each) for each in complete) if node is not None]
    if any(can_keep(node) for node in nodes):
        return None
    if not nodes:
        return "no node any more: build and push it again"
    state = "drained" if nodes[0].state is NodeState.READY else "lost"
    others = [copy.problem for copy in image.copies if copy.problem]
    return f"{nodes[0].name}, which is {state}" + (f" ({others[0]})" if others else "")


# ----------------------------------------------------------------------------------------- nodes


def may_read(view: View, node_id: str, digest: str) -> bool:
    """Whether a node needs an image: for one of its tasks, or to keep it."""
    for image in view.all(Image):
        if image.digest == digest and any(copy.node_id == node_id for copy in image.copies):
            return True
    for task in view.tasks_of_node(node_id):
        if not task.is_terminal:
            spec = revisions.spec_of(view, task.service_id, task.revision)
            if spec is not None and any(name.digest == digest for name in own_images(spec)):
                return True
    return False


def sources_of(view: View, digest: str, reader: str) -> ImageSources:
    """An image's blobs, and the nodes that have it, but for the one that asks. Raises CallError if
    the cluster doesn't have it."""
    blobs: tuple[Blob, ...] = ()
    addresses: dict[str, None] = {}
    for image in view.all(Image):
        if image.digest == digest:
            blobs = tuple(blob for blob in image.blobs if blob.is_valid) or blobs
            addresses.update(dict.fromkeys(_addresses(view, image, reader)))
    if not blobs:
        raise CallError(Code.NOT_FOUND, f"image {digest} isn't in the cluster")
    return ImageSources(blobs=blobs, addresses=tuple(addresses))


def _addresses(view: View, image: Image, reader: str) -> Iterator[str]:
    for copy in image.copies:
        node = view.get(Node, copy.node_id)
        if node is not None and node.id != reader and copy.is_complete:
            yield from filter(None, (address_of(node),))


def address_of(node: Node) -> str:
    """Where other nodes get images from a node; "" if they can't."""
    host, port = node.description.ip_address, image_port(node.description.notes)
    if node.state is not NodeState.READY or not host or port is None:
        return ""
    return show_address((parse_host(host), port))


def take_report(tx: Transaction, node_id: NodeId, report: ImageReport) -> None:
    """Write what a node reports about its copies."""
    if report.needs_room:
        _make_room(tx, node_id)
    for image in list(tx.all(Image)):
        if image.digest == report.digest:
            new = ImageCopy(
                node_id=node_id,
                is_complete=not report.problem,
                problem=report.problem[:TEXT_LIMIT],
            )
            copies = tuple(new if copy.node_id == node_id else copy for copy in image.copies)
            if copies != image.copies:
                tx.update(replace(image, copies=copies))


def _make_room(tx: Transaction, node_id: NodeId) -> None:
    """Give up the oldest image of a node that no service needs."""
    used = UsedImages()
    for kind in used.kinds:
        for row in tx.all(kind):
            used.change(tx, None, row)
    there = (
        image for image in tx.all(Image) if any(copy.node_id == node_id for copy in image.copies)
    )
    for image in unneeded(there, used, tx.now_ns)[:1]:
        tx.remove(Image, image.id)
