"""Groups of services that must run on the same node because they share local storage.

The scheduler places tasks by these groups, and clients use them to explain the effect of a deploy.
"""

from __future__ import annotations

import functools
from bisect import bisect_left
from collections.abc import Iterable, Sequence

from skep.domain.filesystems import is_network_path
from skep.domain.groups import find_groups
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import PortMode, ServiceSpec
from skep.domain.storage import Storage, StorageKind, normalize_path, storage_of


def local_storage_of(spec: ServiceSpec, nodes: Sequence[Node]) -> list[Storage]:
    """Return a service's node-local storage, excluding names that are templated per slot."""
    return [
        storage
        for storage in storage_of(spec)
        if storage.is_local
        and storage.name
        and "{{" not in storage.name
        and not _is_on_network(storage, nodes)
    ]


def _is_on_network(storage: Storage, nodes: Sequence[Node]) -> bool:
    return storage.kind is StorageKind.BIND and is_network_path(nodes, storage.name)


def shares_files(first: Storage, second: Storage) -> bool:
    """Return whether two mounts are expected to share the same files.

    Read-only host paths, such as a certificate bundle, are expected to exist on every node.
    """
    is_data = first.kind is not StorageKind.BIND or first.is_writable or second.is_writable
    return is_data and first.overlaps(second)


def must_spread(spec: ServiceSpec) -> bool:
    """Return whether a spec requires or prefers its tasks to run on different nodes."""
    if not spec.mode.is_counted:
        return True
    placement = spec.task.placement
    limit = placement.max_replicas_per_node
    has_host_port = any(port.mode is PortMode.HOST for port in spec.ports)
    is_limited = limit is not None and limit < spec.replicas
    return spec.replicas > 1 and (is_limited or has_host_port or bool(placement.preferences))


def colocated_with(
    spec: ServiceSpec, stack: Iterable[ServiceSpec], nodes: Sequence[Node]
) -> list[ServiceSpec]:
    """Return the services in the stack that should be colocated with this one.

    These share local storage with it, directly or transitively. Services for which `is_spread` is
    true are excluded.
    """
    if must_spread(spec) or not (own := local_storage_of(spec, nodes)):
        return []
    specs = tuple(stack)
    index = _index_storage(specs)
    if spec.name in index.spread_members:
        return []
    joined, searched = {spec.name}, set[tuple[str, bool]]()
    group: list[ServiceSpec] = []
    for reached in own:
        search = _locate(reached), reached.is_writable
        if search in searched:
            continue
        searched.add(search)
        for position, storage in index.find_nested(search[0]):
            other = specs[position]
            if other.name in joined or not shares_files(reached, storage):
                continue
            if not _is_on_network(storage, nodes):
                joined.add(other.name)
                group.append(other)
                own.extend(at for at in index.storage[position] if not _is_on_network(at, nodes))
    return group


def is_spread(spec: ServiceSpec, stack: Iterable[ServiceSpec]) -> bool:
    """Return whether `must_spread` applies to a service, or to another member of its group."""
    return must_spread(spec) or spec.name in _index_storage(tuple(stack)).spread_members


def list_mates(spec: ServiceSpec, stack: Iterable[ServiceSpec]) -> list[ServiceSpec]:
    """Return the other members of a service's group; see `skep.domain.groups`."""
    members = _index_storage(tuple(stack)).members.get(spec.name, ())
    return [member for member in members if member.name != spec.name]


def placed_with(
    spec: ServiceSpec, stack: Iterable[ServiceSpec], nodes: Sequence[Node]
) -> list[ServiceSpec]:
    """Return the services that a service's node must suit, because of storage or namespaces."""
    specs = tuple(stack)
    if not _index_storage(specs).members:
        return colocated_with(spec, specs, nodes)
    joined, searched = {spec.name: spec}, set[str]()
    for service in (pending := [spec]):
        peers = [] if service.name in searched else colocated_with(service, specs, nodes)
        searched.update(peer.name for peer in peers)
        added = {o.name: o for o in (*peers, *list_mates(service, specs)) if o.name not in joined}
        joined |= added
        pending += added.values()
    return pending[1:]


def _locate(storage: Storage) -> str:
    """Return the index key of a mount, which ends in "/".

    Two mounts can overlap only if one key is a prefix of the other.
    """
    is_whole = storage.kind is StorageKind.BIND or not storage.mount.subpath
    return f"{storage.name}{'' if is_whole else normalize_path(storage.mount.subpath)}/"


class _StorageIndex:
    """The local storage of a stack, indexed by `_locate`, with the position of each service."""

    def __init__(self, stack: Sequence[ServiceSpec]) -> None:
        self._by_path: dict[str, list[tuple[int, Storage]]] = {}
        by_name = {spec.name: spec for spec in stack}
        groups = [[by_name[name] for name in group.members] for group in find_groups(stack)]
        self.members = {spec.name: group for group in groups for spec in group}
        spread = (group for group in groups if any(map(must_spread, group)))
        self.spread_members = {spec.name for group in spread for spec in group}
        self.storage = [
            [] if must_spread(s) or s.name in self.spread_members else local_storage_of(s, ())
            for s in stack
        ]
        for position, mounts in enumerate(self.storage):
            for storage in mounts:
                self._by_path.setdefault(_locate(storage), []).append((position, storage))
        self._paths = sorted(self._by_path)
        self._lengths = {len(path) for path in self._paths}

    def find_nested(self, path: str) -> list[tuple[int, Storage]]:
        """Return the storage at a path, its ancestors and its descendants, in service order."""
        above = [path[:n] for n in self._lengths if n < len(path) and path[n - 1] == "/"]
        # "0" is the character after "/".
        below = self._paths[
            bisect_left(self._paths, path) : bisect_left(self._paths, f"{path[:-1]}0")
        ]
        users = (user for nested in (*above, *below) for user in self._by_path.get(nested, ()))
        return sorted(users, key=lambda user: user[0])


# Callers query each service of a stack in turn. Specs cache their hashes.
_index_storage = functools.lru_cache(maxsize=16)(_StorageIndex)
