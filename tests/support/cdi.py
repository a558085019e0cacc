"""CDI specifications in the shapes that the vendors' generators write, and their inventories.

`root` stands in for /dev on the host, so that tests can provide harmless device files.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from skep.domain.rows.devices import DeviceInventory
from skep.domain.spec.container import ContainerSpec, DeviceRequest
from skep.worker.engine.docker.core.cdi import group_devices, parse_specification

Document = dict[str, Any]


def edits(root: str, *names: str, **more: Any) -> Document:
    """Return the edits that add some device files."""
    nodes = [{"path": f"/dev/{name}", "hostPath": f"{root}/{name}"} for name in names]
    return {"deviceNodes": nodes, **more}


def specification(
    kind: str, devices: dict[str, Document], common: Document | None = None
) -> Document:
    """Return a specification with edits for each name."""
    listed = [{"name": name, "containerEdits": own} for name, own in devices.items()]
    return {"cdiVersion": "0.7.0", "kind": kind, "devices": listed, "containerEdits": common or {}}


def nvidia(cards: int, root: str = "/dev", partitions: int = 0) -> Document:
    """Return what `nvidia-ctk cdi generate` writes. Only card 0 has `partitions`."""
    files: dict[tuple[str, str], tuple[str, ...]] = {}
    for number in range(partitions):
        capabilities = (f"nvidia-caps/nvidia-cap{21 + 9 * number + n}" for n in (0, 1))
        files[f"0:{number}", f"MIG-{'abcdefg'[number]}"] = ("nvidia0", *capabilities)
    for index in range(bool(partitions), cards):
        own = f"nvidia{index}", f"dri/renderD{128 + index}"
        files[str(index), f"GPU-{'abcdefgh'[index]}"] = own
    devices = {names[n]: edits(root, *nodes) for n in (0, 1) for names, nodes in files.items()}
    devices["all"] = edits(root, *dict.fromkeys(n for nodes in files.values() for n in nodes))
    common = edits(root, "nvidiactl", env=["NVIDIA_VISIBLE_DEVICES=void"])
    return specification("nvidia.com/gpu", devices, common)


def amd(cards: int, root: str = "/dev") -> Document:
    """Return what `amd-ctk cdi generate` writes. Every card lists /dev/kfd."""
    files: dict[str, tuple[str, ...]] = {
        str(n): (f"dri/card{n}", f"dri/renderD{128 + n}") for n in range(cards)
    }
    files["all"] = tuple(node for nodes in files.values() for node in nodes)
    return specification("amd.com/gpu", {n: edits(root, *files[n], "kfd") for n in files})


def intel(cards: int, root: str = "/dev") -> Document:
    """Return what Intel's generator writes: names by PCI address, and no "all"."""
    devices = {
        f"0000-0{n + 3}-00-0-0x56a0": edits(root, f"dri/card{n}", f"dri/renderD{128 + n}")
        for n in range(cards)
    }
    return specification("intel.com/gpu", devices)


def inventory_of(*documents: Document, paths: Iterable[str] | None = None) -> DeviceInventory:
    """Return the inventory of a node with these specifications and, if given, device paths."""
    names = (name for document in documents for name in parse_specification(document))
    return DeviceInventory(
        devices=tuple(group_devices(names)), lists_paths=paths is not None, paths=tuple(paths or ())
    )


def gpus(count: int = -1, *ids: str, driver: str = "") -> ContainerSpec:
    """Return the settings of a container that requests a number of GPUs, all GPUs, or some IDs."""
    request = DeviceRequest(
        driver=driver, count=None if ids else count, device_ids=ids, capabilities=("gpu",)
    )
    return ContainerSpec(device_requests=(request,))
