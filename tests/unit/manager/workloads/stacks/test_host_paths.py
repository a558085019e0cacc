"""Tests for checking a stack's host paths against the nodes, and for placing its tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, cast

import pytest

from skep.domain.base import ClusterId, NodeId, TaskId, replace
from skep.domain.identity import Caller, Identity, Role
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.paths import (
    HostPathState,
    PathProblem,
    PathRequest,
    PathResponse,
    PathStatus,
)
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.options.option import with_value
from skep.domain.rows.devices import DeviceInventory
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, Availability, Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.container import ContainerSpec, Device
from skep.domain.spec.service import DOCKER, Placement, ServiceMode, ServiceSpec, StackSpec
from skep.domain.spec.storage import LocalPath, LocalPathState, Mount, MountKind, ProjectMount
from skep.errors import CallError
from skep.manager.api.control.core.planning import plan_stack
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.api.control.paths import PathProber
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.identity.meter import UserMeter
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.place import place
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.storage import store_bindings
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.workloads.mounts.core.host_paths import describe_copies
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey, paths_to_probe
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import docker_node, task
from tests.unit.manager.fake_raft import FakeRaft

CONTENT, EMPTY, VANISHED = HostPathState.CONTENT, HostPathState.EMPTY, HostPathState.VANISHED
VOLUME = Mount(kind=MountKind.VOLUME, source="shop_files", target="/files")


def bind(source: str, *, is_read_only: bool = False) -> Mount:
    return Mount(kind=MountKind.BIND, source=source, target=source, is_read_only=is_read_only)


def mounting(*mounts: Mount, name: str = "db", **run: Any) -> ServiceSpec:
    return spec(name, mounts=mounts, **run)


def constrained(service: ServiceSpec, hostname: str) -> ServiceSpec:
    placement = Placement(constraints=(f"node.hostname == {hostname}",))
    return replace(service, task=replace(service.task, placement=placement))


class Cluster(MemoryStore):
    """Three nodes. `files` maps "node:path" to a state, and other paths are missing."""

    def __init__(self, files: Mapping[str, HostPathState] = {}, third: Node | None = None) -> None:
        super().__init__(docker_node("n1"), docker_node("n2"), third or docker_node("n3"))
        self.files = dict(files)
        self.problems: dict[str, PathProblem] = {}
        self.responding = ["n1", "n2"] if third else ["n1", "n2", "n3"]

    def request(self, *specs: ServiceSpec, is_short: bool = True) -> DeployStackRequest:
        sources = tuple(mount.source for item in specs for mount in item.task.run.mounts)
        stack = StackSpec(name="shop", services=specs, created_paths=sources if is_short else ())
        return DeployStackRequest(request_id="r", spec=stack)

    def survey(self, stack: StackSpec) -> PathSurvey:
        def status(key: str) -> PathStatus:
            return PathStatus(
                state=self.files.get(key, HostPathState.MISSING),
                identity=key,
                problem=self.problems.get(key),
            )

        paths = paths_to_probe(self.tables, stack)
        return PathSurvey(
            {NodeId(name): {p: status(f"{name}:{p}") for p in paths} for name in self.responding}
        )

    def submit(self, request: DeployStackRequest, survey: PathSurvey | None = None) -> str:
        found = survey or self.survey(request.spec)
        response = self.transact(lambda tx: deploy_stack(tx, request, self.new_id, found))
        return "\n".join(response.path_notes)

    def apply(self, *specs: ServiceSpec, is_short: bool = True) -> str:
        return self.submit(self.request(*specs, is_short=is_short))

    def reject(self, *specs: ServiceSpec, is_short: bool = True) -> str:
        before = self.content()
        with pytest.raises(CallError) as caught:
            self.apply(*specs, is_short=is_short)
        assert self.content() == before
        return caught.value.message

    def new_task(self, name: str) -> Task:
        service = self.service(name)
        revision = service.task_revision
        return task(
            TaskId(self.new_id()), service_id=service.id, service_name=name, revision=revision
        )

    def start(self, name: str = "db") -> str | None:
        """Place a task, record it as having run, and return its node."""

        def write(tx: Transaction) -> str | None:
            loads = loads_by_node({row.id: row for row in tx.all(Node)})
            places = VolumeLocations(tx.all(Volume), loads)
            [placed] = place([self.new_task(name)], loads, RequirementsReader(tx).read, places)
            store_bindings(tx, placed.volumes, self.new_id)
            tx.create(replace(placed.task, node_id=placed.node_id, healthy_at_ns=1))
            return placed.node_id

        return self.transact(write)

    def forget(self, name: str) -> None:
        """Delete a service and its tasks, as after the removal of its stack."""
        service = self.service(name)

        def write(tx: Transaction) -> None:
            for row in tuple(tx.tasks_of_service(service.id)):
                tx.remove(Task, row.id)
            tx.remove(Service, service.id)

        self.transact(write)

    def creatable(self, name: str = "db") -> list[str]:
        assignment = Dependencies(self.tables).assignment(self.new_task(name))
        assert assignment is not None
        return [row.path for row in assignment.host_paths if row.may_create]


@pytest.mark.parametrize("is_read_only", [False, True])
def test_task_goes_to_the_node_with_the_files(is_read_only: bool) -> None:
    cluster = Cluster({"n1:/srv/db": EMPTY, "n3:/srv/db": CONTENT})
    notes = cluster.apply(mounting(bind("/srv/db", is_read_only=is_read_only)))
    assert notes == "note: db: runs on node n3, where /srv/db exists"
    assert (cluster.start(), cluster.creatable()) == ("n3", [])


def test_service_that_starts_first_goes_where_its_peer_has_a_device() -> None:
    cluster = Cluster({"n2:/dev/ttyUSB0": CONTENT})
    container = ContainerSpec(devices=(Device(source="/dev/ttyUSB0"),))
    cluster.apply(mounting(VOLUME), mounting(VOLUME, name="radio", container=container))
    assert (cluster.start("db"), cluster.start("radio")) == ("n2", "n2")


def test_global_service_skips_the_nodes_that_report_no_such_device() -> None:
    third = docker_node("n3")
    third = with_value(third, "description.inventory", DeviceInventory(lists_paths=True))
    container = ContainerSpec(devices=(Device(source="/dev/ttyUSB0"),))
    radio = replace(spec("radio", container=container), mode=ServiceMode.GLOBAL)
    cluster = Cluster({"n1:/dev/ttyUSB0": CONTENT}, third)
    cluster.responding.append("n3")
    assert "where this global service runs" in cluster.reject(radio)
    cluster.files["n2:/dev/ttyUSB0"] = CONTENT
    assert cluster.apply(radio) == "note: radio: runs on nodes n1, n2, where /dev/ttyUSB0 exists"


def test_subdirectory_is_created_next_to_its_parent() -> None:
    cluster = Cluster({"n3:/srv/app": CONTENT})
    cluster.apply(mounting(bind("/srv/app/logs")), mounting(bind("/srv/app"), name="app"))
    assert (cluster.start("db"), cluster.start("app")) == ("n3", "n3")
    assert cluster.creatable() == ["/srv/app/logs"]


def test_created_read_only_path_pins_its_task_and_gets_a_warning() -> None:
    cluster = Cluster()
    assert "will see an empty directory" in cluster.apply(mounting(bind("/m", is_read_only=True)))
    first = cluster.start()
    drained = docker_node(first or "", availability=Availability.DRAIN)
    cluster.transact(lambda tx: tx.update(drained))
    assert (cluster.creatable(), cluster.start()) == (["/m"], None)


@pytest.mark.parametrize(
    "path", ["/etc/timezone", "/var/run/docker.sock", "/dev/ttyUSB0", "/srv/app.yml"]
)
def test_directory_never_stands_in_for_a_file(path: str) -> None:
    assert f"{path} does not exist on any node" in Cluster().reject(mounting(bind(path)))


def test_long_syntax_creates_only_on_request() -> None:
    cluster = Cluster()
    assert "create_host_path" in cluster.reject(mounting(bind("/srv/db")), is_short=False)
    cluster.apply(mounting(replace(bind("/srv/db"), creates_host_path=True)), is_short=False)
    assert cluster.creatable() == ["/srv/db"]


def test_missing_devices_are_rejected() -> None:
    container = ContainerSpec(devices=(Device(source="/dev/dri"),))
    assert "device /dev/dri does not exist" in Cluster().reject(spec("db", container=container))
    backed = replace(VOLUME, driver_options=(("device", "/d"), ("o", "bind"), ("type", "none")))
    assert "/d, the device of volume shop_files," in Cluster().reject(mounting(backed))


@pytest.mark.parametrize("is_read_only", [False, True])
@pytest.mark.parametrize("state", [EMPTY, HostPathState.MISSING])
def test_used_path_is_given_up_only_with_a_confirmation(
    state: HostPathState, is_read_only: bool
) -> None:
    cluster = Cluster({"n2:/srv/db": CONTENT})
    service = mounting(bind("/srv/db", is_read_only=is_read_only))
    cluster.apply(service)
    cluster.start()
    cluster.files["n2:/srv/db"] = state
    cluster.problems["n2:/srv/db"] = PathProblem(id="record", reason="it is gone")
    assert "db will use /srv/db as it is on node n2, although it is gone" in cluster.reject(service)
    cluster.submit(replace(cluster.request(service), accept_new_storage=True))
    assert not any(row.is_wanted for row in cluster.tables.all(Task))
    cluster.apply(service)
    (stack,) = cluster.tables.all(Stack)
    assert [(row.accepted_ids, row.may_create) for row in stack.host_paths] == [
        (("record",), state is not EMPTY)
    ]


def test_reader_avoids_a_node_without_its_disk() -> None:
    cluster = Cluster({"n1:/m": CONTENT, "n3:/m": CONTENT})
    cluster.problems["n1:/m"] = PathProblem(id="record", reason="it is gone")
    assert "runs on node n3," in cluster.apply(mounting(bind("/m", is_read_only=True)))


def test_vanished_path_rejects_a_change_but_not_a_repeated_deploy() -> None:
    cluster, service = Cluster({"n2:/srv/db": CONTENT}), mounting(bind("/srv/db"))
    cluster.submit(cluster.request(constrained(service, "n2")), NO_SURVEY)
    assert cluster.start() == "n2"
    cluster.files = {"n2:/srv/db": VANISHED, "n1:/srv/db": CONTENT}
    assert "warning: db: /srv/db has disappeared" in cluster.apply(constrained(service, "n2"))
    assert "disappeared from node n2" in cluster.reject(mounting(bind("/srv/db"), args=("x",)))
    assert cluster.creatable() == []


@pytest.mark.parametrize(
    ("third", "reason"),
    [
        (docker_node("n3", state=NodeState.DOWN), "is down"),
        (docker_node("n3", can_probe=False), "runs without a container engine"),
        (docker_node("n3"), "did not report"),
    ],
)
def test_path_is_not_created_while_a_silent_node_may_have_it(third: Node, reason: str) -> None:
    cluster, service = Cluster(third=third), mounting(bind("/srv/db"))
    assert f"may be on node n3, which {reason}" in cluster.reject(service)
    cluster.apply(constrained(service, "n1"))
    assert cluster.creatable() == ["/srv/db"]


def test_silent_node_does_not_block_a_path_that_exists() -> None:
    files = {f"{name}:/etc/localtime": CONTENT for name in ("n1", "n2")}
    cluster = Cluster(files, docker_node("n3", state=NodeState.DOWN))
    assert cluster.apply(mounting(bind("/etc/localtime"))) == ""


def test_global_service_creates_what_it_writes_and_needs_what_it_reads() -> None:
    cluster = Cluster({"n1:/srv/x": CONTENT})
    reader = replace(mounting(bind("/srv/x", is_read_only=True)), mode=ServiceMode.GLOBAL)
    assert "exists on node n1 but not on nodes n2, n3" in cluster.reject(reader)
    cluster.apply(replace(mounting(bind("/srv/x")), mode=ServiceMode.GLOBAL))
    assert cluster.creatable() == ["/srv/x"]


def test_paths_on_different_nodes_are_rejected() -> None:
    cluster = Cluster({"n1:/a": CONTENT, "n2:/b": CONTENT})
    assert "/a is on n1, /b is on n2" in cluster.reject(mounting(bind("/a"), bind("/b")))


def test_path_is_not_created_next_to_a_volume_if_its_files_are_elsewhere() -> None:
    cluster = Cluster({"n3:/srv/db": CONTENT})
    cluster.apply(constrained(mounting(VOLUME), "n1"))
    assert cluster.start() == "n1"
    assert "on node n3 but not on node n1" in cluster.reject(mounting(VOLUME, bind("/srv/db")))


def test_finding_a_created_path_changes_no_spec() -> None:
    cluster, service = Cluster(), mounting(bind("/srv/db"))
    cluster.apply(service)
    cluster.files = {f"{cluster.start()}:/srv/db": CONTENT}
    request, before = cluster.request(service), cluster.service("db")
    tx, survey = Transaction(cluster.tables, 0), cluster.survey(request.spec)
    plan = plan_stack(tx, PlanStackRequest(deploy=request), cluster.new_id, survey=survey)
    assert not plan.is_changed
    cluster.apply(service)
    assert (cluster.service("db"), cluster.creatable()) == (before, [])


def test_nothing_is_created_without_a_survey() -> None:
    cluster = Cluster()
    assert cluster.submit(cluster.request(mounting(bind("/srv/db"))), NO_SURVEY) == ""
    assert cluster.creatable() == []


def test_only_admins_probe_and_a_hung_node_is_skipped() -> None:
    queried: list[str] = []

    class Sessions:
        async def query_paths(self, node_id: NodeId, request: PathRequest) -> PathResponse:
            queried.append(node_id)
            if node_id == "hung":
                await asyncio.Event().wait()
            return PathResponse(request_id="", statuses=(PathStatus(state=CONTENT),))

    async def body(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        for row in (docker_node("n1"), docker_node("hung"), docker_node("bare", can_probe=False)):
            await store.update(cast(Any, lambda tx, row=row: tx.create(row)))
        leader = LeaderClient(env, is_leader=True, dispatcher=cast(Any, Sessions()))
        request = Cluster().request(mounting(bind("/srv/db")))

        async def survey_as(role: Role) -> PathSurvey:
            identity = Identity(cluster_id=ClusterId("c"), role=role, name="anna")
            caller = Caller(identity=identity, serial="1", expires_at_ns=1)
            prober = PathProber(env, store, leader, UserMeter(env))
            return (await prober.survey_during(env.clock.sleep(0), request, caller))[1]

        queried.clear()
        assert (await survey_as(Role.DEPLOYER), queried) == (NO_SURVEY, [])
        assert list((await survey_as(Role.ADMIN)).statuses) == ["n1"]
        assert sorted(queried) == ["hung", "n1"]

    in_simulation(body)


def project_request(cluster: Cluster, identity: str, **fields: Any) -> DeployStackRequest:
    """Return a deploy of ./pg, which the client cannot read, and of the missing ./pg/wal."""
    mounts = [replace(bind(f"/app/{p}"), project=ProjectMount(path=p)) for p in ("pg", "pg/wal")]
    unreadable = LocalPath(
        path="pg", state=LocalPathState.CONTENT, problem="cannot be shipped", identity=identity
    )
    local_paths = (unreadable, LocalPath(path="pg/wal", state=LocalPathState.MISSING))
    request = cluster.request(mounting(*mounts, **fields), is_short=False)
    return replace(request, spec=replace(request.spec, local_paths=local_paths))


def test_project_directory_is_used_on_the_node_that_it_was_first_deployed_from() -> None:
    cluster = Cluster({f"{name}:/app/pg": CONTENT for name in ("n1", "n2", "n3")})
    assert "runs on node n2" in cluster.submit(project_request(cluster, "n2:/app/pg"))
    cluster.submit(project_request(cluster, "n3:/app/pg", args=("changed",)))
    assert (cluster.start(), cluster.creatable()) == ("n2", ["/app/pg/wal"])


@pytest.mark.parametrize(("identity", "survey"), [("laptop", None), ("n2:/app/pg", NO_SURVEY)])
def test_project_directory_is_not_used_for_another_machine_or_a_deployer(
    identity: str, survey: PathSurvey | None
) -> None:
    cluster = Cluster({"n2:/app/pg": CONTENT})
    with pytest.raises(CallError, match="cannot be shipped"):
        cluster.submit(project_request(cluster, identity), survey)


def test_project_directory_on_a_silent_node_is_not_copied() -> None:
    third = docker_node("n3")
    description = replace(third.description, attributes=((BOOT_ATTRIBUTE, "b3"),))
    cluster = Cluster(third=replace(third, description=description))
    with pytest.raises(CallError, match="may hold data on node n3"):
        cluster.submit(project_request(cluster, "b3:1:2"))


def test_subpath_needs_a_recent_engine() -> None:
    cluster, service = Cluster(), mounting(replace(VOLUME, subpath="a"))

    def install(name: str, release: str) -> None:
        row = docker_node(name)
        description = replace(row.description, attributes=((DOCKER, release),))
        cluster.transact(lambda tx: tx.update(replace(row, description=description)))

    install("n1", "20.10.24, API 1.41")
    install("n2", "Podman 5.4.2, API 1.41")
    install("n3", "25.0.5, API 1.44")
    assert "requires Docker 26" in cluster.reject(service)
    install("n3", "26.1.5, API 1.45")
    cluster.apply(service)
    assert cluster.start() == "n3"


@pytest.mark.parametrize("is_removed", [False, True])
def test_home_directory_of_another_user_does_not_replace_data(is_removed: bool) -> None:
    def deployed_by(user: str) -> ServiceSpec:
        return mounting(replace(bind(f"/home/{user}/db"), target="/data"))

    cluster = Cluster({"n2:/home/anna/db": CONTENT})
    cluster.apply(deployed_by("anna"))
    assert cluster.start() == "n2"
    if is_removed:
        cluster.forget("db")
    assert "in /home/anna/db on n2" in cluster.reject(deployed_by("bob"))
    cluster.submit(replace(cluster.request(deployed_by("bob")), accept_new_storage=True))


def test_source_without_data_can_be_replaced() -> None:
    cluster = Cluster({"n2:/srv/typo": EMPTY})
    for source in ("/srv/typo", "/srv/db"):
        cluster.apply(mounting(replace(bind(source), target="/data")))
    assert cluster.creatable() == ["/srv/db"]


def test_empty_directory_gets_a_warning_while_another_node_is_down() -> None:
    cluster = Cluster({"n1:/srv/db": EMPTY}, docker_node("n3", state=NodeState.DOWN))
    assert "may have files on node n3" in cluster.apply(mounting(bind("/srv/db")))


def test_deployer_on_a_node_is_warned_about_a_copy() -> None:
    third = docker_node("n3")
    description = replace(third.description, attributes=((BOOT_ATTRIBUTE, "b3"),))
    cluster = Cluster(third=replace(third, description=description))
    for identity, count in (("b3:1:2", 1), ("laptop:1:2", 0)):
        request = project_request(cluster, identity)
        assert len(describe_copies(cluster.tables, request, NO_SURVEY)) == count


@pytest.mark.parametrize("path", ["/srv/db", "/srv/db/exports"])
@pytest.mark.parametrize(
    "rest", [(), (mounting(),), (mounting(bind("/srv/db", is_read_only=True)),)]
)
def test_reader_stays_with_the_files_of_a_former_writer(
    path: str, rest: tuple[ServiceSpec, ...]
) -> None:
    cluster, reader = Cluster(), mounting(bind(path, is_read_only=True), name="reader")
    cluster.submit(cluster.request(mounting(bind("/srv/db")), reader), NO_SURVEY)
    first = cluster.start()
    assert cluster.start("reader") == first
    if not rest:
        cluster.forget("db")
    cluster.submit(replace(cluster.request(reader, *rest), accept_new_storage=True), NO_SURVEY)
    if rest:
        assert cluster.start()
    assert cluster.start("reader") == first
    cluster.transact(
        lambda tx: tx.update(docker_node(first or "", availability=Availability.DRAIN))
    )
    assert cluster.start("reader") is None
