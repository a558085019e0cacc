"""The option that places a service with, or away from, other services."""

from __future__ import annotations

from skep.domain.options import values
from skep.domain.options.option import Option, Type, items, to_stack_file
from skep.domain.options.types import BOOLEAN, choice
from skep.domain.spec.service import AffinityNode, AffinityRule

_SERVICE = Type(problem=lambda name: values.name_problem("service", name) or "")
_RULE = (
    Option("service", _SERVICE, "service").allow_deployers(),
    Option("node", choice(*AffinityNode), "node").allow_deployers(),
    Option("is_required", BOOLEAN, "required").allow_deployers(),
)
AFFINITY = items(
    AffinityRule,
    _RULE,
    write=lambda rules: [to_stack_file(rule, _RULE) | {"node": rule.node.value} for rule in rules],
)


def format_rules(rules: tuple[AffinityRule, ...]) -> str:
    """Format rules for display, such as "same node as db, different node than web (preferred)"."""
    return ", ".join(
        ("same node as " if rule.is_same else "different node than ")
        + rule.service
        + ("" if rule.is_required else " (preferred)")
        for rule in rules
    )
