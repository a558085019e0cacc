"""The gateway on one manager's store, asked as Docker's clients ask."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from skep.domain.base import ClusterId, NodeId, RegistryId, VolumeId, replace
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.session import VolumeDeleted
from skep.domain.rows.objects import (
    Cluster,
    Network,
    Object,
    Registry,
    Service,
    Volume,
    VolumeLocation,
)
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.service import ExposedPort, HealthCheck
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.errors import CallError, Code
from skep.manager.control.service import Control
from skep.manager.dispatcher.core.nodes import record_volume_deletion
from skep.manager.dockerapi import streams
from skep.manager.dockerapi.calls import REMOVAL_TIMEOUT_S
from skep.manager.dockerapi.context import (
    MAX_STALENESS_S,
    RETRY_INTERVAL_S,
    ReadBarrier,
    create_context,
)
from skep.manager.dockerapi.messages import Request, Response
from skep.manager.dockerapi.service import DockerApiRouter
from skep.manager.leader.bootstrap import ManagerConfig
from skep.manager.leader.client import LeaderClient
from skep.manager.raft.core.members import Members
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from skep.runtime.env import Env
from skep.runtime.env import Service as Served
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, service_spec
from tests.unit.manager.fake_raft import FakeRaft

CONFIG = ManagerConfig(
    cluster_id=ClusterId("c1"),
    node_id=NodeId("n1"),
    block=1,
    raft_id=1,
    initial_members=Members(()),
    release="1.2.3",
)
TASK = {"ContainerSpec": {"Image": "nginx:1", "Env": ["A=1"]}}
WEB = {
    "Name": "web",
    "TaskTemplate": TASK,
    "Mode": {"Replicated": {"Replicas": 2}},
}


class Bench:
    """One manager that leads, and whose callers may do what `allowed` says."""

    def __init__(self, env: Env) -> None:
        self.env = env
        self.store = Store(env)
        self.raft = FakeRaft(self.store)
        self.leader = LeaderClient(env, is_leader=True)
        self.refused = ""
        handlers = Control(env, self.store, self.leader).handlers()
        served = Served(calls=handlers, authorize=self._authorize)
        self.gateway = DockerApiRouter(create_context(env, self.store, self.leader, CONFIG, served))

    def _authorize(self, method: str, request: bytes = b"") -> None:
        if self.refused and self.refused in method:
            raise CallError(Code.PERMISSION_DENIED, f"{method} is for admins")

    async def ask(self, method: str, path: str, body: Any = None, **query: str) -> tuple[int, Any]:
        data = b"" if body is None else json.dumps(body).encode()
        answer = await self.gateway.serve(Request(method, path, query, data))
        assert isinstance(answer, Response)
        return answer.status, json.loads(answer.body) if answer.body else None

    async def found(self) -> None:
        await self.store.update(lambda tx: tx.create(Cluster(id="c1")))


def _write(row: Service, tx: Transaction) -> None:
    tx.update(row)


def _create(row: Object, tx: Transaction) -> None:
    tx.create(row)


def _delete(row: Object, tx: Transaction) -> None:
    tx.remove(type(row), row.id)


def on_bench(body: Callable[[Bench], Awaitable[None]]) -> None:
    async def run(env: Env) -> None:
        bench = Bench(env)
        await bench.found()
        await body(bench)

    in_simulation(run, range(2))


def test_events_end_with_the_right_to_them() -> None:
    async def body(bench: Bench) -> None:
        answer = await bench.gateway.serve(Request("GET", "/events", {}, b""))
        assert isinstance(answer, Response)
        assert answer.chunks is not None
        web = service("web")
        await bench.store.update(lambda tx: tx.create(web))
        seen = asyncio.ensure_future(_all(answer.chunks))
        await bench.env.turn()
        bench.refused = "Watch"
        await bench.store.update(partial(_delete, web))
        assert b"remove" not in await seen

    on_bench(body)


def test_streams_of_events_are_few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "WATCHERS_LIMIT", 1)

    async def body(bench: Bench) -> None:
        first = await bench.gateway.serve(Request("GET", "/events", {}, b""))
        assert isinstance(first, Response)
        assert first.chunks is not None
        reading = asyncio.ensure_future(_all(first.chunks))
        await bench.env.clock.sleep(0.1)
        status, refusal = await bench.ask("GET", "/events")
        assert status != 200
        assert "all 1 event streams are already in use" in refusal["message"]
        reading.cancel()

    on_bench(body)


async def _all(chunks: AsyncGenerator[bytes, None]) -> bytes:
    return b"".join([chunk async for chunk in chunks])


def test_a_service_s_life() -> None:
    async def body(bench: Bench) -> None:
        status, created = await bench.ask("POST", "/v1.41/services/create", WEB)
        assert status == 201
        status, web = await bench.ask("GET", "/services/web")
        assert (status, web["ID"]) == (200, created["ID"])
        assert web["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=1"]
        assert await bench.ask("GET", "/v1.51/services") == (200, [web])
        web["Spec"]["Mode"]["Replicated"]["Replicas"] = 5
        index = str(web["Version"]["Index"])
        path = f"/services/{web['ID']}/update"
        assert (await bench.ask("POST", path, web["Spec"], version=index))[0] == 200
        _, [changed] = await bench.ask("GET", "/services")
        assert changed["Spec"]["Mode"]["Replicated"]["Replicas"] == 5
        # It was read before the last change.
        status, refused = await bench.ask("POST", path, web["Spec"], version=index)
        assert status == 500
        assert "update out of sequence" in refused["message"]
        assert await bench.ask("DELETE", "/services/web") == (200, None)
        assert await bench.ask("GET", "/services") == (200, [])

    on_bench(body)


def test_a_service_shows_what_was_set_and_defaults_that_were_written_out_or_asked_for() -> None:
    async def body(bench: Bench) -> None:
        restart = {"Condition": "any", "Delay": 5_000_000_000, "MaxAttempts": 0}
        path = "/services/web"
        await bench.ask("POST", "/services/create", WEB)
        plain = (await bench.ask("GET", path))[1]
        task = plain["Spec"]["TaskTemplate"]
        assert task["ContainerSpec"] == {
            **{"Image": "nginx:1", "Env": ["A=1"], "Isolation": "default"},
        }
        assert task["Resources"] == {"Limits": {}, "Reservations": {}}
        assert not {"RestartPolicy", "LogDriver", "Networks"} & set(task)
        assert not {"UpdateConfig", "RollbackConfig"} & set(plain["Spec"])

        asked = (await bench.ask("GET", path, insertDefaults="true"))[1]["Spec"]
        assert asked["TaskTemplate"]["RestartPolicy"] == restart
        assert asked["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] == 10_000_000_000
        assert asked["UpdateConfig"]["Parallelism"] == 1

        # Ansible would write them again each time if it didn't find them.
        wanted = {**plain["Spec"], "TaskTemplate": {**task, "RestartPolicy": restart}}
        version = str(plain["Version"]["Index"])
        assert (await bench.ask("POST", f"{path}/update", wanted, version=version))[0] == 200
        found = (await bench.ask("GET", path))[1]
        assert found["Spec"] == wanted
        (row,) = bench.store.tables.all(Service)
        assert (row.revision, row.task_revision) == (2, 1)

    on_bench(body)


def test_a_service_is_on_its_node_s_network_as_by_docker_s_command() -> None:
    async def body(bench: Bench) -> None:
        names = {each["Name"]: each for each in (await bench.ask("GET", "/networks"))[1]}
        assert {"host", "bridge", "none"} <= set(names)
        assert (names["host"]["Scope"], names["host"]["Driver"]) == ("local", "host")
        # `docker service create --network host` asks for its id; files have its name, and an alias.
        _, host = await bench.ask("GET", "/networks/host", scope="swarm")
        for target in ({"Target": host["Id"]}, {"Target": "host", "Aliases": ["web"]}):
            spec = {**WEB, "TaskTemplate": {**TASK, "Networks": [target]}}
            assert (await bench.ask("POST", "/services/create", spec))[0] == 201
            (row,) = bench.store.tables.all(Service)
            assert (row.spec.task.run.container.network_mode, row.spec.task.networks) == (
                "host",
                (),
            )
            _, web = await bench.ask("GET", "/services/web")
            assert web["Spec"]["TaskTemplate"]["Networks"] == [{"Target": host["Id"]}]
            version = str(web["Version"]["Index"])
            path = "/services/web/update"
            assert (await bench.ask("POST", path, web["Spec"], version=version))[0] == 200
            assert next(iter(bench.store.tables.all(Service))).spec == row.spec
            await bench.store.update(partial(_delete, row))
        status, refused = await bench.ask("DELETE", "/networks/host")
        assert (status, "cannot be removed" in refused["message"]) == (403, True)

    on_bench(body)


def test_volumes_are_created_before_services_that_use_them() -> None:
    """Arcane creates each volume of a file that has a driver, and again with each deploy."""

    async def body(bench: Bench) -> None:
        label = {STACK_LABEL: "shop"}
        wanted = {"Name": "shop_db", "Driver": "local", "DriverOpts": None, "Labels": label}
        for _ in range(2):
            status, made = await bench.ask("POST", "/volumes/create", wanted)
            assert (status, made["Name"], made["Labels"]) == (201, "shop_db", label)
            assert made == (await bench.ask("GET", "/volumes/shop_db"))[1]
        options = {"type": "nfs", "o": "addr=192.0.2.1", "device": ":/a"}
        other = {"Name": "media", "DriverOpts": options}
        assert (await bench.ask("POST", "/volumes/create", other))[1]["Options"] == options
        _, unnamed = await bench.ask("POST", "/volumes/create", {})
        plugin = {"Name": "x", "ClusterVolumeSpec": {"AccessMode": {}}}
        assert (await bench.ask("POST", "/volumes/create", plugin))[0] == 400

        filters = json.dumps({"label": [STACK_LABEL], "driver": ["local"]})
        _, found = await bench.ask("GET", "/volumes", filters=filters)
        assert [each["Name"] for each in found["Volumes"]] == ["shop_db"]
        mount = {"Type": "volume", "Source": "shop_db", "Target": "/data"}
        container = {"Image": "nginx:1", "Mounts": [mount]}
        spec = {"Name": "shop_web", "TaskTemplate": {"ContainerSpec": container}}
        assert (await bench.ask("POST", "/services/create", spec))[0] == 201
        assert (await bench.ask("DELETE", "/volumes/shop_db"))[0] == 409

        # Portainer marks volumes as unused by this list.
        for word, names in (("true", {"media", unnamed["Name"]}), ("false", {"shop_db"})):
            filters = json.dumps({"dangling": [word]})
            _, found = await bench.ask("GET", "/volumes", filters=filters)
            assert {each["Name"] for each in found["Volumes"]} == names
        # Only volumes without a name, unless all are meant; never one that a service uses.
        _, pruned = await bench.ask("POST", "/volumes/prune")
        assert pruned["VolumesDeleted"] == [unnamed["Name"]]
        _, pruned = await bench.ask("POST", "/volumes/prune", filters='{"all": {"1": true}}')
        # Its files are on another server.
        assert pruned["VolumesDeleted"] == []
        await bench.ask("DELETE", "/services/shop_web")
        await bench.store.update(lambda tx: tx.remove(Service, next(iter(tx.all(Service))).id))
        _, pruned = await bench.ask("POST", "/volumes/prune", filters='{"all": {"1": true}}')
        assert pruned["VolumesDeleted"] == ["shop_db"]

    on_bench(body)


def test_unused_networks_are_pruned() -> None:
    async def body(bench: Bench) -> None:
        for name in ("front", "back"):
            assert (await bench.ask("POST", "/networks/create", {"Name": name}))[0] == 201
        spec = {**WEB, "TaskTemplate": {**TASK, "Networks": [{"Target": "front"}]}}
        assert (await bench.ask("POST", "/services/create", spec))[0] == 201
        found = await bench.ask("POST", "/networks/prune")
        assert found == (200, {"NetworksDeleted": ["back"]})

    on_bench(body)


def test_a_name_can_be_used_again_once_its_service_is_removed() -> None:
    async def body(bench: Bench) -> None:
        for path, spec in (("services", WEB), ("networks", {"Name": "web"})):
            assert (await bench.ask("POST", f"/{path}/create", spec))[0] == 201
            assert (await bench.ask("DELETE", f"/{path}/web"))[0] in (200, 204)
            again = bench.env.spawn("again", bench.ask("POST", f"/{path}/create", spec))
            await bench.env.clock.sleep(1.0)
            kind = Service if path == "services" else Network
            (old,) = bench.store.tables.all(kind)
            assert not again.done()
            await bench.store.update(partial(_delete, old))
            assert (await again)[0] == 201
            (new,) = bench.store.tables.all(kind)
            assert new.id != old.id

    on_bench(body)


def test_a_name_isn_t_waited_for_forever() -> None:
    async def body(bench: Bench) -> None:
        await bench.ask("POST", "/services/create", WEB)
        await bench.ask("DELETE", "/services/web")
        began = bench.env.clock.now()
        status, refused = await bench.ask("POST", "/services/create", WEB)
        assert status == 409
        assert REMOVAL_TIMEOUT_S <= bench.env.clock.now() - began < REMOVAL_TIMEOUT_S + 1
        assert "still being removed" in refused["message"]

    on_bench(body)


def test_a_volume_is_removed_with_its_files_as_docker_does() -> None:
    async def body(bench: Bench) -> None:
        place = VolumeLocation(service_name="old", slot=1, node_id=NodeId("n1"))
        volume = Volume(id=VolumeId("v1"), name="data", locations=(place,))
        mounts = [{"Type": "volume", "Source": "data", "Target": "/data"}]
        task = {"ContainerSpec": {"Image": "db", "Command": ["db"], "Mounts": mounts}}
        for row in (node(), volume):
            await bench.store.update(partial(_create, row))
        created = await bench.ask("POST", "/services/create", {"Name": "db", "TaskTemplate": task})
        assert created[0] == 201, created
        status, refused = await bench.ask("DELETE", "/volumes/data")
        assert (status, "is used by service db" in refused["message"]) == (409, True)
        await bench.ask("DELETE", "/services/db")
        removing = bench.env.spawn("removing", bench.ask("DELETE", "/volumes/data"))
        await bench.env.clock.sleep(1.0)
        assert not removing.done()
        done = VolumeDeleted(id=volume.id)
        await bench.store.update(
            partial(record_volume_deletion, node_id=NodeId("n1"), deleted=done)
        )
        assert (await removing)[0] == 204
        assert (await bench.ask("DELETE", "/volumes/data"))[0] == 404
        assert (await bench.ask("DELETE", "/volumes/data", force="1"))[0] == 204

    on_bench(body)


def test_a_service_gets_a_name() -> None:
    async def body(bench: Bench) -> None:
        image = {"ContainerSpec": {"Image": "registry.example.org/team/my.web:1.2"}}
        names = set()
        for _ in range(2):
            status, made = await bench.ask("POST", "/services/create", {"TaskTemplate": image})
            assert status == 201
            names.add((await bench.ask("GET", f"/services/{made['ID']}"))[1]["Spec"]["Name"])
        assert len(names) == 2
        assert all(name.startswith("my-web-") for name in names)

    on_bench(body)


def test_parameters_of_an_update_may_be_in_its_body_as_well() -> None:
    async def body(bench: Bench) -> None:
        await bench.ask("POST", "/services/create", WEB)
        read = (await bench.ask("GET", "/services/web"))[1]
        version = read["Version"]["Index"]
        spec = {**read["Spec"], "Labels": {"a": "b"}, "version": version}
        path = "/services/web/update"
        assert (await bench.ask("POST", path, spec, version=str(version)))[0] == 200
        assert (await bench.ask("GET", "/services/web"))[1]["Spec"]["Labels"] == {"a": "b"}

    on_bench(body)


def test_an_update_isn_t_refused_for_what_managers_write_meanwhile() -> None:
    async def body(bench: Bench) -> None:
        await bench.ask("POST", "/services/create", WEB)
        _, web = await bench.ask("GET", "/services/web")
        for _ in range(3):
            [row] = bench.store.tables.all(Service)
            changed = replace(row, image_problem=f"{row.image_problem}x")
            await bench.store.update(partial(_write, changed))
        _, again = await bench.ask("GET", "/services/web")
        assert again["Version"] == web["Version"]
        web["Spec"]["Labels"] = {"a": "b"}
        index = str(web["Version"]["Index"])
        status, _ = await bench.ask("POST", "/services/web/update", web["Spec"], version=index)
        assert status == 200

    on_bench(body)


def test_what_doesn_t_exist_and_what_isn_t_allowed_is_told_in_docker_s_form() -> None:
    async def body(bench: Bench) -> None:
        assert await bench.ask("GET", "/services/x") == (404, {"message": "service x not found"})
        assert await bench.ask("GET", "/nonsense") == (404, {"message": "page not found"})
        # Otherwise `docker inspect` ends there.
        assert (await bench.ask("GET", "/images/x/json"))[0] == 404
        assert (await bench.ask("GET", "/plugins/x/json"))[0] == 404
        status, refused = await bench.ask("POST", "/containers/create", {})
        assert status == 501
        assert "docker service" in refused["message"]
        update = {"version": "9" * 5000}
        assert (await bench.ask("POST", "/services/x/update", {}, **update))[0] == 400
        status, refused = await bench.ask("POST", "/services/create", {"Name": 1})
        assert status == 400
        bench.refused = "Create"
        status, refused = await bench.ask("POST", "/services/create", WEB)
        assert status == 403
        assert "is for admins" in refused["message"]

    on_bench(body)


def test_without_a_leader_the_last_known_state_is_shown() -> None:
    async def body(bench: Bench) -> None:
        await bench.ask("POST", "/services/create", WEB)
        bench.leader.is_leader = False
        await bench.env.clock.sleep(MAX_STALENESS_S)
        status, services = await bench.ask("GET", "/services")
        assert (status, len(services)) == (200, 1)
        _, info = await bench.ask("GET", "/info")
        assert "has no leader" in info["Swarm"]["Error"]
        bench.leader.is_leader = True
        await bench.env.clock.sleep(RETRY_INTERVAL_S)
        await bench.ask("GET", "/services")
        _, info = await bench.ask("GET", "/info")
        assert not info["Swarm"]["Error"]

    on_bench(body)


def test_one_question_to_the_leader_answers_all_that_wait_for_news() -> None:
    async def body(bench: Bench) -> None:
        asked = 0

        async def read_index(*, deadline_s: float) -> int:
            nonlocal asked
            asked += 1
            await bench.env.clock.sleep(1.0)
            return 0

        bench.raft.read_index = read_index  # type: ignore[method-assign]
        freshness = ReadBarrier(bench.env, bench.store, bench.leader)
        await asyncio.gather(*(freshness.wait(after_write=True) for _ in range(100)))
        assert asked == 2

    on_bench(body)


def test_a_manager_that_has_yet_to_hear_from_a_leader_shows_nothing() -> None:
    async def body(bench: Bench) -> None:
        bench.leader.is_leader = False
        for _ in range(2):
            status, refused = await bench.ask("GET", "/services")
            assert status == 503
            assert "has not synced the cluster state yet" in refused["message"]

    on_bench(body)


def test_what_was_read_and_posted_back_changes_nothing() -> None:
    """As `docker service scale` and docker-py do, also for services of Skep's own stack files."""

    async def body(bench: Bench) -> None:
        spec = service_spec("plain", exposed=(ExposedPort(target=80),))
        await bench.store.update(lambda tx: tx.create(service(spec=spec, name="plain")))
        _, found = await bench.ask("GET", "/services/plain")
        index = str(found["Version"]["Index"])
        status, _ = await bench.ask("POST", "/services/plain/update", found["Spec"], version=index)
        [row] = bench.store.tables.all(Service)
        assert (status, row.spec) == (200, spec)
        found["Spec"]["Mode"]["Replicated"]["Replicas"] = 7
        await bench.ask("POST", "/services/plain/update", found["Spec"], version=index)
        [row] = bench.store.tables.all(Service)
        assert row.spec == replace(spec, replicas=7)
        assert row.task_revision == 1

    on_bench(body)


def test_an_old_client_keeps_what_it_doesn_t_know() -> None:
    async def body(bench: Bench) -> None:
        spec = service_spec("plain")
        health = HealthCheck(test=("CMD", "a"), start_interval_ns=10**9)
        run = replace(spec.task.run, health=health)
        spec = replace(spec, task=replace(spec.task, run=run))
        await bench.store.update(lambda tx: tx.create(service(spec=spec, name="plain")))
        _, found = await bench.ask("GET", "/v1.41/services/plain")
        del found["Spec"]["TaskTemplate"]["ContainerSpec"]["Healthcheck"]["StartInterval"]
        found["Spec"]["Mode"]["Replicated"]["Replicas"] = 7
        index = str(found["Version"]["Index"])
        await bench.ask("POST", "/v1.41/services/plain/update", found["Spec"], version=index)
        [row] = bench.store.tables.all(Service)
        assert row.spec == replace(spec, replicas=7)

    on_bench(body)


def test_a_change_waits_for_the_next_leader() -> None:
    async def body(bench: Bench) -> None:
        await bench.ask("GET", "/services")
        bench.leader.is_leader = False
        bench.env.clock.call_at(
            bench.env.now() + 3, lambda: setattr(bench.leader, "is_leader", True)
        )
        status, _ = await bench.ask("POST", "/services/create", WEB)
        assert status == 201
        bench.leader.is_leader = False
        status, refused = await bench.ask("DELETE", "/services/web")
        assert status == 503
        assert "does not have a leader" in refused["message"]

    on_bench(body)


def test_lists_of_what_a_cluster_lacks_are_empty() -> None:
    """Web pages show nothing at all if one of their lists is missing."""

    async def body(bench: Bench) -> None:
        for path in ("/images/json", "/plugins", "/containers/json"):
            assert await bench.ask("GET", path) == (200, [])
        _, usage = await bench.ask("GET", "/system/df")
        assert usage["Images"] == usage["Volumes"] == usage["Containers"] == []

    on_bench(body)


def test_services_of_a_network_are_shown_where_they_are_asked_for() -> None:
    async def body(bench: Bench) -> None:
        await bench.ask("POST", "/networks/create", {"Name": "back"})
        _, found = await bench.ask("GET", "/networks/back", verbose="true")
        assert found["Services"] == {}
        _, found = await bench.ask("GET", "/networks/back")
        assert "Services" not in found

    on_bench(body)


def test_callers_without_any_rights_get_nothing() -> None:
    async def body(bench: Bench) -> None:
        bench.refused = "GetCluster"
        for path in ("/_ping", "/version", "/images/json", "/exec/x/json", "/nonsense"):
            assert (await bench.ask("GET", path))[0] == 403

    on_bench(body)


def test_deployers_use_the_login_at_a_registry_that_an_admin_has_set() -> None:
    """`docker stack deploy --with-registry-auth` sends their own."""
    login = base64.urlsafe_b64encode(b'{"username": "dora", "password": "p"}').decode()
    data = json.dumps(WEB).encode()

    async def body(bench: Bench) -> None:
        bench.refused = "SetRegistry"
        request = Request("POST", "/services/create", {}, data, registry_auth=login)
        refused = await bench.gateway.serve(request)
        assert isinstance(refused, Response)
        assert refused.status == 403
        row = Registry(id=RegistryId("r1"), name="docker.io", username="ann", password="q")
        await bench.store.update(lambda tx: tx.create(row))
        created = await bench.gateway.serve(request)
        assert isinstance(created, Response)
        assert created.status == 201

    on_bench(body)


def test_the_login_that_comes_with_a_stack_is_for_that_stack() -> None:
    login = base64.urlsafe_b64encode(b'{"username": "dora", "password": "p"}').decode()
    data = json.dumps({**WEB, "Labels": {STACK_LABEL: "shop"}}).encode()

    async def body(bench: Bench) -> None:
        await bench.gateway.serve(
            Request("POST", "/services/create", {}, data, registry_auth=login)
        )
        assert [row.name for row in bench.store.tables.all(Registry)] == ["shop@docker.io"]

    on_bench(body)


def test_a_change_of_the_cluster_names_the_version_that_it_was_made_from() -> None:
    async def body(bench: Bench) -> None:
        _, info = await bench.ask("GET", "/info")
        cluster = info["Swarm"]["Cluster"]
        index, spec = cluster["Version"]["Index"], cluster["Spec"]
        assert await bench.ask("POST", "/swarm/update", spec, version=str(index)) == (200, None)
        status, refused = await bench.ask("POST", "/swarm/update", spec, version=str(index + 1))
        assert (status, "update out of sequence" in refused["message"]) == (500, True)

    on_bench(body)


def test_deployers_of_some_stacks_deploy_them() -> None:
    """The requests of `docker stack deploy`."""
    label = {STACK_LABEL: "shop"}
    identity = Identity(cluster_id=ClusterId("c1"), role=Role.DEPLOYER, name="anna")

    async def body(bench: Bench) -> None:
        anna = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop",))
        await bench.store.update(lambda tx: tx.create(anna))
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        data = base64.b64encode(b"x").decode()
        made = {}
        for kind in ("networks", "secrets", "configs"):
            wanted = {"Name": f"shop_{kind}", "Labels": label}
            wanted |= {} if kind == "networks" else {"Data": data}
            status, made[kind] = await bench.ask("POST", f"/{kind}/create", wanted)
            assert status == 201, made
            found = (
                await bench.ask("GET", f"/{kind}", filters=json.dumps({"label": [STACK_LABEL]}))
            )[1]
            assert [(row.get("Spec") or row)["Labels"] for row in found] == [label]
        container = {
            "Image": "nginx:1",
            "Secrets": [{"SecretID": made["secrets"]["ID"], "SecretName": "shop_secrets"}],
            "Configs": [{"ConfigID": made["configs"]["ID"], "ConfigName": "shop_configs"}],
            "Mounts": [{"Type": "volume", "Source": "shop_data", "Target": "/data"}],
        }
        spec = {
            "Name": "shop_web",
            "Labels": label,
            "TaskTemplate": {
                "ContainerSpec": container,
                "Networks": [{"Target": "shop_networks", "Aliases": ["web"]}],
            },
        }
        status, answer = await bench.ask("POST", "/services/create", spec)
        assert status == 201, answer
        [stack] = bench.store.tables.all(Stack)
        assert (stack.name, stack.revision, len(stack.spec.services)) == ("shop", 1, 1)
        status, refused = await bench.ask(
            "POST", "/networks/create", {"Name": "bank_net", "Labels": {STACK_LABEL: "bank"}}
        )
        assert (status, "limited to the stacks shop" in refused["message"]) == (403, True)
        on_host = {"ContainerSpec": {"Image": "nginx:1"}, "Networks": [{"Target": "host"}]}
        spec = {"Name": "shop_agent", "Labels": label, "TaskTemplate": on_host}
        status, refused = await bench.ask("POST", "/services/create", spec)
        assert (status, "a host namespace" in refused["message"]) == (403, True), refused
        # Deploying it again changes nothing, and `docker stack rm` removes all.
        read = (await bench.ask("GET", "/services/shop_web"))[1]
        index = str(read["Version"]["Index"])
        path = "/services/shop_web/update"
        assert (await bench.ask("POST", path, read["Spec"], version=index))[0] == 200
        wanted = {"Name": "shop_configs", "Labels": label, "Data": data}
        assert (await bench.ask("POST", "/configs/shop_configs/update", wanted, version="1"))[
            0
        ] == 200
        assert (await bench.ask("DELETE", "/services/shop_web"))[0] == 200
        for kind in ("secrets", "configs", "networks"):
            assert (await bench.ask("DELETE", f"/{kind}/shop_{kind}"))[0] == 204
        assert not bench.store.tables.count(Stack)

    on_bench(body)
