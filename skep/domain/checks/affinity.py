"""Validation of affinity rules: those that no placement could satisfy are rejected."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from skep.domain.affinity import AffinityGraph, Link, has_affinity, list_reachable
from skep.domain.colocation import local_storage_of, must_spread
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import AffinityRule, ServiceMode, ServiceSpec
from skep.domain.storage import StorageKind
from skep.errors import invalid_field

FIELD = "task.placement.affinity"
# Each placement evaluates the rules of its service, and each pass reads those of its stack.
RULES_LIMIT = 16
STACK_RULES_LIMIT = 256


class AffinityProblem(NamedTuple):
    """A rule that cannot be satisfied, and the service that declares it."""

    service: str
    rule: AffinityRule
    message: str


def check_affinity(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service's rules are invalid regardless of the other services."""
    rules, named = spec.task.placement.affinity, set[str]()
    if len(rules) > RULES_LIMIT:
        message = f"too many rules: {len(rules)}, the limit is {RULES_LIMIT}"
        raise invalid_field(f"{field}.{FIELD}", message)
    for index, rule in enumerate(rules):
        message = ""
        if rule.service in named:
            message = f"there is already a rule for {rule.service}; remove one of them"
        elif rule.service == spec.name and rule.is_same:
            message = "a service cannot follow itself; use a constraint to select one node"
        elif not (rule.is_required or spec.mode.is_counted):
            message = (
                "a global service has no choice of nodes, so a preference has no effect; make the "
                "rule required, or remove it"
            )
        if message:
            raise invalid_field(f"{field}.{FIELD}[{index}]", message)
        named.add(rule.service)


def find_problems(
    specs: Sequence[ServiceSpec], order: Iterable[Dependency] = (), absent: Collection[str] = ()
) -> Iterator[AffinityProblem]:
    """Yield the problems of the rules among all services of a stack.

    Rules may also name the services in `absent`, which belong to the stack but are not deployed.
    """
    if not has_affinity(specs):
        return
    rules = [(spec.name, rule) for spec in specs for rule in spec.task.placement.affinity]
    if len(rules) > STACK_RULES_LIMIT:
        message = f"too many rules in the stack: {len(rules)}, the limit is {STACK_RULES_LIMIT}"
        yield from (AffinityProblem(name, rule, message) for name, rule in reversed(rules))
        return
    graph = AffinityGraph(specs)
    for name, rule in rules:
        if rule.service not in graph.specs and rule.service not in absent:
            message = f"service {rule.service!r} not found in this stack; rules cannot cross stacks"
            yield AffinityProblem(name, rule, message)
    needs: dict[str, list[str]] = {}
    for dependency in order:
        needs.setdefault(dependency.service, []).append(dependency.on)
    together = _list_together(graph)
    for link in (link for link in graph.links if link.rule.is_required):
        reason = _check_same(graph, link, needs) if link.is_same else _check_apart(graph, link)
        if reason := reason or _find_contradiction(graph, link, together):
            yield AffinityProblem(link.service, link.rule, f"{link.describe()}, but {reason}")


def _check_same(graph: AffinityGraph, link: Link, needs: dict[str, list[str]]) -> str:
    follower, target = graph.specs[link.service], graph.specs[link.rule.service]
    if target.mode.is_job:
        return f"{target.name} is a job, which has no node between runs; move the rule to the job"
    awaited = list_reachable((target.name,), lambda name: needs.get(name, ()))
    if not follower.mode.is_counted and follower.name in awaited:
        return (
            f"{target.name} depends on it, and a global service has no task until then; remove the "
            "dependency, or give the service a number of replicas"
        )
    return ""


def _check_apart(graph: AffinityGraph, link: Link) -> str:
    if link.rule.service == link.service:
        return ""
    if link.source == link.target:
        return "they share namespaces, and therefore a node; remove the rule"
    first, second = graph.specs[link.service], graph.specs[link.rule.service]
    if not (first.mode.is_counted or second.mode.is_counted):
        return "both are global; use constraints to give them separate nodes"
    for spec in (first, second):
        placement, root = spec.task.placement, graph.root_of(spec.name)
        members = (other for other in graph.specs.values() if graph.root_of(other.name) == root)
        is_limited = placement.platforms or any(m.task.placement.constraints for m in members)
        if spec.mode is ServiceMode.GLOBAL and not (is_limited or any(graph.targets_of(root))):
            return f"{spec.name} runs on every node; add a constraint to it, or remove the rule"
    if shared := sorted(_list_volumes(first) & _list_volumes(second)):
        return f"both mount the local volume {shared[0]}; use a shared volume, or remove the rule"
    return ""


def _list_volumes(spec: ServiceSpec) -> set[str]:
    """Return the volumes that keep a service on one node with their other users."""
    mounts = () if must_spread(spec) else local_storage_of(spec, ())
    return {m.name for m in mounts if m.kind is StorageKind.LOCAL and not m.mount.is_movable}


def _list_together(graph: AffinityGraph) -> list[dict[str, None]]:
    """Return sets of vertices that must all be on some node."""

    def neighbors(name: str) -> Iterator[str]:
        yield from graph.targets_of(name)
        spec = graph.specs[name]
        if spec.mode is ServiceMode.REPLICATED and spec.replicas == 1 and spec.autoscale is None:
            yield from graph.followers_of(name)

    followers = dict.fromkeys(link.source for link in graph.links if link.is_same)
    return [dict.fromkeys(list_reachable((name,), neighbors)) for name in followers]


def _find_contradiction(graph: AffinityGraph, link: Link, together: list[dict[str, None]]) -> str:
    for names in () if link.is_same or link.source == link.target else together:
        if link.source in names and link.target in names:
            causes = (c for name in names for c in graph.target_links(name) if c.target in names)
            listed = " and ".join([cause.describe() for cause in causes][:3])
            return f"{listed}; remove one of these rules, or set 'required: false'"
    return ""
