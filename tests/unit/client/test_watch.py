"""Watching: each change once, whatever happens to streams and managers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from skep.api import codec
from skep.client import Cluster, GivenUp, NotConverged, NotFound, connect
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

SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))), replicas=2)
NO_RESTART = replace(
    SPEC, task=replace(SPEC.task, restart=RestartPolicy(condition=RestartCondition.NONE))
)


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    async def go() -> None:
        async with connect(ADDRESSES, env=cluster.env, deadline_s=20.0) as sdk:
            await asyncio.wait_for(script(sdk), 60)

    asyncio.run(go())


def change(version: int, name: str) -> WatchEvent:
    row = Service(id=ServiceId(name), name=name, spec=SPEC, version=version)
    return WatchEvent(version=version, action=WatchAction.UPDATE, service=row)


def asked(stream: ClientStream) -> WatchRequest:
    return codec.decode(WatchRequest, stream.sent[0])


def names(events: list[WatchEvent]) -> list[str]:
    return [event.service.name for event in events if event.service]


async def collect(
    sdk: Cluster, into: list[WatchEvent], count: int, from_version: int | None = 10
) -> None:
    async for event in sdk.watch(from_version=from_version, kinds=["service"]):
        into.append(event)
        if len(into) == count:
            return


def test_a_watch_from_now_begins_at_one_version(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        got: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, got, 2, from_version=None))
        stream = await cluster.transport.stream(0)
        assert asked(stream) == WatchRequest(
            from_version=cluster.version, kinds=("service",), is_batched=True
        )
        await sdk.services.create(replace(SPEC, name="a"))
        await watching
        assert names(got) == ["a"]

    run(cluster, script)


def test_a_break_within_a_commit_loses_and_repeats_nothing(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        got: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, got, 5))
        stream = await cluster.transport.stream(0)
        for event in (change(11, "a"), change(12, "b"), change(12, "c")):
            stream.inject(event)
        stream.cut()
        stream = await cluster.transport.stream(1)
        assert asked(stream).from_version == 11
        for event in (change(12, "b"), change(12, "c"), change(12, "d"), change(13, "e")):
            stream.inject(event)
        await watching
        assert names(got) == ["a", "b", "c", "d", "e"]

    run(cluster, script)


def test_events_that_came_together_are_given_one_by_one(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        got: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, got, 4))
        stream = await cluster.transport.stream(0)
        events = [change(12, name) for name in "abcd"]
        stream.inject(replace(events[0], more=tuple(events[1:3])))
        stream.cut()
        stream = await cluster.transport.stream(1)
        stream.inject(replace(events[0], more=tuple(events[1:])))
        await watching
        assert names(got) == list("abcd")
        assert not any(event.more for event in got)

    run(cluster, script)


def test_a_stream_that_says_where_it_begins_repeats_nothing(cluster: InProcessCluster) -> None:
    """As managers do: the first word is the version that was asked for."""

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        got: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, got, 4))
        stream = await cluster.transport.stream(0)
        for event in (WatchEvent(version=10), change(11, "a"), change(12, "b")):
            stream.inject(event)
        stream.cut()
        stream = await cluster.transport.stream(1)
        assert asked(stream).from_version == 11
        for event in (WatchEvent(version=11), change(12, "b"), change(12, "c")):
            stream.inject(event)
        await watching
        assert names(got) == ["a", "b", "c"]

    run(cluster, script)


def test_after_the_word_that_all_was_sent_it_resumes_there(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        got: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, got, 3))
        stream = await cluster.transport.stream(0)
        stream.inject(change(11, "a"))
        stream.inject(WatchEvent(version=15))
        stream.cut()
        stream = await cluster.transport.stream(1)
        assert asked(stream).from_version == 15
        stream.inject(change(16, "b"))
        await watching
        assert names(got) == ["a", "b"]

    run(cluster, script)


def test_a_resync_is_told_and_followed(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        got: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, got, 2))
        stream = await cluster.transport.stream(0)
        stream.inject(WatchEvent(version=90, is_resync=True))
        stream.inject(None)
        stream = await cluster.transport.stream(1)
        assert asked(stream).from_version == 90
        stream.inject(change(91, "a"))
        await watching
        assert [event.is_resync for event in got] == [True, False]

    run(cluster, script)


def test_a_watch_goes_on_at_another_manager(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        got: list[WatchEvent] = []
        watching = asyncio.create_task(collect(sdk, got, 1))
        stream = await cluster.transport.stream(0)
        cluster.transport.down = {M1}
        stream.cut()
        (await cluster.transport.stream(1)).inject(change(11, "a"))
        await watching

    run(cluster, script)


def test_waiting_for_convergence_tells_its_progress(cluster: InProcessCluster) -> None:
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


def test_waiting_ends_with_the_story(cluster: InProcessCluster) -> None:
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


def test_waiting_ends_when_the_restart_policy_gives_up(cluster: InProcessCluster) -> None:
    started_at = cluster.now()
    cluster.agents.script(None, Hold())
    cluster.agents.script("web", Exit(1, error="exit 1"), slot=1)

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(NO_RESTART)
        # One of two slots is still tried.
        with pytest.raises(NotConverged):
            await sdk.wait_converged(["web"], timeout_s=5)
        cluster.agents.script("web", Exit(2, error="exit 2"), slot=2)
        with pytest.raises(GivenUp) as caught:
            await sdk.wait_converged(["web"], timeout_s=60)
        says = "web: failed and will not be restarted: web.1: exit 1; web.2: exit 2"
        assert str(caught.value) == says
        # Tasks that fail without an error leave nothing to quote.
        await sdk.services.create(replace(NO_RESTART, name="api"))
        for task in cluster.tasks("api"):
            cluster.report(task, TaskState.FAILED)
        with pytest.raises(
            GivenUp, match="api: exited, and its restart policy does not restart it"
        ):
            await sdk.wait_converged(["api"], timeout_s=60)

    run(cluster, script)
    assert cluster.now() - started_at < 10


def test_the_end_of_what_an_update_replaces_is_not_the_end_of_waiting(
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


def test_waiting_bears_a_manager_that_is_away_for_a_while(cluster: InProcessCluster) -> None:
    cluster.agents.script(None, Hold())

    def progress(views: tuple[ServiceView, ...]) -> None:
        cluster.agents.reset()
        cluster.transport.down = {M1}

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(SPEC)
        await sdk.wait_converged(["web"], timeout_s=5, progress=progress)

    run(cluster, script)


def test_a_cancelled_watch_ends_though_its_stream_says_it_broke(cluster: InProcessCluster) -> None:

    cluster.transport.stub("Watch")

    async def script(sdk: Cluster) -> None:
        watching = asyncio.create_task(collect(sdk, [], 1))
        stream = await cluster.transport.stream(0)
        # As a transport may that can't tell the reader's cancelling from its own closing.
        stream.hides_cancel = True
        watching.cancel()
        with pytest.raises(asyncio.CancelledError):
            await watching

    run(cluster, script)
