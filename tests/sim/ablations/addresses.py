"""Ablations of the safeguards for the addresses of numbered slots."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.rows.objects import AddressLease, Task
from skep.manager.orchestration.allocator.core import index, slots
from skep.manager.orchestration.allocator.core.slots import SlotAddresses, SlotLeases
from skep.worker.core import addresses
from tests.sim.ablations.ablation import Ablation


def _disable(module: object, predicate: str) -> Callable[[pytest.MonkeyPatch], None]:
    return lambda patch: patch.setattr(module, predicate, lambda *_: False)


def _inherit_from_lost_tasks(patch: pytest.MonkeyPatch) -> None:
    """Pass on a task's addresses as soon as its node is lost."""
    for_new_task = SlotLeases.for_new_task

    def inherit(self: SlotLeases, task: Task) -> tuple[AddressLease, SlotAddresses]:
        for holder in self._tasks((task.service_id, task.slot)):
            if holder.lost_at_ns is not None:
                return AddressLease.SLOT, slots.addresses_of(holder)
        return for_new_task(self, task)

    patch.setattr(SlotLeases, "for_new_task", inherit)
    patch.setattr(index, "holds_addresses", lambda task: not (task.is_terminal or task.lost_at_ns))


def _changes_addresses(remove: Callable[[pytest.MonkeyPatch], None]) -> Ablation:
    return Ablation(remove, "stable-addresses", range(1, 7), ("changed its addresses",))


ABLATIONS = {
    "slot addresses": _changes_addresses(_disable(slots, "keeps_addresses")),
    "waiting for final addresses": _changes_addresses(_disable(addresses, "are_provisional")),
    "preparing with inherited addresses": _changes_addresses(_disable(addresses, "differ")),
    "addresses on a returning node": _changes_addresses(_disable(slots, "_starts_after")),
    "addresses of lost tasks": Ablation(
        _inherit_from_lost_tasks,
        "stable-addresses",
        range(2),
        ("is already allocated to", "shares an address"),
    ),
}
