"""Orders the changes of a deploy to services that share namespaces.

An owner's new task serves only together with its dependents, and may need their new versions. The
members of a group therefore get their specs at the same time, and nodes start each dependent once
its owners are healthy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import cached_property

from skep.domain.groups import find_groups, owners_of
from skep.domain.options.constraints import are_met
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.spec.order import Dependency, DependencyGraph
from skep.domain.spec.service import StackSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.group_rules import list_partners


class GroupOrder:
    """Which members of a stack's groups wait for each other in an update."""

    def __init__(self, view: View, stack: StackSpec, changed: Collection[str]) -> None:
        self._view = view
        self._stack = stack
        self._changed = changed
        self._groups = {name: g for g in find_groups(stack.services) for name in g.members}

    def list_owners(self, name: str) -> tuple[str, ...]:
        """Return the direct and indirect owners of a service."""
        group = self._groups.get(name)
        return () if group is None else group.find_owners(name)

    def is_left_to_nodes(self, dependency: Dependency) -> bool:
        """Return whether a dependency is on a member that is updated along with the service."""
        if self._is_waived(dependency):
            return True
        owners = self.list_owners(dependency.service)
        return dependency.on in owners and any(name in self._changed for name in owners)

    def list_companions(self, name: str) -> list[str]:
        """Return the changed members whose dependencies a service's change also waits for.

        This excludes the members that may in turn wait for the group, unless they are its owners.
        """
        group, owners = self._groups.get(name), self.list_owners(name)
        members = () if group is None else group.members
        changed = (other for other in members if other != name and other in self._changed)
        return [other for other in changed if other in owners or not self._awaits_group(other)]

    def _awaits_group(self, name: str) -> bool:
        group = self._groups[name]
        members = {member: group.find_owners(member) for member in (name, *self.list_owners(name))}
        return any(
            item.on in group.owners or group.root in self._graph.find_dependencies(item.on)
            for item in self._stack.dependencies
            if item.service in members and item.on not in members[item.service]
            if not self._is_waived(item)
        )

    def _is_waived(self, dependency: Dependency) -> bool:
        """Return whether a member would wait for another one, whose new version it keeps from
        getting a node with its current constraints.
        """
        group = self._groups.get(dependency.service)
        if group is None or dependency.on not in group.owners or dependency.on not in self._changed:
            return False
        row = self._view.named(Service, dependency.service)
        old = () if row is None else row.spec.task.placement.constraints
        specs = (spec for spec in self._stack.services if spec.name in group.owners)
        new = tuple(text for spec in specs for text in spec.task.placement.constraints)
        if set(old) <= set(new):
            return False
        return not any(are_met((*old, *new), node) for node in self._view.all(Node))

    @cached_property
    def _graph(self) -> DependencyGraph:
        """The dependencies, assuming that all members of a group wait for each other."""
        edges = (
            Dependency(service=service, on=on)
            for name, group in self._groups.items()
            for service, on in ((name, group.root), (group.root, name))
        )
        return DependencyGraph((*self._stack.dependencies, *edges))


def list_displaced(view: View, service: Service, pruned: Iterable[str]) -> list[Service]:
    """Return the pruned dependents that must stop once another member of their group changes.

    They would follow their owner into its new namespaces, and keep the ports that the group's new
    version listens on. A handover decides for itself when its predecessor stops.
    """
    names = set(pruned)
    partners = list_partners(view, service) if names else []
    leaving = [row for row in partners if row.name in names and not row.list_successors()]
    needed = {owner for row in partners if row.name not in names for owner in owners_of(row.spec)}
    needed.update(owners_of(service.spec))
    return [row for row in leaving if owners_of(row.spec) and row.name not in needed]
