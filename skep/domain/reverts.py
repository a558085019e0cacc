"""Reverts one change to a spec while keeping the changes that were made after it.

Each function is a three-way merge of the spec `before` the change, the spec `after` it, and the
`current` spec. Where a later change has overwritten a value, that value stays.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypeVar, cast

from skep.domain.base import Struct, replace
from skep.domain.checks.service import check_service, check_stack
from skep.domain.releases import is_same_version
from skep.domain.revisions import is_same_definition
from skep.domain.spec.canary import CanaryPolicy
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.errors import Rejected

T = TypeVar("T")
K = TypeVar("K")


def revert_value(before: T, after: T, current: T) -> T:
    """Return `current` without the differences between `before` and `after`. It may be invalid."""
    if before == after:
        return current
    if current == after:
        return before
    values: tuple[Any, Any, Any] = (before, after, current)
    # The settings of a release only make sense together with its strategy.
    if len(set(map(type, values))) > 1 or isinstance(current, CanaryPolicy):
        return current
    if isinstance(current, Struct):
        names = current.__struct_fields__
        fields = {name: revert_value(*(getattr(v, name) for v in values)) for name in names}
        return cast("T", replace(current, **fields))
    return cast("T", _revert_items(*values)) if isinstance(current, tuple) else current


def revert_service(
    before: ServiceSpec, after: ServiceSpec, current: ServiceSpec
) -> ServiceSpec | None:
    """Return a service's spec without a change, or None if later changes cannot be separated.

    They cannot if the result is invalid, or if its tasks would be a mix of two versions. Nobody has
    tested such a version, so a rollback must not release it.
    """
    if current == after:
        return before
    spec = revert_value(before, after, current)
    spec = replace(spec, task=replace(spec.task, force_update=current.task.force_update))
    is_known = is_same_version(spec, current) or is_same_version(spec, before)
    return spec if is_known and (spec in (before, current) or is_valid(spec)) else None


def is_valid(spec: ServiceSpec) -> bool:
    """Return whether a merged spec passes validation."""
    try:
        check_service(spec)
    except Rejected:
        return False
    return True


def revert_stack(
    before: StackSpec, after: StackSpec, current: StackSpec, pinned: Collection[str] = ()
) -> tuple[StackSpec, dict[str, str]]:
    """Return a stack's spec without a deploy's changes, except those to the `pinned` services.

    Returns:
        The spec, and why services cannot be reverted, by name. Those services keep their current
            spec. A conflict between several services has an empty name.
    """
    if current == after and not pinned:
        return before, {}
    stacks = (before, after, current)
    services, conflicts = _revert_services(*(by_name(s.services) for s in stacks), pinned=pinned)
    networks = _revert_keyed(*({n.name: n for n in s.networks} for s in stacks))
    used = {use.network for spec in services.values() for use in spec.task.networks}
    networks |= {network.name: network for network in current.networks if network.name in used}
    edges = _revert_keyed(*({(e.service, e.on): e for e in s.dependencies} for s in stacks))
    for service, on in edges:
        if service in services and on not in services:
            conflicts.setdefault(service, f"{service} depends on {on}")
    rest = revert_value(*(replace(s, services=(), networks=(), dependencies=()) for s in stacks))
    mounted = {mount.source for spec in services.values() for mount in spec.task.run.mounts}
    external = {*rest.external_volumes, *mounted.intersection(current.external_volumes)}
    spec = with_services(
        replace(
            rest,
            networks=tuple(networks.values()),
            dependencies=tuple(edges[key] for key in sorted(edges)),
            external_volumes=tuple(sorted(external)),
        ),
        services.values(),
    )
    return spec, conflicts | find_invalidity(spec)


def find_invalidity(spec: StackSpec) -> dict[str, str]:
    """Return the conflict of a merged spec that fails validation, or nothing if it passes."""
    try:
        check_stack(spec)
    except Rejected as error:
        return {"": f"the stack would be invalid ({error})"}
    return {}


def with_services(stack: StackSpec, services: Iterable[ServiceSpec]) -> StackSpec:
    """Return a stack with other services, and without references to the missing services."""
    specs = by_name(services)
    return replace(
        stack,
        services=tuple(specs.values()),
        preserve_replicas=tuple(name for name in stack.preserve_replicas if name in specs),
        dependencies=tuple(e for e in stack.dependencies if e.service in specs and e.on in specs),
    )


def by_name(specs: Iterable[ServiceSpec]) -> dict[str, ServiceSpec]:
    """Index service specs by name."""
    return {spec.name: spec for spec in specs}


def describe_mix(name: str) -> str:
    """Explain why a service that has been changed again cannot be reverted."""
    return f"{name} has been changed again"


def _revert_services(
    *stacks: Mapping[str, ServiceSpec], pinned: Collection[str]
) -> tuple[dict[str, ServiceSpec], dict[str, str]]:
    before, after, current = stacks
    services, conflicts = {}, {}
    for name in dict.fromkeys((*before, *current)):
        old, new, spec = before.get(name), after.get(name), current.get(name)
        if spec is None:
            if new is None and old is not None:
                services[name] = old
        elif new is None or name in pinned:
            services[name] = spec
        elif old is not None and (reverted := revert_service(old, new, spec)):
            services[name] = reverted
        elif old is not None or not is_same_definition(new, spec):
            services[name], conflicts[name] = spec, describe_mix(name)
    return services, conflicts


def _revert_keyed(*mappings: Mapping[K, T]) -> dict[K, T]:
    before, after, current = mappings
    keys = dict.fromkeys((*before, *current))
    values = (
        (key, revert_value(before.get(key), after.get(key), current.get(key))) for key in keys
    )
    return {key: value for key, value in values if value is not None}


def _revert_items(
    before: tuple[Any, ...], after: tuple[Any, ...], current: tuple[Any, ...]
) -> tuple[Any, ...]:
    """Revert a change to a list, such as ports, or to key-value pairs, such as labels."""
    if all(isinstance(item, tuple) and len(item) == 2 for item in (*before, *after, *current)):
        return tuple(sorted(_revert_keyed(dict(before), dict(after), dict(current)).items()))
    old, new, latest = set(before), set(after), set(current)
    if not new - old <= latest:
        return current  # A later change has edited the same items.
    restored = (item for item in before if item in latest or item not in new)
    return (*restored, *(item for item in current if item not in old and item not in new))
