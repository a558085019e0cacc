"""A relative mount's volume is called by its path, and can be found by that name."""

from __future__ import annotations

import shlex

import pytest

from skep.domain.base import VolumeId
from skep.domain.project import parse_volume, volume_name
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.workloads.resources.core.find import find


def create(path: str, *stacks: str) -> Transaction:
    tx = Transaction(Tables(), 1)
    for stack in stacks:
        tx.create(Volume(id=VolumeId(stack), name=volume_name(stack, path), project_path=path))
    return tx


@pytest.mark.parametrize("path", ["data", ".", "../db", ".a/b_c", "it's 100%20: $x\n", "é" * 90])
def test_displayed_name_can_be_pasted_into_a_command(path: str) -> None:
    tx = create(path, "shop", "shop_a")
    for volume in tx.all(Volume):
        (word,) = shlex.split(volume.display_name)
        assert word.startswith(f"{volume.id}:.")
        assert find(tx, Volume, word) == volume


def test_host_path_keeps_its_name() -> None:
    volume = Volume(id=VolumeId("v"), name="/srv/a:./data", project_path="data")
    assert volume.display_name == parse_volume(volume.name) == volume.name


def test_messages_keep_paths_and_other_names() -> None:
    tx, name = create("data", "shop"), "shop_data-3a6eb079"
    rest = f"/volumes/{name}/_data volume={name} {name}-restored volume:{name}:ro name: {name}"
    displayed = display_volumes(tx, f"volume '{name}', {name}: {rest}")
    assert displayed == f"volume 'shop:./data', shop:./data: {rest}"
