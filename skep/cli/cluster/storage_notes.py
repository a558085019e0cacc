"""Prints notes on how a change affects service data. The text is in `skep.explain.storage`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

from skep.cli.terminal import output
from skep.client import Cluster, NotFound
from skep.domain.rows.objects import Task, Volume
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.domain.storage import storage_of
from skep.explain import storage


async def print_placement(
    cluster: Cluster, changed: Sequence[ServiceSpec], stack: Sequence[ServiceSpec] | None = None
) -> None:
    """Print notes on the fencing and placement of the `changed` services.

    Shared storage is checked against the services in `stack`, or against all services in the
    cluster if `stack` is None.
    """
    if not any(map(_may_have_notes, changed)):
        return
    if stack is None:
        stack = [view.service.spec for view in await cluster.services.list()]
    volumes, nodes = await _volumes(cluster), await cluster.nodes.list()
    _print(storage.placement_notes(changed, stack, volumes, nodes))


async def print_anonymous(cluster: Cluster, specs: Sequence[ServiceSpec]) -> None:
    """Print whether the anonymous volumes of these services are retained."""
    names = [spec.name for spec in specs if spec.task.engine == DOCKER]
    _print(storage.anonymous_volume_notes(specs, await _tasks(cluster, names)))


async def print_unmounted(cluster: Cluster, stack: StackSpec) -> None:
    """Print the retained volumes that are no longer mounted after a deploy."""
    if all(spec.task.engine != DOCKER for spec in stack.services):
        return
    volumes = [volume for volume in await _volumes(cluster) if volume.stack == stack.name]
    names = {name for volume in volumes if volume.anonymous for name in volume.anonymous.services}
    tasks = await _tasks(cluster, names)
    _print(storage.unmounted_volume_notes(stack.services, tasks, volumes))


async def print_losses(cluster: Cluster, node_name: str) -> None:
    """Warn about volumes that were lost when a node was removed."""
    _print(storage.loss_notes(node_name, await _volumes(cluster)))


def _may_have_notes(spec: ServiceSpec) -> bool:
    # Volumes declared by the image do not appear in the spec. They need a note only if they
    # conflict with placement constraints.
    is_constrained = spec.task.engine == DOCKER and bool(spec.task.placement.constraints)
    return is_constrained or bool(storage_of(spec)) or storage.may_overlap_on_failover(spec)


async def _tasks(cluster: Cluster, services: Iterable[str]) -> list[Task]:
    tasks: list[Task] = []
    for name in services:
        # A service that waits for its dependencies does not exist yet.
        with contextlib.suppress(NotFound):
            tasks += await cluster.tasks.list(service=name, all=True)
    return tasks


async def _volumes(cluster: Cluster) -> list[Volume]:
    return [view.volume for view in await cluster.volumes.list(bind_mounts=True)]


def _print(lines: Iterable[str]) -> None:
    for line in lines:
        output.note(f"skep: {line}")
