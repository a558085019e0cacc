"""All reconcilers on one database, driven through random sequences of events.

`tests.trace.support.promises` checks the invariants after each commit: legal transitions, one
desired task per slot, unique addresses and ports, and no overcommitted node.
`tests.trace.support.life` checks the final state.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    rule,
    run_state_machine_as_test,
)

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    EndpointMode,
    FailureAction,
    NetworkUse,
    Placement,
    Port,
    Resources,
    RestartCondition,
    RestartPolicy,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.trace.support.life import GIB, NAMES, NETWORKS, NODES, REPORTS, RandomCluster
from tests.trace.support.stage import ACTORS, spec

CONSTRAINTS: tuple[tuple[str, ...], ...] = ((), ("node.labels.disk == ssd",))
MEMORY = (None, GIB, 3 * GIB)
SILENCES_NS = (None, None, 10 * SECOND_NS)
DELAYS_NS = (0, 5 * SECOND_NS)
ATTEMPTS = (None, 1, 2)
WINDOWS_NS = (None, 20 * SECOND_NS)
PORTS: tuple[tuple[Port, ...], ...] = (
    (),
    (Port(target=80),),
    (Port(target=80, published=30000),),
    (Port(target=81), Port(target=82, published=30001)),
)
USES: tuple[tuple[NetworkUse, ...], ...] = (
    (),
    (NetworkUse(network="one"),),
    (NetworkUse(network="one", aliases=("www",)),),
    (NetworkUse(network="other"), NetworkUse(network="far")),
    # These networks have overlapping subnets, so the spec is rejected.
    (NetworkUse(network="other"), NetworkUse(network="one")),
)
POLICIES = tuple(
    UpdatePolicy(
        parallelism=parallelism,
        delay_ns=delay_s * SECOND_NS,
        monitor_ns=monitor_s * SECOND_NS,
        max_failure_ratio=ratio,
        failure_action=action,
        order=order,
        healthy_deadline_ns=deadline_s * SECOND_NS,
    )
    for order in UpdateOrder
    for action, parallelism, delay_s, monitor_s, ratio, deadline_s in (
        (FailureAction.PAUSE, 1, 0, 5, 0.0, 300),
        (FailureAction.PAUSE, 1, 10, 5, 0.0, 10),
        (FailureAction.ROLLBACK, 2, 1, 10, 0.0, 300),
        (FailureAction.ROLLBACK, 0, 0, 0, 0.5, 10),
        (FailureAction.CONTINUE, 1, 0, 5, 0.0, 20),
    )
)
# High enough for all replicas of these specs to fit on the nodes that exist at the end.
MAX_PER_NODE = (None, None, 2, 3)
LIMITS = (1, 3, 400)
DISKS = ("ssd", "spinning")
SECONDS = (0.5, 5.0, 45.0)
JUMPS_S = (-3600.0, 3600.0)

SPECS = st.builds(
    lambda constraints, max_replicas, memory, restart, networks, **direct: spec(
        networks=networks,
        placement=Placement(constraints=constraints, max_replicas_per_node=max_replicas),
        reservations=Resources(memory_bytes=memory),
        restart=restart,
        **direct,
    ),
    name=st.sampled_from(NAMES),
    image=st.sampled_from(("v1", "v2", "v3")),
    replicas=st.integers(0, 4),
    constraints=st.sampled_from(CONSTRAINTS),
    max_replicas=st.sampled_from(MAX_PER_NODE),
    memory=st.sampled_from(MEMORY),
    networks=st.sampled_from(USES),
    endpoint_mode=st.sampled_from(EndpointMode),
    restart=st.builds(
        RestartPolicy,
        condition=st.sampled_from(RestartCondition),
        delay_ns=st.sampled_from(DELAYS_NS),
        max_attempts=st.sampled_from(ATTEMPTS),
        window_ns=st.sampled_from(WINDOWS_NS),
    ),
    ports=st.sampled_from(PORTS),
    stop_after_disconnect_ns=st.sampled_from(SILENCES_NS),
    update=st.sampled_from(POLICIES),
    rollback=st.sampled_from(POLICIES),
)


class Reconcilers(RuleBasedStateMachine):
    """A state machine in which Hypothesis chooses the events."""

    life: RandomCluster | None = None

    @initialize(
        limit=st.sampled_from(LIMITS),
        global_services=st.sets(st.sampled_from(NAMES)),
        first=SPECS,
        is_settled=st.booleans(),
    )
    def start(
        self, limit: int, global_services: set[str], first: ServiceSpec, is_settled: bool
    ) -> None:
        self.life = RandomCluster(limit, global_services)
        self.life.deploy(replace(first, replicas=first.replicas + 1))
        if is_settled:
            self.life.stage.run()

    @rule(service_spec=SPECS)
    def deploy(self, service_spec: ServiceSpec) -> None:
        self.active_life.deploy(service_spec)

    @rule(name=st.sampled_from(NAMES), replicas=st.integers(0, 4))
    def scale(self, name: str, replicas: int) -> None:
        self.active_life.scale(name, replicas)

    @rule(name=st.sampled_from(NAMES), revision=st.one_of(st.none(), st.integers(1, 8)))
    def roll_back(self, name: str, revision: int | None) -> None:
        self.active_life.roll_back(name, revision)

    @rule(name=st.sampled_from(NAMES))
    def remove(self, name: str) -> None:
        self.active_life.remove(name)

    @rule(name=st.sampled_from(tuple(NETWORKS)))
    def create_network(self, name: str) -> None:
        self.active_life.create_network(name)

    @rule(name=st.sampled_from(tuple(NETWORKS)))
    def remove_network(self, name: str) -> None:
        self.active_life.remove_network(name)

    @rule(pick=st.integers(0, 50))
    def remove_task(self, pick: int) -> None:
        self.active_life.remove_task(pick)

    @rule(pick=st.integers(0, 50))
    def restart_task(self, pick: int) -> None:
        self.active_life.restart_task(pick)

    @rule(node=st.sampled_from(NODES), availability=st.sampled_from(Availability))
    def set_availability(self, node: str, availability: Availability) -> None:
        self.active_life.set_availability(node, availability)

    @rule(node=st.sampled_from(NODES), disk=st.sampled_from(DISKS))
    def label(self, node: str, disk: str) -> None:
        self.active_life.label(node, disk)

    @rule(node=st.sampled_from(NODES))
    def remove_node(self, node: str) -> None:
        self.active_life.remove_node(node)

    @rule(node=st.sampled_from(NODES))
    def register(self, node: str) -> None:
        self.active_life.register(node)

    @rule(node=st.sampled_from(NODES), is_dead=st.booleans())
    def lose_node(self, node: str, is_dead: bool) -> None:
        self.active_life.lose_node(node, is_dead)

    @rule(node=st.sampled_from(NODES))
    def mark_ended(self, node: str) -> None:
        self.active_life.mark_ended(node)

    @rule()
    def work(self) -> None:
        self.active_life.work()

    @rule(pick=st.integers(0, 50), state=st.sampled_from(REPORTS), is_lost=st.booleans())
    def report(self, pick: int, state: TaskState, is_lost: bool) -> None:
        self.active_life.report(pick, state, is_lost)

    @rule(node=st.sampled_from(NODES), index=st.integers(0, 100))
    def resend(self, node: str, index: int) -> None:
        self.active_life.resend(node, index)

    @rule(name=st.sampled_from(tuple(ACTORS)))
    def step(self, name: str) -> None:
        self.active_life.step(name)

    @rule()
    def settle(self) -> None:
        self.active_life.settle()

    @rule(seconds=st.sampled_from(SECONDS))
    def advance(self, seconds: float) -> None:
        self.active_life.advance(seconds)

    @rule(seconds=st.sampled_from(JUMPS_S))
    def jump_wall(self, seconds: float) -> None:
        self.active_life.jump_wall(seconds)

    @rule(name=st.sampled_from(tuple(ACTORS)))
    def restart(self, name: str) -> None:
        self.active_life.restart(name)

    @rule()
    def change_leader(self) -> None:
        self.active_life.change_leader()

    @property
    def active_life(self) -> RandomCluster:
        assert self.life is not None
        return self.life

    def teardown(self) -> None:
        if self.life is not None:
            self.life.end()


@pytest.mark.slow
def test_invariants_hold_and_cluster_converges_for_any_events() -> None:
    options: Any = settings(
        max_examples=60,
        stateful_step_count=30,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(Reconcilers, settings=options)


def random_spec(rng: Random) -> ServiceSpec:
    """Return a random spec. Most always restart, since only those must never have an empty slot."""
    is_steady = rng.random() < 0.7
    restart = RestartPolicy(
        condition=RestartCondition.ANY if is_steady else rng.choice(list(RestartCondition)),
        delay_ns=rng.choice(DELAYS_NS),
        max_attempts=None if is_steady else rng.choice(ATTEMPTS),
        window_ns=rng.choice(WINDOWS_NS),
    )
    return spec(
        name=rng.choice(NAMES),
        image=rng.choice(("v1", "v2", "v3")),
        replicas=rng.randrange(5),
        placement=Placement(
            constraints=rng.choice((*CONSTRAINTS, ())),
            max_replicas_per_node=rng.choice(MAX_PER_NODE),
        ),
        reservations=Resources(memory_bytes=rng.choice(MEMORY)),
        restart=restart,
        ports=rng.choice(PORTS),
        stop_after_disconnect_ns=rng.choice(SILENCES_NS),
        networks=rng.choice(USES),
        endpoint_mode=rng.choice(list(EndpointMode)),
        update=rng.choice(POLICIES),
        rollback=rng.choice(POLICIES),
    )


def apply_random_event(life: RandomCluster, rng: Random) -> None:
    """Apply one random event, weighted toward the common ones."""
    node, name, pick = rng.choice(NODES), rng.choice(NAMES), rng.randrange(50)
    actor, network = rng.choice(tuple(ACTORS)), rng.choice(tuple(NETWORKS))
    actions: tuple[tuple[int, Callable[[], object]], ...] = (
        (8, lambda: life.step(actor)),
        (4, life.settle),
        (6, life.work),
        (4, lambda: life.report(pick, rng.choice(REPORTS), rng.random() < 0.2)),
        (4, lambda: life.report(pick, TaskState.FAILED, rng.random() < 0.2)),
        (3, lambda: life.advance(rng.choice(SECONDS))),
        (2, lambda: life.deploy(random_spec(rng))),
        (2, lambda: life.scale(name, rng.randrange(5))),
        (1, lambda: life.roll_back(name, rng.choice((None, None, 1, 2, 3)))),
        (1, lambda: life.remove(name)),
        (2, lambda: life.remove_task(pick)),
        (2, lambda: life.restart_task(pick)),
        (2, lambda: life.set_availability(node, rng.choice(list(Availability)))),
        (1, lambda: life.label(node, rng.choice(DISKS))),
        (1, lambda: life.remove_node(node)),
        (3, lambda: life.register(node)),
        (2, lambda: life.lose_node(node, rng.random() < 0.7)),
        (1, lambda: life.mark_ended(node)),
        (1, lambda: life.resend(node, pick)),
        (1, lambda: life.jump_wall(rng.choice(JUMPS_S))),
        (1, lambda: life.restart(actor)),
        (1, life.change_leader),
        (2, lambda: life.create_network(network)),
        (1, lambda: life.remove_network(network)),
    )
    rng.choices([do for _, do in actions], [weight for weight, _ in actions])[0]()


@pytest.mark.slow
@pytest.mark.parametrize("global_services", [(), NAMES[:1]], ids=["replicated", "global"])
@pytest.mark.parametrize("seed", range(40))
def test_invariants_hold_in_long_random_runs(seed: int, global_services: tuple[str, ...]) -> None:
    rng = Random(seed)
    life = RandomCluster(rng.choice(LIMITS), global_services)
    for _ in range(100):
        apply_random_event(life, rng)
        life.show()
    life.end()
