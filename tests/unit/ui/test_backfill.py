"""Tests for reconstructing the cluster's earlier state for replay."""

from __future__ import annotations

import asyncio

import pytest

from skep import client
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.messages.control import WatchEvent
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.ui import backfill
from skep.ui.backfill import read_steps
from tests.support.inprocess import ADDRESSES, InProcessCluster

SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("x",))))


def test_steps_show_replaced_task_and_then_its_replacement(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def go() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await sdk.services.create(SPEC)
        cluster.freeze()
        old = cluster.task("web.1")
        # Limit the history to the three changes below.
        monkeypatch.setattr(backfill, "CHANGES", 3)
        stopping = cluster.put(old, desired_state=DesiredState.SHUTDOWN)
        cluster.delete(stopping)
        cluster.advance(2.0)
        new = cluster.put(old, id=TaskId("new"))
        first, *later = await read_steps(sdk, {})
        assert old.status.state is TaskState.RUNNING
        documents = {document.id: document for document in first.put}
        assert documents[old.id].look == "running"  # type: ignore[attr-defined]
        assert new.id not in documents
        assert [old.id in step.gone for step in later] == [True, False]
        times = [row.updated_at_ns / SECOND_NS for row in (stopping, new)]
        assert [step.time for step in later] == pytest.approx(times, abs=0.01)
        assert new.id in {document.id for document in later[-1].put}

    asyncio.run(go())


def test_compacted_history_yields_no_steps(cluster: InProcessCluster) -> None:
    async def go() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await sdk.services.create(SPEC)
        cluster.transport.stub("Watch", WatchEvent(version=cluster.version, is_resync=True))
        assert await read_steps(sdk, {}) == []

    asyncio.run(go())


def test_steps_cover_most_of_a_history_that_has_partly_expired(cluster: InProcessCluster) -> None:
    async def go() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await sdk.services.create(SPEC)
        cluster.freeze()
        template = cluster.task("web.1")
        cluster.leader.store.window.reset(cluster.version)
        for number in range(20):
            cluster.advance(1.0)
            cluster.put(template, id=TaskId(f"t{number}"), slot=number + 2)
        _, *later = await read_steps(sdk, {})
        added = {document.id for step in later for document in step.put}
        assert {f"t{number}" for number in range(5, 20)} <= added

    asyncio.run(go())
