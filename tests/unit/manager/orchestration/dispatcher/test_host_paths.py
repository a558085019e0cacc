"""Reports about host paths, including those of agents that still identify their directories."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import VolumeId
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.ledger import Binding, CopyCondition
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import DOCKER
from skep.manager.orchestration import ledger
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import docker_node

NODE = docker_node("n1")


def report(volume: Volume, **fields: Any) -> Volume:
    files = LocalCopy(name=volume.name, engine=DOCKER, **fields) if fields else None
    seen = ledger.Observation(NODE, DOCKER, files, is_new=True)
    return ledger.observe(MemoryStore(NODE).tables, volume, seen)


def used_path() -> Volume:
    volume, binding = Volume(id=VolumeId("v"), name="/srv/pg"), Binding(service_name="db", slot=1)
    return report(ledger.bind(volume, binding, NODE.id, DOCKER), id="a", starts=5)


@pytest.mark.parametrize(
    "fields", [{"id": "b"}, {"id": "a", "starts": 1}, {"id": "a", "live_directory": "/srv/pg"}]
)
def test_a_path_is_never_replaced_outdated_or_diverged(fields: dict[str, Any]) -> None:
    for volume in (used_path(), report(used_path())):
        (copy,) = report(volume, **fields).ledger.current
        assert (copy.condition, copy.id) == (CopyCondition.PRESENT, fields["id"])


@pytest.mark.parametrize("fields", [{}, {"id": ""}])
def test_an_unusable_path_is_lost_until_it_is_accepted(fields: dict[str, Any]) -> None:
    lost = report(used_path(), **fields)
    assert lost.ledger.waiting
    accepted = report(ledger.accept_path(lost, NODE.id), **fields)
    assert accepted.ledger.is_usable_on(NODE.id)
    assert accepted.expect_copy(NODE.id) is None


def test_a_path_does_not_return_with_a_node_that_was_removed() -> None:
    lost = ledger.forget_node(used_path(), NODE, lambda _: True)
    assert report(lost, id="a") == lost
