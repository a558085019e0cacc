"""Chooses the devices that a task gets on a node, and explains why a node has none for it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.devices import (
    NVIDIA_GPU,
    UNCOUNTED_GPUS,
    DeviceNeed,
    DeviceNeeds,
    are_in_conflict,
    footprint_of,
    grant_of,
    is_path_missing,
)
from skep.domain.rows.devices import DeviceGrant, DeviceInventory, NodeDevice
from skep.explain.text import join_names

_SHOWN_DEVICES = 4

Grants = tuple[DeviceGrant, ...]


class DeviceHolder(NamedTuple):
    """A task that holds devices on a node."""

    name: str
    grants: Grants


def has_devices(inventory: DeviceInventory, needs: DeviceNeeds) -> bool:
    """Return whether a node has enough devices, even if they are in use or briefly missing."""
    return not describe_absent(inventory, needs)


def describe_absent(inventory: DeviceInventory, needs: DeviceNeeds) -> str:
    """Return the first device that a node does not have, such as "2 of gpu", or ""."""
    for path in needs.paths:
        if is_path_missing(inventory, path):
            return path
    for need in needs.requests:
        is_short = len(need.list_candidates(inventory)) < max(need.count, 1)
        if is_short and not need.uses_hook(inventory):
            return describe_need(need)
    return ""


def describe_need(need: DeviceNeed) -> str:
    """Return the devices that a need refers to, for a message."""
    text = f"{need.selector}={need.id}" if need.id else need.selector
    return f"{need.count} of {text[:200]}" if need.count > 1 else text[:200]


def choose_devices(
    inventory: DeviceInventory, holders: Collection[DeviceHolder], needs: DeviceNeeds
) -> Grants | None:
    """Return the devices for a new task, or None if the node cannot meet all of its needs."""
    held = [grant for holder in holders for grant in holder.grants]
    used = footprint_of(held)
    reserved = footprint_of(grant for grant in held if grant.is_reserved)
    chosen = list(needs.implied)
    # A reservation must leave the devices that the same task requests by name.
    for need in sorted(needs.requests, key=lambda need: (not need.id, not need.count)):
        if need.uses_hook(inventory):
            chosen.append(UNCOUNTED_GPUS)
            continue
        candidates = need.list_candidates(inventory)
        taken = used if need.count else reserved
        free = [
            device
            for device in candidates
            if _is_usable(device, need, needs)
            and not taken.overlaps(footprint_of((grant_of(device),)))
        ]
        added = _reserve(free, need.count, chosen) if need.count else _share(free, need.id)
        if len(added) < max(len(candidates) if need.id else need.count, 1):
            return None
        chosen += added
    return None if reserved.overlaps(footprint_of(chosen)) else tuple(dict.fromkeys(chosen))


def _is_usable(device: NodeDevice, need: DeviceNeed, needs: DeviceNeeds) -> bool:
    is_denied = device.is_admin_only and need.is_grantable and not needs.is_admin
    return not (device.problem or is_denied)


def _share(free: Iterable[NodeDevice], id_: str) -> list[DeviceGrant]:
    """Return shared grants. An alias is kept, because its specification may have other settings."""
    return [
        grant_of(replace(device, id=id_) if id_ and device.paths else device) for device in free
    ]


def _reserve(
    free: Iterable[NodeDevice], count: int, chosen: list[DeviceGrant]
) -> list[DeviceGrant]:
    """Return up to `count` reservations of devices that are distinct from each other."""
    added: list[DeviceGrant] = []
    own = footprint_of(grant for grant in chosen if grant.is_cdi)
    for device in free:
        grant = grant_of(device, is_reserved=True)
        is_new = not (own.overlaps(footprint_of((grant,))) or are_in_conflict((grant,), added))
        if is_new:
            added.append(grant)
        if len(added) == count:
            break
    return added


def add_expected(
    inventory: DeviceInventory,
    holders: list[DeviceHolder],
    expected: Mapping[tuple[str, DeviceNeeds], int],
) -> list[DeviceHolder]:
    """Extend `holders` with the devices that some number of tasks of other services would get."""
    for (name, needs), count in sorted(expected.items(), key=lambda item: item[0][0]):
        for _ in range(count):
            grants = choose_devices(inventory, holders, needs) or ()
            holders.append(DeviceHolder(name, grants))
            if not any(grant.is_reserved for grant in grants):
                break
    return holders


def assume_devices(needs: DeviceNeeds) -> Grants:
    """Return all that a running task may be using, if the managers have not chosen its devices."""
    kinds = (need.selector if "." in need.selector else NVIDIA_GPU for need in needs.requests)
    return (*needs.implied, *(DeviceGrant(name=kind) for kind in dict.fromkeys(kinds)))


def describe_shortage(
    inventory: DeviceInventory, holders: Collection[DeviceHolder], needs: DeviceNeeds
) -> str:
    """Return which devices of a node are unavailable to a task, and why."""
    reasons = list(dict.fromkeys(_list_unavailable(inventory, holders, needs)))
    more = ", ..." if len(reasons) > _SHOWN_DEVICES else ""
    return ", ".join(reasons[:_SHOWN_DEVICES]) + more or "too few devices for all of the requests"


def _list_unavailable(
    inventory: DeviceInventory, holders: Collection[DeviceHolder], needs: DeviceNeeds
) -> Iterator[str]:
    for grant in needs.implied:
        yield from _describe_holders(grant, holders)
    for need in needs.requests:
        if need.uses_hook(inventory):
            yield from _describe_holders(UNCOUNTED_GPUS, holders)
        for device in need.list_candidates(inventory):
            if device.problem:
                yield f"{device.name} is missing"
            elif not _is_usable(device, need, needs):
                yield f"{device.name} is only for admins"
            else:
                grant = grant_of(device, is_reserved=bool(need.count))
                yield from _describe_holders(grant, holders)


def _describe_holders(grant: DeviceGrant, holders: Iterable[DeviceHolder]) -> Iterator[str]:
    users = [holder for holder in holders if are_in_conflict((grant,), holder.grants)]
    if users:
        shared = (DeviceGrant(name=grant.name, paths=grant.paths),)
        is_reserved = any(are_in_conflict(shared, holder.grants) for holder in users)
        names = join_names(sorted({holder.name for holder in users}))
        verb = "reserved" if is_reserved else "used"
        yield f"{grant.name or grant.paths[0]} is {verb} by {names}"
