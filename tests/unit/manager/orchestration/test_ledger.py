"""The ledger's commands, and guards that must not weaken when a copy is lost."""

from __future__ import annotations

import random
from functools import partial
from typing import Any

import pytest

from skep.domain.base import VolumeId, replace
from skep.domain.rows.copies import Handover, LocalCopy, RetainedCopy
from skep.domain.rows.holds import VolumeLock
from skep.domain.rows.ledger import Binding, CopyCondition, CopyDecision, Location, SurvivorPolicy
from skep.domain.rows.objects import Volume
from skep.manager.database.store.core.command import encode_row, wire_size
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.volumes import encoded_size
from skep.manager.workloads.resources.core.losses import find_volume_blocker
from skep.runtime.env import ID_LENGTH
from tests.support.ledger import check_ledger, copy_on, partial_on, unknown_on, with_copies
from tests.unit.manager.orchestration.scheduler.volumes import (
    NODES,
    SchedulerPass,
    volume_mount,
    waiting,
    web,
)

EMPTY = Volume(id=VolumeId("v"), name="data")
MISSING = with_copies(EMPTY, copy_on("n1", "web", condition=CopyCondition.MISSING, node_name="n1"))
USED = with_copies(EMPTY, copy_on("n1", "db", engine="docker", id="x", starts=2))
SLOT = Binding(service_name="db", slot=1)
N1, N2 = NODES[0].id, NODES[1].id


def report(volume: Volume, **fields: Any) -> Volume:
    files = LocalCopy(name="data", engine="docker", **fields) if fields else None
    return ledger.observe(Tables(), volume, ledger.Observation(NODES[0], "docker", files, True))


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


def test_binding_a_slot_elsewhere_forgets_neither_its_files_nor_its_loss() -> None:
    def rebind(volume: Volume) -> Volume:
        return ledger.bind(volume, SLOT, N2, "docker", partial(has_slot, SLOT))

    assert [at.node_id for at in rebind(USED).ledger.former] == [N1]
    assert [at.node_id for at in rebind(report(USED)).ledger.waiting] == [N1]


def test_adopting_one_unknown_copy_does_not_claim_another() -> None:
    awaited = copy_on("n1", "db", engine="docker"), unknown_on("n1", engine="docker")
    files = LocalCopy(name="data", engine="docker")
    volume = ledger.adopt(with_copies(EMPTY, *awaited), N2, files, "db", 1)
    assert [copy.node_id for copy in volume.ledger.held] == [N2]


def test_an_emptied_copy_is_usable_although_it_keeps_its_id() -> None:
    outdated = ledger.abandon(report(USED, id="x", starts=1), "n1")
    restarted = ledger.bind(ledger.choose_empty(report(USED), "n1"), SLOT, N1, "docker")
    for lost in (outdated, report(restarted, id="x")):
        assert lost.ledger.losses
        emptied = ledger.choose(lost, "n1", N1, has_files=False)
        assert report(emptied, id="x").ledger.usable


def test_a_stale_copy_is_not_abandoned() -> None:
    outdated = report(USED, id="x", starts=1)
    assert ledger.abandon(outdated, "n1") == outdated


def test_choosing_an_old_copy_ends_only_its_own_retention() -> None:
    old = RetainedCopy(node_id=N2, engine="docker", retained_at_ns=1)
    others = replace(old, node_id=N1), replace(old, id="restore")
    volume = ledger.choose(with_copies(MISSING, old, *others), "n1", N2, has_files=True)
    assert volume.ledger.retained == others


def test_a_restore_does_not_complete_the_partial_files_of_another_slot() -> None:
    volume = with_copies(USED, partial_on("n1"), partial_on("n2"))
    assert ledger.mark_complete(volume, N2).ledger.partial_nodes == [N1]


def test_an_empty_volume_does_not_pass_for_a_copy_without_an_id() -> None:
    assert report(MISSING, is_empty=True).ledger.losses
    assert not report(MISSING, is_empty=False).ledger.losses


def test_a_locked_volume_neither_loses_nor_regains_a_copy() -> None:
    lock = VolumeLock(operation_id="restore", activity="restored")
    assert report(replace(USED, lock=lock)).ledger.usable
    assert report(replace(report(USED), lock=lock), id="x").ledger.losses


def test_a_decision_covers_only_the_directories_for_which_it_was_made() -> None:
    diverged = report(USED, id="x", directory="/b", live_directory="/a")
    accepted = ledger.decide(diverged, diverged.ledger.diverged[0], CopyDecision.ACCEPT)
    assert not report(accepted, id="x", directory="/b", live_directory="/a").ledger.diverged
    assert report(accepted, id="x", directory="/c", live_directory="/a").ledger.diverged
