"""Removing unused images and containers on a real Docker engine."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.spec.container import PullPolicy
from skep.runtime.disk import RealDisk
from skep.runtime.env import LoopClock, WallNs
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.adapters.cleanup import RECORD_FILE, Cleaner, OwnLabel
from skep.worker.engine.docker.adapters.images import Images
from skep.worker.engine.docker.core.cleanup import CleanupPolicy
from skep.worker.engine.docker.core.records import TASK_LABEL
from tests.support import podman
from tests.support.dockerd import BUSYBOX, Dockerd
from tests.support.images import Image, make_image
from tests.support.registry import Registry, serving
from tests.unit.worker.engine.process.adapters.workbench import new_env

DEADLINE_S = 60.0
DAY_S = 24 * 3600.0
ALWAYS, MISSING = PullPolicy.ALWAYS, PullPolicy.MISSING
NODE_LABEL = "io.skep.test-node"


@dataclass
class ShiftedClock(LoopClock):
    """A clock that can be set forward by days."""

    shift_s: float = 0.0

    def wall(self) -> WallNs:
        return WallNs(super().wall() + int(self.shift_s * SECOND_NS))


@dataclass
class Bench:
    engine: Dockerd
    registry: Registry
    images: Images
    cleaner: Cleaner
    clock: ShiftedClock
    tasks: set[str]
    known: list[set[str] | None]
    needed: set[str]
    preparing_since: list[float]

    def ids(self) -> set[str]:
        return {image["Id"] for image in self.engine.get("/images/json")}

    def tags(self) -> set[str]:
        listed = self.engine.get("/images/json")
        return {podman.short(tag) for image in listed for tag in image["RepoTags"] or ()}

    def container(self, image: str, *command: str, **labels: str) -> str:
        body = {
            "Image": image,
            "Cmd": list(command),
            "Labels": labels,
            "HostConfig": {"NetworkMode": "none"},
        }
        return str(self.engine.call("POST", "/containers/create", body)["Id"])

    async def pull(self, name: str, image: Image) -> str:
        put = self.registry.put(name, "1", image)
        await self.images.ensure(put, "", MISSING, None)
        return put


@contextlib.asynccontextmanager
async def bench(engine: Dockerd, folder: Path, policy: CleanupPolicy) -> AsyncIterator[Bench]:
    disk = RealDisk(folder)
    clock = ShiftedClock()
    env = dataclasses.replace(new_env(), disk=disk, clock=clock)
    api = Api(env, engine.url)
    tasks: set[str] = set()
    known: list[set[str] | None] = [tasks]
    needed: set[str] = set()
    preparing: list[float] = []

    async def expendable(images: Mapping[str, Collection[str]], **_: bool) -> set[str]:
        return {key for key, references in images.items() if needed.isdisjoint(references)}

    owner = OwnLabel(NODE_LABEL, "n1", lambda: known[0], lambda: preparing)
    cleaner = Cleaner(api, env, owner, policy)
    cleaner.offers = mock.Mock(expendable=expendable)
    try:
        async with asyncio.timeout(DEADLINE_S), serving(Registry()) as registry:
            images = Images(api, env, cleaner)
            yield Bench(engine, registry, images, cleaner, clock, tasks, known, needed, preparing)
    finally:
        await cleaner.close()
        await api.close()
        disk.close()


def on_bench(
    engine: Dockerd,
    folder: Path,
    body: Callable[[Bench], Coroutine[Any, Any, None]],
    policy: CleanupPolicy | None = None,
) -> None:
    async def whole() -> None:
        async with bench(engine, folder, policy or CleanupPolicy()) as made:
            await body(made)

    asyncio.run(whole())


@pytest.fixture(autouse=True)
def nothing_left(engine: Dockerd) -> Iterator[None]:
    yield
    engine.clear()
    for image in engine.get("/images/json"):
        if not any(podman.short(name).startswith("skep-test/") for name in image["RepoTags"] or ()):
            engine.call("DELETE", f"/images/{image['Id']}?force=1")


def test_only_unused_images_of_skeps_pulls_are_removed(engine: Dockerd, tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        kept, gone, theirs = (make_image({"v": bytes([n])}) for n in range(3))
        # One was pulled by hand before Skep needs it.
        put = bench.registry.put("theirs", "1", theirs)
        await asyncio.to_thread(bench.engine.call, "POST", f"/images/create?fromImage={put}")
        await bench.images.ensure(put, "", ALWAYS, None)
        await bench.images.ensure(put, theirs.digest, MISSING, None)
        name = await bench.pull("kept", kept)
        await bench.pull("gone", gone)
        await bench.images.ensure(BUSYBOX, "", MISSING, None)
        container = bench.container(name, "true")

        bench.clock.shift_s = DAY_S - 60
        await bench.cleaner.clean()
        assert {kept.id, gone.id, theirs.id} <= bench.ids()
        bench.clock.shift_s = DAY_S + 60
        await bench.cleaner.clean()
        assert gone.id not in bench.ids()
        assert {kept.id, theirs.id} <= bench.ids()
        # It was in use a moment ago.
        bench.engine.call("DELETE", f"/containers/{container}")
        await bench.cleaner.clean()
        assert kept.id in bench.ids()
        bench.clock.shift_s += DAY_S + 60
        await bench.cleaner.clean()
        assert kept.id not in bench.ids()
        assert theirs.id in bench.ids()
        assert BUSYBOX in bench.tags()

    on_bench(engine, tmp_path, body)


def test_an_image_pulled_by_its_digest_is_removed_as_well(engine: Dockerd, tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        old, new = make_image({"v": b"1"}), make_image({"v": b"2"})
        name = bench.registry.put("web", "1", old)
        await bench.images.ensure(name, old.digest, MISSING, None)
        # Another one has lost its tag to a newer image.
        await bench.images.ensure(name, "", ALWAYS, None)
        bench.registry.put("web", "1", new)
        await bench.images.ensure(name, "", ALWAYS, None)
        assert {old.id, new.id} <= bench.ids()
        bench.clock.shift_s = DAY_S + 60
        await bench.cleaner.clean()
        assert not {old.id, new.id} & bench.ids()

    on_bench(engine, tmp_path, body)


def test_an_image_with_another_name_keeps_that_name(engine: Dockerd, tmp_path: Path) -> None:
    async def body(bench: Bench) -> None:
        image = make_image({"v": b"1"})
        name = await bench.pull("web", image)
        bench.engine.call("POST", f"/images/{name}/tag?repo=mine&tag=1")
        bench.clock.shift_s = DAY_S + 60
        await bench.cleaner.clean()
        assert image.id in bench.ids()
        assert "mine:1" in bench.tags()
        assert name not in bench.tags()

    on_bench(engine, tmp_path, body)


def test_pulled_images_are_known_after_a_restart(engine: Dockerd, tmp_path: Path) -> None:
    image = make_image({"v": b"1"})

    async def pull(bench: Bench) -> None:
        await bench.pull("web", image)

    async def clean(bench: Bench) -> None:
        assert image.id in bench.ids()
        bench.clock.shift_s = DAY_S + 60
        await bench.cleaner.clean()
        assert image.id not in bench.ids()

    on_bench(engine, tmp_path, pull)
    on_bench(engine, tmp_path, clean)


def test_without_a_record_no_image_is_removed(engine: Dockerd, tmp_path: Path) -> None:
    image = make_image({"v": b"1"})

    async def pull(bench: Bench) -> None:
        await bench.pull("web", image)

    async def clean(bench: Bench) -> None:
        bench.clock.shift_s = 99 * DAY_S
        await bench.cleaner.clean()
        assert image.id in bench.ids()

    on_bench(engine, tmp_path, pull)
    (tmp_path / RECORD_FILE).write_bytes(b"torn")
    on_bench(engine, tmp_path, clean)


def test_under_pressure_images_are_removed_oldest_first_unless_they_are_needed(
    engine: Dockerd, tmp_path: Path
) -> None:
    async def body(bench: Bench) -> None:
        images = [make_image({"v": bytes([n])}) for n in range(4)]
        for number, image in enumerate(images[:3]):
            await bench.pull(f"web{number}", image)
        bench.needed.add(images[0].digest)
        # The task that pulls the last image has no container yet.
        bench.preparing_since.append(bench.clock.now())
        await bench.pull("web3", images[3])
        left = [
            [image.id in bench.ids() for image in images]
            async for _ in bench.cleaner.remove_images(include_needed=True)
        ]
        assert left == [[True, False, True, True], [True, False, False, True]]
        assert BUSYBOX in bench.tags(), "it was loaded, and can't be pulled"
        bench.preparing_since.clear()
        bench.clock.shift_s = 99 * DAY_S
        await bench.cleaner.clean()
        assert [image.id in bench.ids() for image in images] == [True, False, False, False]

    on_bench(engine, tmp_path, body)


def test_an_image_that_a_task_takes_before_its_removal_stays(
    engine: Dockerd, tmp_path: Path
) -> None:
    async def body(bench: Bench) -> None:
        image = make_image({"v": b"1"})
        name = await bench.pull("web", image)
        bench.clock.shift_s = DAY_S + 60
        # All at the same time, repeatedly: an image from `ensure` can always be used.
        for _ in range(10):
            bench.preparing_since[:] = [bench.clock.now()]
            taking = asyncio.create_task(bench.images.ensure(name, "", MISSING, None))
            await asyncio.gather(bench.cleaner.clean(), taking)
            assert image.id in bench.ids()
            bench.clock.shift_s += DAY_S + 60

    on_bench(engine, tmp_path, body)


def test_containers_of_unknown_tasks_are_removed(
    engine: Dockerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(bench: Bench) -> None:
        bench.tasks.add("t2")
        of = {
            name: bench.container(BUSYBOX, "sleep", "60", **{NODE_LABEL: node, TASK_LABEL: task})
            for name, node, task in (
                ("gone", "n1", "t1"),
                ("known", "n1", "t2"),
                ("other", "n2", "t1"),
                ("running", "n1", "t3"),
            )
        }
        bench.engine.call("POST", f"/containers/{of['running']}/start")
        await bench.cleaner.clean()
        assert len(bench.engine.containers()) == 4
        bench.clock.shift_s = 3600.0
        # As before the engine's first listing.
        bench.known[0] = None
        await bench.cleaner.clean()
        assert len(bench.engine.containers()) == 4
        bench.known[0] = bench.tasks
        await bench.cleaner.clean()
        left = {each["Id"] for each in bench.engine.containers()}
        assert left == {of["known"], of["other"], of["running"]}

    on_bench(engine, tmp_path, body)
