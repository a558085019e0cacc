"""Work on storage that every node can mount goes to a node that may run its service."""

from __future__ import annotations

from skep.domain.base import pairs, replace
from skep.domain.filesystems import MOUNTS_ATTRIBUTE
from skep.domain.messages.execution import VolumeAction, VolumeRequest
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import Placement
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import sources
from skep.manager.operations.backups.core.coverage import Coverage
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.losses import lose_volumes
from skep.manager.workloads.resources.core.volumes import choose_node
from tests.support.ledger import build_ledger, copy_on
from tests.support.restores import NODE_ATTRIBUTES
from tests.unit.manager.build import node
from tests.unit.manager.operations.recovery.lost_cluster import VOLUME, WEB, save

PLACEMENT = Placement(constraints=("node.hostname != n2",))
SERVICE = replace(WEB, spec=replace(WEB.spec, task=replace(WEB.spec.task, placement=PLACEMENT)))
ATTRIBUTES = pairs((*NODE_ATTRIBUTES, (MOUNTS_ATTRIBUTE, "network /mnt")))
NODES = [
    replace(row, description=replace(row.description, attributes=ATTRIBUTES))
    for row in (node("n2"), node("n3"))
]


def test_exports_and_backups_of_a_network_volume() -> None:
    volume = replace(VOLUME, driver_options=(("type", "nfs"),), ledger=build_ledger())
    view = save(*NODES, SERVICE, volume).tables
    request = VolumeRequest(volume=volume.name, action=VolumeAction.EXPORT)
    assert choose_node(view, volume, request, lambda _: True).id == "n3"
    copy = Coverage(view).find_copy(volume, None)
    assert copy is not None
    assert sources._choose_node(view, copy, None).id == "n3"


def test_location_of_a_network_path_after_its_node_is_removed() -> None:
    volume = replace(
        VOLUME, name="/mnt/data", ledger=build_ledger(copy_on("n1", "web", is_network=True))
    )
    tx = Transaction(save(node(), *NODES, SERVICE, volume).tables, 1)
    lose_volumes(tx, node())
    assert [place.node_id for place in find(tx, Volume, volume.id).ledger.usable] == ["n3"]
