"""Tests for the discovery of devices, and for how they are named to the engine."""

from __future__ import annotations

import json
import os
from dataclasses import replace as replaced
from pathlib import Path
from typing import Any

import pytest
import yaml

from skep.domain.base import replace
from skep.domain.devices import UNCOUNTED_GPUS
from skep.domain.rows.devices import DeviceGrant, DeviceInventory
from skep.domain.spec.container import ContainerSpec, GenericResource
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import RunSpec
from skep.errors import Rejected
from skep.worker.engine.docker.adapters.devices import GPU_HOOK, DeviceScanner
from skep.worker.engine.docker.core.create import ContainerInputs, build_record
from skep.worker.engine.docker.core.devices import (
    CdiSupport,
    DeviceSettings,
    InventoryHistory,
    read_support,
)
from skep.worker.engine.docker.core.hooks import step_body
from tests.support.cdi import Document, amd, edits, gpus, intel, inventory_of, nvidia, specification
from tests.unit.worker.engine.docker.containers import IMAGE, body_of, creation

GPU_A = DeviceGrant(name="nvidia.com/gpu=GPU-a", is_reserved=True)
PAIR = {"a": edits("/dev", "a"), "b": edits("/dev", "b"), "both": edits("/dev", "a", "b")}
PODMAN = {"Components": [{"Name": "Podman Engine"}]}


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        (nvidia(1), ["GPU-a 0"]),
        (nvidia(2), ["GPU-a 0", "GPU-b 1"]),
        (nvidia(2, partitions=2), ["MIG-a 0:0", "MIG-b 0:1", "GPU-b 1"]),
        (nvidia(1, partitions=1), ["MIG-a 0:0"]),
        (amd(1), ["0"]),
        (amd(2), ["0", "1"]),
        (intel(2), ["0000-03-00-0-0x56a0", "0000-04-00-0-0x56a0"]),
        (specification("a.com/key", {n: {"env": [f"KEY={n}"]} for n in "xy"}), ["x", "y"]),
        (specification("a.com/card", PAIR), ["a both", "b both"]),
        (specification("a.com/gpu", {"all": edits("/dev", "dxg")}), ["all"]),
        (specification("a.com/gpu", {"0": edits("/dev", "a"), "0:0": PAIR["both"]}), ["0:0"]),
    ],
)
def test_devices_are_told_from_their_names(document: Document, expected: list[str]) -> None:
    devices = inventory_of(document).devices
    assert [" ".join((device.id, *device.aliases)) for device in devices] == expected
    paths = [path for device in devices for path in device.paths]
    assert len(paths) == len(set(paths))


class Machine:
    """A directory of specifications, with ordinary files in place of devices."""

    def __init__(self, root: Path) -> None:
        self.root, self.dev = root, root / "dev"
        (self.dev / "dri").mkdir(parents=True)
        for name in ("nvidia0", "nvidia1", "nvidiactl", "dri/renderD128", "dri/renderD129"):
            (self.dev / name).touch()
        self.file = root / "nvidia.yaml"
        self.file.write_text(yaml.safe_dump(nvidia(2, str(self.dev))))
        self.scanner = DeviceScanner(is_local=True)
        self.support()

    def support(self, **fields: Any) -> None:
        self.scanner.set_engine(self, CdiSupport(directories=(str(self.root),), **fields))

    def add(self, name: str, document: Document) -> None:
        (self.root / name).write_text(json.dumps(document))

    def read(self) -> dict[str, str]:
        return {device.id: device.problem for device in self.scanner.read().devices}


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_a_device_is_missing_after_two_readings_and_returns_at_once(machine: Machine) -> None:
    present = {"GPU-a": "", "GPU-b": ""}
    assert machine.read() == present
    (machine.dev / "nvidia0").unlink()
    with pytest.raises(Rejected, match="GPU-a is missing"):
        machine.scanner.verify((GPU_A,))
    assert machine.read() == present
    assert machine.read() == {"GPU-a": f"{machine.dev}/nvidia0 does not exist", "GPU-b": ""}
    (machine.dev / "nvidia0").touch()
    assert machine.read() == present


def test_a_broken_file_is_reported_and_its_devices_stay_listed(machine: Machine) -> None:
    machine.read()
    machine.file.write_text("")
    assert not any(machine.read().values())
    inventory = machine.scanner.read()
    assert [bool(device.problem) for device in inventory.devices] == [True, True]
    assert inventory.warnings[0].startswith(f"{machine.file} is invalid")


def test_a_name_that_has_passed_to_another_card_is_rejected(machine: Machine) -> None:
    grant = DeviceGrant(name="nvidia.com/gpu=0", paths=(f"{machine.dev}/nvidia0",))
    machine.scanner.verify((grant,))
    swapped = {"0": edits(str(machine.dev), "nvidia1"), "1": edits(str(machine.dev), "nvidia0")}
    machine.file.write_text(yaml.safe_dump(specification("nvidia.com/gpu", swapped)))
    with pytest.raises(Rejected, match="renumbered"):
        machine.scanner.verify((grant,))


def test_a_renamed_device_is_not_missing() -> None:
    history = InventoryHistory()
    history.add(inventory_of(specification("nvidia.com/gpu", {"0": edits("/dev", "nvidia0")})))
    assert history.add(inventory_of(nvidia(1))) == inventory_of(nvidia(1))


def test_a_path_is_gone_after_two_readings() -> None:
    history, empty = InventoryHistory(), DeviceInventory(lists_paths=True)
    history.add(replace(empty, paths=("/dev/ttyUSB0",)))
    assert [history.add(empty).paths for _ in range(2)] == [("/dev/ttyUSB0",), ()]


def test_only_names_that_the_engine_can_resolve_are_devices(machine: Machine) -> None:
    machine.support(names=frozenset())
    assert machine.read() == {}
    assert "has not loaded nvidia.com/gpu=0" in machine.scanner.read().warnings[0]
    machine.support(problem="too old")
    assert machine.scanner.read().warnings == ("too old",)
    with pytest.raises(Rejected, match="not found on this node: too old"):
        machine.scanner.verify((GPU_A,))
    machine.support()
    machine.add("copy.json", nvidia(2, str(machine.dev)))
    assert machine.read() == {}
    assert "more than once" in machine.scanner.read().warnings[0]


@pytest.mark.parametrize(
    ("info", "version", "has_cdi", "names"),
    [
        ({}, {"ApiVersion": "1.41"}, False, None),
        ({"CDISpecDirs": ["/etc/cdi"]}, {"ApiVersion": "1.47"}, True, None),
        ({"CDISpecDirs": ["/etc/cdi"]}, {"ApiVersion": "1.51"}, True, frozenset()),
        ({}, {**PODMAN, "Version": "4.9.3"}, False, None),
        ({}, {**PODMAN, "Version": "5.8.6"}, True, None),
    ],
)
def test_support_for_cdi(info: Document, version: Document, has_cdi: bool, names: object) -> None:
    support = read_support(info, version)
    assert (not support.problem, support.names) == (has_cdi, names)


def test_only_docker_uses_the_hook(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    (machine.root / GPU_HOOK).touch(0o755)
    monkeypatch.setenv("PATH", str(machine.root))
    assert machine.scanner.read().has_gpu_hook
    machine.scanner.set_engine(machine, read_support({}, {**PODMAN, "Version": "5.8.6"}))
    assert not machine.scanner.read().has_gpu_hook


def test_links_to_a_device_are_its_paths(machine: Machine) -> None:
    (machine.dev / "stick").symlink_to("nvidia1")
    assert f"{machine.dev}/stick" in machine.scanner.read().devices[1].paths


def test_a_specification_with_an_outdated_device_number_is_unusable(machine: Machine) -> None:
    null = os.stat("/dev/null").st_rdev
    nodes = {
        name: {"deviceNodes": [{"path": "/dev/null", "major": os.major(null), "minor": minor}]}
        for name, minor in (("right", os.minor(null)), ("wrong", os.minor(null) + 1))
    }
    for name, own in nodes.items():
        machine.add(f"{name}.json", specification(f"a.com/{name}", {name: own}))
    problems = machine.read()
    assert (problems["right"], "new device number" in problems["wrong"]) == ("", True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "source", "options", "is_admin_only"),
    [
        ("a.com/gpu", "/usr", ["ro"], False),
        ("a.com/gpu", "/usr", ["rw"], True),
        ("a.com/key", "/usr", ["ro"], True),
        ("nvidia.com/gpu", "/run/nvidia-persistenced/socket", [], False),
        ("nvidia.com/gpu", "/usr", [], True),
    ],
)
def test_devices_that_mount_host_paths_are_for_admins(
    machine: Machine, kind: str, source: str, options: list[str], is_admin_only: bool
) -> None:
    mount = {"hostPath": source, "containerPath": "/x", "options": options}
    machine.add("x.json", specification(kind, {"x": {"mounts": [mount]}}))
    (device,) = (device for device in machine.scanner.read().devices if device.id == "x")
    assert device.is_admin_only is is_admin_only


def test_groups_and_variables_are_added(machine: Machine) -> None:
    own = {
        "env": ["KEY=x"],
        "additionalGids": [2000],
        "deviceNodes": [{"path": "/dev/null", "gid": 44}],
    }
    machine.add("x.json", specification("a.com/key", {"x": own}))
    settings = machine.scanner.verify((grant := DeviceGrant(name="a.com/key=x"),))
    body = body_of(with_devices(ContainerSpec(group_add=("7",)), grant, settings=settings))
    assert (body["Env"], body["HostConfig"]["GroupAdd"]) == (["KEY=x"], ["7", "2000", "44"])


def with_devices(
    container: ContainerSpec, *grants: DeviceGrant, settings: DeviceSettings | None = None
) -> ContainerInputs:
    inputs = creation(RunSpec(container=container))
    task = replace(inputs.assignment.task, devices=grants)
    assignment = replace(inputs.assignment, task=task)
    return replaced(inputs, assignment=assignment, devices=settings or DeviceSettings())


def test_the_engine_gets_names_instead_of_a_count() -> None:
    resource = ContainerSpec(generic_resources=(GenericResource(kind="NVIDIA-GPU", value=1),))
    for container in (gpus(1), gpus(1, driver="nvidia"), gpus(1, driver="cdi"), resource):
        body = body_of(with_devices(container, GPU_A))
        assert body["HostConfig"]["DeviceRequests"] == [
            {"Driver": "cdi", "DeviceIDs": [GPU_A.name]}
        ]
    assert body["Env"] == ["DOCKER_RESOURCE_NVIDIA-GPU=GPU-a"]
    for container in (gpus(1), resource):
        (request,) = body_of(with_devices(container, UNCOUNTED_GPUS))["HostConfig"][
            "DeviceRequests"
        ]
        assert (request["Count"], request["Capabilities"]) == (1, [["gpu"]])
        with pytest.raises(Rejected, match="not assigned any devices"):
            body_of(with_devices(container))


def test_a_count_of_0_does_not_reach_the_hook() -> None:
    # It needs no quota, and the hook would take the GPUs from the container's variables.
    assert "DeviceRequests" not in body_of(with_devices(gpus(0, driver="nvidia")))["HostConfig"]


def test_variables_cannot_select_counted_gpus() -> None:
    selecting, void = "NVIDIA_VISIBLE_DEVICES=all", ["NVIDIA_VISIBLE_DEVICES=void"]
    plain = with_devices(ContainerSpec(), settings=DeviceSettings(has_counted_gpus=True))
    assert body_of(plain)["Env"] == []
    cuda = replaced(plain, image=replace(IMAGE, env=(selecting,)))
    assert body_of(cuda)["Env"] == void
    assert body_of(replaced(cuda, devices=DeviceSettings()))["Env"] == []
    step = Hook(command=("x",), env=(("NVIDIA_VISIBLE_DEVICES", "0"),))
    assert step_body(plain, step, IMAGE, build_record(plain), "step")["Env"] == void
