"""Finds the services that keep using other stacks' objects after their author is removed."""

from __future__ import annotations

from collections.abc import Collection

from skep.client.cluster import Cluster
from skep.domain.rows.images import builtin_images
from skep.domain.rows.objects import Network, Service
from skep.domain.spec.stacklabel import labeled_stack


async def list_borrowers(cluster: Cluster, authors: Collection[str]) -> list[str]:
    """Return the services that these limited users wrote and that use other stacks' objects.

    The result is only advice: managers decide who may start the services.
    """
    stacks = {stack.id: stack.name for stack in await cluster.stacks.list()}

    def stack_of(row: Service | Network) -> str:
        return stacks.get(row.stack_id, "") if row.stack_id else labeled_stack(row.spec.labels)

    objects = [
        *((view.volume.stack, view.services) for view in await cluster.volumes.list()),
        *((view.stack, view.services) for view in await cluster.secrets.list()),
        *((view.config.stack, view.services) for view in await cluster.configs.list()),
        *((stack_of(view.network), view.services) for view in await cluster.networks.list()),
    ]
    lenders: dict[str, set[str]] = {}
    for stack, services in objects:
        for name in services:
            lenders.setdefault(name, set()).add(stack)
    names = []
    for service in (view.service for view in await cluster.services.list()):
        paths = (image.repository.partition("/") for image in builtin_images(service.spec))
        used = {*lenders.get(service.name, ()), *(stack for stack, slash, _ in paths if slash)}
        if used - {"", stack_of(service)} and any(
            row.number == service.revision
            and not row.spec_author.is_admin
            and row.spec_author.user in authors
            for row in await cluster.services.history(service.id)
        ):
            names.append(service.name)
    return sorted(names)


def describe_borrowers(names: Collection[str]) -> str:
    """Return the advice about the services from `list_borrowers`."""
    return (
        "these services of removed users keep running, and use other stacks' objects: "
        f"{', '.join(names)}; review them, and remove them with 'skep service rm NAME'"
    )
