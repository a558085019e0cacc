"""Tests that a watch delivers each change once, even when streams or managers fail."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from skep.api import codec
from skep.client import Cluster, NotConverged, NotFound, TasksFailed, connect
from skep.domain.base import ServiceId, replace
from skep.domain.messages.control import (
    ServiceView,
    WatchAction,
    WatchEvent,
    WatchRequest,
)
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from tests.support.inprocess import ADDRESSES, M1, Exit, Hold, InProcessCluster
from tests.support.inprocess.cluster import WORKERS
from tests.support.inprocess.transport import ClientStream

pytestmark = pytest.mark.slow


SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))), replicas=2)
NO_RESTART = replace(
    SPEC, task=replace(SPEC.task, restart=RestartPolicy(condition=RestartCondition.NONE))
)


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    async def main() -> None:
        async with connect(ADDRESSES, env=cluster.env, deadline_s=20.0) as sdk:
            await asyncio.wait_for(script(sdk), 60)

    asyncio.run(main())


def change(version: int, name: str) -> WatchEvent:
    row = Service(id=ServiceId(name), name=name, spec=SPEC, version=version)
    return WatchEvent(version=version, action=WatchAction.UPDATE, service=row)


def sent_request(stream: ClientStream) -> WatchRequest:
    return codec.decode(WatchRequest, stream.sent[0])


def names(events: list[WatchEvent]) -> list[str]:
    return [event.service.name for event in events if event.service]


async def collect(
    sdk: Cluster, events: list[WatchEvent], count: int, from_version: int | None = 10
) -> None:
    async for event in sdk.watch(from_version=from_version, kinds=["service"]):
        events.append(event)
        if len(events) == count:
            return


def test_watch_without_version_starts_at_current_version(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        received: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, received, 2, from_version=None))
        stream = await cluster.transport.stream(0)
        assert sent_request(stream) == WatchRequest(
            from_version=cluster.version, kinds=("service",), batch_events=True
        )
        await sdk.services.create(replace(SPEC, name="a"))
        await watching
        assert names(received) == ["a"]

    run(cluster, script)


def test_disconnect_within_commit_neither_loses_nor_repeats_events(
    cluster: InProcessCluster,
) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        received: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, received, 5))
        stream = await cluster.transport.stream(0)
        for event in (change(11, "a"), change(12, "b"), change(12, "c")):
            stream.inject(event)
        stream.cut()
        stream = await cluster.transport.stream(1)
        assert sent_request(stream).from_version == 11
        for event in (change(12, "b"), change(12, "c"), change(12, "d"), change(13, "e")):
            stream.inject(event)
        await watching
        assert names(received) == ["a", "b", "c", "d", "e"]

    run(cluster, script)


def test_batched_events_are_yielded_individually(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        received: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, received, 4))
        stream = await cluster.transport.stream(0)
        events = [change(12, name) for name in "abcd"]
        stream.inject(replace(events[0], batch=tuple(events[1:3])))
        stream.cut()
        stream = await cluster.transport.stream(1)
        stream.inject(replace(events[0], batch=tuple(events[1:])))
        await watching
        assert names(received) == list("abcd")
        assert not any(event.batch for event in received)

    run(cluster, script)


def test_initial_version_event_does_not_cause_duplicates(cluster: InProcessCluster) -> None:
    """A manager's first event contains only the requested version."""

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        received: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, received, 4))
        stream = await cluster.transport.stream(0)
        for event in (WatchEvent(version=10), change(11, "a"), change(12, "b")):
            stream.inject(event)
        stream.cut()
        stream = await cluster.transport.stream(1)
        assert sent_request(stream).from_version == 11
        for event in (WatchEvent(version=11), change(12, "b"), change(12, "c")):
            stream.inject(event)
        await watching
        assert names(received) == ["a", "b", "c"]

    run(cluster, script)


def test_watch_resumes_from_last_bookmark(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        received: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, received, 3))
        stream = await cluster.transport.stream(0)
        stream.inject(change(11, "a"))
        stream.inject(WatchEvent(version=15))
        stream.cut()
        stream = await cluster.transport.stream(1)
        assert sent_request(stream).from_version == 15
        stream.inject(change(16, "b"))
        await watching
        assert names(received) == ["a", "b"]

    run(cluster, script)


def test_resync_is_reported_and_watch_continues(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        received: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, received, 2))
        stream = await cluster.transport.stream(0)
        stream.inject(WatchEvent(version=90, is_resync=True))
        stream.inject(None)
        stream = await cluster.transport.stream(1)
        assert sent_request(stream).from_version == 90
        stream.inject(change(91, "a"))
        await watching
        assert [event.is_resync for event in received] == [True, False]

    run(cluster, script)


def test_watch_fails_over_to_another_manager(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        received: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, received, 1))
        stream = await cluster.transport.stream(0)
        cluster.transport.down = {M1}
        stream.cut()
        (await cluster.transport.stream(1)).inject(change(11, "a"))
        await watching

    run(cluster, script)


def test_wait_converged_reports_progress(cluster: InProcessCluster) -> None:
    cluster.agents.script(None, Hold())
    seen: list[tuple[int, int]] = []

    def progress(views: tuple[ServiceView, ...]) -> None:
        seen.extend((view.running, view.desired) for view in views)
        if len(seen) == 3:
            cluster.agents.reset()
            cluster.settle()

    async def script(sdk: Cluster) -> None:
        await sdk.stacks.deploy(StackSpec(name="s", services=(SPEC,)))
        views = await sdk.wait_converged(stack="s", timeout_s=60, progress=progress)
        assert [view.is_converged for view in views] == [True]

    run(cluster, script)
    assert seen == [(0, 2), (0, 2), (0, 2), (2, 2)]


def test_wait_timeout_includes_the_cause(cluster: InProcessCluster) -> None:
    started_at = cluster.now()
    error = "no suitable node (3 nodes not available for new tasks)"

    async def script(sdk: Cluster) -> None:
        for node in WORKERS:
            await sdk.nodes.update(node, availability=Availability.PAUSE)
        await sdk.services.create(SPEC)
        with pytest.raises(NotConverged) as caught:
            await sdk.wait_converged(["web"], timeout_s=5)
        assert str(caught.value) == f"not converged after 5 s: web 0/2 (web.1: {error})"
        assert [view.service.name for view in caught.value.views] == ["web"]
        cluster.freeze()
        await sdk.services.remove("web")
        with pytest.raises(NotConverged, match="not removed after 5 s: web"):
            await sdk.wait_removed(["web"], timeout_s=5)
        with pytest.raises(NotFound):
            await sdk.wait_converged(["nope"], timeout_s=5)

    run(cluster, script)
    assert cluster.now() - started_at == pytest.approx(10, abs=1)


def test_wait_fails_when_restart_policy_gives_up(cluster: InProcessCluster) -> None:
    started_at = cluster.now()
    cluster.agents.script(None, Hold())
    cluster.agents.script("web", Exit(1, error="exit 1"), slot=1)

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(NO_RESTART)
        # One of the two slots is still starting.
        with pytest.raises(NotConverged):
            await sdk.wait_converged(["web"], timeout_s=5)
        cluster.agents.script("web", Exit(2, error="exit 2"), slot=2)
        with pytest.raises(TasksFailed) as caught:
            await sdk.wait_converged(["web"], timeout_s=60)
        expected = "web: failed and will not be restarted: web.1: exit 1; web.2: exit 2"
        assert str(caught.value) == expected
        # If tasks fail without an error message, a generic one is used.
        await sdk.services.create(replace(NO_RESTART, name="api"))
        for task in cluster.tasks("api"):
            cluster.report(task, TaskState.FAILED)
        with pytest.raises(
            TasksFailed, match="api: exited and will not be restarted because of its restart policy"
        ):
            await sdk.wait_converged(["api"], timeout_s=60)

    run(cluster, script)
    assert cluster.now() - started_at < 10


def test_failure_of_previous_revision_does_not_end_wait(
    cluster: InProcessCluster,
) -> None:
    cluster.agents.script("web", Exit(1), revision=1)
    updated = replace(NO_RESTART, task=replace(NO_RESTART.task, force_update=1))

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(NO_RESTART)
        failed = await sdk.services.get("web")
        assert failed.given_up == 2
        service = await sdk.services.update("web", updated)
        # For half a second, the manager still reports how the previous revision ended.
        cluster.transport.respond(
            "GetService", replace(failed, service=replace(service, update=None))
        )
        started_at = cluster.now()

        def progress(views: tuple[ServiceView, ...]) -> None:
            if cluster.now() > started_at + 0.5:
                cluster.transport.restore("GetService")

        await sdk.wait_converged(["web"], timeout_s=60, progress=progress)

    run(cluster, script)


def test_wait_tolerates_manager_outage(cluster: InProcessCluster) -> None:
    cluster.agents.script(None, Hold())

    def progress(views: tuple[ServiceView, ...]) -> None:
        cluster.agents.reset()
        cluster.transport.down = {M1}

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(SPEC)
        await sdk.wait_converged(["web"], timeout_s=5, progress=progress)

    run(cluster, script)


def test_canceled_watch_stops_even_if_stream_reports_broken(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        watching = asyncio.create_task(collect(sdk, [], 1))
        stream = await cluster.transport.stream(0)
        # Simulate a transport that cannot distinguish a canceled reader from a closed stream.
        stream.hides_cancel = True
        watching.cancel()
        with pytest.raises(asyncio.CancelledError):
            await watching

    run(cluster, script)
