"""Reads `x-disruption-budget`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.checks.budgets import find_group_conflicts
from skep.domain.options.budgets import BUDGET
from skep.domain.spec.service import DisruptionBudget, ServiceSpec
from skep.stackfile import keys
from skep.stackfile.reader import Cursor

KEY = "x-disruption-budget"


def read_budget(cursor: Cursor) -> DisruptionBudget:
    """Read a service's disruption budget."""
    return DisruptionBudget(**cursor.fields(keys.BUDGET).values(BUDGET))


def check_groups(specs: Sequence[ServiceSpec], cursors: Mapping[str, Cursor]) -> None:
    """Record an error for each service that disagrees with its group's limit.

    `cursors` has each service's definition by its full name.
    """
    for index, message in find_group_conflicts(specs):
        service = cursors[specs[index].name]
        cursor = next((value for key, value in service.entries() if key.text == KEY), service)
        cursor.add_deploy_error(message)
