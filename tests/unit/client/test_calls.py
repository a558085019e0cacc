"""What becomes of one call when managers fail."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from skep.client import (
    AlreadyExists,
    Cluster,
    Conflict,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    Refused,
    Unavailable,
    connect,
)
from skep.domain.base import replace
from skep.domain.messages.control import CreateServiceRequest
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import RunSpec, ServiceMode, ServiceSpec, TaskSpec
from skep.errors import CallError, Code
from tests.support.inprocess import ADDRESSES, M1, M2, M3, Hold, InProcessCluster

SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))), replicas=2)


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    async def go() -> None:
        async with connect(ADDRESSES, env=cluster.env, deadline_s=20.0) as sdk:
            await script(sdk)

    asyncio.run(go())


def test_a_service_from_birth_to_death(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        service = await sdk.services.create(SPEC)
        assert (await sdk.services.get("web")).running == 2
        await sdk.services.scale("web", 3)
        assert len(await sdk.tasks.list(service="web")) == 3
        assert [view.service.id for view in await sdk.services.list()] == [service.id]
        removed = await sdk.services.remove(service.id)
        assert removed.name == "web"
        await sdk.wait_removed(["web"], timeout_s=5)
        with pytest.raises(NotFound):
            await sdk.services.get("web")

    run(cluster, script)


def test_a_service_with_a_task_on_each_node_cant_be_scaled(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        await sdk.services.create(replace(SPEC, replicas=1, mode=ServiceMode.GLOBAL))
        for replicas in (1, 3):
            with pytest.raises(InvalidArgument, match="cannot scale web") as caught:
                await sdk.services.scale("web", replicas)
            assert caught.value.field == "spec.replicas"

    run(cluster, script)


def test_dead_managers_are_passed_over_without_delay_and_the_live_one_is_kept(
    cluster: InProcessCluster,
) -> None:
    started_at = cluster.now()
    cluster.transport.down = {M1, M2}

    async def script(sdk: Cluster) -> None:
        await sdk.nodes.list()
        await sdk.nodes.list()

    run(cluster, script)
    assert [address for address, _, _ in cluster.transport.calls] == [M1, M2, M3, M3]
    assert cluster.now() - started_at == pytest.approx(0, abs=0.02)


def test_no_manager_at_all_is_unavailable_after_the_deadline(cluster: InProcessCluster) -> None:
    started_at = cluster.now()
    cluster.transport.down = set(ADDRESSES)

    async def script(sdk: Cluster) -> None:
        with pytest.raises(Unavailable, match=f"{M1}, .* within 20 s .*failed to connect"):
            await sdk.services.create(SPEC)

    run(cluster, script)
    assert cluster.now() - started_at == pytest.approx(20)
    assert len(cluster.transport.calls) < 100


def test_a_missing_identity_is_reported_at_once(cluster: InProcessCluster) -> None:
    started_at = cluster.now()
    cluster.transport.needs_identity = set(ADDRESSES)

    async def script(sdk: Cluster) -> None:
        with pytest.raises(PermissionDenied, match="requires a client certificate"):
            await sdk.services.create(SPEC)
        # It could still be one that has just been started.
        cluster.transport.needs_identity, cluster.transport.down = {M1, M2}, {M3}
        with pytest.raises(Unavailable):
            await sdk.services.create(SPEC)

    run(cluster, script)
    assert cluster.now() - started_at == pytest.approx(20, abs=1)


NO_LEADER = "the cluster currently has no leader; try again"


@pytest.mark.parametrize(
    ("down", "words", "says"),
    [
        (
            {M1, M2},
            NO_LEADER,
            f"{M3} is reachable, but the cluster currently has no leader; 2 of 3 managers are "
            f"unreachable ({M1}, {M2}): a majority is required",
        ),
        (set(), NO_LEADER, f"{M3} is reachable, but the cluster currently has no leader"),
        (
            {M1},
            f"{M1}: failed to connect",
            f"{M3} is reachable, but cannot reach the last known leader {M1}; 1 of 3 managers are "
            f"unreachable ({M1})",
        ),
    ],
)
def test_what_a_manager_says_counts_more_than_a_refused_connection(
    cluster: InProcessCluster, down: set[str], words: str, says: str
) -> None:
    cluster.transport.down = down
    cluster.transport.leaderless = dict.fromkeys(ADDRESSES, words)

    async def script(sdk: Cluster) -> None:
        with pytest.raises(Unavailable) as caught:
            await sdk.nodes.list()
        assert str(caught.value) == says

    run(cluster, script)


def test_one_address_of_many_says_nothing_of_a_majority(cluster: InProcessCluster) -> None:
    cluster.transport.leaderless = {M1: NO_LEADER}

    async def go() -> None:
        async with connect([M1], env=cluster.env, deadline_s=1.0) as sdk:
            with pytest.raises(Unavailable) as caught:
                await sdk.nodes.list()
        assert str(caught.value) == f"{M1} is reachable, but the cluster currently has no leader"

    asyncio.run(go())


def test_a_lost_answer_is_asked_for_again_under_the_same_request_id(
    cluster: InProcessCluster,
) -> None:
    cluster.transport.losing = {M1}

    async def script(sdk: Cluster) -> None:
        assert (await sdk.services.create(SPEC)).name == "web"

    run(cluster, script)
    (first, _, one), (second, _, other) = cluster.transport.calls
    assert (first, second) == (M1, M2)
    assert one == other
    assert len(cluster.all(Service)) == 1


def test_two_mutations_have_two_request_ids(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(SPEC)
        await sdk.services.create(replace(SPEC, name="api"))

    run(cluster, script)
    first, second = cluster.transport.requests("CreateService", CreateServiceRequest)
    assert first.request_id != second.request_id


def test_an_outcome_that_stays_unknown_is_told_apart(cluster: InProcessCluster) -> None:
    cluster.transport.losing = {M1}
    cluster.transport.down = {M2, M3}

    async def script(sdk: Cluster) -> None:
        with pytest.raises(OutcomeUnknown, match="may or may not have been applied"):
            await sdk.services.create(SPEC)

    run(cluster, script)


def test_a_hung_manager_does_not_eat_the_whole_deadline(cluster: InProcessCluster) -> None:
    started_at = cluster.now()
    cluster.transport.hung = {M1}

    async def script(sdk: Cluster) -> None:
        assert len(await sdk.nodes.list()) == 4

    run(cluster, script)
    assert cluster.now() - started_at == pytest.approx(4, abs=0.02)


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (Code.INVALID_ARGUMENT, InvalidArgument),
        (Code.NOT_FOUND, NotFound),
        (Code.ALREADY_EXISTS, AlreadyExists),
        (Code.FAILED_PRECONDITION, Refused),
        (Code.ABORTED, Conflict),
        (Code.RESOURCE_EXHAUSTED, Unavailable),
    ],
)
def test_every_code_has_its_type(
    cluster: InProcessCluster, code: Code, kind: type[Exception]
) -> None:

    cluster.transport.respond("CreateService", CallError(code, "why", {"field": "spec.x"}))

    async def script(sdk: Cluster) -> None:
        with pytest.raises(kind, match="why") as caught:
            await sdk.services.create(SPEC)
        assert type(caught.value) is kind

    run(cluster, script)


def test_the_field_at_fault_is_named(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        with pytest.raises(InvalidArgument) as caught:
            await sdk.services.create(ServiceSpec(name="x", task=TaskSpec(run=RunSpec())))
        assert caught.value.field == "spec.task.run.command"
        with pytest.raises(InvalidArgument, match="failed to encode the request"):
            await sdk.services.create(replace(SPEC, replicas=2**70))

    run(cluster, script)


def test_a_change_starts_again_when_somebody_was_faster(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        service = await sdk.services.create(SPEC)
        rivals = [7, 8]

        def edit(spec: ServiceSpec) -> ServiceSpec:
            if rivals:
                row = cluster.service(service.name)
                cluster.put(row, spec=replace(row.spec, replicas=rivals.pop()))
            return replace(spec, replicas=spec.replicas + 1)

        assert (await sdk.services.change("web", edit)).spec.replicas == 8

    run(cluster, script)


def test_a_change_that_changes_nothing_writes_nothing(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(SPEC)
        await sdk.services.scale("web", 2)

    run(cluster, script)
    assert [method for _, method, _ in cluster.transport.calls][-1].endswith("GetService")


def test_nodes_are_updated(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        node = await sdk.nodes.update(
            "w1", availability=Availability.DRAIN, labels_set={"disk": "ssd"}
        )
        assert (node.availability, node.labels) == (Availability.DRAIN, (("disk", "ssd"),))
        assert (await sdk.nodes.update("w1", labels_removed=("disk",))).labels == ()
        with pytest.raises(Refused, match="wait until it is down"):
            await sdk.nodes.remove("w1")
        assert (await sdk.info()).leader_id == "m1-id"

    run(cluster, script)


def test_an_address_is_needed(cluster: InProcessCluster) -> None:
    with pytest.raises(ValueError, match="at least one"):
        connect([], env=cluster.env)


def test_a_change_of_nothing_resumes_an_update_that_is_paused(cluster: InProcessCluster) -> None:
    cluster.agents.script(None, Hold())

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(SPEC)
        other = replace(SPEC, task=TaskSpec(run=RunSpec(command=("other",))))
        await sdk.services.update("web", other)
        for state in (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED):
            row = cluster.service("web")
            assert row.update is not None
            cluster.put(row, update=replace(row.update, state=state))
            service = await sdk.services.change("web", lambda spec: spec)
            assert service.update is not None
            assert service.update.state is UpdateState.UPDATING
            assert service.revision == 2
        calls = len(cluster.transport.calls)
        await sdk.services.change("web", lambda spec: spec)
        assert len(cluster.transport.calls) == calls + 1

    run(cluster, script)
