"""Empty volumes are populated from the image, but not by the engine if other tasks can write to
them.
"""

from __future__ import annotations

import asyncio
import io
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import TaskId, pairs, replace
from skep.domain.rows.states import DesiredState
from skep.domain.spec.hooks import Hook
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected
from skep.worker.storage.core.driver import MountSource
from skep.worker.volumes.adapters.filling import READY, STAGING_PREFIX, ConfinedFiller
from tests.e2e.dockerbench import NODE, Bench, assignment, on_bench
from tests.support import podman
from tests.support.dockerd import BUSYBOX, Dockerd, busybox_files, dockerd, unavailable_reason
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.unit.worker.engine.process.adapters.harness import new_env

IMAGE = "skep-test/populated:1"
SHOW = ("sh", "-c", "ls -A /data; cat /data/link; stat -c %u:%g:%a /data /data/f")
POPULATED = "f\nlink\nx\n7:8:2750\n7:0:4755\n"
LOCAL = Mount(kind=MountKind.VOLUME, source="local", target="/data")
SHARED = replace(LOCAL, source="data", driver="shared")


@pytest.fixture(scope="module")
def docker() -> Iterator[Dockerd]:
    if reason := unavailable_reason() or (
        "Podman populates volumes itself" if podman.IS_ENABLED else ""
    ):
        pytest.skip(reason)
    directory, file, link = map(tarfile.TarInfo, ("data", "data/f", "data/link"))
    directory.type, directory.mode, directory.uid, directory.gid = tarfile.DIRTYPE, 0o2750, 7, 8
    file.size, file.mode, file.uid = 2, 0o4755, 7
    link.type, link.linkname = tarfile.SYMTYPE, "f"
    files = io.BytesIO(busybox_files())
    with tarfile.open(fileobj=files, mode="a") as tar:
        tar.addfile(directory)
        tar.addfile(file, io.BytesIO(b"x\n"))
        tar.addfile(link)
    with dockerd() as engine:
        engine.make_image(IMAGE, files.getvalue(), "ENV PATH=/bin")
        yield engine


def list_no_copy(bench: Bench, container: str) -> list[bool]:
    mounts = bench.dockerd.inspect(container)["HostConfig"]["Mounts"]
    return [bool(mount.get("VolumeOptions", {}).get("NoCopy")) for mount in mounts]


async def show(bench: Bench, task_id: str, mount: Mount) -> tuple[str, bool]:
    """Return what a task sees in a volume, and whether the engine was told not to populate it."""
    await bench.run(task_id, *SHOW, mounts=(mount,), image=IMAGE)
    await bench.wait_for_exit(task_id)
    return bench.output(task_id), list_no_copy(bench, bench.name(task_id))[0]


def test_the_engine_populates_only_private_volumes(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        for name in ("volumes", "device"):
            (tmp_path / name).mkdir()
        anonymous = replace(LOCAL, source="")
        options = pairs({"type": "none", "o": "rbind", "device": str(tmp_path / "device")})
        mounts = (
            *(SHARED, SHARED, SHARED),
            replace(LOCAL, is_read_only=True),
            replace(anonymous, driver_options=options),
        )
        tasks = (show(bench, f"t{number}", mount) for number, mount in enumerate(mounts))
        assert await asyncio.gather(*tasks) == [(POPULATED, True)] * len(mounts)
        assert len(bench.container_names()) == len(mounts)
        assert len(docker.get("/volumes")["Volumes"]) == 3
        assert await show(bench, "private", anonymous) == (POPULATED, False)
        for number in range(len(mounts)):
            await bench.engine.remove(TaskId(f"t{number}"))

    on_bench(tmp_path, docker, body)


def test_pre_start_step_populates_empty_volumes(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        mounts = (LOCAL, replace(LOCAL, source="empty", target="/bin", is_no_copy=True))
        steps = (Hook(command=("true",), image=IMAGE, is_per_replica=True),)
        task = assignment("t1", "true", image=BUSYBOX, mounts=mounts, pre_start=steps)
        await bench.engine.prepare(task, NODE)
        assert list_no_copy(bench, "web.3.t1.pre_start.0") == [True, True]
        for name, expected in (("local", {"f", "link"}), ("empty", set())):
            directory = Path(docker.get(f"/volumes/{name}")["Mountpoint"])
            assert {path.name for path in directory.iterdir()} == expected
        await bench.engine.remove(TaskId("t1"))

    on_bench(tmp_path, docker, body)


def test_without_root_only_unused_local_volumes_are_populated(
    tmp_path: Path, docker: Dockerd, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(bench: Bench) -> None:
        (tmp_path / "volumes").mkdir()
        bench.filler = None
        await bench.restart()
        results = await asyncio.gather(show(bench, "t1", LOCAL), show(bench, "t2", LOCAL))
        assert sorted(results) == [(POPULATED, False), (POPULATED, True)]
        await bench.engine.prepare(assignment("t3", *SHOW, mounts=(SHARED,), image=IMAGE), NODE)
        assert list_no_copy(bench, bench.name("t3")) == [True]
        assert not list((tmp_path / "volumes/data").iterdir())
        assert "not populated" in caplog.text
        await bench.engine.remove(TaskId("t3"))

    on_bench(tmp_path, docker, body)


def test_the_engine_does_not_mount_the_volumes_of_a_waiting_untrusted_task(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        new = assignment("t1", "/data/missing", mounts=(LOCAL,))
        waiting = replace(new, task=replace(new.task, desired_state=DesiredState.READY))
        with pytest.raises(Rejected, match="not found in the image"):
            await bench.engine.prepare(waiting, NODE)
        await bench.engine.remove(TaskId("t1"))
        await bench.engine.prepare(replace(waiting, principal=DEPLOYER_PRINCIPAL), NODE)
        await bench.engine.remove(TaskId("t1"))

    on_bench(tmp_path, docker, body)


def test_preparing_creates_no_mount_points_in_volumes(tmp_path: Path, docker: Dockerd) -> None:
    async def body(bench: Bench) -> None:
        nested = replace(LOCAL, source="nested", target="/data/nested")
        new = assignment("t1", "true", mounts=(LOCAL, nested))
        waiting = replace(new, task=replace(new.task, desired_state=DesiredState.READY))
        await bench.engine.prepare(waiting, NODE)
        assert not list(Path(docker.get("/volumes/local")["Mountpoint"]).iterdir())

    on_bench(tmp_path, docker, body)


def test_interrupted_copies_are_completed_without_overwriting(tmp_path: Path) -> None:
    if reason := unavailable_reason():
        pytest.skip(reason)
    image, volume = tmp_path / "image", tmp_path / "volume"
    staged = volume / "interrupted" / READY
    partial = volume / f"partial/{STAGING_PREFIX}lost-node"
    for directory in (image, staged, partial, volume / "racing", volume / "used"):
        directory.mkdir(parents=True)
    for directory in (image, staged):
        (directory / "a").write_text("image")
        (directory / "b").write_text("image")
    for directory in (volume / "interrupted", volume / "used", partial):
        (directory / "a").write_text("data")

    async def fill(node_id: str, subpath: str) -> None:
        filler, source = ConfinedFiller(new_env(), node_id, ""), MountSource(str(volume))
        if subpath != "racing":
            assert await filler.has_files("v", source, subpath) == (subpath == "used")
        assert await filler.fill("v", source, subpath, str(image)) == ""

    async def fill_all() -> None:
        subpaths = ("interrupted", "partial", "used", "racing")
        await asyncio.gather(fill("n2", "racing"), *(fill("n1", path) for path in subpaths))

    asyncio.run(fill_all())
    assert {
        directory.name: {path.name: path.read_text() for path in directory.iterdir()}
        for directory in volume.iterdir()
    } == {
        "interrupted": {"a": "data", "b": "image"},
        "partial": {"a": "image", "b": "image"},
        "racing": {"a": "image", "b": "image"},
        "used": {"a": "data"},
    }
