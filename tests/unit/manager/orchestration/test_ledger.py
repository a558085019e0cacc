"""The ledger's commands, and guards that must not weaken when a copy is lost."""

from __future__ import annotations

import random
from functools import partial

import pytest

from skep.domain.base import VolumeId, replace
from skep.domain.rows.copies import Handover, LocalCopy
from skep.domain.rows.ledger import Binding, CopyCondition, Location, SurvivorPolicy
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.command import encode_row, wire_size
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.volumes import encoded_size
from skep.manager.workloads.resources.core.losses import find_volume_blocker
from skep.runtime.env import ID_LENGTH
from tests.support.ledger import check_ledger, copy_on, with_copies
from tests.unit.manager.orchestration.scheduler.volumes import (
    NODES,
    SchedulerPass,
    volume_mount,
    waiting,
    web,
)

EMPTY = Volume(id=VolumeId("v"), name="data")
MISSING = with_copies(EMPTY, copy_on("n1", "web", condition=CopyCondition.MISSING, node_name="n1"))


def has_slot(binding: Binding, at: Location) -> bool:
    return (at.service_name, at.slot) == (binding.service_name, binding.slot)


def list_slots(volume: Volume) -> set[tuple[str, int]]:
    return {(at.service_name, at.slot) for at in volume.ledger.bound}


def change_randomly(rng: random.Random, view: Tables, volume: Volume) -> Volume:
    (node, other), engine = rng.sample(NODES, 2), rng.choice(("docker", "docker", "process"))
    binding = Binding(service_name="db", slot=rng.randint(1, 2))
    files = LocalCopy(
        name="data",
        engine=engine,
        id=rng.choice(("", "x", "x", "y")),
        is_empty=rng.random() < 0.2,
        starts=rng.randint(1, 2),
        live_directory="/old" if rng.random() < 0.1 else "",
        handover=Handover(at_ns=1, node_name=other.name) if rng.random() < 0.1 else None,
    )
    if rng.random() < 0.5:
        seen = ledger.Observation(node, engine, files if rng.random() < 0.8 else None, True)
        return ledger.observe(view, volume, seen)
    names, policy = {row.id: row.name for row in NODES}, SurvivorPolicy(is_automatic=True)
    abandoned = ledger.abandon(volume, other.name)
    results = (
        ledger.bind(volume, binding, node.id, engine, partial(has_slot, binding)),
        ledger.adopt(volume, node.id, files, "db", None),
        ledger.inherit(volume, "db", "pg"),
        ledger.move(volume, node.id, other.id),
        ledger.choose(volume, other.name, node.id, has_files=True),
        ledger.choose(abandoned, other.name, node.id, has_files=False),
        ledger.await_report(volume, node.id, engine),
        ledger.mark_partial(volume, node.id),
        ledger.mark_complete(volume, node.id),
        ledger.give_up_node(volume, node, partial(has_slot, binding), 1),
        ledger.forget_node(volume, node, lambda _: True),
        ledger.forget_cluster(volume, names, lambda _: True, policy),
    )
    return rng.choice(results)


def test_no_sequence_of_events_unbinds_a_slot() -> None:
    view, conditions = Tables(), set[CopyCondition]()
    for node in NODES:
        view.put(node)
    for seed in range(60):
        rng = random.Random(seed)
        volume = with_copies(EMPTY, copy_on("n1", "db", engine="docker", id="x", starts=2))
        for _ in range(30):
            before, volume = volume, change_randomly(rng, view, volume)
            assert list_slots(before) <= list_slots(volume), seed
            check_ledger(volume)
            conditions.update(copy.condition for copy in volume.ledger.copies)
    assert conditions == set(CopyCondition)


def test_a_transition_that_the_table_does_not_list_is_a_bug() -> None:
    with pytest.raises(AssertionError, match="event=DELETE"):
        ledger.delete(MISSING, MISSING.ledger.losses[0])


def test_a_missing_copy_blocks_the_removal_of_its_node() -> None:
    view = Tables()
    view.put(MISSING)
    assert "has the only copy of volumes data" in find_volume_blocker(view, NODES[0])


def test_a_new_slot_creates_no_volume_in_place_of_a_missing_copy() -> None:
    task = replace(waiting("a"), slot=2)
    result = SchedulerPass(NODES[0], web(volume_mount()), MISSING, task)
    assert "volume data is missing on node n1" in result.placements["a"]


def test_the_size_of_a_row_covers_the_form_of_the_previous_release() -> None:
    slots = (copy_on("n" * ID_LENGTH, "a", slot, engine="process", id="x") for slot in range(100))
    volume = with_copies(EMPTY, *slots)
    assert wire_size(encode_row(volume, 1)) <= encoded_size(volume)
