"""Cached conversion of service specs to Docker's format.

Conversion dominates the cost of a response, and thousands of tasks can share one spec.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, cast

import msgspec

from skep.domain.base import Pairs
from skep.domain.options.docker import service_to_swarm_view
from skep.domain.rows.objects import Network, Revision, Service, Task, revision_id
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.manager.api.dockerapi.core.predefined_networks import NODE_NETWORKS
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import latest_revision

F = TypeVar("F", bound=Callable[..., Any])

ALGORITHM = "sha256:"
"""The prefix of image IDs."""


class _IdentityKey:
    """A cache key that compares rows by identity, which is much faster than comparing specs.

    It holds a reference to the row, so the row's `id` cannot be reused.
    """

    __slots__ = ("row",)

    def __init__(self, row: object) -> None:
        self.row = row

    def __hash__(self) -> int:
        return id(self.row)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _IdentityKey) and self.row is other.row


def cache_by_row(limit: int) -> Callable[[F], F]:
    """Cache a function's last `limit` results, keyed by the identity of its first argument."""

    def decorate(make: F) -> F:
        @functools.lru_cache(limit)
        def cached(of: _IdentityKey, *args: Any) -> Any:
            return make(of.row, *args)

        @functools.wraps(make)
        def wrapper(row: object, *args: Any) -> Any:
            return cached(_IdentityKey(row), *args)

        return cast("F", wrapper)

    return decorate


# Twice the current and previous specs of a thousand services, at about 3 KB each.
SPECS_LIMIT = 4096


class DockerSpec(NamedTuple):
    """A service spec and its task template in Docker's format, encoded as JSON.

    Keeping thousands of them as Python objects would cause long garbage collection pauses.
    """

    service: msgspec.Raw
    task: msgspec.Raw


def docker_spec(
    view: View, spec: ServiceSpec, stack: str = "", *, insert_defaults: bool = False
) -> DockerSpec:
    """Convert a spec to Docker's format, adding its network IDs and stack label."""
    return _convert(spec, network_ids(view, spec), stack, insert_defaults)


def with_stack_label(labels: Pairs, stack: str) -> dict[str, str]:
    """Return the labels with Docker's stack label added if `stack` is set.

    Skep stores stacks as rows, so their members do not carry the label themselves.
    """
    return {STACK_LABEL: stack, **dict(labels)} if stack else dict(labels)


def current_spec(view: View, service: Service) -> ServiceSpec:
    """Return a service's latest spec.

    It is read from the revision row, which only scaling changes, so its conversion stays cached.
    """
    row = view.get(Revision, revision_id(service.id, service.revision))
    return service.spec if row is None else row.spec


def spec_of_task(view: View, task: Task) -> ServiceSpec | None:
    """Return the latest spec of the task's revision, or None if it was pruned."""
    service = view.get(Service, task.service_id)
    if service is not None and service.task_revision == task.revision:
        return current_spec(view, service)
    row = latest_revision(view, task.service_id, task.revision)
    return None if row is None else row.spec


def image_id(image: str) -> str:
    """Return the ID of an image: the digest in its reference, or else a hash of its name.

    Engines that store images in registry format also use the digest as the ID.
    """
    _, _, digest = image.partition("@")
    return digest or f"{ALGORITHM}{hashlib.sha256(image.encode()).hexdigest()}"


def network_ids(view: View, spec: ServiceSpec) -> tuple[str, ...]:
    """Return the IDs of a spec's networks, using the name for any that no longer exist."""
    if (mode := spec.task.run.container.network_mode) in NODE_NETWORKS:
        return (NODE_NETWORKS[mode].id,)
    uses = spec.task.networks
    networks = ((use.network, view.named(Network, use.network)) for use in uses)
    return tuple(name if row is None else row.id for name, row in networks)


@cache_by_row(SPECS_LIMIT)
def _convert(
    spec: ServiceSpec, networks: tuple[str, ...], stack: str, insert_defaults: bool
) -> DockerSpec:
    service = service_to_swarm_view(spec, insert_defaults=insert_defaults)
    service["Labels"] = with_stack_label(spec.labels, stack)
    task = service["TaskTemplate"]
    if networks:
        uses = zip(task["Networks"], networks, strict=True)
        task["Networks"] = [{**use, "Target": id_} for use, id_ in uses]
    task_spec = {name: part for name, part in task.items() if name != "Runtime"}
    return DockerSpec(as_json(service), as_json(task_spec))


def as_json(value: Any) -> msgspec.Raw:
    """Encode a value so that `msgspec.json` embeds it verbatim."""
    return msgspec.Raw(msgspec.json.encode(value))
