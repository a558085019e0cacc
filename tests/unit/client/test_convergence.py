"""Tests for the outcome that a client reports when it waits for a service to converge."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from skep.client import (
    ClientError,
    Cluster,
    NotConverged,
    RolledBack,
    Superseded,
    TasksFailed,
    UpdatePaused,
    connect,
    convergence,
)
from skep.client import cluster as waits
from skep.client.convergence import Outcome, StallDetector, default_timeout_s, outcome_of
from skep.domain.base import ServiceId, replace
from skep.domain.messages.control import ServiceView, UpdateServiceRequest
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState, UpdateStatus
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.netproxy.relay.adapters.reserved_ports import PORT_KEPT
from tests.support.inprocess import ADDRESSES, Exit, Hold, InProcessCluster
from tests.support.problems import problem

pytestmark = pytest.mark.slow


S = 1_000_000_000
SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(image="v1", args=("serve",))), replicas=2)
V2 = replace(SPEC, task=TaskSpec(run=RunSpec(image="v2", args=("serve",))))
V2_WITH_ROLLBACK = replace(V2, update=UpdatePolicy(failure_action=FailureAction.ROLLBACK))


class Harness:
    """A running service, `web`, at revision 1, and a client that waits for it."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.cluster, self.agents = cluster, cluster.agents
        self.views: list[ServiceView] = []
        self.actions_by_poll: dict[int, Callable[[], object]] = {}

    def run(self, script: Callable[[Cluster], Awaitable[None]], spec: ServiceSpec = SPEC) -> None:
        async def main() -> None:
            async with connect(ADDRESSES, env=self.cluster.env, deadline_s=20.0) as sdk:
                await sdk.services.create(spec)
                await script(sdk)

        asyncio.run(main())

    def progress(self, views: tuple[ServiceView, ...]) -> None:
        """Record the views, and run the action that is scheduled for this poll."""
        self.views += views
        if (action := self.actions_by_poll.pop(len(self.views), None)) is not None:
            action()
            self.cluster.settle()

    def wait_for(self, state: UpdateState) -> UpdateStatus:
        """Run the cluster until the update of `web` is in this state."""
        cluster = self.cluster
        cluster.wait_until(
            lambda: (update := cluster.service("web").update) and update.state is state
        )
        update = cluster.service("web").update
        assert update is not None
        return update

    def crash(self) -> None:
        """Make the tasks of `web` exit, and their replacements hang while starting."""
        self.agents.script("web", Hold())
        for task in self.cluster.tasks("web"):
            if not task.is_terminal:
                self.cluster.report(task, TaskState.FAILED, error="exit code 2", exit_code=2)

    async def wait(self, sdk: Cluster, service: Service, timeout_s: float = 60.0) -> None:
        await sdk.wait_converged(
            {service.id: service.revision}, timeout_s=timeout_s, progress=self.progress
        )

    async def expect_failure(
        self, sdk: Cluster, service: Service, kind: type[ClientError], timeout_s: float = 60.0
    ) -> str:
        with pytest.raises(kind) as caught:
            await self.wait(sdk, service, timeout_s)
        assert type(caught.value) is kind
        assert [view.service.name for view in caught.value.views] == ["web"]  # type: ignore[attr-defined]
        return str(caught.value)


@pytest.fixture
def harness(cluster: InProcessCluster) -> Harness:
    return Harness(cluster)


def report_problem(cluster: InProcessCluster, text: str) -> None:
    """Add a problem to every view of a service."""

    def change(view: ServiceView) -> ServiceView:
        return replace(view, problems=(problem(text),))

    cluster.transport.edit("GetService", ServiceView, change)


def with_restart(spec: ServiceSpec, **policy: Any) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, restart=RestartPolicy(**policy)))


def test_wait_lasts_until_update_completes_even_if_all_tasks_run(harness: Harness) -> None:
    async def script(sdk: Cluster) -> None:
        await harness.wait(sdk, await sdk.services.update("web", V2))

    harness.run(script)
    # The counts are the same throughout the monitor period.
    assert {view.running for view in harness.views} == {2}
    *earlier, last = (view.service.update and view.service.update.state for view in harness.views)
    assert (set(earlier), last) == ({UpdateState.UPDATING}, UpdateState.COMPLETED)


def test_automatic_rollback_raises_when_it_completes(harness: Harness) -> None:
    harness.agents.script("web", Hold(), revision=2)
    harness.actions_by_poll = {2: lambda: harness.agents.script("web", Exit(1), revision=2)}

    async def script(sdk: Cluster) -> None:
        service = await sdk.services.update("web", V2_WITH_ROLLBACK)
        message = await harness.expect_failure(sdk, service, RolledBack)
        reason = harness.wait_for(UpdateState.ROLLBACK_COMPLETED).message
        assert "web.1" in reason
        assert message == f"web: {reason}; rolled back from revision 2 to revision 1"

    harness.run(script)
    states = [view.service.update and view.service.update.state for view in harness.views]
    assert states[-2:] == [UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_COMPLETED]


def test_paused_or_slow_rollback_is_reported(harness: Harness) -> None:
    async def script(sdk: Cluster) -> None:
        harness.agents.script("web", Exit(1), revision=2)
        harness.agents.script("web", Hold(), revision=1)
        service = await sdk.services.update("web", V2_WITH_ROLLBACK)
        reason = harness.wait_for(UpdateState.ROLLBACK_STARTED).message
        assert await harness.expect_failure(sdk, service, RolledBack, 3.0) == (
            f"web: {reason}; rolling back from revision 2 to revision 1; still in progress after "
            "3 s"
        )
        harness.agents.script("web", Exit(1), revision=1, slot=1)
        reason = harness.wait_for(UpdateState.ROLLBACK_PAUSED).message
        assert await harness.expect_failure(sdk, service, UpdatePaused) == (
            f"web: {reason}; the rollback from revision 2 to revision 1 is paused"
        )

    harness.run(script)


def test_requested_rollback_succeeds_when_it_completes(harness: Harness) -> None:
    async def script(sdk: Cluster) -> None:
        await sdk.services.update("web", V2)
        harness.wait_for(UpdateState.COMPLETED)
        service = await sdk.services.rollback("web")
        assert service.revision == 3
        await harness.wait(sdk, service)
        harness.agents.script("web", Exit(1), revision=2)
        second_rollback = await sdk.services.rollback("web", revision=2)
        reason = harness.wait_for(UpdateState.ROLLBACK_PAUSED).message
        assert await harness.expect_failure(sdk, second_rollback, UpdatePaused) == (
            f"web: {reason}; 1 of 2 tasks running across both revisions"
        )

    harness.run(script)


def test_pause_is_reported_unless_the_write_resumed_it(harness: Harness) -> None:
    harness.agents.script("web", Exit(1), revision=2)

    async def script(sdk: Cluster) -> None:
        service = await sdk.services.update("web", V2)
        reason = harness.wait_for(UpdateState.PAUSED).message
        assert await harness.expect_failure(sdk, service, UpdatePaused) == (
            f"web: {reason}; 1 of 2 tasks running across both revisions"
        )
        # An old pause is reported only after the managers have had time to process the write.
        harness.agents.reset()
        harness.views = []
        resume = UpdateServiceRequest(request_id="resume", ref="web", spec=V2)
        harness.actions_by_poll = {
            2: lambda: harness.cluster.call("UpdateService", resume, Service)
        }
        await harness.wait(sdk, service)

    harness.run(script)


def test_wait_fails_when_revision_is_superseded(harness: Harness) -> None:

    async def script(sdk: Cluster) -> None:
        service = await sdk.services.update("web", V2)
        await sdk.services.update("web", replace(V2, labels=(("tier", "front"),)))
        harness.wait_for(UpdateState.COMPLETED)
        assert await harness.expect_failure(sdk, service, Superseded) == (
            "web: revision 2 was superseded by revision 3"
        )
        scaled = await sdk.services.scale("web", 6)
        harness.agents.holds_shutdown = True
        await sdk.services.remove("web")
        assert (
            await harness.expect_failure(sdk, scaled, Superseded) == "web: service is being removed"
        )

    harness.run(script)


def test_scaling_ignores_earlier_rollback(harness: Harness) -> None:

    async def script(sdk: Cluster) -> None:
        harness.agents.script("web", Exit(1), revision=2)
        await sdk.services.update("web", V2_WITH_ROLLBACK)
        harness.wait_for(UpdateState.ROLLBACK_COMPLETED)
        scaled = await sdk.services.scale("web", 3)
        await harness.wait(sdk, scaled)

    harness.run(script)


def test_abandoned_slot_does_not_fail_wait_during_update(
    harness: Harness,
) -> None:
    harness.actions_by_poll = {30: harness.cluster.thaw}
    policy = UpdatePolicy(parallelism=0, failure_action=FailureAction.ROLLBACK)
    spec = with_restart(replace(V2, update=policy), condition=RestartCondition.NONE)

    async def script(sdk: Cluster) -> None:
        service = await sdk.services.update("web", spec)
        # Both tasks fail during the monitor period, and the orchestrator is slow to react.
        harness.cluster.freeze()
        harness.crash()
        for task in harness.cluster.tasks("web"):
            harness.cluster.put(task, desired_state=DesiredState.SHUTDOWN)
        harness.agents.reset()
        await harness.expect_failure(sdk, service, RolledBack)

    harness.run(script)
    assert harness.views[28].given_up == 2


@pytest.mark.parametrize(
    ("condition", "states", "kind"),
    [
        (RestartCondition.NONE, (TaskState.COMPLETE, TaskState.COMPLETE), None),
        (RestartCondition.ON_FAILURE, (TaskState.COMPLETE, TaskState.COMPLETE), None),
        (RestartCondition.NONE, (TaskState.COMPLETE, TaskState.RUNNING), None),
        (RestartCondition.NONE, (TaskState.COMPLETE, TaskState.FAILED), TasksFailed),
        (RestartCondition.ON_FAILURE, (TaskState.COMPLETE, TaskState.SHUTDOWN), TasksFailed),
        (RestartCondition.ON_FAILURE, (TaskState.COMPLETE, None), NotConverged),
        (RestartCondition.ANY, (TaskState.COMPLETE, TaskState.COMPLETE), TasksFailed),
    ],
)
def test_outcome_of_exited_tasks_depends_on_restart_policy(
    harness: Harness,
    condition: RestartCondition,
    states: tuple[TaskState | None, ...],
    kind: type[ClientError] | None,
) -> None:
    spec = with_restart(V2, condition=condition, delay_ns=0, max_attempts=1)

    async def script(sdk: Cluster) -> None:
        cluster = harness.cluster
        service = await sdk.services.update("web", spec)
        harness.wait_for(UpdateState.COMPLETED)
        for slot, state in enumerate(states, 1):
            if state is TaskState.RUNNING:
                continue
            if state is None:
                harness.agents.script("web", Hold(), slot=slot)
            if condition is not RestartCondition.NONE:
                # An earlier failed attempt does not determine the slot's outcome.
                cluster.report(cluster.task(f"web.{slot}"), TaskState.FAILED)
                cluster.advance(2.0)
            if state is TaskState.SHUTDOWN:
                # A running orchestrator would replace a task that was stopped.
                cluster.freeze()
                cluster.put(cluster.task(f"web.{slot}"), desired_state=DesiredState.SHUTDOWN)
            if state is not None:
                cluster.report(cluster.task(f"web.{slot}"), state)
        if kind is None:
            await harness.wait(sdk, service)
        else:
            await harness.expect_failure(sdk, service, kind, 5.0)

    harness.run(script)


def test_stability_period_restarts_after_disruption(harness: Harness) -> None:
    async def script(sdk: Cluster) -> None:
        cluster = harness.cluster
        cluster.freeze()
        tasks = cluster.tasks("web")
        harness.actions_by_poll = {
            11: lambda: list(map(cluster.delete, tasks)),
            21: lambda: list(map(cluster.put, tasks)),
        }
        started_at = cluster.now()
        await sdk.wait_converged(["web"], timeout_s=60, stable_s=3.0, progress=harness.progress)
        assert cluster.now() - started_at == pytest.approx(7.4, abs=0.3)

    harness.run(script)
    # Two seconds converged, two without tasks, and three converged.
    assert [view.running for view in harness.views[10:23]] == [2] + 10 * [0] + 2 * [2]


def test_task_that_crashed_during_wait_must_run_for_monitor_period(harness: Harness) -> None:
    """A process that crashes after two seconds appears to be running after every restart."""

    async def script(sdk: Cluster) -> None:
        harness.actions_by_poll = {
            10: harness.agents.reset,
            20: harness.crash,
            30: harness.agents.reset,
        }
        harness.crash()
        await sdk.wait_converged(["web"], timeout_s=60, progress=harness.progress)

    harness.run(script, with_restart(SPEC, delay_ns=0))
    # The monitor period is 5 s, and the client polls every 0.2 s.
    assert len(harness.views) == pytest.approx(30 + 25, abs=2)


def test_flapping_service_does_not_converge(harness: Harness) -> None:
    async def script(sdk: Cluster) -> None:
        harness.actions_by_poll = {
            1: harness.crash,
            8: harness.agents.reset,
            12: harness.crash,
            18: harness.agents.reset,
        }
        with pytest.raises(NotConverged) as caught:
            await sdk.wait_converged(
                ["web"], timeout_s=5.4, stable_s=2.0, progress=harness.progress
            )
        assert str(caught.value) == "not converged after 5.4 s: web 0/2 (web.1: exit code 2)"
        assert [view.running for view in caught.value.views] == [2]

    harness.run(script, with_restart(SPEC, delay_ns=0))


@pytest.mark.parametrize(
    "why", ["no suitable node (1 node not available for new tasks)", "exit code 7"]
)
def test_stall_after_update_fails_before_update_timeout(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    """The stall timeout starts when the update completes."""
    monkeypatch.setattr(waits, "POLL_INTERVAL_S", 2.0)
    cluster = harness.cluster

    def complete() -> None:
        row = cluster.service("web")
        assert row.update is not None
        cluster.put(row, update=replace(row.update, state=UpdateState.COMPLETED))

    harness.actions_by_poll = {10: complete}
    report_problem(cluster, f"web.2: {why}")

    async def script(sdk: Cluster) -> None:
        cluster.freeze()
        service = await sdk.services.update("web", V2)
        detector = StallDetector(60.0, sdk.clock)

        def progress(views: tuple[ServiceView, ...]) -> None:
            harness.progress(views)
            detector.check(views)

        with pytest.raises(NotConverged, match=f"after 80 s: web .*{re.escape(why)}"):
            await sdk.wait_converged(
                {service.id: service.revision}, timeout_s=4000, progress=progress
            )

    harness.run(script)


def test_port_conflict_fails_before_update_timeout(
    harness: Harness,
) -> None:
    report_problem(harness.cluster, f"w1: port 80: {PORT_KEPT}")
    harness.agents.script("web", Hold())

    async def script(sdk: Cluster) -> None:
        detector = StallDetector(60.0, sdk.clock)
        with pytest.raises(NotConverged, match=f"after 60 s: web .*{PORT_KEPT}"):
            await sdk.wait_converged(["web"], timeout_s=4000, progress=detector.check)

    harness.run(script)


def test_stability_period_longer_than_timeout_is_reported(harness: Harness) -> None:
    async def script(sdk: Cluster) -> None:
        with pytest.raises(NotConverged, match="not stable for 3 s within the 2 s timeout"):
            await sdk.wait_converged(["web"], timeout_s=2, stable_s=3)

    harness.run(script)


def test_multiple_failures_raise_most_severe_error_and_list_all(harness: Harness) -> None:
    harness.agents.script("web", Exit(1), revision=2)

    async def script(sdk: Cluster) -> None:
        first = await sdk.services.update("web", V2)
        reason = harness.wait_for(UpdateState.PAUSED).message
        api = with_restart(replace(SPEC, name="api"), condition=RestartCondition.NONE)
        await sdk.services.create(api)
        for task in harness.cluster.tasks("api"):
            harness.cluster.report(task, TaskState.FAILED)
        with pytest.raises(UpdatePaused) as caught:
            await sdk.wait_converged({"api": None, "web": first.revision}, timeout_s=60)
        assert str(caught.value) == (
            f"api: exited and will not be restarted because of its restart policy, web: {reason}; "
            "1 of 2 tasks running across both revisions"
        )

    harness.run(script)


# --------------------------------------------------------------------------- timeouts


@pytest.mark.parametrize(
    ("replicas", "policy", "expected_s"),
    [
        # Three sequential slots with 10 s to drain and 10 s to stop, one task that never becomes
        # healthy, and the monitor periods of the first and last slots.
        (3, UpdatePolicy(), 3 * 50 + 300 + 2 * 5),
        (10, UpdatePolicy(parallelism=4, delay_ns=20 * S, monitor_ns=0), 3 * 70 + 300),
        (10, UpdatePolicy(parallelism=0), 50 + 300 + 5),
        (0, UpdatePolicy(healthy_deadline_ns=S), 60),
        (10_000, UpdatePolicy(), 4 * 3600),
        (1, UpdatePolicy(failure_action=FailureAction.ROLLBACK), 2 * (50 + 300 + 5)),
    ],
)
def test_default_timeout_follows_update_policy(
    replicas: int, policy: UpdatePolicy, expected_s: float
) -> None:
    assert default_timeout_s(replace(SPEC, replicas=replicas, update=policy)) == expected_s


def test_default_timeout_adds_start_period_and_honors_policy_override() -> None:
    health = HealthCheck(test=("CMD", "x"), start_period_ns=100 * S)
    spec = replace(SPEC, task=replace(SPEC.task, run=replace(SPEC.task.run, health=health)))
    # Includes the 30 s health check timeout. With a health check, a failed update is rolled back.
    assert default_timeout_s(spec) == 2 * (2 * 50 + 430 + 2 * 5)
    assert default_timeout_s(spec, UpdatePolicy(monitor_ns=0)) == 2 * 50 + 430


# ---------------------------------------------------------------------------- drained nodes


def test_wait_drained_returns_when_no_tasks_remain(harness: Harness) -> None:
    harness.agents.holds_shutdown = True
    seen: list[list[str]] = []

    def progress(tasks: tuple[object, ...]) -> None:
        remaining = harness.cluster.tables.tasks_of_node("w1-id")
        seen.append([task.status.state.value for task in remaining])
        if len(seen) == 3:
            harness.agents.reset()

    async def script(sdk: Cluster) -> None:
        await sdk.nodes.update("w3", availability=Availability.DRAIN)
        await sdk.nodes.update("w1", availability=Availability.DRAIN)
        await sdk.wait_drained(["w1", "w3"], timeout_s=60, progress=progress)
        await sdk.wait_drained(["w3"], timeout_s=1)

    harness.run(script)
    assert seen == [["running"]] * 3 + [["shutdown"]]


def test_drain_timeout_reports_remaining_tasks_and_reasons(harness: Harness) -> None:
    cluster = harness.cluster

    async def timeout_message(sdk: Cluster) -> str:
        with pytest.raises(NotConverged) as caught:
            await sdk.wait_drained(["w1"], timeout_s=2)
        return str(caught.value)

    async def script(sdk: Cluster) -> None:
        prefix = "not drained after 2 s: w1: web.1"
        assert await timeout_message(sdk) == f"{prefix} has no replacement yet"
        for node in ("w2", "w3"):
            await sdk.nodes.update(node, availability=Availability.PAUSE)
        await sdk.nodes.update("w1", availability=Availability.DRAIN)
        reason = "pending: waiting for a node"
        assert await timeout_message(sdk) == f"{prefix} is waiting for its replacement ({reason})"
        harness.agents.script("web", Hold())
        await sdk.nodes.update("w3", availability=Availability.ACTIVE)
        assert await timeout_message(sdk) == f"{prefix} is waiting for its replacement (starting)"
        harness.agents.reset()
        harness.agents.holds_shutdown = True
        cluster.settle()
        assert await timeout_message(sdk) == f"{prefix} is stopping"

    harness.run(script, replace(SPEC, update=UpdatePolicy(order=UpdateOrder.START_FIRST)))


def test_recovered_slots_must_run_for_monitor_period() -> None:
    status = UpdateStatus(
        state=UpdateState.COMPLETED,
        revision=2,
        base_revision=1,
        policy=UpdatePolicy(monitor_ns=7 * S),
        started_at_ns=1,
        failed_slots=(1,),
    )
    service = Service(
        id=ServiceId("s1"), name="web", spec=V2, revision=2, task_revision=2, update=status
    )
    view = ServiceView(service=service, running=2, desired=2, is_converged=True)
    assert outcome_of(view, 2) == Outcome(None, hold_s=7.0)
    for changed in (
        replace(service, update=replace(status, failed_slots=())),
        replace(service, update=replace(status, revision=1)),
        replace(service, update=None),
    ):
        assert outcome_of(replace(view, service=changed), 2) == Outcome(None)


def test_wait_continues_until_hold_period_elapses(
    harness: Harness,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(convergence, "outcome_of", lambda view, asked: Outcome(None, hold_s=3.0))

    async def script(sdk: Cluster) -> None:
        started_at = harness.cluster.now()
        service = await sdk.services.update("web", SPEC)
        await harness.wait(sdk, service)
        assert 3.0 <= harness.cluster.now() - started_at < 4.0

    harness.run(script)
