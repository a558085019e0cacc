"""Describes which of a node's devices are free, and which tasks hold the others."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from skep.domain.devices import NVIDIA_GPU, footprint_of, grant_of, is_path_missing
from skep.domain.rows.devices import DeviceGrant, DeviceInventory
from skep.domain.rows.objects import Task
from skep.explain.text import join_names

UNCOUNTED = (
    "not counted; to count them, run 'nvidia-ctk cdi generate --output /etc/cdi/nvidia.yaml'"
)


class DeviceState(NamedTuple):
    """A device and its users."""

    name: str
    aliases: list[str]
    state: str
    """One of "free", "reserved", "shared", "missing" and "uncounted"."""
    tasks: list[str]
    problem: str = ""

    @property
    def label(self) -> str:
        """The device's names."""
        return f"{self.name} ({', '.join(self.aliases)})" if self.aliases else self.name

    @property
    def text(self) -> str:
        """The state, such as "reserved by train.1"."""
        users = join_names(self.tasks)
        if self.state in ("reserved", "shared"):
            return f"{'used' if self.state == 'shared' else self.state} by {users}"
        text = UNCOUNTED if self.state == "uncounted" else self.state
        return text + (self.problem and f": {self.problem}") + (users and f"; held by {users}")


def list_device_states(inventory: DeviceInventory, tasks: Iterable[Task]) -> list[DeviceState]:
    """Return the state of a node's CDI devices, and of any other devices that its tasks hold."""
    holders = [task for task in tasks if task.devices and not task.is_terminal]
    states = [
        _find_state(grant_of(device), list(device.aliases), holders, device.problem)
        for device in inventory.devices
    ]
    if inventory.has_gpu_hook and all(device.kind != NVIDIA_GPU for device in inventory.devices):
        state = _find_state(DeviceGrant(name=NVIDIA_GPU), [], holders)
        states.append(state._replace(state="uncounted"))
    known = footprint_of(map(grant_of, inventory.devices))
    others = {(grant.name, grant.paths): grant for task in holders for grant in task.devices}
    for grant in others.values():
        if grant.is_cdi and not known.overlaps(footprint_of((grant,))):
            states.append(_find_state(grant, [], holders, "the node no longer reports it"))
        elif not grant.name:
            problem = "it does not exist" if is_path_missing(inventory, grant.paths[0]) else ""
            users = [task for task in holders if grant in task.devices]
            states.append(_find_state(grant, [], users, problem))
    return states


def _find_state(
    device: DeviceGrant, aliases: list[str], holders: Sequence[Task], problem: str = ""
) -> DeviceState:
    footprint = footprint_of((device,))
    uses = [
        (task.name, grant.is_reserved)
        for task in holders
        for grant in task.devices
        if footprint.overlaps(footprint_of((grant,)))
    ]
    state = "reserved" if any(is_reserved for _, is_reserved in uses) else "shared"
    state = "missing" if problem else state if uses else "free"
    names = sorted({name for name, _ in uses})
    return DeviceState(device.name or device.paths[0], aliases, state, names, problem)
