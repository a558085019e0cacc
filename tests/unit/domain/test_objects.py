"""Tests for computed properties of rows."""

from __future__ import annotations

import pytest

from skep.domain.base import ServiceId
from skep.domain.rows.objects import Service
from skep.domain.spec.service import Port, RunSpec, ServiceSpec, TaskSpec

ASKED = Port(target=80)
GIVEN = Port(target=80, published=30000)


@pytest.mark.parametrize(
    ("given", "shown"),
    [(None, ASKED), ((), ASKED), ((GIVEN,), GIVEN)],
    ids=["new service", "first port of an existing service", "allocated"],
)
def test_effective_ports_fall_back_to_spec_until_allocated(
    given: tuple[Port, ...] | None, shown: Port
) -> None:
    spec = ServiceSpec(name="web", task=TaskSpec(run=RunSpec()), ports=(ASKED,))
    service = Service(id=ServiceId("s"), name="web", spec=spec, ports=given)
    assert service.effective_ports == (shown,)
