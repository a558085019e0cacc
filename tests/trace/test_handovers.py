"""Published ports, routes and aliases move between services without a moment in which they fail."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.claims import Claimant, add_requests, list_requests, resolve_claims
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.rows.listening import Listening
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Network, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.order import Condition
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    HttpRoute,
    NetworkSpec,
    NetworkUse,
    Placement,
    Port,
    PortMode,
    Protocol,
    Resources,
    ServiceMode,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.errors import CallError
from skep.explain.handovers import describe_handover
from skep.manager.api.control.core.lifecycle import take_down_stack
from skep.manager.database.store.core.command import Change
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed
from skep.manager.orchestration.services.listening import find_policy, record_listening
from skep.manager.workloads.stacks.core.handover.storage import is_same_application
from skep.manager.workloads.stacks.core.releases import records, rollback
from tests.trace.support.events import stage, status_of
from tests.trace.support.stacks import (
    CRASHING,
    DATA,
    ONCE,
    UNPULLABLE,
    after,
    crash,
    exists,
    request,
    roll_back,
    run,
    service,
    shop,
    stack_update,
    version_of,
)
from tests.trace.support.stage import Stage, spec
from tests.trace.support.storage import nodes_of, running

__all__ = ["stage"]

HTTP, ADMIN = Port(target=80, published=80), Port(target=81, published=81)
ROUTE = HttpRoute(host="shop.example.com")
HOST = "Host(`shop.example.com`)"
NETWORKS = (NetworkSpec(name="net"),)
KINDS: dict[str, tuple[str, dict[str, Any]]] = {
    "ingress": ("80/tcp", {"ports": (HTTP,)}),
    "udp": ("80/udp", {"ports": (replace(HTTP, protocol=Protocol.UDP),)}),
    "host mode": (
        "80/tcp",
        {"ports": (replace(HTTP, mode=PortMode.HOST),), "mode": ServiceMode.GLOBAL},
    ),
    "route": (HOST, {"routes": (ROUTE,)}),
    "alias": ("api", {"networks": (NetworkUse(network="net", aliases=("api",)),)}),
}
HOST_NETWORK: dict[str, Any] = {"container": ContainerSpec(network_mode="host"), "networks": ()}
GLOBAL: dict[str, Any] = {"mode": ServiceMode.GLOBAL}
every_kind = pytest.mark.parametrize(("entry", "fields"), KINDS.values(), ids=KINDS.keys())


def app(name: str, version: int = 1, **changes: Any) -> ServiceSpec:
    defaults = {"engine": DOCKER, "image": "app", "networks": (NetworkUse(network="net"),)}
    return service(name, version, **defaults | changes)


def deploy(stage: Stage, *services: ServiceSpec, dependencies: Any = (), **options: Any) -> None:
    stack = shop(*services, networks=NETWORKS, dependencies=dependencies)
    stage.deploy(stack, **{"prune": True} | options)


class Client:
    """Records, after every commit, the service behind some ports, routes and aliases."""

    def __init__(self, stage: Stage, *entries: str) -> None:
        self.feed = EndpointFeed()
        self.feed.reset(stage.store.tables, 1)
        self.seen: dict[str, list[str]] = {entry: [] for entry in entries}
        self._stage, self._check = stage, stage.store.on_commit
        stage.store.on_commit = self._look
        self._look([])

    @property
    def services(self) -> list[ServiceEndpoints]:
        return list(self.feed._services.present.values())

    def _look(self, changes: list[Change]) -> None:
        self._check(changes)
        self.feed.apply(self._stage.store.tables, changes, self.feed.version + 1)
        for entry, seen in self.seen.items():
            names = [self._describe(item, entry) for item in self.services if _has(item, entry)]
            if seen[-1:] != [text := " and ".join(sorted(names)) or "nothing"]:
                seen.append(text)

    def _describe(self, item: ServiceEndpoints, entry: str) -> str:
        network = self._stage.store.tables.named(Network, "net" if entry == "api" else "ingress")
        assert network is not None
        attached = (a.network_id for task in item.endpoints for a in task.attachments)
        return item.name if network.id in attached else f"{item.name} (down)"


def _has(item: ServiceEndpoints, entry: str) -> bool:
    ports = (f"{port.published}/{port.protocol.value}" for port in item.ports)
    aliases = (alias for network in item.networks for alias in network.aliases)
    return entry in (*ports, *aliases, *list_requests(item.router_labels))


def start(stage: Stage, entries: Sequence[str], *services: ServiceSpec) -> Client:
    deploy(stage, *services)
    run(stage, 6)
    return Client(stage, *entries)


def finish(stage: Stage, state: UpdateState = UpdateState.COMPLETED, seconds: int = 30) -> None:
    run(stage, seconds)
    assert stack_update(stage).state is state, stack_update(stage).message
    assert not any(stage.service(spec.name).handover for spec in stage.stack().spec.services)


@every_kind
def test_a_rename_and_its_rollback_switch_once_the_successor_is_ready(
    stage: Stage, entry: str, fields: dict[str, Any]
) -> None:
    client = start(stage, [entry], app("web", **fields))
    deploy(stage, app("site", **fields))
    run(stage, 4, stalled=("site",))
    stage.lead()
    assert client.seen[entry] == ["web"]
    finish(stage)
    assert not exists(stage, "web")
    deploy(stage, app("web", **fields), rollback=True)
    finish(stage)
    assert client.seen[entry] == ["web", "site", "web"]


@every_kind
@pytest.mark.parametrize("version", [UNPULLABLE, CRASHING])
def test_a_failed_successor_never_gets_the_traffic(
    stage: Stage, entry: str, fields: dict[str, Any], version: int
) -> None:
    client = start(stage, [entry], app("web", **fields))
    before = running(stage, "web")
    deploy(stage, app("site", version, **fields))
    run(stage, 8)
    stage.advance(400)
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 6)
    assert (client.seen[entry], running(stage, "web")) == (["web"], before)
    assert not exists(stage, "site")


@every_kind
@pytest.mark.parametrize("is_dependent", [False, True])
def test_traffic_moves_between_services_that_remain(
    stage: Stage, entry: str, fields: dict[str, Any], is_dependent: bool
) -> None:
    """A proxy that is put in front of an application depends on the service that it replaces."""
    mode = {"mode": fields.get("mode", ServiceMode.REPLICATED)}
    policy = UpdatePolicy(order=UpdateOrder.START_FIRST)
    client = start(stage, [entry], app("web", update=policy, **fields))
    order = (after("proxy", "web", Condition.HEALTHY),) if is_dependent else ()
    services = app("web", 2, update=policy, **mode), app("proxy", **fields)
    deploy(stage, *services, dependencies=order)
    run(stage, 16, stalled=("proxy",))
    assert stage.service("web").revision == (2 if is_dependent else 1)
    finish(stage)
    assert client.seen[entry] == ["web", "proxy"]


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("mode", PortMode)
def test_two_services_swap_their_ports(stage: Stage, version: int, mode: PortMode) -> None:
    def make(name: str, version: int, port: Port) -> ServiceSpec:
        return app(name, version, ports=(replace(port, mode=mode),), replicas=2)

    client = start(stage, ["80/tcp", "81/tcp"], make("a", 1, HTTP), make("b", 1, ADMIN))
    deploy(stage, make("a", version, ADMIN), make("b", version, HTTP))
    finish(stage, seconds=60)
    assert client.seen == {"80/tcp": ["a", "b"], "81/tcp": ["b", "a"]}


def test_a_service_is_split_and_merged_again(stage: Stage) -> None:
    api = replace(ROUTE, path="/api")
    whole = app("all", ports=(HTTP, ADMIN), routes=(ROUTE,))
    path = f"{HOST} && PathPrefix(`/api`)"
    client = start(stage, ["80/tcp", "81/tcp", path], whole)
    deploy(stage, app("a", ports=(HTTP,), routes=(ROUTE,)), app("b", ports=(ADMIN,), routes=(api,)))
    finish(stage)
    deploy(stage, whole)
    finish(stage)
    assert client.seen == {
        "80/tcp": ["all", "a", "all"],
        "81/tcp": ["all", "b", "all"],
        path: ["nothing", "b", "nothing"],
    }


@every_kind
@pytest.mark.parametrize("name", ["web", "site"])
def test_a_later_deploy_reverts_or_fixes_a_handover(
    stage: Stage, entry: str, fields: dict[str, Any], name: str
) -> None:
    client = start(stage, [entry], app("web", **fields))
    deploy(stage, app("site", UNPULLABLE, **fields))
    run(stage, 4)
    deploy(stage, app(name, **fields), app("other"))
    finish(stage)
    assert client.seen[entry] == list(dict.fromkeys(("web", name)))


@every_kind
def test_a_rollback_after_the_switch_returns_the_traffic(
    stage: Stage, entry: str, fields: dict[str, Any]
) -> None:
    client = start(stage, [entry], app("web", **fields))
    deploy(stage, app("site", **fields), app("other", UNPULLABLE))
    run(stage, 8)
    stage.advance(400)
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 6)
    assert (client.seen[entry], exists(stage, "site")) == (["web", "site", "web"], False)


def test_a_pruned_service_takes_the_traffic_back_from_a_successor_that_exits(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)))
    deploy(stage, app("site", ports=(HTTP,)), app("other"))
    run(stage, 6, stalled=("other",))
    stage.fail("site.1")
    stage.settle()
    assert client.seen["80/tcp"] == ["web", "site", "site (down)", "web"]


def test_a_pruned_service_takes_the_traffic_back_from_an_updated_successor(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)), app("site"))
    deploy(stage, app("site", 2, ports=(HTTP,)), app("other"))
    run(stage, 16, stalled=("other",))
    assert stage.service("site").is_updated
    stage.fail("site.1")
    stage.settle()
    assert client.seen["80/tcp"] == ["web", "site", "site (down)", "web"]


def test_a_successor_whose_failures_are_tolerated_never_gets_the_traffic(stage: Stage) -> None:
    policy = UpdatePolicy(failure_action=FailureAction.CONTINUE)
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)), app("site"))
    deploy(stage, app("site", CRASHING, ports=(HTTP,), update=policy))
    run(stage, 400)
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED
    assert client.seen["80/tcp"] == ["web"]


@pytest.mark.parametrize("recovers", [True, False])
def test_a_deploy_waits_for_a_service_that_went_down_after_its_update(
    stage: Stage, recovers: bool
) -> None:
    """Its time to recover starts with the failure, however long the deploy has run."""
    slow = app("other", update=UpdatePolicy(healthy_deadline_ns=3600 * SECOND_NS))
    start(stage, [], app("web"))
    deploy(stage, app("web", 2), slow)
    run(stage, 400, stalled=("other",))
    stage.fail("web.1")
    run(stage, 200, stalled=("web",))
    assert stack_update(stage).state is UpdateState.UPDATING
    run(stage, 200, stalled=() if recovers else ("web",))
    finish(stage, UpdateState.COMPLETED if recovers else UpdateState.ROLLBACK_COMPLETED)


def start_long_deploy(stage: Stage, **changes: Any) -> ServiceSpec:
    """Update web in a deploy that outlasts its deadline, and return the service that delays it."""
    slow = app("other", update=UpdatePolicy(healthy_deadline_ns=3600 * SECOND_NS))
    start(stage, [], app("web", **changes))
    deploy(stage, app("web", 2, **changes), slow)
    run(stage, 10, stalled=("other",))
    stage.advance(400)
    return slow


@pytest.mark.parametrize("recovers", [True, False])
@pytest.mark.parametrize("action", ["restart", "remove", "drain"])
def test_an_updated_service_that_is_stopped_briefly_does_not_fail_the_deploy(
    stage: Stage, action: str, recovers: bool
) -> None:
    start_long_deploy(stage, mounts=(DATA,))
    task = stage.task("web.1")
    assert task.node_id is not None
    if action == "drain":
        stage.set_availability(task.node_id, Availability.DRAIN)
    elif action == "remove":
        stage.remove_task(task.id)
    else:
        stage.restart_task(task.id)
    stage.settle()
    while stage.work(lambda _, state: None if state is TaskState.RUNNING else state):
        stage.settle()
    stage.advance(200)
    assert stack_update(stage).state is UpdateState.UPDATING, stack_update(stage).message
    if recovers:
        stage.set_availability(task.node_id, Availability.ACTIVE)
        finish(stage)
    else:
        stage.advance(200)
        assert stack_update(stage).failed == "web"


def test_the_time_to_recover_does_not_depend_on_the_task_history_limit(stage: Stage) -> None:
    def crash_web(task: Task, state: TaskState | None) -> TaskState | None:
        if task.service_name != "web":
            return None
        return TaskState.FAILED if state is TaskState.RUNNING else state

    start_long_deploy(stage)
    stage.fail("web.1")
    for elapsed_s in range(0, 400, 10):
        assert elapsed_s > 290 or not stack_update(stage).failed, stack_update(stage).message
        stage.work(crash_web)
        stage.advance(10)
    assert stack_update(stage).failed == "web"


def test_a_successor_with_only_old_tasks_never_gets_the_traffic(stage: Stage) -> None:
    policy = UpdatePolicy(failure_action=FailureAction.CONTINUE)
    too_much = Resources(memory_bytes=1 << 40)
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)), app("site"))
    deploy(stage, app("site", 2, ports=(HTTP,), update=policy, reservations=too_much))
    run(stage, 4)
    stage.advance(400)
    run(stage, 20)
    assert client.seen["80/tcp"] == ["web"]
    assert stack_update(stage).state is UpdateState.ROLLBACK_COMPLETED


@pytest.mark.parametrize("is_down", [False, True])
def test_a_released_version_is_restored_even_if_it_was_down_when_it_was_replaced(
    stage: Stage, is_down: bool
) -> None:
    slow = start_long_deploy(stage)
    if is_down:
        stage.fail("web.1")
        stage.settle()
    deploy(stage, app("web", CRASHING), slow)
    run(stage, 40, stalled=("other",))
    assert [version_of(stage, task) for task in stage.tasks("web") if task.is_wanted] == [2]
    assert exists(stage, "other")


def test_max_failure_ratio_applies_to_a_service_that_runs_once(stage: Stage) -> None:
    def exit_at_once(task: Task, state: TaskState | None) -> TaskState | None:
        exited = TaskState.FAILED if task.slot == 2 else TaskState.COMPLETE
        return exited if state is TaskState.RUNNING else state

    policy = UpdatePolicy(max_failure_ratio=0.5, order=UpdateOrder.STOP_FIRST)
    start(stage, [], app("web", replicas=2, restart=ONCE, update=policy))
    deploy(stage, app("web", 2, replicas=2, restart=ONCE, update=policy))
    for _ in range(15):
        stage.advance(2)
        stage.work(exit_at_once)
    assert stack_update(stage).state is UpdateState.COMPLETED, stack_update(stage).message


def test_a_tolerated_failure_does_not_excuse_a_later_outage(stage: Stage) -> None:
    policy = UpdatePolicy(failure_action=FailureAction.CONTINUE, order=UpdateOrder.STOP_FIRST)
    start(stage, [], app("web", update=policy))
    deploy(stage, app("web", 2, update=policy), app("other"))
    run(stage, 2, stalled=("other",))
    stage.fail("web.1")
    run(stage, 60, stalled=("other",))
    assert status_of(stage).failed_slots == (1,)
    stage.fail("web.1")
    run(stage, 10, stalled=("web",))
    assert stack_update(stage).state is UpdateState.UPDATING
    finish(stage)


def test_a_failed_successor_with_its_own_volume_is_rolled_back(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)))
    deploy(stage, app("site", CRASHING, ports=(HTTP,), mounts=(DATA,)))
    run(stage, 8)
    stage.advance(400)
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 6)
    assert client.seen["80/tcp"] == ["web"]


def test_an_optional_dependency_must_not_fail_if_it_is_a_successor(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)), app("other"))
    order = (after("other", "site", Condition.STARTED, is_required=False),)
    deploy(stage, app("site", UNPULLABLE, ports=(HTTP,)), app("other"), dependencies=order)
    run(stage, 8)
    stage.advance(400)
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 6)
    assert client.seen["80/tcp"] == ["web"]


def test_a_renamed_service_without_a_check_must_listen_if_its_predecessor_did(stage: Stage) -> None:
    def make(name: str) -> ServiceSpec:
        return spec(name, command=("serve", "1"), engine=DOCKER, image="app", ports=(HTTP,))

    start(stage, [], make("web"))
    [old] = running(stage, "web")
    listener = replace(old, status=replace(old.status, listening=Listening.YES))
    stage.store.commit(lambda tx: record_listening(tx, listener))
    deploy(stage, make("site"))
    stage.settle()
    policy = find_policy(stage.store.tables, stage.task("site.1"))
    assert policy is not None
    assert policy.is_required


def test_removing_a_successor_fails_the_deploy(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)))
    deploy(stage, app("site", UNPULLABLE, ports=(HTTP,)))
    run(stage, 4)
    stage.remove("site")
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 6)
    assert client.seen["80/tcp"] == ["web"]


def test_a_restart_of_dependents_does_not_end_a_paused_handover(stage: Stage) -> None:
    order = (after("a", "b", Condition.STARTED, is_restarted=True),)
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)), app("a"), app("b"))
    services = app("site", UNPULLABLE, ports=(HTTP,)), app("a"), app("b")
    deploy(stage, *services, dependencies=order, keep_on_failure=True)
    run(stage, 4)
    stage.advance(400)
    assert stack_update(stage).state is UpdateState.PAUSED
    stage.update(app("b", 2))
    run(stage)
    assert stage.service("a").spec.task.force_update == 1
    assert (stack_update(stage).state, client.seen["80/tcp"]) == (UpdateState.PAUSED, ["web"])


def test_a_rollback_after_the_release_recreates_the_old_service_first(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)), app("other"))
    deploy(stage, app("site", ports=(HTTP,)), app("other", 2))
    finish(stage)
    crash(stage, "other.1")
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 6)
    assert (client.seen["80/tcp"], exists(stage, "site")) == (["web", "site", "web"], False)


def test_a_service_without_tasks_hands_over_to_one_without_tasks(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,), replicas=0))
    deploy(stage, app("site", ports=(HTTP,), replicas=0))
    finish(stage, seconds=4)
    assert client.seen["80/tcp"][-1] == "site (down)"


@pytest.mark.parametrize(
    "fields",
    [
        {"ports": (HTTP,), "update": UpdatePolicy(order=UpdateOrder.STOP_FIRST)},
        {"ports": (HTTP,), "mounts": (DATA,)},
        {"ports": (HTTP,), "replicas": 3, "reservations": Resources(cpu_nano=5 * SECOND_NS)},
        HOST_NETWORK,
    ],
    ids=["stop-first", "storage", "no capacity for both", "host network"],
)
def test_a_service_that_must_stop_first_waits_until_its_successor_is_prepared(
    stage: Stage, fields: dict[str, Any]
) -> None:
    start(stage, [], app("web", **fields))
    before, nodes = running(stage, "web"), nodes_of(stage, "web")
    deploy(stage, app("site", UNPULLABLE, **fields))
    run(stage, 10)
    assert [task for task in running(stage, "web") if task.is_wanted] == before
    deploy(stage, app("site", **fields))
    run(stage, 10, stalled=("web",))
    assert stage.service("web").is_removing
    live = (task for task in stage.tasks("site") if not task.is_terminal)
    assert {task.desired_state for task in live} == {DesiredState.READY}
    finish(stage)
    assert len(nodes_of(stage, "site")) == len(nodes)


def test_a_service_keeps_its_storage_until_the_next_writer_is_prepared(stage: Stage) -> None:
    start(stage, [], app("web", mounts=(DATA,)))
    before = running(stage, "web")
    deploy(stage, app("web", 2), app("db", UNPULLABLE, mounts=(DATA,)))
    run(stage, 10)
    assert [task for task in running(stage, "web") if task.is_wanted] == before
    deploy(stage, app("web", 2), app("db", mounts=(DATA,)))
    finish(stage)
    assert nodes_of(stage, "db") == {before[0].node_id}


@pytest.mark.parametrize(
    "layouts",
    [
        ({"a": "xy"}, {"a": "y", "b": "x"}, {"b": "x", "c": "y"}),
        ({"a": "xy"}, {"a": "y", "b": "x"}, {"a": "", "b": "x", "c": "y"}),
        ({"a": "x", "b": "y"}, {"b": "y", "c": "x"}, {"c": "xy"}),
        ({"a": "x", "b": "y"}, {"a": "", "b": "xy"}, {"a": "y", "b": "x"}),
        ({"a": "x", "b": "x"}, {"b": "x", "c": "x"}, {"c": "x", "d": "x"}),
    ],
    ids=["split", "split of a service that remains", "merge", "swap", "shared"],
)
def test_storage_moves_between_two_services_per_deploy(layouts: Sequence[dict[str, str]]) -> None:
    def make(name: str, volumes: str) -> ServiceSpec:
        return app(name, mounts=tuple(replace(DATA, source=v, target=f"/{v}") for v in volumes))

    stage = Stage()
    stage.register("n1")
    first, between, last = ([make(*item) for item in layout.items()] for layout in layouts)
    start(stage, [], *first)
    with pytest.raises(CallError, match="cannot split, merge or swap storage"):
        deploy(stage, *last)
    for services in (between, last):
        deploy(stage, *services)
        finish(stage)


@pytest.mark.parametrize("is_fixed", [False, True], ids=["rolled back", "fixed"])
@pytest.mark.parametrize("version", [1, UNPULLABLE, CRASHING])
@pytest.mark.parametrize(
    "fields",
    [{"ports": (HTTP,)}, {"routes": (ROUTE,)}, {"mounts": (DATA,)}],
    ids=["port", "route", "storage"],
)
def test_an_unfinished_rename_allows_a_hotfix_but_no_second_rename(
    stage: Stage, fields: dict[str, Any], version: int, is_fixed: bool
) -> None:
    def release(name: str, version: int, api_version: int) -> None:
        api = app("api", api_version, routes=(replace(ROUTE, path="/api"),))
        deploy(stage, app(name, version, **fields), api, *(() if name == "web" else (app("slow"),)))
        run(stage, 8, stalled=("slow",))

    release("web", 1, 1)
    for api_version in (1, 2):
        release("site", version, api_version)
        with pytest.raises(CallError, match=r"handover of revision 2;.*skep why -p shop"):
            release("third", 1, api_version)
    assert [version_of(stage, task) for task in running(stage, "api")] == [2]
    if is_fixed:
        release("site", 2, 2)
    else:
        roll_back(stage, to=1)
    finish(stage)
    release("third", 1, 2)
    finish(stage)


def test_the_rollback_of_a_hotfix_does_not_hide_an_unfinished_rename(stage: Stage) -> None:
    start(stage, [], app("web", mounts=(DATA,)), app("api"))
    deploy(stage, app("site", mounts=(DATA,)), app("api"), app("slow"))
    run(stage, 8, stalled=("slow",))
    deploy(stage, app("site", mounts=(DATA,)), app("api", CRASHING), app("slow"))
    run(stage, 1, stalled=("slow", "api"))
    hotfix = records.list_open(stage.store.tables, stage.stack().id)[0]
    stage.store.commit(lambda tx: rollback.fail(tx, hotfix, "api", "it has crashed"))
    assert stack_update(stage).state is UpdateState.ROLLBACK_STARTED
    with pytest.raises(CallError, match="handover of revision 2"):
        deploy(stage, app("third", mounts=(DATA,)), app("api"), app("slow"))


def test_a_release_is_rolled_back_after_its_handovers_have_switched(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,)), app("a", ports=(ADMIN,)))
    services = app("web"), app("proxy", ports=(HTTP,)), app("b", ports=(ADMIN,))
    for version in (1, 2):
        deploy(stage, *services, app("slow", version))
        run(stage, 16, stalled=("slow",))
    roll_back(stage, to=1)
    finish(stage)
    assert client.seen["80/tcp"] == ["web", "proxy", "web"]


def test_unrelated_services_are_renamed_during_a_rename(stage: Stage) -> None:
    client = start(stage, ["81/tcp"], app("web", ports=(HTTP,)), app("a", ports=(ADMIN,)))
    for name in "ab":
        deploy(stage, app("site", ports=(HTTP,)), app(name, ports=(ADMIN,)))
        run(stage, 6, stalled=("site",))
    assert client.seen["81/tcp"] == ["a", "b"]
    finish(stage)


@pytest.mark.parametrize("edge", [("site", "api"), ("api", "site")])
def test_an_update_of_another_route_of_the_host_does_not_make_a_rename_a_split(
    stage: Stage, edge: tuple[str, str]
) -> None:
    web, policy = (
        app("web", routes=(ROUTE,), mounts=(DATA,)),
        UpdatePolicy(order=UpdateOrder.STOP_FIRST),
    )
    old, new = (app("api", v, routes=(replace(ROUTE, path="/api"),), update=policy) for v in (1, 2))
    start(stage, [], web, old)
    deploy(stage, replace(web, name="site"), new, dependencies=(after(*edge, Condition.HEALTHY),))
    finish(stage)


REFUSED = "shop/refusals (down)"


def protect(service: ServiceSpec, rule: str) -> ServiceSpec:
    router = "traefik.http.routers.admin"
    return replace(service, labels=((f"{router}.middlewares", "login"), (f"{router}.rule", rule)))


@pytest.mark.parametrize(("name", "is_at_once"), [("web", True), ("admin", False)])
def test_protection_of_a_path_that_a_service_already_serves_applies_at_once(
    stage: Stage, name: str, is_at_once: bool
) -> None:
    """Otherwise, the service's broader route would send that path to its new tasks."""
    rule = f"{HOST} && PathPrefix(`/admin`)"
    web, api = app("web", routes=(ROUTE,)), app("api", routes=(replace(ROUTE, path="/api"),))
    client = start(stage, [rule], web, api)
    changed = protect(app(name, 2, routes=(ROUTE,) if name == "web" else ()), rule)
    deploy(stage, api, changed, *([] if name == "web" else [web]))
    run(stage, 4, stalled=(name,))
    assert client.seen[rule] == (["nothing", name] if is_at_once else ["nothing"])
    finish(stage)


def test_a_protected_route_stays_until_the_spec_that_edits_it_applies(stage: Stage) -> None:
    """The update of another service of the host looks like a handover of the earlier rule."""
    old, new = (f"{HOST} && PathPrefix(`{path}`)" for path in ("/admin", "/adm"))

    def release(version: int, rule: str) -> None:
        web = protect(app("web", version, routes=(ROUTE,)), rule)
        api = app("api", version, routes=(replace(ROUTE, path="/api"),))
        edge = after("web", "db", Condition.HEALTHY)
        deploy(stage, web, api, app("db", version), dependencies=(edge,))

    release(1, old)
    finish(stage)
    client = Client(stage, old, new)
    release(2, new)
    run(stage, 20, stalled=("db",))
    assert client.seen == {old: ["web"], new: ["nothing"]}
    finish(stage)
    assert client.seen == {old: ["web", "nothing"], new: ["nothing", "web"]}


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "pruned"])
def test_a_host_is_never_served_without_a_protected_route_for_all_hosts(
    stage: Stage, is_new: bool
) -> None:
    host, rule = "Host(`wiki.example.com`)", "PathPrefix(`/admin`)"
    wiki = protect(app("wiki", routes=(HttpRoute(host="wiki.example.com"),)), rule)
    client = start(stage, [host, rule], app("web", routes=(ROUTE,)), *([] if is_new else [wiki]))
    deploy(stage, app("web", 2, routes=(ROUTE,)), app("slow"), *([wiki] if is_new else []))
    for stalled in ("wiki", "slow"):
        run(stage, 10, stalled=(stalled, "slow"))
        assert (client.seen[host][-1] == "nothing") == (client.seen[rule][-1] == "nothing")
    finish(stage)


def test_a_protected_route_moves_although_another_handover_of_the_host_waits(stage: Stage) -> None:
    """In a gap, the broader route of "web" would serve the path to anyone."""
    rule, path = (f"{HOST} && PathPrefix(`{path}`)" for path in ("/admin", "/api"))
    api = app("api", routes=(replace(ROUTE, path="/api"),))
    client = start(stage, [rule, path], protect(app("web", routes=(ROUTE,)), rule), api)
    deploy(stage, app("web", 2, routes=(ROUTE,)), protect(replace(api, name="back"), rule))
    run(stage, 10, stalled=("web",))
    finish(stage)
    assert client.seen == {rule: ["web", "back"], path: ["api", "back"]}


def test_a_protected_route_stays_while_its_service_is_renamed_with_downtime(stage: Stage) -> None:
    """In a gap, the broader route of "web" would serve the path to anyone."""
    rule, web = f"{HOST} && PathPrefix(`/admin`)", app("web", routes=(ROUTE,))
    admin = protect(app("admin", mounts=(DATA,)), rule)
    client = start(stage, [rule], web, admin)
    deploy(stage, web, replace(admin, name="back"))
    finish(stage)
    assert client.seen[rule] == ["admin", "back (down)", "back"]


def test_a_rename_with_downtime_and_the_taker_of_its_route_do_not_wait_for_each_other(
    stage: Stage,
) -> None:
    rule, web = f"{HOST} && PathPrefix(`/admin`)", app("web", routes=(ROUTE,), mounts=(DATA,))
    api = app("api", routes=(replace(ROUTE, path="/api"),))
    client = start(stage, [rule], protect(web, rule), api)
    deploy(stage, replace(web, name="site"), protect(app("api", 2), rule))
    finish(stage)
    assert "nothing" not in client.seen[rule]


def test_a_rollback_of_a_rename_with_downtime_restores_a_protected_route_at_once(
    stage: Stage,
) -> None:
    """Until "admin" is healthy, the broader route of "web" would serve the path to anyone."""
    rule, web = f"{HOST} && PathPrefix(`/admin`)", app("web", routes=(ROUTE,))
    policy = UpdatePolicy(order=UpdateOrder.STOP_FIRST)
    client = start(stage, [rule], web, protect(app("admin", update=policy), rule))
    deploy(stage, web, protect(app("back", CRASHING, update=policy), rule))
    run(stage, 8)
    stage.advance(400)
    run(stage, 8, stalled=("admin",))
    assert client.seen[rule][-2:] == [REFUSED, "admin (down)"]
    finish(stage, UpdateState.ROLLBACK_COMPLETED)
    assert "nothing" not in client.seen[rule]


@pytest.mark.parametrize("middleware", ["basicauth.users", "stripprefix.prefixes"])
def test_a_protected_route_is_refused_from_the_removal_of_its_service_until_the_release_ends(
    stage: Stage, middleware: str
) -> None:
    """The broader route of "site" is served long before "admin" has the edited rule."""
    old, new = (f"{HOST} && PathPrefix(`{path}`)" for path in ("/admin", "/adm"))
    web = app("web", routes=(ROUTE,), mounts=(DATA,))
    first = protect(web, old)
    definition = f"traefik.http.middlewares.login.{middleware}", "/admin"
    client = start(stage, [old], replace(first, labels=(definition, *first.labels)), app("admin"))
    services = replace(web, name="site"), protect(app("admin", 2), new), app("db")
    deploy(stage, *services, dependencies=(after("admin", "db", Condition.HEALTHY),))
    run(stage, 10, stalled=("db",))
    expected = ["web", REFUSED, "nothing"] if "auth" in middleware else ["web", "nothing"]
    assert client.seen[old] == expected[:2]
    # A manager that has just started sends the same.
    assert Client(stage, old).seen[old] == expected[1:2]
    finish(stage)
    assert client.seen[old] == expected


@pytest.mark.parametrize("down", [(), ("admin",), None], ids=["stack", "service", "first"])
def test_a_protected_route_is_refused_while_its_service_waits_and_starts(
    stage: Stage, down: tuple[str, ...] | None
) -> None:
    """A repeated deploy finds "web" serving the host, and withholds the route of "admin"."""
    rule, edge = f"{HOST} && PathPrefix(`/admin`)", after("admin", "db", Condition.HEALTHY)
    services = app("web", routes=(ROUTE,)), protect(app("admin"), rule)
    start(stage, [], app("db"), *(() if down is None else services))
    if down is not None:
        request(stage, take_down_stack, *down)
        run(stage, 6)
    client = Client(stage, rule)
    for stalled in ("db", "admin"):
        deploy(stage, *services, app("db", 2), dependencies=(edge,))
        run(stage, 6, stalled=(stalled,))
    finish(stage)
    assert client.seen[rule] == ["nothing", REFUSED, "admin"]


def test_a_rollback_creates_the_service_that_a_failed_up_has_left_waiting(stage: Stage) -> None:
    rule, edge = f"{HOST} && PathPrefix(`/admin`)", after("admin", "db", Condition.HEALTHY)
    services = app("web", routes=(ROUTE,)), protect(app("admin"), rule)
    start(stage, [], *services, app("db"))
    request(stage, take_down_stack)
    run(stage, 6)
    client = Client(stage, rule)
    deploy(stage, *services, app("db", CRASHING), dependencies=(edge,))
    run(stage, 6)
    stage.advance(400)
    run(stage, 4)
    assert stack_update(stage).state is UpdateState.PAUSED
    stage.deploy(stage.stack().spec, undo_from=stage.stack().revision, prune=True, rollback=True)
    finish(stage)
    assert client.seen[rule] == ["nothing", REFUSED, "admin"]


@pytest.mark.parametrize("retained", ["web", "admin"])
def test_a_partial_rollback_does_not_separate_a_host_from_its_protection(
    stage: Stage, retained: str
) -> None:
    """One service would stay on the new host because of its data, and the other would return."""

    def list_services(version: int) -> list[ServiceSpec]:
        host = f"v{version}.example.com"
        mounts = {name: (DATA,) if name == retained else () for name in ("web", "admin")}
        web = app("web", version, routes=(HttpRoute(host=host),), mounts=mounts["web"])
        admin = app("admin", version, mounts=mounts["admin"])
        return [web, protect(admin, f"Host(`{host}`) && PathPrefix(`/admin`)")]

    start(stage, [], *list_services(1), app("other"))
    deploy(stage, *list_services(2), app("other", CRASHING))
    run(stage, 16, stalled=("other",))
    run(stage)
    assert stack_update(stage).state is UpdateState.PAUSED
    assert "a host would lose a protected route of admin" in stack_update(stage).message


def test_a_partial_rollback_does_not_take_down_only_the_protection_of_a_host(stage: Stage) -> None:
    rule = f"{HOST} && PathPrefix(`/admin`)"
    services = app("web", routes=(ROUTE,), mounts=(DATA,)), protect(app("admin"), rule)
    client = start(stage, [rule], *services, app("other"))
    request(stage, take_down_stack, "web", "admin")
    run(stage, 6)
    deploy(stage, *services, app("other", CRASHING))
    run(stage, 16, stalled=("other",))
    run(stage)
    assert (stack_update(stage).state, client.seen[rule][-1]) == (UpdateState.PAUSED, "admin")


def test_a_service_that_is_renamed_while_it_is_down_has_its_route_refused(stage: Stage) -> None:
    rule, edge = f"{HOST} && PathPrefix(`/admin`)", after("back", "db", Condition.HEALTHY)
    web, admin = app("web", routes=(ROUTE,)), protect(app("admin"), rule)
    start(stage, [], web)
    start(stage, [], web, admin)
    request(stage, take_down_stack)
    run(stage, 6)
    client = Client(stage, rule)
    deploy(stage, web, replace(admin, name="back"), app("db"), dependencies=(edge,), prune=False)
    run(stage, 6, stalled=("db",))
    assert client.seen[rule] == ["nothing", REFUSED]
    with pytest.raises(CallError, match=r"lose a protected route of admin; .* --to 2"):
        stage.deploy(stage.stack().spec, undo_from=3, prune=True, rollback=True)


def test_no_automatic_rollback_drops_the_protector_that_was_down(stage: Stage) -> None:
    """A later rollback would otherwise return to a file that has "web" without its protection."""
    web, admin = app("web", routes=(ROUTE,)), protect(app("admin"), f"{HOST} && PathPrefix(`/a`)")
    start(stage, [], web, admin, app("db"))
    request(stage, take_down_stack, "web", "admin")
    run(stage, 6)
    deploy(stage, web, replace(admin, name="back"), app("db", CRASHING))
    run(stage, 8)
    stage.advance(400)
    run(stage, 30)
    assert stack_update(stage).state is UpdateState.PAUSED
    assert "a host would lose a protected route of admin" in stack_update(stage).message


def test_a_route_that_is_added_to_the_host_of_an_orphan_is_not_refused(stage: Stage) -> None:
    rule, edge = f"{HOST} && PathPrefix(`/admin`)", after("admin", "db", Condition.HEALTHY)
    client = start(stage, [rule], app("web", routes=(ROUTE,)), app("db"))
    deploy(stage, protect(app("admin"), rule), app("db", 2), dependencies=(edge,), prune=False)
    run(stage, 6, stalled=("db",))
    assert client.seen[rule] == ["nothing"]


def test_no_route_is_refused_on_a_host_that_another_stack_may_claim(stage: Stage) -> None:
    rule = "Host(`new.example.com`) && PathPrefix(`/admin`)"
    web = app("web", routes=(ROUTE,))
    client = start(stage, [rule], web, app("db"))
    edge = after("admin", "db", Condition.HEALTHY)
    deploy(stage, web, protect(app("admin"), rule), app("db", 2), dependencies=(edge,))
    run(stage, 6, stalled=("db",))
    assert client.seen[rule] == ["nothing"]


@pytest.mark.parametrize("is_watched", [False, True], ids=["rollout", "watch"])
@pytest.mark.parametrize("path", ["/admin", "/adm"])
def test_a_partial_rollback_does_not_remove_a_route_that_a_retained_service_has_given_up(
    stage: Stage, path: str, is_watched: bool
) -> None:
    """The broader route of "web" would serve the path to anyone until the next deploy."""
    old, new = (f"{HOST} && PathPrefix(`{prefix}`)" for prefix in ("/admin", path))
    first, second = (app("web", version, routes=(ROUTE,), mounts=(DATA,)) for version in (1, 2))
    client = start(stage, [new], protect(first, old), app("other"))
    deploy(stage, second, protect(app("admin"), new), app("other", 2 if is_watched else CRASHING))
    run(stage, 16, stalled=() if is_watched else ("other",))
    if is_watched:
        finish(stage)
        crash(stage, "other.1")
    run(stage)
    assert (stack_update(stage).state, client.seen[new][-1]) == (UpdateState.PAUSED, "admin")
    assert "admin takes over traffic from web" in stack_update(stage).message


def test_a_partial_rollback_ignores_traffic_that_no_service_takes_over(stage: Stage) -> None:
    start(stage, [], app("db", ports=(ADMIN,), mounts=(DATA,)), app("web"))
    deploy(stage, app("db", 2, mounts=(DATA,)), app("web", CRASHING, ports=(HTTP,)))
    run(stage, 16, stalled=("web",))
    finish(stage, UpdateState.ROLLBACK_COMPLETED)
    assert [version_of(stage, task) for task in running(stage, "db")] == [2]


def test_jobs_that_share_storage_are_renamed_together(stage: Stage) -> None:
    for names in ("ab", "cd"):
        jobs = (app(name, mounts=(DATA,), mode=ServiceMode.REPLICATED_JOB) for name in names)
        deploy(stage, *jobs, dependencies=(after(names[1], names[0], Condition.COMPLETED),))
        finish(stage)


def test_a_successor_inherits_the_virtual_ip_behind_an_alias(stage: Stage) -> None:
    fields = KINDS["alias"][1]
    start(stage, [], app("web", **fields))
    [cached] = stage.service("web").vips
    for name in ("site", "third"):
        for _ in range(2):
            # The second deploy follows the switch, while the old service still runs.
            deploy(stage, app(name, **fields), app(f"slow-{name}"))
            run(stage, 4, stalled=(f"slow-{name}",))
        finish(stage, seconds=8)
        assert cached in stage.service(name).vips[1:]


def test_another_stack_does_not_get_a_host_during_a_rename(stage: Stage) -> None:
    client = start(stage, [], app("web", routes=(ROUTE,)))
    stage.deploy(replace(shop(app("rival", routes=(ROUTE,), networks=())), name="other"))
    run(stage, 4)
    deploy(stage, app("site", routes=(ROUTE,)))
    finish(stage, seconds=8)
    labels = resolve_claims(
        [
            Claimant(s.service_id, s.name, s.stack, s.router_labels, s.created_at_ns, s.claims)
            for s in client.services
        ]
    )
    assert [name for name in labels if list_requests(labels[name])] == ["site"]


def test_a_service_that_releases_a_route_keeps_its_earlier_definition() -> None:
    """Both specs name their first route and its load balancer alike."""
    earlier = routing_of(app("web", routes=(replace(ROUTE, port=81), HttpRoute(host="gone.test"))))
    current = routing_of(app("web", routes=(HttpRoute(host="new.test", port=82),)))
    labels = dict(add_requests(current.labels, earlier.labels, (HOST,)))
    ports = {
        rule: labels[
            f"traefik.http.services.{labels[name[:-4] + 'service']}.loadbalancer.server.port"
        ]
        for name, rule in labels.items()
        if name.endswith(".rule")
    }
    assert ports == {HOST: "81", "Host(`new.test`)": "82"}


def test_a_new_service_may_publish_the_port_of_one_that_is_being_removed(stage: Stage) -> None:
    """`docker stack deploy --prune` removes the old service before it creates the new one."""
    stage.create(app("web", ports=(HTTP,), networks=()), "shop")
    run(stage, 4)
    client = Client(stage, "80/tcp")
    stage.remove("web")
    stage.create(app("site", ports=(HTTP,), networks=()), "shop")
    run(stage, 4, stalled=("web",))
    assert (exists(stage, "web"), client.seen["80/tcp"][-1]) == (True, "site")


def run_without(stage: Stage, name: str, node: str, instead: TaskState | None) -> None:
    """Run the workers, of which one cannot prepare a service's tasks."""

    def behave(task: Task, state: TaskState | None) -> TaskState | None:
        is_affected = (task.service_name, task.node_id) == (name, node)
        return instead if is_affected and state in (TaskState.READY, TaskState.RUNNING) else state

    for _ in range(3):
        while stage.settle() + stage.work(behave):
            pass
        stage.advance(2.0)


@pytest.mark.parametrize("instead", [None, TaskState.REJECTED], ids=["slow", "rejected"])
@pytest.mark.parametrize(
    "fields",
    [{"mounts": (DATA,), "replicas": 2}, HOST_NETWORK | GLOBAL, KINDS["host mode"][1]],
    ids=["storage", "host network", "host mode"],
)
def test_one_prepared_replica_does_not_stop_all_old_ones(
    stage: Stage, fields: dict[str, Any], instead: TaskState | None
) -> None:
    start(stage, [], app("web", **fields))
    before = running(stage, "web")
    deploy(stage, app("site", **fields))
    run_without(stage, "site", "n2", instead)
    assert [task for task in running(stage, "web") if task.is_wanted] == before
    assert stack_update(stage).state is not UpdateState.COMPLETED


@pytest.mark.parametrize("fields", [{"ports": (HTTP,)}, HOST_NETWORK], ids=["port", "host network"])
def test_a_global_successor_without_a_node_fails_the_deploy(
    stage: Stage, fields: dict[str, Any]
) -> None:
    start(stage, [], app("web", **fields | GLOBAL))
    before = running(stage, "web")
    typo = Placement(constraints=("node.labels.typo==1",))
    deploy(stage, app("site", placement=typo, **fields | GLOBAL))
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 6)
    assert running(stage, "web") == before


def test_a_rollback_restores_what_a_superseded_deploy_has_stopped(stage: Stage) -> None:
    fields: dict[str, Any] = {
        "ports": (HTTP,),
        "update": UpdatePolicy(order=UpdateOrder.STOP_FIRST),
    }
    client = start(stage, ["80/tcp"], app("web", **fields))
    for others in ((), (app("other"),)):
        deploy(stage, app("site", CRASHING, **fields), *others)
        run(stage, 6)
    stage.advance(400)
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 10)
    assert client.seen["80/tcp"][-1] == "web"


@pytest.mark.parametrize("version", [1, 2, UNPULLABLE])
def test_a_rollback_keeps_the_service_that_a_reverted_rename_has_recreated(
    stage: Stage, version: int
) -> None:
    policy = UpdatePolicy(order=UpdateOrder.STOP_FIRST)
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,), update=policy))
    deploy(stage, app("site", CRASHING, ports=(HTTP,), update=policy))
    run(stage, 6)
    assert not exists(stage, "web")
    deploy(stage, app("web", version, ports=(HTTP,), update=policy), app("other", UNPULLABLE))
    run(stage, 8)
    before = running(stage, "web")
    stage.advance(400)
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 10)
    assert [version_of(stage, task) for task in running(stage, "web")] == [1]
    assert (client.seen["80/tcp"][-1], exists(stage, "site")) == ("web", False)
    assert (running(stage, "web") == before) is (version == 1)


NEEDS_DB = (after("site", "db", Condition.HEALTHY),)


def split(stage: Stage, version: int, *others: ServiceSpec, order: Any = ()) -> None:
    services = app("db", mounts=(DATA,)), app("site", version, ports=(HTTP,))
    deploy(stage, *services, *others, dependencies=order)


def test_a_split_whose_database_crashes_is_repaired_by_the_next_deploy(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,), mounts=(DATA,)))
    services = app("db", CRASHING, mounts=(DATA,)), app("site", ports=(HTTP,))
    deploy(stage, *services)
    run(stage, 10)
    stage.advance(400)
    run(stage, 6)
    assert (stack_update(stage).failed, stack_update(stage).state.is_active) == ("db", False)
    split(stage, 1)
    finish(stage, seconds=60)
    assert client.seen["80/tcp"][-1] == "site"


def test_a_failure_after_a_split_keeps_the_successor_that_has_the_port(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,), mounts=(DATA,)))
    split(stage, 1, app("other", UNPULLABLE))
    run(stage, 10)
    stage.advance(400)
    run(stage, 6)
    assert (stack_update(stage).state, client.seen["80/tcp"][-1]) == (UpdateState.PAUSED, "site")


def test_a_split_is_paused_if_a_rollback_would_leave_nobody_with_the_port(stage: Stage) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,), mounts=(DATA,)))
    split(stage, CRASHING, app("web", 2))
    run(stage, 16)
    stage.advance(400)
    run(stage, 6)
    assert (stack_update(stage).state, client.seen["80/tcp"][-1]) == (UpdateState.PAUSED, "web")


@pytest.mark.parametrize("others", [(), (app("site"),)], ids=["new", "existing"])
def test_a_split_is_rejected_if_one_successor_depends_on_the_other(
    stage: Stage, others: tuple[ServiceSpec, ...]
) -> None:
    client = start(stage, ["80/tcp"], app("web", ports=(HTTP,), mounts=(DATA,)), *others)
    with pytest.raises(CallError, match="cannot be split into 'db' and 'site'"):
        split(stage, 2, order=NEEDS_DB)
    for order in ((), NEEDS_DB):
        split(stage, 2, order=order)
        finish(stage)
    assert client.seen["80/tcp"][-1] == "site"


def test_a_rollback_knows_of_a_superseded_rename_with_storage(stage: Stage) -> None:
    start(stage, [], app("db", mounts=(DATA,)))
    for version in (1, UNPULLABLE):
        deploy(stage, app("postgres", mounts=(DATA,)), app("other", version))
        run(stage, 6, stalled=("other",))
    stage.advance(400)
    run(stage, 10)
    assert "postgres has taken over the storage of db" in stack_update(stage).message
    assert (exists(stage, "db"), exists(stage, "postgres")) == (False, True)


@pytest.mark.parametrize("is_route", [False, True], ids=["port", "route"])
def test_traffic_follows_the_tasks_to_another_target_port(stage: Stage, is_route: bool) -> None:
    def make(version: int, target: int) -> ServiceSpec:
        port, route = replace(HTTP, target=target), replace(ROUTE, port=target)
        fields = {"routes": (route,)} if is_route else {"ports": (port,)}
        return app("web", version, replicas=4, **fields)

    client = start(stage, [], make(1, 80))
    seen: list[tuple[int, int]] = []
    look = stage.store.on_commit

    def connect(changes: list[Change]) -> None:
        look(changes)
        if stage.service("web").ports != stage.service("web").spec.ports:
            return  # Unlike the stage, the store allocates ports in the same command.
        [web] = client.services
        labels = (int(value) for label, value in web.router_labels if label.endswith(".port"))
        [target] = (*labels, *(port.target for port in web.ports))
        tasks = [stage.store.tables.get(Task, item.task_id) for item in web.endpoints]
        assert len(tasks) >= 2
        seen.extend((version_of(stage, task), target) for task in tasks if task)

    stage.store.on_commit = connect
    deploy(stage, make(UNPULLABLE, 8080))
    finish(stage, UpdateState.ROLLBACK_COMPLETED, 10)
    deploy(stage, make(2, 8080))
    finish(stage)
    assert set(seen) == {(1, 80), (2, 8080)}


def test_a_successor_with_the_old_name_as_an_alias_inherits_its_virtual_ip(stage: Stage) -> None:
    start(stage, [], app("web"))
    [cached] = stage.service("web").vips
    deploy(stage, app("site", networks=(NetworkUse(network="net", aliases=("web",)),)))
    finish(stage, seconds=8)
    assert cached in stage.service("site").vips


def test_a_container_is_not_the_same_application_as_a_process() -> None:
    assert not is_same_application(app("site"), service("web"))


def test_a_plan_lists_the_handovers(stage: Stage) -> None:
    fields: dict[str, Any] = {"ports": (HTTP,), "routes": (ROUTE,)} | KINDS["alias"][1]
    start(stage, [], app("web", **fields), app("db", mounts=(DATA,)))
    spec = shop(app("site", **fields), app("postgres", mounts=(DATA,)), networks=NETWORKS)
    assert sorted(map(describe_handover, stage.plan(spec, prune=True).handovers)) == [
        "postgres takes over the data from db; it starts after db has stopped",
        "site takes over port 80/tcp, routes for shop.example.com, the alias api from web once it "
        "is ready",
    ]
