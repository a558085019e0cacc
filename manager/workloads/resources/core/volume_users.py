"""Finds the services that may use a volume, with a bound on the cost of the search.

A deployer can store tens of thousands of templated volume names within their quota, and matching
one against a name can take a third of a millisecond. A name is therefore fully matched against at
most `COMPARISONS_LIMIT` templates. Any further template matches if the name has its literal prefix
and suffix. This errs on the safe side: the volume counts as used and is not removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from skep.domain.members import find_slot_in_name
from skep.domain.options.constraints import are_met
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import MountKind
from skep.domain.storage import StorageKind, writable_storage_of
from skep.manager.database.store.core.tables import View

COMPARISONS_LIMIT = 64


class VolumeMatcher:
    """Matches one volume name or host path against the mounts of multiple specs."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._results: dict[str, bool] = {}

    def is_used_by(self, spec: ServiceSpec) -> bool:
        """Return whether a service's tasks may mount the volume or write to the host path."""
        sources = _list_paths(spec) if self._name.startswith("/") else _list_volumes(spec)
        return any(map(self.matches, sources))

    def find_only_slot(self, spec: ServiceSpec) -> int | None:
        """Return the service's only slot that mounts the volume, or None if others may too."""
        sources = filter(self.matches, _list_volumes(spec))
        slots = {find_slot_in_name(source, self._name) for source in sources}
        return slots.pop() if len(slots) == 1 else None

    def matches(self, source: str) -> bool:
        """Return whether a mount source equals the name, or is a template that may expand to it."""
        if "{{" not in source:
            return source == self._name
        start, end = _find_literal_ends(source)
        if not (self._name.startswith(start) and self._name.endswith(end)):
            return False
        if source not in self._results and len(self._results) < COMPARISONS_LIMIT:
            self._results[source] = may_expand_to(source, self._name)
        return self._results.get(source, True)


class VolumeUsers:
    """A point-in-time index of the mounts of all services in `view`."""

    def __init__(self, view: View) -> None:
        self._services = list(view.all(Service))

    def may_run_on(self, name: str, node: Node) -> bool:
        """Return whether a node meets the constraints of any service that uses a volume.

        Such a node should do the work on a volume that all nodes can mount, because it learns the
        volume's options and data.
        """
        users = self.find(name)
        services = (service for service in self._services if service.name in users)
        return any(are_met(service.spec.task.placement.constraints, node) for service in services)

    def find(self, name: str) -> set[str]:
        """Return the names of the services that may use a volume or write to a host path."""
        return (self._paths if name.startswith("/") else self._volumes).find(name)

    @cached_property
    def _volumes(self) -> _Index:
        return _Index((row.name, _list_volumes(row.spec)) for row in self._services)

    @cached_property
    def _paths(self) -> _Index:
        return _Index((row.name, _list_paths(row.spec)) for row in self._services)


class _Index:
    """Maps mount sources to service names, and literal prefixes and suffixes to templates."""

    def __init__(self, sources_by_service: Iterable[tuple[str, list[str]]]) -> None:
        self._users: dict[str, list[str]] = {}
        for service, sources in sources_by_service:
            for source in sources:
                self._users.setdefault(source, []).append(service)
        self._templates: dict[tuple[str, str], list[str]] = {}
        for source in self._users:
            if "{{" in source:
                self._templates.setdefault(_find_literal_ends(source), []).append(source)
        self._users_of_groups: dict[tuple[str, str], set[str]] = {}

    def find(self, name: str) -> set[str]:
        users, matcher = set(self._users.get(name, ())), VolumeMatcher(name)
        for (start, end), templates in self._templates.items():
            if not (name.startswith(start) and name.endswith(end)):
                continue
            if len(templates) > COMPARISONS_LIMIT:
                users |= self._find_users_of_group((start, end))
                continue
            for template in filter(matcher.matches, templates):
                users.update(self._users[template])
        return users

    def _find_users_of_group(self, ends: tuple[str, str]) -> set[str]:
        if ends not in self._users_of_groups:
            users = {user for template in self._templates[ends] for user in self._users[template]}
            self._users_of_groups[ends] = users
        return self._users_of_groups[ends]


def _find_literal_ends(template: str) -> tuple[str, str]:
    """Return a template's literal prefix and suffix. "{{-" and "-}}" trim adjacent spaces."""
    return template.partition("{{")[0].rstrip(), template.rpartition("}}")[2].lstrip()


def _list_volumes(spec: ServiceSpec) -> list[str]:
    mounts = spec.task.run.mounts
    return [mount.source for mount in mounts if mount.kind is MountKind.VOLUME and mount.source]


def _list_paths(spec: ServiceSpec) -> list[str]:
    if not any(mount.kind is MountKind.BIND for mount in spec.task.run.mounts):
        return []
    return [item.name for item in writable_storage_of(spec) if item.kind is StorageKind.BIND]
