"""The converters from store rows to Docker objects.

Objects are encoded with `msgspec.json`, and some of their parts are already encoded. Each object
depends on only a few rows. Its key function returns the same value while the object is unchanged,
so the encoded object can be cached.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple

from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Config, Network, Object, Secret, Service, Task, Volume
from skep.listing.docker import file_object
from skep.manager.api.dockerapi.core.facts import Facts
from skep.manager.api.dockerapi.core.networks import network_key, network_object
from skep.manager.api.dockerapi.core.nodes import node_key, node_object
from skep.manager.api.dockerapi.core.services import (
    service_key,
    service_object,
)
from skep.manager.api.dockerapi.core.specs import with_stack_label
from skep.manager.api.dockerapi.core.tasks import task_key, task_object
from skep.manager.api.dockerapi.core.volumes import volume_object
from skep.manager.database.store.core.tables import View


def config_or_secret_object(row: Config | Secret) -> dict[str, Any]:
    """Return a config with its data, or a secret without it. The result depends only on the row."""
    labels = with_stack_label(row.spec.labels, row.stack)
    return file_object(row, labels, is_template=row.spec.is_template)


class Converter(NamedTuple):
    """Converts rows of one kind to Docker objects and computes their cache keys.

    `uses_facts` is set if the objects depend on `Facts` as well as on rows.
    """

    to_object: Callable[[View, Any], dict[str, Any]]
    key: Callable[[View, Any], Hashable]
    uses_facts: bool = False


def converters(facts: Callable[[], Facts]) -> Mapping[type[Object], Converter]:
    """Return the converter for each listable kind. `facts` returns the current facts."""
    return {
        Service: Converter(service_object, service_key),
        Task: Converter(task_object, task_key),
        Node: Converter(
            lambda view, row: node_object(view, row, facts()),
            lambda view, row: node_key(view, row, facts()),
            uses_facts=True,
        ),
        Network: Converter(network_object, network_key),
        Config: Converter(lambda _, row: config_or_secret_object(row), _version),
        Secret: Converter(lambda _, row: config_or_secret_object(row), _version),
        Volume: Converter(lambda _, row: volume_object(row), _version),
    }


def _version(_: View, row: Object) -> Hashable:
    return row.version
