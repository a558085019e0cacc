"""Resolves the service names in `deploy.placement.x-affinity`, and validates the rules."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from skep.domain.affinity import KEY
from skep.domain.base import replace
from skep.domain.checks.affinity import FIELD, find_problems
from skep.domain.options.option import with_value
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import ServiceSpec
from skep.stackfile import keys, nodes
from skep.stackfile.reader import Cursor


def with_full_names(spec: ServiceSpec, stack: str) -> ServiceSpec:
    """Return the spec with the stack's prefix added to the services that its rules name."""
    rules = tuple(replace(r, service=f"{stack}_{r.service}") for r in spec.task.placement.affinity)
    return with_value(spec, FIELD, rules) if rules else spec


def with_short_names(spec: ServiceSpec, stack: str) -> ServiceSpec:
    """Return the spec with its rules as they are written in a file."""
    rules = spec.task.placement.affinity
    rules = tuple(replace(rule, service=rule.service.removeprefix(f"{stack}_")) for rule in rules)
    return with_value(spec, FIELD, rules) if rules else spec


def check_rules(
    specs: Sequence[ServiceSpec],
    cursors: Mapping[str, Cursor],
    order: Iterable[Dependency],
    disabled: Collection[str],
    stack: str,
) -> None:
    """Record an error for each service that has a rule that cannot be satisfied.

    `cursors` has each enabled service's definition by its full name. `disabled` has the keys of the
    services without an active profile, which rules may name.
    """
    prefix = f"{stack}_"
    known = {*cursors, *(prefix + key for key in disabled)}
    problems = {problem.service: problem for problem in find_problems(specs, order, known)}
    for name, rule, message in problems.values():
        if rule.service not in known:
            key = rule.service.removeprefix(prefix)
            hint = keys.did_you_mean(key, [other.removeprefix(prefix) for other in sorted(known)])
            message = f"service '{key[:60]}' is not defined{hint or '; rules cannot cross stacks'}"
        _locate(cursors[name]).add_deploy_error(f"{KEY}: {message}")


def _locate(cursor: Cursor) -> Cursor:
    """Return the position of a service's rules."""
    for name in ("deploy", "placement", KEY):
        entries = cursor.entries() if isinstance(cursor.node, nodes.Mapping) else ()
        cursor = next((child for key, child in entries if key.text == name), cursor)
    return cursor
