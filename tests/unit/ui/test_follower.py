"""Viewers get the whole state first, and then the changes of the cluster's watch."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

from skep import client
from skep.domain.base import replace
from skep.domain.messages.control import WatchAction, WatchEvent
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.ui.follower import BATCHES_WAITING, Follower, Viewer
from tests.unit.client import fake

SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("x",))))


def run(script: Callable[[fake.FakeControl, Follower, Viewer], Awaitable[None]]) -> None:
    """Run a script with a viewer of a cluster that has one service."""

    async def go() -> None:
        control = fake.FakeControl()
        control.create(SPEC)
        env = fake.env(control)
        follower = Follower(client.connect(fake.ADDRESSES, env=env), env, "test")
        viewer = follower.join()
        try:
            await script(control, follower, viewer)
        finally:
            await follower.close()

    asyncio.run(go())


async def watch_of(control: fake.FakeControl) -> fake.FakeStream:
    """The stream of changes, once it is open."""
    for _ in iter(lambda: bool(control.streams), True):
        await asyncio.sleep(0)
    return control.streams[-1]


async def batch_with(viewer: Viewer, document_id: str) -> dict[str, Any]:
    """The document of this id, once it comes."""
    while True:
        for each in json.loads(await viewer.next()).get("put", ()):
            if each["id"] == document_id:
                found: dict[str, Any] = each
                return found


def test_a_change_follows_the_whole_state() -> None:
    async def script(control: fake.FakeControl, _: Follower, viewer: Viewer) -> None:
        whole = json.loads(await viewer.next())
        assert whole["is_whole"]
        assert {"web", "w1", "m1"} <= {each.get("name") for each in whole["put"]}
        (task,) = control.tasks.values()
        status = replace(task.status, state=TaskState.RUNNING, is_healthy=False)
        changed = control.stamped(replace(task, status=status))
        event = WatchEvent(version=changed.version, action=WatchAction.UPDATE, task=changed)
        control.send(await watch_of(control), event)
        assert (await batch_with(viewer, task.id))["look"] == "unhealthy"

    run(script)


def test_lost_changes_are_read_again() -> None:
    async def script(control: fake.FakeControl, _: Follower, viewer: Viewer) -> None:
        await viewer.next()
        late = control.create(replace(SPEC, name="late"))
        control.send(await watch_of(control), WatchEvent(version=control.version, is_resync=True))
        assert (await batch_with(viewer, late.id))["name"] == "late"

    run(script)


def test_a_slow_viewer_gets_the_whole_state_again() -> None:
    async def go() -> None:
        viewer = Viewer(lambda: b"whole")
        viewer.begin()
        assert await viewer.next() == b"whole"
        viewer.put(b"1")
        assert await viewer.next() == b"1"
        for _ in range(BATCHES_WAITING + 1):
            viewer.put(b"2")
        assert await viewer.next() == b"whole"

    asyncio.run(go())


def test_usage_is_read_from_the_time_series() -> None:
    async def script(control: fake.FakeControl, follower: Follower, viewer: Viewer) -> None:
        (service,) = control.services.values()
        assert (await batch_with(viewer, f"{service.id}/figures"))["cpu"] == 1.5

    run(script)
