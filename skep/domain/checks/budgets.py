"""Validation of disruption budgets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from skep.domain.spec.service import ServiceSpec
from skep.errors import invalid_field


def check_budget(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a job has a disruption budget."""
    if spec.disruption_budget is not None and spec.mode.is_job:
        raise invalid_field(
            f"{field}.disruption_budget",
            "not supported for jobs, which run to completion; remove it",
        )


def find_group_conflicts(services: Sequence[ServiceSpec]) -> Iterator[tuple[int, str]]:
    """Yield the index of each service that disagrees with its group's limit, and a message."""
    first: dict[str, tuple[str, int]] = {}
    for index, spec in enumerate(services):
        budget = spec.disruption_budget
        if budget is None or not budget.group:
            continue
        name, limit = first.setdefault(budget.group, (spec.name, budget.max_unavailable))
        if budget.max_unavailable != limit:
            yield (
                index,
                f"max_unavailable is {budget.max_unavailable} for {spec.name} but {limit} for "
                f"{name}; use the same value for all services in group {budget.group!r}",
            )
