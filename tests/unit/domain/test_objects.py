"""Tests for computed properties of rows."""

from __future__ import annotations

import pytest

from skep.domain.base import ServiceId
from skep.domain.rows.objects import Service
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, TaskSpec

REQUESTED = Port(target=80)
ALLOCATED = Port(target=80, published=30000)


@pytest.mark.parametrize(
    ("allocated", "expected"),
    [(None, REQUESTED), ((), REQUESTED), ((ALLOCATED,), ALLOCATED)],
    ids=["new service", "first port of an existing service", "allocated"],
)
def test_effective_ports_fall_back_to_spec_until_allocated(
    allocated: tuple[Port, ...] | None, expected: Port
) -> None:
    spec = ServiceSpec(name="web", task=TaskSpec(run=RunSpec()), ports=(REQUESTED,))
    service = Service(id=ServiceId("s"), name="web", spec=spec, ports=allocated)
    assert service.effective_ports == (expected,)
