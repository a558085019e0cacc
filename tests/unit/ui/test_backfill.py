"""What happened before a page was opened, as steps that its viewer can watch again."""

from __future__ import annotations

import asyncio

from skep import client
from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.control import WatchAction, WatchEvent
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.ui.backfill import Step, past
from tests.unit.client import fake
from tests.unit.ui.test_follower import watch_of

SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("x",))))


def read(control: fake.FakeControl, *events: WatchEvent) -> list[Step]:
    """The past of a cluster whose managers keep these changes."""

    async def go() -> list[Step]:
        cluster = client.connect(fake.ADDRESSES, env=fake.env(control))
        reading = asyncio.ensure_future(past(cluster, {}))
        stream = await watch_of(control)
        for event in events:
            control.send(stream, event)
        return await reading

    return asyncio.run(go())


def test_a_replaced_task_is_there_again_and_then_its_successor() -> None:
    control = fake.FakeControl()
    control.create(SPEC)
    (old,) = control.tasks.values()
    begin = control.version
    stopping = replace(old, desired_state=DesiredState.SHUTDOWN, updated_ns=100 * SECOND_NS)
    stopping = replace(stopping, version=begin + 1)
    gone = replace(stopping, version=begin + 2)
    new = replace(old, id=TaskId("new"), version=begin + 3, updated_ns=102 * SECOND_NS)
    control.tasks, control.version = {new.id: new}, begin + 3
    first, *later = read(
        control,
        WatchEvent(version=begin + 1, action=WatchAction.UPDATE, task=stopping),
        WatchEvent(version=begin + 2, action=WatchAction.REMOVE, task=gone),
        WatchEvent(version=begin + 3, action=WatchAction.CREATE, task=new),
    )
    assert old.status.state is TaskState.RUNNING
    shown = {each.id: each for each in first.put}
    assert shown[old.id].look == "running"  # type: ignore[attr-defined]
    assert new.id not in shown
    assert [(step.time, old.id in step.gone) for step in later] == [(100, True), (102, False)]
    assert new.id in {each.id for each in later[-1].put}


def test_lost_changes_are_no_past() -> None:
    control = fake.FakeControl()
    control.create(SPEC)
    row = next(iter(control.services.values()))
    control.services[row.id] = control.stamped(row)
    assert read(control, WatchEvent(version=control.version, is_resync=True)) == []
