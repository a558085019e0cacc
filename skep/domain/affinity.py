"""The affinity rules of a stack, as a graph.

A rule applies to a whole group (see `skep.domain.groups`), so each group is one vertex, named after
its root. Any other service is a vertex of its own. With a required rule for the same node, the
service that declares it is the *follower* and the other service is its *target*. Two services with
a required rule for different nodes are *rivals*, whichever of them declares it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from skep.domain.groups import find_groups
from skep.domain.spec.service import AffinityRule, ServiceSpec

KEY = "x-affinity"


class Link(NamedTuple):
    """An affinity rule between two vertices."""

    service: str
    """The service that declares the rule."""
    rule: AffinityRule
    source: str
    target: str

    @property
    def is_same(self) -> bool:
        """Whether the rule is for the same node."""
        return self.rule.is_same

    def other(self, name: str) -> str:
        """Return the vertex at the other end."""
        return self.target if name == self.source else self.source

    def describe(self) -> str:
        """Return a required rule as a sentence, such as "web must run on the same node as db"."""
        if self.rule.service == self.service:
            return f"the replicas of {self.service} must run on different nodes"
        where = "the same node as" if self.is_same else "a different node than"
        return f"{self.service} must run on {where} {self.rule.service}"


def has_affinity(specs: Iterable[ServiceSpec]) -> bool:
    """Return whether any of the services declares a rule."""
    return any(spec.task.placement.affinity for spec in specs)


class AffinityGraph:
    """The rules among a stack's services. Rules that name any other service have no effect."""

    def __init__(self, specs: Sequence[ServiceSpec]) -> None:
        self.specs = {spec.name: spec for spec in specs}
        self.links: list[Link] = []
        self._roots = {name: group.root for group in find_groups(specs) for name in group.members}
        self._by_vertex: dict[str, list[Link]] = {}
        for spec in specs:
            for rule in spec.task.placement.affinity:
                link = Link(spec.name, rule, self.root_of(spec.name), self.root_of(rule.service))
                if rule.service in self.specs and not (link.is_same and link.source == link.target):
                    self.links.append(link)
                    for name in dict.fromkeys((link.source, link.target)):
                        self._by_vertex.setdefault(name, []).append(link)

    def root_of(self, name: str) -> str:
        """Return a service's vertex."""
        return self._roots.get(name, name)

    def links_of(self, name: str) -> Sequence[Link]:
        """Return the rules at either end of which a vertex is."""
        return self._by_vertex.get(name, ())

    def target_links(self, name: str) -> Iterator[Link]:
        """Yield the rules that make a vertex follow another."""
        return (link for link in self._required(name) if link.is_same and link.source == name)

    def rival_links(self, name: str) -> Iterator[Link]:
        """Yield the rules that keep a vertex away from another, or from its own replicas."""
        return (link for link in self._required(name) if not link.is_same)

    def targets_of(self, name: str) -> Iterator[str]:
        """Yield the vertices that a vertex follows directly."""
        return (link.target for link in self.target_links(name))

    def followers_of(self, name: str) -> Iterator[str]:
        """Yield the vertices that follow a vertex directly."""
        links = self._required(name)
        return (link.source for link in links if link.is_same and link.target == name)

    def list_partners(self, name: str) -> list[str]:
        """Return a vertex and those that required rules for the same node connect it to."""
        return list_reachable((name,), lambda n: (*self.targets_of(n), *self.followers_of(n)))

    def _required(self, name: str) -> Iterator[Link]:
        return (link for link in self.links_of(name) if link.rule.is_required)


def list_reachable(starts: Iterable[str], neighbors: Callable[[str], Iterable[str]]) -> list[str]:
    """Return the given vertices and all that can be reached from them, nearest first."""
    reached = dict.fromkeys(starts)
    for name in (pending := list(reached)):
        for other in neighbors(name):
            if other not in reached:
                reached[other] = None
                pending.append(other)
    return pending
