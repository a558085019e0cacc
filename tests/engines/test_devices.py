"""Devices on a real cluster: w1 runs Docker 20.10, which has no CDI, and w2 has the devices.

The specifications have the vendors' shapes, but their device files are copies of /dev/null and the
like. No real hardware is involved.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from skep.domain.base import TaskId, replace
from skep.domain.devices import UNCOUNTED_GPUS
from skep.domain.rows.devices import DeviceGrant
from skep.errors import Rejected
from tests.e2e.dockerbench import NODE, Bench, assignment, on_bench
from tests.support.cdi import Document, amd, edits, gpus, nvidia, specification
from tests.support.dockerd import BUSYBOX, Dockerd, dockerd
from tests.support.engines import DOCKER_28, KINDS, EngineKind
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster, eventually

WITHIN_S = 60.0
RENDER_GID = 2000
NULL, ZERO, FULL = (os.makedev(1, minor) for minor in (3, 5, 7))
FILES = ("nvidia0", "nvidia1", "nvidiactl", "kfd", "dri/card0", "dri/renderD128", "dri/renderD129")
GPU_A, GPU_B = "nvidia.com/gpu=GPU-a", "nvidia.com/gpu=GPU-b"


def reserve(**request: Any) -> Document:
    request = {"capabilities": ["gpu"], **request}
    return {"resources": {"reservations": {"devices": [request]}}}


ONE_CARD = reserve(driver="nvidia", count=1)


class Lab:
    """A cluster, and the device files and specifications of its node w2."""

    def __init__(self, cluster: LocalCluster, engine: Dockerd, root: Path, spec: Path) -> None:
        self.cluster = cluster
        self.engine = engine
        self.root = root
        self.spec = spec
        self._file = cluster.home.with_name("compose.yaml")

    def plug(self, name: str, number: int = NULL) -> None:
        """Create or replace a device file that only root and one group may open."""
        path = self.root / name
        path.parent.mkdir(exist_ok=True)
        path.unlink(missing_ok=True)
        os.mknod(path, stat.S_IFCHR, number)
        path.chmod(0o660)
        os.chown(path, 0, RENDER_GID)

    def install(self, document: Document, *free: str) -> None:
        """Write the specification, and wait until exactly these devices are free."""
        self.spec.write_text(yaml.safe_dump(document))
        eventually(lambda: self.list_in_state("free") == [*free], WITHIN_S, f"{free} are free")

    def list_in_state(self, state: str, node: str = "w2") -> list[str]:
        (inspected,) = json.loads(self.cluster.skep("node", "inspect", node))
        return [row["name"] for row in inspected.get("devices", ()) if row["state"] == state]

    def deploy(self, *flags: str, **services: Document) -> str:
        """Deploy stack "lab", and return the command's output whether or not it succeeds."""
        base = {"image": BUSYBOX, "command": ["sleep", "10000"], "stop_signal": "SIGKILL"}
        stack = {"name": "lab", "services": {name: base | own for name, own in services.items()}}
        self._file.write_text(yaml.safe_dump(stack))
        result = self.cluster.run(
            "stack", "deploy", *flags, "-c", str(self._file), within_s=WITHIN_S
        )
        return result.stdout + result.stderr

    def wait_for(self, service: str, count: int) -> list[dict[str, Any]]:
        """Wait until a number of tasks run, and return their containers."""
        eventually(lambda: len(self.cluster.running(f"lab_{service}")) == count, WITHIN_S, service)
        rows = [row for row in self.engine.containers() if f"lab_{service}." in row["Names"][0]]
        return [self.engine.inspect(row["Id"]) for row in rows if row["State"] == "running"]

    def cards(self, service: str, count: int) -> list[str]:
        """Wait until a number of tasks run, and return the cards that each of them sees."""
        roots = (Path(f"/proc/{c['State']['Pid']}/root/dev") for c in self.wait_for(service, count))
        return sorted(" ".join(sorted(p.name for p in r.glob("nvidia[0-9]"))) for r in roots)

    def wait_for_why(self, service: str, text: str) -> str:
        def explain() -> str:
            output = self.cluster.run("why", f"service/lab_{service}").stdout
            return output if text in " ".join(output.split()) else ""

        return eventually(explain, WITHIN_S, text)


@pytest.fixture(scope="module", params=[DOCKER_28, KINDS[-1]], ids=lambda kind: kind.name)
def running_lab(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Lab]:
    directory = tmp_path_factory.mktemp("devices")
    with contextlib.ExitStack() as stack:
        root = Path(tempfile.mkdtemp(prefix="skep-test-", dir="/dev"))
        stack.callback(shutil.rmtree, root)
        old = stack.enter_context(dockerd(kind=KINDS[0]))
        engine = stack.enter_context(dockerd(kind=request.param))
        # Podman does not report its directories, so the agent reads the default ones.
        specs = Path("/run/cdi") if engine.kind.is_podman else directory / "cdi"
        specs.mkdir(exist_ok=True)
        stack.callback((specs / "skep-test.yaml").unlink, missing_ok=True)
        if not engine.kind.is_podman:
            config = json.loads(engine.config.read_text()) | {"cdi-spec-dirs": [str(specs)]}
            engine.config.write_text(json.dumps(config))
            engine.kill(signal.SIGTERM)
            engine.start()
        size = ("--managers", "1", "--workers", "2")
        cluster = stack.enter_context(cluster_on({"w1": old, "w2": engine}, directory / "h", *size))
        yield Lab(cluster, engine, root, specs / "skep-test.yaml")


@pytest.fixture
def lab(running_lab: Lab) -> Iterator[Lab]:
    """A cluster whose node w2 has two NVIDIA cards."""
    for name in FILES:
        running_lab.plug(name)
    running_lab.install(nvidia(2, str(running_lab.root)), GPU_A, GPU_B)
    yield running_lab
    running_lab.cluster.run("stack", "rm", "lab", within_s=WITHIN_S)


def test_replicas_reserve_different_cards_and_the_third_waits(lab: Lab) -> None:
    lab.deploy("--detach", train={"deploy": {"replicas": 3, **ONE_CARD}})
    assert lab.cards("train", 2) == ["nvidia0", "nvidia1"]
    lab.wait_for_why("train", f"{GPU_A} is reserved by lab_train.")
    assert lab.list_in_state("reserved") == [GPU_A, GPU_B]
    assert "reserved by lab_train." in lab.cluster.skep("node", "inspect", "--pretty", "w2")
    lab.cluster.kill("m1", "w2.agent")
    lab.cluster.start("m1", "w2.agent")
    eventually(lab.cluster.has_leader, WITHIN_S)
    assert lab.cards("train", 2) == ["nvidia0", "nvidia1"]
    assert len(lab.cluster.tasks("lab_train")) == 3


def test_every_spelling_runs_on_the_right_node_at_the_first_attempt(lab: Lab) -> None:
    services: dict[str, Document] = {
        "named": {"devices": ["nvidia.com/gpu=1"]},
        "ids": {"deploy": reserve(driver="nvidia", device_ids=["0"])},
        "all": {"gpus": "all"},
    }
    output = lab.deploy(**services)
    assert [lab.cards(name, 1) for name in services] == [
        ["nvidia1"],
        ["nvidia0"],
        ["nvidia0 nvidia1"],
    ], output
    assert [len(lab.cluster.tasks(f"lab_{name}")) for name in services] == [1, 1, 1]


def test_a_reservation_waits_for_those_that_share_the_cards(lab: Lab) -> None:
    shared = {"gpus": "all", "deploy": {"replicas": 2}}
    lab.deploy(shared=shared)
    assert lab.cards("shared", 2) == ["nvidia0 nvidia1"] * 2
    lab.deploy("--detach", shared=shared, train={"deploy": ONE_CARD})
    lab.wait_for_why("train", "is used by lab_shared.1, lab_shared.2")
    lab.cluster.skep("service", "scale", "lab_shared=0")
    assert lab.cards("train", 1) == ["nvidia0"]
    lab.cluster.skep("service", "scale", "lab_shared=1")
    assert lab.cards("shared", 1) == ["nvidia1"]


def test_updates_pass_the_cards_on_and_start_first_pauses(lab: Lab) -> None:
    def deploy(version: str, **update: str) -> str:
        settings = {"replicas": 2, "update_config": {"monitor": "1s", **update}, **ONE_CARD}
        return lab.deploy(train={"environment": {"VERSION": version}, "deploy": settings})

    def runs(version: str) -> bool:
        return all(f"VERSION={version}" in c["Config"]["Env"] for c in lab.wait_for("train", 2))

    deploy("1")
    output = deploy("2")
    assert (runs("2"), lab.cards("train", 2)) == (True, ["nvidia0", "nvidia1"]), output
    output = deploy("3", order="start-first", **{"x-healthy-deadline": "3s"})
    assert "start-first needs a spare device" in " ".join(output.split())
    assert "skep service update lab_train --update-order stop-first" in output
    lab.wait_for_why("train", "--update-order stop-first")
    assert runs("2")
    lab.cluster.skep("service", "update", "lab_train", "--update-order", "stop-first")
    assert runs("3")


def test_a_swarm_file_gets_its_generic_resource(lab: Lab) -> None:
    resource = {"discrete_resource_spec": {"kind": "NVIDIA-GPU", "value": 1}}
    output = lab.deploy(
        train={
            "deploy": {"resources": {"reservations": {"generic_resources": [resource]}}},
            "environment": {"NVIDIA_VISIBLE_DEVICES": "all"},
        }
    )
    assert lab.cards("train", 1) == ["nvidia0"], output
    variables = lab.cluster.skep("exec", "lab_train", "--", "env").split()
    assert {"DOCKER_RESOURCE_NVIDIA-GPU=GPU-a", "NVIDIA_VISIBLE_DEVICES=void"} <= {*variables}


def test_an_unprivileged_user_opens_the_card_of_another_vendor(lab: Lab) -> None:
    lab.install(amd(1, str(lab.root)), "amd.com/gpu=0")
    opens = ["sh", "-c", "cat /dev/kfd /dev/dri/renderD128"]
    output = lab.deploy(
        train={
            "user": "nobody",
            "deploy": reserve(driver="amd", count=1),
            "healthcheck": {"test": ["CMD", *opens], "interval": "1s"},
            "pre_start": [{"command": opens, "per_replica": True}],
        }
    )
    assert lab.cluster.running("lab_train"), output


def test_a_missing_card_keeps_its_task_and_gets_no_other(lab: Lab) -> None:
    lab.deploy(train={"deploy": ONE_CARD})
    before = lab.wait_for("train", 1)[0]["Id"]
    for name in ("nvidia0", "nvidia1"):
        (lab.root / name).unlink()
    eventually(lambda: {GPU_A, GPU_B} <= {*lab.list_in_state("missing")}, WITHIN_S)
    lab.cluster.skep("service", "scale", "--detach", "lab_train=2")
    lab.wait_for_why("train", f"{GPU_B} is missing")
    lab.plug("nvidia1")
    assert before in [container["Id"] for container in lab.wait_for("train", 2)]


def test_a_replaced_device_is_never_given_under_its_old_number(lab: Lab) -> None:
    def read_number() -> int:
        return os.stat(
            f"/proc/{lab.wait_for('radio', 1)[0]['State']['Pid']}/root/dev/radio"
        ).st_rdev

    lab.plug("radio", ZERO)
    document = specification("a.com/radio", {"one": edits(str(lab.root), "radio")})
    lab.install(document, "a.com/radio=one")
    lab.deploy(radio={"devices": ["a.com/radio=one"]})
    assert read_number() == ZERO
    lab.cluster.skep("service", "scale", "lab_radio=0")
    lab.plug("radio", FULL)
    lab.cluster.skep("service", "scale", "--detach", "lab_radio=1")
    if not lab.engine.kind.is_podman:
        eventually(lambda: "a.com/radio=one" in lab.list_in_state("missing"), WITHIN_S)
        assert not lab.cluster.running("lab_radio")
        lab.spec.write_text(yaml.safe_dump(document))
    assert read_number() == FULL


def test_a_dongle_that_is_plugged_in_again_starts_its_service(lab: Lab) -> None:
    dongle = Path(f"{lab.root}-dongle")
    try:
        os.mknod(dongle, stat.S_IFCHR | 0o666, NULL)
        placement = {"placement": {"constraints": ["node.hostname == w2"]}}
        lab.deploy(radio={"devices": [f"{dongle}:/dev/ttyUSB0"], "deploy": placement})
        lab.wait_for("radio", 1)
        dongle.unlink()
        eventually(lambda: str(dongle) in lab.list_in_state("missing"), WITHIN_S)
        lab.cluster.skep("service", "scale", "--detach", "lab_radio=2")
        lab.wait_for_why("radio", f"it needs {dongle}")
        os.mknod(dongle, stat.S_IFCHR | 0o666, NULL)
        lab.wait_for("radio", 2)
        assert len(lab.cluster.tasks("lab_radio")) == 2
    finally:
        dongle.unlink(missing_ok=True)


@pytest.mark.parametrize("kind", [KINDS[0], DOCKER_28, KINDS[-1]], ids=lambda kind: kind.name)
def test_without_a_specification_only_dockers_hook_provides_gpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: EngineKind
) -> None:
    hook, called = tmp_path / "nvidia-container-runtime-hook", tmp_path / "called"
    hook.write_text(f"#!/bin/sh\n: >{called}\n")
    hook.chmod(0o755)
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{tmp_path}")

    async def start(bench: Bench, *grants: DeviceGrant) -> int:
        container = replace(gpus(1, driver="nvidia"), network_mode="none")
        base = assignment("train", "sleep", "1000", container=container)
        await bench.engine.prepare(replace(base, task=replace(base.task, devices=grants)), NODE)
        return (await bench.engine.start(TaskId("train"))).pid

    async def body(bench: Bench) -> None:
        await bench.engine.notes()
        assert (await bench.engine.read_inventory()).has_gpu_hook is not kind.is_podman
        with pytest.raises(Rejected, match="have not assigned any devices"):
            await start(bench)
        with pytest.raises(Rejected, match=r"a\.com/gpu=0 not found on this node"):
            await start(bench, DeviceGrant(name="a.com/gpu=0"))
        if not kind.is_podman:
            variables = Path(f"/proc/{await start(bench, UNCOUNTED_GPUS)}/environ").read_text()
            assert called.exists()
            assert "NVIDIA_VISIBLE_DEVICES=0" in variables.split("\0")

    with dockerd(kind=kind) as engine:
        on_bench(tmp_path, engine, body)
