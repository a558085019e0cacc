"""Tests for removing unused images and containers, using a real Docker engine."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.messages.session import RegistryCredentials
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.imagename import parse_image
from skep.errors import Rejected
from skep.runtime.disk import RealDisk
from skep.runtime.env import LoopClock, WallNs
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.cleanup import RECORD_FILE, Cleaner, ContainerOwnership
from skep.worker.engine.docker.adapters.images import Images
from skep.worker.engine.docker.core.cleanup import CleanupPolicy
from skep.worker.engine.docker.core.errors import ApiError
from skep.worker.engine.docker.core.records import TASK_LABEL
from skep.worker.engine.protocol import Offer
from tests.support import podman
from tests.support.dockerd import BUSYBOX, Dockerd
from tests.support.images import Image, make_image
from tests.support.registry import Registry, serving
from tests.unit.worker.engine.process.adapters.harness import new_env

DEADLINE_S = 60.0
DAY_S = 24 * 3600.0
ALWAYS, MISSING = PullPolicy.ALWAYS, PullPolicy.MISSING
NODE_LABEL = "io.skep.test-node"


@dataclass
class ShiftedClock(LoopClock):
    """A clock whose wall time can be moved forward."""

    shift_s: float = 0.0

    def wall(self) -> WallNs:
        return WallNs(super().wall() + int(self.shift_s * SECOND_NS))


@dataclass
class Harness:
    engine: Dockerd
    registry: Registry
    images: Images
    cleaner: Cleaner
    clock: ShiftedClock
    tasks: set[str]
    known_tasks: list[set[str] | None]
    needed: set[str]
    preparing_since: list[float]

    def ids(self) -> set[str]:
        return {image["Id"] for image in self.engine.get("/images/json")}

    def tags(self) -> set[str]:
        listed = self.engine.get("/images/json")
        return {podman.short(tag) for image in listed for tag in image["RepoTags"] or ()}

    def create_container(self, image: str, *command: str, **labels: str) -> str:
        body = {
            "Image": image,
            "Cmd": list(command),
            "Labels": labels,
            "HostConfig": {"NetworkMode": "none"},
        }
        return str(self.engine.call("POST", "/containers/create", body)["Id"])

    async def pull(self, name: str, image: Image) -> str:
        reference = self.registry.put(name, "1", image)
        await self.images.ensure(reference, "", MISSING, None)
        return reference


@contextlib.asynccontextmanager
async def open_harness(
    engine: Dockerd, directory: Path, policy: CleanupPolicy
) -> AsyncIterator[Harness]:
    disk = RealDisk(directory)
    clock = ShiftedClock()
    env = new_env()._replace(disk=disk, clock=clock)
    api = DockerApi(env, engine.url)
    tasks: set[str] = set()
    known_tasks: list[set[str] | None] = [tasks]
    needed: set[str] = set()
    preparing: list[float] = []

    async def expendable(images: Mapping[str, Collection[str]], **_: bool) -> set[str]:
        return {key for key, references in images.items() if needed.isdisjoint(references)}

    owner = ContainerOwnership(NODE_LABEL, "n1", lambda: known_tasks[0], lambda: preparing)
    cleaner = Cleaner(api, env, owner, policy)
    cleaner.offers = mock.Mock(expendable=expendable)
    try:
        async with asyncio.timeout(DEADLINE_S), serving(Registry()) as registry:
            images = Images(api, env, cleaner)
            yield Harness(
                engine, registry, images, cleaner, clock, tasks, known_tasks, needed, preparing
            )
    finally:
        await cleaner.close()
        await api.close()
        disk.close()


def run_with_harness(
    engine: Dockerd,
    directory: Path,
    body: Callable[[Harness], Coroutine[Any, Any, None]],
    policy: CleanupPolicy | None = None,
) -> None:
    async def run() -> None:
        async with open_harness(engine, directory, policy or CleanupPolicy()) as harness:
            await body(harness)

    asyncio.run(run())


@pytest.fixture(autouse=True)
def clean_up_engine(engine: Dockerd) -> Iterator[None]:
    yield
    engine.clear()
    for image in engine.get("/images/json"):
        if not any(podman.short(name).startswith("skep-test/") for name in image["RepoTags"] or ()):
            engine.call("DELETE", f"/images/{image['Id']}?force=1")


def test_only_unused_images_pulled_by_skep_are_removed(engine: Dockerd, tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        used, unused, manual = (make_image({"v": bytes([n])}) for n in range(3))
        # This image is pulled manually before Skep needs it.
        reference = harness.registry.put("theirs", "1", manual)
        await asyncio.to_thread(
            harness.engine.call, "POST", f"/images/create?fromImage={reference}"
        )
        await harness.images.ensure(reference, "", ALWAYS, None)
        await harness.images.ensure(reference, manual.digest, MISSING, None)
        name = await harness.pull("kept", used)
        await harness.pull("gone", unused)
        await harness.images.ensure(BUSYBOX, "", MISSING, None)
        container = harness.create_container(name, "true")

        harness.clock.shift_s = DAY_S - 60
        await harness.cleaner.clean()
        assert {used.id, unused.id, manual.id} <= harness.ids()
        harness.clock.shift_s = DAY_S + 60
        await harness.cleaner.clean()
        assert unused.id not in harness.ids()
        assert {used.id, manual.id} <= harness.ids()
        # The image was in use until just now.
        harness.engine.call("DELETE", f"/containers/{container}")
        await harness.cleaner.clean()
        assert used.id in harness.ids()
        harness.clock.shift_s += DAY_S + 60
        await harness.cleaner.clean()
        assert used.id not in harness.ids()
        assert manual.id in harness.ids()
        assert BUSYBOX in harness.tags()

    run_with_harness(engine, tmp_path, body)


def test_an_image_pulled_by_its_digest_is_removed_as_well(engine: Dockerd, tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        old, new = make_image({"v": b"1"}), make_image({"v": b"2"})
        name = harness.registry.put("web", "1", old)
        await harness.images.ensure(name, old.digest, MISSING, None)
        # The old image loses its tag to a newer one.
        await harness.images.ensure(name, "", ALWAYS, None)
        harness.registry.put("web", "1", new)
        await harness.images.ensure(name, "", ALWAYS, None)
        assert {old.id, new.id} <= harness.ids()
        harness.clock.shift_s = DAY_S + 60
        await harness.cleaner.clean()
        assert not {old.id, new.id} & harness.ids()

    run_with_harness(engine, tmp_path, body)


def test_an_image_with_another_name_keeps_that_name(engine: Dockerd, tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        image = make_image({"v": b"1"})
        name = await harness.pull("web", image)
        harness.engine.call("POST", f"/images/{name}/tag?repo=mine&tag=1")
        harness.clock.shift_s = DAY_S + 60
        await harness.cleaner.clean()
        assert image.id in harness.ids()
        assert "mine:1" in harness.tags()
        assert name not in harness.tags()

    run_with_harness(engine, tmp_path, body)


def test_pulled_images_are_remembered_across_restarts(engine: Dockerd, tmp_path: Path) -> None:
    image = make_image({"v": b"1"})

    async def pull(harness: Harness) -> None:
        await harness.pull("web", image)

    async def clean(harness: Harness) -> None:
        assert image.id in harness.ids()
        harness.clock.shift_s = DAY_S + 60
        await harness.cleaner.clean()
        assert image.id not in harness.ids()

    run_with_harness(engine, tmp_path, pull)
    run_with_harness(engine, tmp_path, clean)


def test_without_a_record_no_image_is_removed(engine: Dockerd, tmp_path: Path) -> None:
    image = make_image({"v": b"1"})

    async def pull(harness: Harness) -> None:
        await harness.pull("web", image)

    async def clean(harness: Harness) -> None:
        harness.clock.shift_s = 99 * DAY_S
        await harness.cleaner.clean()
        assert image.id in harness.ids()

    run_with_harness(engine, tmp_path, pull)
    (tmp_path / RECORD_FILE).write_bytes(b"torn")
    run_with_harness(engine, tmp_path, clean)


def test_under_pressure_images_are_removed_oldest_first_unless_they_are_needed(
    engine: Dockerd, tmp_path: Path
) -> None:
    async def body(harness: Harness) -> None:
        images = [make_image({"v": bytes([n])}) for n in range(4)]
        for number, image in enumerate(images[:3]):
            await harness.pull(f"web{number}", image)
        harness.needed.add(images[0].digest)
        # The task that pulls the last image has no container yet.
        harness.preparing_since.append(harness.clock.now())
        await harness.pull("web3", images[3])
        remaining = [
            [image.id in harness.ids() for image in images]
            async for _ in harness.cleaner.remove_images(include_needed=True)
        ]
        assert remaining == [[True, False, True, True], [True, False, False, True]]
        assert BUSYBOX in harness.tags(), "a loaded image cannot be pulled again"
        harness.preparing_since.clear()
        harness.clock.shift_s = 99 * DAY_S
        await harness.cleaner.clean()
        assert [image.id in harness.ids() for image in images] == [True, False, False, False]

    run_with_harness(engine, tmp_path, body)


def test_image_claimed_by_task_during_cleanup_is_not_removed(
    engine: Dockerd, tmp_path: Path
) -> None:
    async def body(harness: Harness) -> None:
        image = make_image({"v": b"1"})
        name = await harness.pull("web", image)
        harness.clock.shift_s = DAY_S + 60
        # Race the two repeatedly: an image returned by `ensure` must always be usable.
        for _ in range(10):
            harness.preparing_since[:] = [harness.clock.now()]
            pull = asyncio.create_task(harness.images.ensure(name, "", MISSING, None))
            await asyncio.gather(harness.cleaner.clean(), pull)
            assert image.id in harness.ids()
            harness.clock.shift_s += DAY_S + 60

    run_with_harness(engine, tmp_path, body)


def test_image_that_is_removed_during_its_pull_is_recorded_again(
    engine: Dockerd, tmp_path: Path
) -> None:
    async def body(harness: Harness) -> None:
        image = make_image({"v": b"1"})
        name = await harness.pull("web", image)
        pull = harness.images._pull_with_engine

        async def remove_and_pull(*arguments: Any) -> None:
            harness.clock.shift_s = DAY_S + 60
            async for _ in harness.cleaner.remove_images(include_needed=True):
                pass
            assert image.id not in harness.ids()
            await pull(*arguments)

        with mock.patch.object(harness.images, "_pull_with_engine", remove_and_pull):
            await harness.images.ensure(name, "", ALWAYS, None)
        assert harness.cleaner.has_pulled(image.id)

    run_with_harness(engine, tmp_path, body)


@pytest.mark.parametrize("cause", ["layer not known", "image not known"])
def test_image_that_podman_is_removing_is_missing(
    engine: Dockerd, tmp_path: Path, cause: str
) -> None:
    async def body(harness: Harness) -> None:
        error = ApiError(500, f"failed in inspect image web:1: {cause}")
        with mock.patch.object(DockerApi, "read_limited", side_effect=error):
            assert await harness.images.find(parse_image("web:1")) is None

    run_with_harness(engine, tmp_path, body)


def test_containers_of_unknown_tasks_are_removed(
    engine: Dockerd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(harness: Harness) -> None:
        harness.tasks.add("t2")
        containers = {
            name: harness.create_container(
                BUSYBOX, "sleep", "60", **{NODE_LABEL: node, TASK_LABEL: task}
            )
            for name, node, task in (
                ("gone", "n1", "t1"),
                ("known", "n1", "t2"),
                ("other", "n2", "t1"),
                ("running", "n1", "t3"),
            )
        }
        harness.engine.call("POST", f"/containers/{containers['running']}/start")
        await harness.cleaner.clean()
        assert len(harness.engine.containers()) == 4
        harness.clock.shift_s = 3600.0
        # Simulate the state before the engine has listed its tasks.
        harness.known_tasks[0] = None
        await harness.cleaner.clean()
        assert len(harness.engine.containers()) == 4
        harness.known_tasks[0] = harness.tasks
        await harness.cleaner.clean()
        remaining = {container["Id"] for container in harness.engine.containers()}
        assert remaining == {containers["known"], containers["other"], containers["running"]}

    run_with_harness(engine, tmp_path, body)


@pytest.mark.parametrize("is_builtin", [True, False])
def test_restricted_image_is_not_available_under_another_name(
    engine: Dockerd, tmp_path: Path, is_builtin: bool
) -> None:
    image = make_image({"canary": b"restricted"})

    async def body(harness: Harness) -> None:
        images, server = harness.images, harness.registry.server
        name = harness.registry.put("bank/web", "1", image)
        login = RegistryCredentials(server=f"bank@{server}", username="bank", password="canary")
        offer = mock.AsyncMock(return_value=Offer(server, login, "bank/web"))
        share, is_public = mock.AsyncMock(return_value=None), mock.AsyncMock(return_value=False)
        images.offers = mock.Mock(offer=offer, share=share, is_public=is_public)
        name, own = ("skep.internal/bank/web", None) if is_builtin else (name, login)
        await images.ensure(name, image.digest, MISSING, own)
        engine.call("POST", f"/images/{image.id}/tag?repo=alias&tag=1")
        with pytest.raises(Rejected, match="is not present on this node"):
            await images.ensure("alias:1", "", PullPolicy.NEVER, None)
        assert (await images.ensure(name, image.digest, PullPolicy.NEVER, own)).id == image.id

    run_with_harness(engine, tmp_path, body)
