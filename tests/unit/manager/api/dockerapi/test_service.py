"""Tests for the Docker API on one manager's store, using the requests that Docker clients send."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncGenerator
from functools import partial

import pytest

from skep.domain.base import ClusterId, NodeId, RegistryId, TaskId, VolumeId, replace
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.session import VolumeDeleted
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import Network, Object, Registry, Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.service import ExposedPort, HealthCheck
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.manager.api.barrier import MAX_STALENESS_S, RETRY_INTERVAL_S, ReadBarrier
from skep.manager.api.dockerapi import streams
from skep.manager.api.dockerapi.calls import REMOVAL_TIMEOUT_S
from skep.manager.api.dockerapi.messages import Request, Response
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.nodes import record_volume_deletion
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.api.dockerapi.harness import Harness, with_harness
from tests.unit.manager.build import node, service, service_spec

TASK = {"ContainerSpec": {"Image": "nginx:1", "Env": ["A=1"]}}
WEB = {
    "Name": "web",
    "TaskTemplate": TASK,
    "Mode": {"Replicated": {"Replicas": 2}},
}


def _write(row: Service, tx: Transaction) -> None:
    tx.update(row)


def _create(row: Object, tx: Transaction) -> None:
    tx.create(row)


def _delete(row: Object, tx: Transaction) -> None:
    tx.remove(type(row), row.id)


def test_event_stream_ends_when_permission_is_revoked() -> None:
    async def body(bench: Harness) -> None:
        response = await bench.router.serve(Request("GET", "/events", {}, b""))
        assert isinstance(response, Response)
        assert response.chunks is not None
        web = service("web")
        await bench.store.update(lambda tx: tx.create(web))
        received = asyncio.ensure_future(_read_all(response.chunks))
        await bench.env.turn()
        bench.denied_method = "Watch"
        await bench.store.update(partial(_delete, web))
        assert b"remove" not in await received

    with_harness(body)


def test_event_streams_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "WATCHERS_LIMIT", 1)

    async def body(bench: Harness) -> None:
        first = await bench.router.serve(Request("GET", "/events", {}, b""))
        assert isinstance(first, Response)
        assert first.chunks is not None
        reading = asyncio.ensure_future(_read_all(first.chunks))
        await bench.env.clock.sleep(0.1)
        status, error = await bench.request("GET", "/events")
        assert status != 200
        assert "all 1 event streams are already in use" in error["message"]
        reading.cancel()

    with_harness(body)


async def _read_all(chunks: AsyncGenerator[bytes, None]) -> bytes:
    return b"".join([chunk async for chunk in chunks])


def test_service_lifecycle() -> None:
    async def body(bench: Harness) -> None:
        status, created = await bench.request("POST", "/v1.41/services/create", WEB)
        assert status == 201
        status, web = await bench.request("GET", "/services/web")
        assert (status, web["ID"]) == (200, created["ID"])
        assert web["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=1"]
        assert await bench.request("GET", "/v1.51/services") == (200, [web])
        web["Spec"]["Mode"]["Replicated"]["Replicas"] = 5
        index = str(web["Version"]["Index"])
        path = f"/services/{web['ID']}/update"
        assert (await bench.request("POST", path, web["Spec"], version=index))[0] == 200
        _, [changed] = await bench.request("GET", "/services")
        assert changed["Spec"]["Mode"]["Replicated"]["Replicas"] == 5
        # This version is now stale.
        status, error = await bench.request("POST", path, web["Spec"], version=index)
        assert status == 500
        assert "update out of sequence" in error["message"]
        assert await bench.request("DELETE", "/services/web") == (200, None)
        assert await bench.request("GET", "/services") == (200, [])

    with_harness(body)


def test_service_shows_defaults_only_if_explicit_or_requested() -> None:
    async def body(bench: Harness) -> None:
        restart = {"Condition": "any", "Delay": 5_000_000_000, "MaxAttempts": 0}
        path = "/services/web"
        await bench.request("POST", "/services/create", WEB)
        plain = (await bench.request("GET", path))[1]
        task = plain["Spec"]["TaskTemplate"]
        assert task["ContainerSpec"] == {
            **{"Image": "nginx:1", "Env": ["A=1"], "Isolation": "default"},
        }
        assert task["Resources"] == {"Limits": {}, "Reservations": {}}
        assert not {"RestartPolicy", "LogDriver", "Networks"} & set(task)
        assert not {"UpdateConfig", "RollbackConfig"} & set(plain["Spec"])

        with_defaults = (await bench.request("GET", path, insertDefaults="true"))[1]["Spec"]
        assert with_defaults["TaskTemplate"]["RestartPolicy"] == restart
        assert with_defaults["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] == 10_000_000_000
        assert with_defaults["UpdateConfig"]["Parallelism"] == 1

        # Ansible would update the service on every run if explicit defaults were dropped.
        explicit = {**plain["Spec"], "TaskTemplate": {**task, "RestartPolicy": restart}}
        version = str(plain["Version"]["Index"])
        assert (await bench.request("POST", f"{path}/update", explicit, version=version))[0] == 200
        inspected = (await bench.request("GET", path))[1]
        assert inspected["Spec"] == explicit
        (row,) = bench.store.tables.all(Service)
        assert (row.revision, row.task_revision) == (2, 1)

    with_harness(body)


def test_service_can_use_host_network() -> None:
    async def body(bench: Harness) -> None:
        names = {
            network["Name"]: network for network in (await bench.request("GET", "/networks"))[1]
        }
        assert {"host", "bridge", "none"} <= set(names)
        assert (names["host"]["Scope"], names["host"]["Driver"]) == ("local", "host")
        # `docker service create --network host` sends the ID; stack files send the name and an
        # alias.
        _, host = await bench.request("GET", "/networks/host", scope="swarm")
        for target in ({"Target": host["Id"]}, {"Target": "host", "Aliases": ["web"]}):
            spec = {**WEB, "TaskTemplate": {**TASK, "Networks": [target]}}
            assert (await bench.request("POST", "/services/create", spec))[0] == 201
            (row,) = bench.store.tables.all(Service)
            assert (row.spec.task.run.container.network_mode, row.spec.task.networks) == (
                "host",
                (),
            )
            _, web = await bench.request("GET", "/services/web")
            assert web["Spec"]["TaskTemplate"]["Networks"] == [{"Target": host["Id"]}]
            version = str(web["Version"]["Index"])
            path = "/services/web/update"
            assert (await bench.request("POST", path, web["Spec"], version=version))[0] == 200
            assert next(iter(bench.store.tables.all(Service))).spec == row.spec
            await bench.store.update(partial(_delete, row))
        status, error = await bench.request("DELETE", "/networks/host")
        assert (status, "cannot be removed" in error["message"]) == (403, True)

    with_harness(body)


def test_volumes_can_be_created_before_their_services() -> None:
    """Arcane creates every volume that has a driver in the stack file, again on each deploy."""

    async def body(bench: Harness) -> None:
        label = {STACK_LABEL: "shop"}
        volume = {"Name": "shop_db", "Driver": "local", "DriverOpts": None, "Labels": label}
        for _ in range(2):
            status, created = await bench.request("POST", "/volumes/create", volume)
            assert (status, created["Name"], created["Labels"]) == (201, "shop_db", label)
            assert created == (await bench.request("GET", "/volumes/shop_db"))[1]
        options = {"type": "nfs", "o": "addr=192.0.2.1", "device": ":/a"}
        nfs_volume = {"Name": "media", "DriverOpts": options}
        assert (await bench.request("POST", "/volumes/create", nfs_volume))[1]["Options"] == options
        _, unnamed = await bench.request("POST", "/volumes/create", {})
        plugin = {"Name": "x", "ClusterVolumeSpec": {"AccessMode": {}}}
        assert (await bench.request("POST", "/volumes/create", plugin))[0] == 400

        filters = json.dumps({"label": [STACK_LABEL], "driver": ["local"]})
        _, listed = await bench.request("GET", "/volumes", filters=filters)
        assert [entry["Name"] for entry in listed["Volumes"]] == ["shop_db"]
        mount = {"Type": "volume", "Source": "shop_db", "Target": "/data"}
        container = {"Image": "nginx:1", "Mounts": [mount]}
        spec = {"Name": "shop_web", "TaskTemplate": {"ContainerSpec": container}}
        assert (await bench.request("POST", "/services/create", spec))[0] == 201
        assert (await bench.request("DELETE", "/volumes/shop_db"))[0] == 409

        uploads = Volume(id=VolumeId("uploads"), name="shop_uploads-1", project_path="uploads")
        await bench.store.update(lambda tx: tx.create(uploads))

        # Portainer uses this list to mark volumes as unused.
        unused, used = {"media", unnamed["Name"]}, {"shop_db", uploads.name}
        for dangling, names in (("true", unused), ("false", used)):
            filters = json.dumps({"dangling": [dangling]})
            _, listed = await bench.request("GET", "/volumes", filters=filters)
            assert {entry["Name"] for entry in listed["Volumes"]} == names
        # Prune removes only anonymous volumes unless `all` is set, and never a volume in use.
        _, pruned = await bench.request("POST", "/volumes/prune")
        assert pruned["VolumesDeleted"] == [unnamed["Name"]]
        _, pruned = await bench.request("POST", "/volumes/prune", filters='{"all": {"1": true}}')
        # The NFS volume is kept because its files are on another server.
        assert pruned["VolumesDeleted"] == []
        await bench.request("DELETE", "/services/shop_web")
        await bench.store.update(lambda tx: tx.remove(Service, next(iter(tx.all(Service))).id))
        _, pruned = await bench.request("POST", "/volumes/prune", filters='{"all": {"1": true}}')
        assert pruned["VolumesDeleted"] == ["shop_db"]

    with_harness(body)


def test_unused_networks_are_pruned() -> None:
    async def body(bench: Harness) -> None:
        for name in ("front", "back"):
            assert (await bench.request("POST", "/networks/create", {"Name": name}))[0] == 201
        spec = {**WEB, "TaskTemplate": {**TASK, "Networks": [{"Target": "front"}]}}
        assert (await bench.request("POST", "/services/create", spec))[0] == 201
        response = await bench.request("POST", "/networks/prune")
        assert response == (200, {"NetworksDeleted": ["back"]})

    with_harness(body)


def test_create_waits_for_removal_of_object_with_same_name() -> None:
    async def body(bench: Harness) -> None:
        for path, spec in (("services", WEB), ("networks", {"Name": "web"})):
            assert (await bench.request("POST", f"/{path}/create", spec))[0] == 201
            assert (await bench.request("DELETE", f"/{path}/web"))[0] in (200, 204)
            again = bench.env.spawn("again", bench.request("POST", f"/{path}/create", spec))
            await bench.env.clock.sleep(1.0)
            kind = Service if path == "services" else Network
            (old,) = bench.store.tables.all(kind)
            assert not again.done()
            await bench.store.update(partial(_delete, old))
            assert (await again)[0] == 201
            (new,) = bench.store.tables.all(kind)
            assert new.id != old.id

    with_harness(body)


def test_only_reads_accept_a_short_id_prefix() -> None:
    async def body(bench: Harness) -> None:
        id_ = (await bench.request("POST", "/services/create", WEB))[1]["ID"]
        assert (await bench.request("GET", f"/services/{id_[:2]}"))[0] == 200
        assert (await bench.request("DELETE", f"/services/{id_[:11]}"))[0] == 404
        assert (await bench.request("DELETE", f"/services/{id_[:12]}"))[0] == 200

    with_harness(body)


def test_second_writer_is_rejected_or_gets_a_warning() -> None:
    async def body(bench: Harness) -> None:
        mounts = [{"Type": "volume", "Source": "data", "Target": "/data"}]
        task = {"ContainerSpec": {"Image": "db", "Command": ["db"], "Mounts": mounts}}
        spec, two = {"Name": "db", "TaskTemplate": task}, {"Mode": {"Replicated": {"Replicas": 2}}}
        await bench.request("POST", "/services/create", spec)
        version = str((await bench.request("GET", "/services/db"))[1]["Version"]["Index"])
        _, error = await bench.request("POST", "/services/db/update", spec | two, version=version)
        assert "single-writer storage" in error["message"]
        _, created = await bench.request("POST", "/services/create", spec | two | {"Name": "two"})
        assert "write to the same files in data" in created["Warnings"][0]

    with_harness(body)


def test_public_database_port_only_gets_a_warning() -> None:
    def publishing(number: int) -> dict[str, object]:
        ports = {"Ports": [{"TargetPort": number, "PublishedPort": number}]}
        task = {"ContainerSpec": {"Image": "db", "Command": ["db"]}}
        return {"Name": "db", "TaskTemplate": task, "EndpointSpec": ports}

    async def body(bench: Harness) -> None:
        description = NodeDescription(hostname="edge", address="203.0.113.7", plane="kernel")
        edge = Node(id=NodeId("edge"), name="edge", role=NodeRole.WORKER, description=description)
        await bench.store.update(lambda tx: tx.create(edge))
        _, response = await bench.request("POST", "/services/create", publishing(5432))
        assert "anyone can connect to PostgreSQL" in str(response["Warnings"])
        version = str((await bench.request("GET", "/services/db"))[1]["Version"]["Index"])
        path = "/services/db/update"
        _, response = await bench.request("POST", path, publishing(6379), version=version)
        assert "anyone can connect to Redis" in str(response["Warnings"])

    with_harness(body)


def test_new_storage_only_gets_a_warning_except_for_members() -> None:
    def mounting(source: str) -> dict[str, object]:
        options = {"DriverConfig": {"Name": "shared"}}
        mount = {"Type": "volume", "Source": source, "Target": "/data", "VolumeOptions": options}
        container = {"Image": "db", "Command": ["db"], "Mounts": [mount]}
        return {"Name": "db", "TaskTemplate": {"ContainerSpec": container}}

    async def body(bench: Harness) -> None:
        await bench.request("POST", "/services/create", mounting("old"))
        for rollback, left in (("", "old"), ("previous", "new")):
            version = str((await bench.request("GET", "/services/db"))[1]["Version"]["Index"])
            _, response = await bench.request(
                "POST", "/services/db/update", mounting("new"), version=version, rollback=rollback
            )
            assert f"stays in volume {left}" in str(response["Warnings"])
        (db,) = bench.store.tables.all(Service)
        await bench.store.update(
            partial(_write, replace(db, spec=replace(db.spec, has_members=True)))
        )
        version = str((await bench.request("GET", "/services/db"))[1]["Version"]["Index"])
        _, error = await bench.request(
            "POST", "/services/db/update", mounting("new"), version=version
        )
        assert "stays in volume old" in error["message"]
        assert error["message"].endswith("use the skep CLI")

    with_harness(body)


def test_waiting_for_removal_times_out() -> None:
    async def body(bench: Harness) -> None:
        await bench.request("POST", "/services/create", WEB)
        await bench.request("DELETE", "/services/web")
        started_at = bench.env.clock.now()
        status, error = await bench.request("POST", "/services/create", WEB)
        assert status == 409
        assert REMOVAL_TIMEOUT_S <= bench.env.clock.now() - started_at < REMOVAL_TIMEOUT_S + 1
        assert "still being removed" in error["message"]

    with_harness(body)


def test_volume_removal_waits_for_file_deletion() -> None:
    async def body(bench: Harness) -> None:
        location = copy_on("n1", "old", 1)
        volume = Volume(id=VolumeId("v1"), name="data", ledger=build_ledger(location))
        mounts = [{"Type": "volume", "Source": "data", "Target": "/data"}]
        task = {"ContainerSpec": {"Image": "db", "Command": ["db"], "Mounts": mounts}}
        for row in (node(), volume):
            await bench.store.update(partial(_create, row))
        created = await bench.request(
            "POST", "/services/create", {"Name": "db", "TaskTemplate": task}
        )
        assert created[0] == 201, created
        status, error = await bench.request("DELETE", "/volumes/data")
        assert (status, "is used by service db" in error["message"]) == (409, True)
        await bench.request("DELETE", "/services/db")
        removing = bench.env.spawn("removing", bench.request("DELETE", "/volumes/data"))
        await bench.env.clock.sleep(1.0)
        assert not removing.done()
        (removed,) = (item for row in bench.store.tables.all(Node) for item in row.removed_volumes)
        deleted = VolumeDeleted(id=volume.id, requested_at_ns=removed.requested_at_ns)
        await bench.store.update(
            partial(record_volume_deletion, node_id=NodeId("n1"), deleted=deleted)
        )
        assert (await removing)[0] == 204
        assert (await bench.request("DELETE", "/volumes/data"))[0] == 404
        assert (await bench.request("DELETE", "/volumes/data", force="1"))[0] == 204

    with_harness(body)


def test_unnamed_service_gets_generated_name() -> None:
    async def body(bench: Harness) -> None:
        image = {"ContainerSpec": {"Image": "registry.example.org/team/my.web:1.2"}}
        names = set()
        for _ in range(2):
            status, created = await bench.request(
                "POST", "/services/create", {"TaskTemplate": image}
            )
            assert status == 201
            names.add((await bench.request("GET", f"/services/{created['ID']}"))[1]["Spec"]["Name"])
        assert len(names) == 2
        assert all(name.startswith("my-web-") for name in names)

    with_harness(body)


def test_update_accepts_query_parameters_in_body() -> None:
    async def body(bench: Harness) -> None:
        await bench.request("POST", "/services/create", WEB)
        read = (await bench.request("GET", "/services/web"))[1]
        version = read["Version"]["Index"]
        spec = {**read["Spec"], "Labels": {"a": "b"}, "version": version}
        path = "/services/web/update"
        assert (await bench.request("POST", path, spec, version=str(version)))[0] == 200
        assert (await bench.request("GET", "/services/web"))[1]["Spec"]["Labels"] == {"a": "b"}

    with_harness(body)


def test_internal_writes_do_not_cause_update_conflicts() -> None:
    async def body(bench: Harness) -> None:
        await bench.request("POST", "/services/create", WEB)
        _, web = await bench.request("GET", "/services/web")
        for _ in range(3):
            [row] = bench.store.tables.all(Service)
            changed = replace(row, image_problem=f"{row.image_problem}x")
            await bench.store.update(partial(_write, changed))
        _, again = await bench.request("GET", "/services/web")
        assert again["Version"] == web["Version"]
        web["Spec"]["Labels"] = {"a": "b"}
        index = str(web["Version"]["Index"])
        status, _ = await bench.request("POST", "/services/web/update", web["Spec"], version=index)
        assert status == 200

    with_harness(body)


def test_errors_use_docker_format() -> None:
    async def body(bench: Harness) -> None:
        assert await bench.request("GET", "/services/x") == (
            404,
            {"message": "service x not found"},
        )
        assert await bench.request("GET", "/nonsense") == (404, {"message": "page not found"})
        # With any other status, `docker inspect` would stop searching here.
        assert (await bench.request("GET", "/images/x/json"))[0] == 404
        assert (await bench.request("GET", "/plugins/x/json"))[0] == 404
        status, error = await bench.request("POST", "/containers/create", {})
        assert status == 501
        assert "docker service" in error["message"]
        update = {"version": "9" * 5000}
        assert (await bench.request("POST", "/services/x/update", {}, **update))[0] == 400
        status, error = await bench.request("POST", "/services/create", {"Name": 1})
        assert status == 400
        bench.denied_method = "Create"
        status, error = await bench.request("POST", "/services/create", WEB)
        assert status == 403
        assert "is for admins" in error["message"]

    with_harness(body)


def test_last_known_state_is_served_without_leader() -> None:
    async def body(bench: Harness) -> None:
        await bench.request("POST", "/services/create", WEB)
        bench.leader.is_leader = False
        await bench.env.clock.sleep(MAX_STALENESS_S)
        status, services = await bench.request("GET", "/services")
        assert (status, len(services)) == (200, 1)
        _, info = await bench.request("GET", "/info")
        assert "has no leader" in info["Swarm"]["Error"]
        bench.leader.is_leader = True
        await bench.env.clock.sleep(RETRY_INTERVAL_S)
        await bench.request("GET", "/services")
        _, info = await bench.request("GET", "/info")
        assert not info["Swarm"]["Error"]

    with_harness(body)


def test_concurrent_read_barriers_share_read_index_calls() -> None:
    async def body(bench: Harness) -> None:
        calls = 0

        async def read_index(*, deadline_s: float) -> int:
            nonlocal calls
            calls += 1
            await bench.env.clock.sleep(1.0)
            return 0

        bench.raft.read_index = read_index  # type: ignore[method-assign]
        barrier = ReadBarrier(bench.env, bench.store, bench.leader)
        await asyncio.gather(*(barrier.wait(after_write=True) for _ in range(100)))
        assert calls == 2

    with_harness(body)


def test_reads_fail_until_manager_has_synced() -> None:
    async def body(bench: Harness) -> None:
        bench.leader.is_leader = False
        for _ in range(2):
            status, error = await bench.request("GET", "/services")
            assert status == 503
            assert "has not synced the cluster state yet" in error["message"]

    with_harness(body)


def test_posting_back_inspected_spec_is_a_noop() -> None:
    """`docker service scale` and docker-py do this, even for services deployed with Skep."""

    async def body(bench: Harness) -> None:
        spec = service_spec("plain", exposed=(ExposedPort(target=80),))
        await bench.store.update(lambda tx: tx.create(service(spec=spec, name="plain")))
        _, inspected = await bench.request("GET", "/services/plain")
        index = str(inspected["Version"]["Index"])
        status, _ = await bench.request(
            "POST", "/services/plain/update", inspected["Spec"], version=index
        )
        [row] = bench.store.tables.all(Service)
        assert (status, row.spec) == (200, spec)
        inspected["Spec"]["Mode"]["Replicated"]["Replicas"] = 7
        await bench.request("POST", "/services/plain/update", inspected["Spec"], version=index)
        [row] = bench.store.tables.all(Service)
        assert row.spec == replace(spec, replicas=7)
        assert row.task_revision == 1

    with_harness(body)


def test_update_from_old_client_preserves_unknown_fields() -> None:
    async def body(bench: Harness) -> None:
        spec = service_spec("plain")
        health = HealthCheck(test=("CMD", "a"), start_interval_ns=10**9)
        run = replace(spec.task.run, health=health)
        spec = replace(spec, task=replace(spec.task, run=run))
        await bench.store.update(lambda tx: tx.create(service(spec=spec, name="plain")))
        _, inspected = await bench.request("GET", "/v1.41/services/plain")
        del inspected["Spec"]["TaskTemplate"]["ContainerSpec"]["Healthcheck"]["StartInterval"]
        inspected["Spec"]["Mode"]["Replicated"]["Replicas"] = 7
        index = str(inspected["Version"]["Index"])
        await bench.request(
            "POST", "/v1.41/services/plain/update", inspected["Spec"], version=index
        )
        [row] = bench.store.tables.all(Service)
        assert row.spec == replace(spec, replicas=7)

    with_harness(body)


def test_write_waits_for_next_leader() -> None:
    async def body(bench: Harness) -> None:
        await bench.request("GET", "/services")
        bench.leader.is_leader = False
        bench.env.clock.call_at(
            bench.env.now() + 3, lambda: setattr(bench.leader, "is_leader", True)
        )
        status, _ = await bench.request("POST", "/services/create", WEB)
        assert status == 201
        bench.leader.is_leader = False
        status, error = await bench.request("DELETE", "/services/web")
        assert status == 503
        assert "does not have a leader" in error["message"]

    with_harness(body)


def test_lists_without_objects_are_empty() -> None:
    """Dashboards show nothing at all if one of their lists is missing."""

    async def body(bench: Harness) -> None:
        for path in ("/images/json", "/plugins", "/containers/json"):
            assert await bench.request("GET", path) == (200, [])
        _, usage = await bench.request("GET", "/system/df")
        assert usage["Images"] == usage["Volumes"] == usage["Containers"] == []

    with_harness(body)


def test_network_lists_services_only_if_verbose() -> None:
    async def body(bench: Harness) -> None:
        await bench.request("POST", "/networks/create", {"Name": "back"})
        _, network = await bench.request("GET", "/networks/back", verbose="true")
        assert network["Services"] == {}
        _, network = await bench.request("GET", "/networks/back")
        assert "Services" not in network

    with_harness(body)


def test_caller_without_permissions_is_denied_everywhere() -> None:
    async def body(bench: Harness) -> None:
        bench.denied_method = "GetCluster"
        for path in ("/_ping", "/version", "/images/json", "/exec/x/json", "/nonsense"):
            assert (await bench.request("GET", path))[0] == 403

    with_harness(body)


def test_deployer_uses_registry_credentials_set_by_admin() -> None:
    """`docker stack deploy --with-registry-auth` sends the deployer's own credentials."""
    login = base64.urlsafe_b64encode(b'{"username": "dora", "password": "p"}').decode()
    data = json.dumps(WEB).encode()

    async def body(bench: Harness) -> None:
        bench.denied_method = "SetRegistry"
        request = Request("POST", "/services/create", {}, data, registry_auth=login)
        denied = await bench.router.serve(request)
        assert isinstance(denied, Response)
        assert denied.status == 403
        row = Registry(id=RegistryId("r1"), name="docker.io", username="ann", password="q")
        await bench.store.update(lambda tx: tx.create(row))
        created = await bench.router.serve(request)
        assert isinstance(created, Response)
        assert created.status == 201

    with_harness(body)


def test_credentials_sent_with_stack_are_scoped_to_it() -> None:
    login = base64.urlsafe_b64encode(b'{"username": "dora", "password": "p"}').decode()
    data = json.dumps({**WEB, "Labels": {STACK_LABEL: "shop"}}).encode()

    async def body(bench: Harness) -> None:
        await bench.router.serve(Request("POST", "/services/create", {}, data, registry_auth=login))
        assert [row.name for row in bench.store.tables.all(Registry)] == ["shop@docker.io"]

    with_harness(body)


def test_swarm_update_requires_current_version() -> None:
    async def body(bench: Harness) -> None:
        _, info = await bench.request("GET", "/info")
        cluster = info["Swarm"]["Cluster"]
        index, spec = cluster["Version"]["Index"], cluster["Spec"]
        assert await bench.request("POST", "/swarm/update", spec, version=str(index)) == (200, None)
        status, error = await bench.request("POST", "/swarm/update", spec, version=str(index + 1))
        assert (status, "update out of sequence" in error["message"]) == (500, True)

    with_harness(body)


def test_limited_deployer_can_deploy_own_stack() -> None:
    """Replays the requests of `docker stack deploy`."""
    label = {STACK_LABEL: "shop"}
    identity = Identity(cluster_id=ClusterId("c1"), role=Role.DEPLOYER, name="anna")

    async def body(bench: Harness) -> None:
        anna = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop",))
        await bench.store.update(lambda tx: tx.create(anna))
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        data = base64.b64encode(b"x").decode()
        created = {}
        for kind in ("networks", "secrets", "configs"):
            payload = {"Name": f"shop_{kind}", "Labels": label}
            payload |= {} if kind == "networks" else {"Data": data}
            status, created[kind] = await bench.request("POST", f"/{kind}/create", payload)
            assert status == 201, created
            listed = (
                await bench.request("GET", f"/{kind}", filters=json.dumps({"label": [STACK_LABEL]}))
            )[1]
            assert [(row.get("Spec") or row)["Labels"] for row in listed] == [label]
        container = {
            "Image": "nginx:1",
            "Secrets": [{"SecretID": created["secrets"]["ID"], "SecretName": "shop_secrets"}],
            "Configs": [{"ConfigID": created["configs"]["ID"], "ConfigName": "shop_configs"}],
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
        status, response = await bench.request("POST", "/services/create", spec)
        assert status == 201, response
        [stack] = bench.store.tables.all(Stack)
        assert (stack.name, stack.revision, len(stack.spec.services)) == ("shop", 1, 1)
        status, error = await bench.request(
            "POST", "/networks/create", {"Name": "bank_net", "Labels": {STACK_LABEL: "bank"}}
        )
        assert (status, "limited to the stacks shop" in error["message"]) == (403, True)
        on_host = {"ContainerSpec": {"Image": "nginx:1"}, "Networks": [{"Target": "host"}]}
        spec = {"Name": "shop_agent", "Labels": label, "TaskTemplate": on_host}
        status, error = await bench.request("POST", "/services/create", spec)
        assert (status, "a host namespace" in error["message"]) == (403, True), error
        # Redeploying changes nothing, and `docker stack rm` removes everything.
        read = (await bench.request("GET", "/services/shop_web"))[1]
        index = str(read["Version"]["Index"])
        path = "/services/shop_web/update"
        assert (await bench.request("POST", path, read["Spec"], version=index))[0] == 200
        payload = {"Name": "shop_configs", "Labels": label, "Data": data}
        assert (await bench.request("POST", "/configs/shop_configs/update", payload, version="1"))[
            0
        ] == 200
        assert (await bench.request("DELETE", "/services/shop_web"))[0] == 200
        for kind in ("secrets", "configs", "networks"):
            assert (await bench.request("DELETE", f"/{kind}/shop_{kind}"))[0] == 204
        assert not bench.store.tables.count(Stack)

    with_harness(body)


def test_a_drain_warns_about_slots_without_another_node_and_proceeds() -> None:
    async def body(bench: Harness) -> None:
        await bench.request("POST", "/services/create", WEB)
        (web,), only = bench.store.tables.all(Service), node("w1")
        task = Task(
            id=TaskId("t"),
            service_id=web.id,
            service_name="web",
            revision=1,
            slot=1,
            node_id=only.id,
        )
        for row in (only, task):
            await bench.store.update(partial(_create, row))
        _, before = await bench.request("GET", "/nodes/w1")
        spec, version = {**before["Spec"], "Availability": "drain"}, str(before["Version"]["Index"])
        status, response = await bench.request("POST", "/nodes/w1/update", spec, version=version)
        assert status == 200
        assert response["Warnings"][0].startswith("web.1 cannot run elsewhere")
        assert (await bench.request("GET", "/nodes/w1"))[1]["Spec"] == spec

    with_harness(body)
