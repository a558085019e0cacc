"""Validation of the dependencies between a stack's services."""

from __future__ import annotations

import graphlib
from collections.abc import Collection, Sequence

from skep.domain.spec.order import Dependency
from skep.errors import invalid_field


def check_order(order: Sequence[Dependency], names: Collection[str], field: str) -> None:
    """Raise Rejected if dependencies name an unknown service or form a cycle."""
    needs: dict[str, list[str]] = {}
    for index, dependency in enumerate(order):
        for name, key in ((dependency.service, "service"), (dependency.on, "on")):
            if name not in names and (key == "service" or dependency.is_required):
                where = f"{field}[{index}].{key}"
                raise invalid_field(where, f"service {name[:60]!r} not found in this stack")
        needs.setdefault(dependency.service, []).append(dependency.on)
    try:
        graphlib.TopologicalSorter(needs).prepare()
    except graphlib.CycleError as error:
        # graphlib lists each dependency before its dependent.
        cycle = " -> ".join(error.args[1][::-1])
        raise invalid_field(field, f"circular dependency: {cycle}") from None
