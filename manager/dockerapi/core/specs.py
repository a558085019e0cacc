"""Services' specs in Docker's form, each converted once.

A conversion takes longer than everything else in an answer, and thousands of tasks share a spec.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, cast

import msgspec

from skep.domain.base import Pairs
from skep.domain.options.docker import service_shown
from skep.domain.rows.objects import Network, Revision, Service, Task, revision_id
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.manager.dockerapi.core.nodenetworks import NODE_NETWORKS
from skep.manager.services.revisions import newest_of
from skep.manager.store.core.tables import View

F = TypeVar("F", bound=Callable[..., Any])

ALGORITHM = "sha256:"
"""The beginning of images' ids."""


class _Same:
    """A row that is equal to itself alone: comparing the content of specs takes much longer. As it
    holds the row, no other one can get its `id`."""

    __slots__ = ("row",)

    def __init__(self, row: object) -> None:
        self.row = row

    def __hash__(self) -> int:
        return id(self.row)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and self.row is other.row


def kept_for_row(limit: int) -> Callable[[F], F]:
    """Keep the last `limit` results of a function, by the row that it is given first."""

    def decorate(make: F) -> F:
        @functools.lru_cache(limit)
        def kept(of: _Same, *args: Any) -> Any:
            return make(of.row, *args)

        @functools.wraps(make)
        def find(row: object, *args: Any) -> Any:
            return kept(_Same(row), *args)

        return cast("F", find)

    return decorate


# Of a thousand services the present spec and the one before, twice over; some 3 KB each.
SPECS_LIMIT = 4096


class DockerSpec(NamedTuple):
    """A service's spec as Docker shows it, and the part of it that its tasks have; both in JSON. As
    objects, thousands of them would make the garbage collector stop everything for long."""

    service: msgspec.Raw
    task: msgspec.Raw


def docker_spec(
    view: View, spec: ServiceSpec, stack: str = "", *, has_defaults: bool = False
) -> DockerSpec:
    """A spec in Docker's form, with the ids of its networks and the label of its stack;
    with defaults for clients that ask for them."""
    return _converted(spec, network_ids(view, spec), stack, has_defaults)


def labels_of(labels: Pairs, stack: str) -> dict[str, str]:
    """The labels of a row as Docker shows them, with that of its stack, if it is of one: Skep's own
    stacks are rows, and what is of them has no such label."""
    return {STACK_LABEL: stack, **dict(labels)} if stack else dict(labels)


def present_spec(view: View, service: Service) -> ServiceSpec:
    """The newest spec of a service: that of its revision, whose row isn't written again, so that it
    is converted once."""
    row = view.get(Revision, revision_id(service.id, service.revision))
    return service.spec if row is None else row.spec


def spec_of_task(view: View, task: Task) -> ServiceSpec | None:
    """The newest spec of the task revision by which a task runs; None if it is forgotten."""
    service = view.get(Service, task.service_id)
    if service is not None and service.task_revision == task.revision:
        return present_spec(view, service)
    row = newest_of(view, task.service_id, task.revision)
    return None if row is None else row.spec


def image_id(image: str) -> str:
    """The id of an image by its name: the digest in it, as engines have it that keep images as
    registries do, or one that is made of the name."""
    _, _, digest = image.partition("@")
    return digest or f"{ALGORITHM}{hashlib.sha256(image.encode()).hexdigest()}"


def network_ids(view: View, spec: ServiceSpec) -> tuple[str, ...]:
    """The ids of a spec's networks. One that is gone has its name."""
    if mode := spec.task.run.container.network_mode:
        return (NODE_NETWORKS[mode].id,)
    uses = spec.task.networks
    found = ((use.network, view.named(Network, use.network)) for use in uses)
    return tuple(name if row is None else row.id for name, row in found)


@kept_for_row(SPECS_LIMIT)
def _converted(
    spec: ServiceSpec, networks: tuple[str, ...], stack: str, has_defaults: bool
) -> DockerSpec:
    found = service_shown(spec, has_defaults=has_defaults)
    found["Labels"] = labels_of(spec.labels, stack)
    task = found["TaskTemplate"]
    if networks:
        uses = zip(task["Networks"], networks, strict=True)
        task["Networks"] = [{**use, "Target": id_} for use, id_ in uses]
    of_task = {name: part for name, part in task.items() if name != "Runtime"}
    return DockerSpec(as_json(found), as_json(of_task))


def as_json(value: Any) -> msgspec.Raw:
    """A value that `msgspec.json` puts into others as it is."""
    return msgspec.Raw(msgspec.json.encode(value))
