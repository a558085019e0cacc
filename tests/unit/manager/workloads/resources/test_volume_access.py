"""Node selection for volume operations."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, VolumeId
from skep.domain.messages.execution import VolumeAction, VolumeRequest
from skep.domain.rows.objects import LostVolume, Volume, VolumeLocation
from skep.errors import CallError
from skep.manager.database.store.core.tables import Tables
from skep.manager.workloads.resources.core.volume_access import candidate_nodes
from tests.unit.manager.build import node, service

RESTORE = VolumeRequest(volume="data", action=VolumeAction.IMPORT)


def test_a_lost_volume_is_not_restored_over_the_files_of_other_slots() -> None:
    volume = Volume(
        id=VolumeId("v"),
        name="data",
        locations=(VolumeLocation(service_name="web", slot=2, node_id=NodeId("n1")),),
        lost=(LostVolume(service_name="web", slot=1, node_name="n9"),),
    )
    tables = Tables()
    for row in (node("n1"), service("web"), volume):
        tables.put(row)
    with pytest.raises(CallError, match=r"other tasks' data in volume.*add a node"):
        candidate_nodes(tables, volume, RESTORE)
    tables.put(node("n2"))
    assert [candidate.id for candidate in candidate_nodes(tables, volume, RESTORE)] == ["n2"]
