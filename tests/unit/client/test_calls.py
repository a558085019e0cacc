"""Tests for retries and errors of a single call when managers fail."""

from __future__ import annotations

import asyncio

import pytest

from skep.client import (
    AlreadyExists,
    Cluster,
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    Unavailable,
    connect,
)
from skep.domain.base import replace
from skep.domain.messages.control import CreateServiceRequest
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import RunSpec, ServiceMode, ServiceSpec, TaskSpec
from skep.errors import CallError, Code, connection_error
from tests.support.inprocess import ADDRESSES, M1, M2, M3, Hold, InProcessCluster
from tests.unit.client.scripts import run

pytestmark = pytest.mark.slow


SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))), replicas=2)


def test_service_lifecycle(cluster: InProcessCluster) -> None:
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


def test_global_service_cannot_be_scaled(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        await sdk.services.create(replace(SPEC, replicas=1, mode=ServiceMode.GLOBAL))
        for replicas in (1, 3):
            with pytest.raises(InvalidArgument, match="cannot scale web") as caught:
                await sdk.services.scale("web", replicas)
            assert caught.value.field == "spec.replicas"

    run(cluster, script)


def test_client_skips_dead_managers_without_delay_and_reuses_live_one(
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


def test_unreachable_managers_raise_unavailable_after_deadline(cluster: InProcessCluster) -> None:
    started_at = cluster.now()
    cluster.transport.down = set(ADDRESSES)

    async def script(sdk: Cluster) -> None:
        with pytest.raises(Unavailable, match=f"{M1}, .* within 20 s .*failed to connect"):
            await sdk.services.create(SPEC)

    run(cluster, script)
    assert cluster.now() - started_at == pytest.approx(20)
    assert len(cluster.transport.calls) < 100


def test_missing_client_certificate_fails_immediately(cluster: InProcessCluster) -> None:
    started_at = cluster.now()
    cluster.transport.needs_identity = set(ADDRESSES)

    async def script(sdk: Cluster) -> None:
        with pytest.raises(PermissionDenied, match="requires a client certificate"):
            await sdk.services.create(SPEC)
        # The unreachable manager may still be starting, so the client keeps trying.
        cluster.transport.needs_identity, cluster.transport.down = {M1, M2}, {M3}
        with pytest.raises(Unavailable):
            await sdk.services.create(SPEC)

    run(cluster, script)
    assert cluster.now() - started_at == pytest.approx(20, abs=1)


NO_LEADER = CallError(Code.UNAVAILABLE, "the cluster currently has no leader")


@pytest.mark.parametrize(
    ("down", "response", "expected"),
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
            connection_error(Code.UNAVAILABLE, M1, "failed to connect"),
            f"{M3} is reachable, but cannot reach the last known leader {M1}; 1 of 3 managers are "
            f"unreachable ({M1})",
        ),
    ],
)
def test_manager_response_takes_precedence_over_connection_error(
    cluster: InProcessCluster, down: set[str], response: CallError, expected: str
) -> None:
    cluster.transport.down = down
    cluster.transport.leaderless = dict.fromkeys(ADDRESSES, response)

    async def script(sdk: Cluster) -> None:
        with pytest.raises(Unavailable) as caught:
            await sdk.nodes.list()
        assert str(caught.value) == expected

    run(cluster, script)


def test_error_for_single_address_does_not_mention_majority(cluster: InProcessCluster) -> None:
    cluster.transport.leaderless = {M1: NO_LEADER}

    async def main() -> None:
        async with connect([M1], env=cluster.env, deadline_s=1.0) as sdk:
            with pytest.raises(Unavailable) as caught:
                await sdk.nodes.list()
        assert str(caught.value) == f"{M1} is reachable, but the cluster currently has no leader"

    asyncio.run(main())


def test_lost_response_is_retried_with_same_request_id(
    cluster: InProcessCluster,
) -> None:
    cluster.transport.losing = {M1}

    async def script(sdk: Cluster) -> None:
        assert (await sdk.services.create(SPEC)).name == "web"

    run(cluster, script)
    (first, _, first_request), (second, _, second_request) = cluster.transport.calls
    assert (first, second) == (M1, M2)
    assert first_request == second_request
    assert len(cluster.all(Service)) == 1


def test_each_mutation_has_unique_request_id(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(SPEC)
        await sdk.services.create(replace(SPEC, name="api"))

    run(cluster, script)
    first, second = cluster.transport.requests("CreateService", CreateServiceRequest)
    assert first.request_id != second.request_id


def test_unconfirmed_write_raises_outcome_unknown(cluster: InProcessCluster) -> None:
    cluster.transport.losing = {M1}
    cluster.transport.down = {M2, M3}

    async def script(sdk: Cluster) -> None:
        with pytest.raises(OutcomeUnknown, match="may or may not have been applied"):
            await sdk.services.create(SPEC)

    run(cluster, script)


def test_hung_manager_does_not_consume_entire_deadline(cluster: InProcessCluster) -> None:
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
        (Code.FAILED_PRECONDITION, FailedPrecondition),
        (Code.ABORTED, Conflict),
        (Code.RESOURCE_EXHAUSTED, Unavailable),
    ],
)
def test_status_code_maps_to_exception_type(
    cluster: InProcessCluster, code: Code, kind: type[Exception]
) -> None:

    cluster.transport.respond("CreateService", CallError(code, "why", {"field": "spec.x"}))

    async def script(sdk: Cluster) -> None:
        with pytest.raises(kind, match="why") as caught:
            await sdk.services.create(SPEC)
        assert type(caught.value) is kind

    run(cluster, script)


def test_invalid_argument_names_the_field(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        with pytest.raises(InvalidArgument) as caught:
            await sdk.services.create(ServiceSpec(name="x", task=TaskSpec(run=RunSpec())))
        assert caught.value.field == "spec.task.run.command"
        with pytest.raises(InvalidArgument, match="failed to encode the request"):
            await sdk.services.create(replace(SPEC, replicas=2**70))

    run(cluster, script)


def test_change_retries_on_conflict(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        service = await sdk.services.create(SPEC)
        concurrent_replicas = [7, 8]

        def edit(spec: ServiceSpec) -> ServiceSpec:
            if concurrent_replicas:
                row = cluster.service(service.name)
                cluster.put(row, spec=replace(row.spec, replicas=concurrent_replicas.pop()))
            return replace(spec, replicas=spec.replicas + 1)

        assert (await sdk.services.change("web", edit)).spec.replicas == 8

    run(cluster, script)


def test_noop_change_does_not_write(cluster: InProcessCluster) -> None:

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(SPEC)
        await sdk.services.scale("web", 2)

    run(cluster, script)
    assert [method for _, method, _ in cluster.transport.calls][-1].endswith("GetService")


def test_update_node(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        node = await sdk.nodes.update(
            "w1", availability=Availability.DRAIN, labels_set={"disk": "ssd"}
        )
        assert (node.availability, node.labels) == (Availability.DRAIN, (("disk", "ssd"),))
        assert (await sdk.nodes.update("w1", labels_removed=("disk",))).labels == ()
        with pytest.raises(FailedPrecondition, match="wait until it is down"):
            await sdk.nodes.remove("w1")
        assert (await sdk.info()).leader_id == "m1-id"

    run(cluster, script)


def test_connect_requires_an_address(cluster: InProcessCluster) -> None:
    with pytest.raises(ValueError, match="at least one"):
        connect([], env=cluster.env)


def test_noop_change_resumes_paused_update(cluster: InProcessCluster) -> None:
    cluster.agents.script(None, Hold())

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(SPEC)
        new_spec = replace(SPEC, task=TaskSpec(run=RunSpec(command=("other",))))
        await sdk.services.update("web", new_spec)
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
