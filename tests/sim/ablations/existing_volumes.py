"""Ablations of the safeguards for volumes that Skep did not create."""

from __future__ import annotations

from skep.domain.rows.objects import Volume
from skep.manager.controllers.notifications.core import copies
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core import volumes
from skep.manager.workloads.mounts.core import adoption
from skep.manager.workloads.mounts.core.existing_copies import SlotAssigner
from skep.worker.storage.core import copies as rules
from skep.worker.volumes import tracker
from tests.sim.ablations.ablation import Ablation

ACCEPTED = ("over data that is not its own",)


async def _do_nothing(*_: object) -> None:
    pass


EXISTING_VOLUMES = {
    "a deploy adopts existing volumes": Ablation(
        lambda patch: patch.setattr(adoption._Adopter, "_record", lambda *_: None),
        "existing-volumes",
        range(1),
        ("does not run on its existing data",),
    ),
    "a deploy never chooses among several copies": Ablation(
        lambda patch: patch.setattr(SlotAssigner, "_check_unambiguous", lambda *_: None),
        "existing-volumes",
        range(1),
        ACCEPTED,
    ),
    "a volume that another container uses is not adopted": Ablation(
        lambda patch: patch.setattr(adoption, "check_unused", lambda *_, **__: None),
        "existing-volumes",
        range(1),
        ACCEPTED,
    ),
    "a preview is rejected if its volume exists": Ablation(
        lambda patch: patch.setattr(adoption._Adopter, "_check_new", lambda *_: None),
        "existing-volumes",
        range(1),
        ACCEPTED,
    ),
    "a stack does not delete adopted volumes": Ablation(
        lambda patch: patch.setattr(Volume, "is_stack_owned", True),
        "existing-volumes",
        range(1),
        ("Skep did not create it",),
    ),
    "a task waits for a container that uses a volume that no deploy has seen": Ablation(
        lambda patch: patch.setattr(rules, "find_foreign_use", lambda *_: ""),
        "existing-volumes",
        range(1),
        ("next to another container",),
    ),
    "a task waits for another container that writes to its volume": Ablation(
        lambda patch: patch.setattr(tracker, "_check_foreign_writers", _do_nothing),
        "existing-volumes",
        range(1),
        ("next to another container",),
    ),
    "no task is placed on an unknown copy": Ablation(
        lambda patch: patch.setattr(volumes, "_why_occupied", lambda *_: ""),
        "unknown-copy",
        range(1),
        ("mounts an unknown copy",),
    ),
    "a node that missed a probe gets the volume's tasks only after its report": Ablation(
        lambda patch: patch.setattr(ledger, "await_report", lambda volume, *_: volume),
        "unknown-copy",
        range(2),
        ("mounts an unknown copy",),
    ),
    "an unknown copy is notified": Ablation(
        lambda patch: patch.setattr(copies, "_observe", lambda *_: ()),
        "unknown-copy",
        range(1),
        ("the unknown copy is notified",),
    ),
}
