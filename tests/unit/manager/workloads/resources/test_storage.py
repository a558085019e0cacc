"""Tests for configs, secrets, registries and volumes in the control API, which hides secrets."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, TypeVar

import pytest

from skep.api import codec
from skep.domain.base import NodeId, RegistryId, Struct, VolumeId, pairs, replace
from skep.domain.checks.files import registry_name
from skep.domain.messages.control import (
    GetRequest,
    RemoveRequest,
    RemoveResponse,
    WatchAction,
    WatchEvent,
    WatchRequest,
)
from skep.domain.messages.files import (
    ConfigView,
    CreateConfigRequest,
    CreateSecretRequest,
    CreateVolumeRequest,
    ListConfigsRequest,
    ListConfigsResponse,
    ListRegistriesRequest,
    ListRegistriesResponse,
    ListSecretsRequest,
    ListSecretsResponse,
    ListVolumesRequest,
    ListVolumesResponse,
    RegistryView,
    SecretView,
    SetRegistryRequest,
    VolumeView,
)
from skep.domain.messages.session import (
    FileDependency,
    FileKind,
    RegistryCredentials,
    VolumeDeleted,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.ledger import Copy, CopyRole
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, ENGINE_ATTRIBUTE, Node, RemovedVolume
from skep.domain.rows.objects import Config, Registry, Secret, Volume
from skep.domain.spec.service import DOCKER, PROCESS, ServiceSpec
from skep.domain.spec.storage import (
    CONFIG_LIMIT_BYTES,
    SECRET_LIMIT_BYTES,
    ConfigSpec,
    Mount,
    MountKind,
    SecretSpec,
)
from skep.errors import CallError, Code, Rejected
from skep.manager.api.control.watch import Watches
from skep.manager.orchestration.dispatcher.core.nodes import record_volume_deletion
from skep.manager.workloads.resources.core.files import remove_registry, set_registry
from skep.manager.workloads.resources.core.volumes import (
    REMOVED_LIMIT,
    create_volume,
    remove_volume,
    uses,
    volume_views,
)
from skep.runtime.env import Env
from tests.support.ledger import build_ledger, copy_on
from tests.support.simulated import in_simulation
from tests.unit.manager.api.control.handlers import Setup, with_setup
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service_spec
from tests.unit.manager.streams import FakeStream

A = TypeVar("A", bound=Struct)
CANARY = "xyzzy-swordfish"


# ------------------------------------------------------------------------------------- handlers


@pytest.mark.slow
def test_create_config_returns_committed_row() -> None:
    async def body(setup: Setup) -> None:
        spec = ConfigSpec(name="conf", data=b"x" * CONFIG_LIMIT_BYTES, labels=pairs({"a": "b"}))
        request = CreateConfigRequest(request_id="r1", spec=spec)
        created = [await setup.call("CreateConfig", request, ConfigView) for _ in range(2)]
        assert created[0] == created[1]
        assert created[0].config.version == 1
        assert created[0].config.spec == replace(spec, data=b"")
        [row] = setup.store.tables.all(Config)
        with_data = await setup.call("GetConfig", GetRequest(ref="conf"), ConfigView)
        assert (with_data.config, with_data.config.spec) == (row, spec)
        listed = await setup.call("ListConfigs", ListConfigsRequest(), ListConfigsResponse)
        assert listed.configs == (created[0],)
        request_to_remove = RemoveRequest(request_id="r2", ref="conf")
        removed = await setup.call("RemoveConfig", request_to_remove, RemoveResponse)
        assert (removed.id, removed.name) == (row.id, "conf")
        again = await setup.call("CreateConfig", request, ConfigView)
        assert again.config.id == row.id
        assert not list(setup.store.tables.all(Config))

    with_setup(body)


def test_secret_of_maximum_size_is_accepted() -> None:
    async def body(setup: Setup) -> None:
        spec = SecretSpec(name="key", data=b"x" * SECRET_LIMIT_BYTES)
        created = await setup.call(
            "CreateSecret", CreateSecretRequest(request_id="r", spec=spec), SecretView
        )
        assert (created.name, created.version) == ("key", 1)

    with_setup(body)


@pytest.mark.slow
def test_secrets_and_passwords_never_leak(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)

    async def body(setup: Setup) -> None:
        out: list[Any] = []
        secret = SecretSpec(name="key", data=CANARY.encode())
        login = {"name": "docker.io", "username": "me", "password": CANARY}
        calls: list[tuple[str, Struct, type[Struct]]] = [
            ("CreateSecret", CreateSecretRequest(request_id="r1", spec=secret), SecretView),
            ("SetRegistry", SetRegistryRequest(request_id="r2", **login), RegistryView),
            ("GetSecret", GetRequest(ref="key"), SecretView),
            ("ListSecrets", ListSecretsRequest(), ListSecretsResponse),
            ("ListRegistries", ListRegistriesRequest(), ListRegistriesResponse),
            # The next seven calls are rejected.
            ("CreateSecret", CreateSecretRequest(request_id="r3", spec=secret), SecretView),
            ("CreateSecret", CreateSecretRequest(request_id="r2", spec=secret), SecretView),
            ("SetRegistry", SetRegistryRequest(request_id="r1", **login), RegistryView),
            ("SetRegistry", SetRegistryRequest(request_id="", **login), RegistryView),
            (
                "SetRegistry",
                SetRegistryRequest(request_id="r4", **{**login, "name": "a b"}),
                RegistryView,
            ),
            (
                "CreateSecret",
                CreateSecretRequest(
                    request_id="r5", spec=replace(secret, data=secret.data * 100_000)
                ),
                SecretView,
            ),
            (
                "CreateSecret",
                CreateSecretRequest(request_id="r6", spec=replace(secret, name="no name")),
                SecretView,
            ),
            ("RemoveSecret", RemoveRequest(request_id="r7", ref="key"), RemoveResponse),
            ("RemoveRegistry", RemoveRequest(request_id="r8", ref="docker.io"), RemoveResponse),
        ]
        rejected = 0
        for name, request, kind in calls:
            logging.getLogger("skep").debug("%s %r", name, request)
            try:
                out.append(repr(await setup.call(name, request, kind)))
                handler = setup.handlers[f"skep.v1.Control/{name}"]
                out.append(await handler(codec.encode(request)))
            except (Rejected, CallError) as error:
                rejected += 1
                out += [repr(error), str(error), repr(getattr(error, "details", ""))]
        assert rejected == 7, out
        out += setup.store.window.since(0) or ()
        assert len(out) > 25
        for item in out:
            assert CANARY.encode() not in (item if isinstance(item, bytes) else b"")
            assert CANARY not in repr(item)

    with_setup(body)
    assert "SetRegistry" in caplog.text
    assert CANARY not in caplog.text


def test_repr_of_node_payloads_hides_secrets() -> None:
    file = FileDependency(id="i", name="key", kind=FileKind.SECRET, data=CANARY.encode())
    login = RegistryCredentials(server="docker.io", username="me", password=CANARY)
    registry = Registry(id=RegistryId("r"), name="docker.io", username="me", password=CANARY)
    for payload in (file, login, registry):
        assert CANARY not in repr(payload)
        assert "..." in repr(payload)


def test_watchers_get_configs_and_secrets_without_their_data() -> None:
    async def body(env: Env) -> None:
        setup, stream = Setup(env), FakeStream()
        watcher = asyncio.ensure_future(Watches(env, setup.store).serve(stream))
        stream.deliver(WatchRequest(from_version=0, kinds=("config", "secret")))
        conf = ConfigSpec(name="conf", data=CANARY.encode())
        key = SecretSpec(name="key", data=CANARY.encode())
        await setup.call("CreateConfig", CreateConfigRequest(request_id="1", spec=conf), ConfigView)
        await setup.call("CreateSecret", CreateSecretRequest(request_id="2", spec=key), SecretView)
        await setup.call("RemoveSecret", RemoveRequest(request_id="3", ref="key"), RemoveResponse)
        await asyncio.sleep(1.0)
        watcher.cancel()
        events = [event for event in stream.messages(WatchEvent) if event.action is not None]
        assert [event.action for event in events] == [
            WatchAction.CREATE,
            WatchAction.CREATE,
            WatchAction.REMOVE,
        ]
        [config_row] = setup.store.tables.all(Config)
        assert events[0].config == replace(config_row, spec=ConfigSpec(name="conf"))
        assert events[1].secret is not None
        assert (events[1].secret.name, events[1].secret.version) == ("key", 2)
        assert CANARY.encode() not in b"".join(stream.sent)

    in_simulation(body)


def test_change_window_does_not_retain_secret_data() -> None:
    async def body(setup: Setup) -> None:
        spec = SecretSpec(name="key", data=b"x")
        await setup.call("CreateSecret", CreateSecretRequest(request_id="r", spec=spec), SecretView)
        [row] = setup.store.tables.all(Secret)
        assert row.spec.data == b"x"
        rows = [item.row for item in setup.store.window.since(0) or ()]
        assert [item.spec.data for item in rows if isinstance(item, Secret)] == [b""]

    with_setup(body)


# ----------------------------------------------------------------------------------- registries


HUB = ["", "docker.io", "index.docker.io", "https://index.docker.io/v1/", "registry-1.docker.io"]
CANONICAL_NAMES = {
    "Registry.Example.COM:5000": "registry.example.com:5000",
    "https://reg.example.com/": "reg.example.com",
    "http://localhost:5000/v2/": "localhost:5000",
    "[::1]:5000": "[::1]:5000",
}


@pytest.mark.parametrize("text", HUB)
def test_docker_hub_aliases_are_normalized(text: str) -> None:
    assert registry_name(text) == "docker.io"


@pytest.mark.parametrize("text", CANONICAL_NAMES)
def test_registry_name_is_normalized(text: str) -> None:
    assert registry_name(text) == CANONICAL_NAMES[text]


def login(
    store: MemoryStore, name: str, username: str = "me", password: str = "pw"
) -> RegistryView:
    request = SetRegistryRequest(request_id="r", name=name, username=username, password=password)
    return store.transact(lambda tx: set_registry(tx, request, store.new_id))


def test_new_credentials_replace_old_ones() -> None:
    store = MemoryStore()
    first = login(store, "https://index.docker.io/v1/")
    assert (first.name, first.username) == ("docker.io", "me")
    version = store.database.version
    login(store, "docker.io")
    assert store.database.version == version, "identical credentials must not be written again"
    second = login(store, "docker.io", "you", "other")
    assert (second.id, second.username) == (first.id, "you")
    [row] = store.tables.all(Registry)
    assert (row.username, row.password) == ("you", "other")
    login(store, "reg.example.com")
    assert store.remove(remove_registry, "index.docker.io").name == "docker.io"
    assert store.remove(remove_registry, "reg.example.com").name == "reg.example.com"
    with pytest.raises(CallError, match=r"registry 'reg\.example\.com' not found"):
        store.remove(remove_registry, "reg.example.com")


BAD_LOGINS = {
    "name": {"name": "no registry"},
    "username": {"username": ""},
    "password": {"password": ""},
}


@pytest.mark.parametrize("field", BAD_LOGINS)
def test_invalid_credentials_are_rejected(field: str) -> None:
    with pytest.raises(Rejected) as caught:
        login(MemoryStore(), **{"name": "reg.example.com", **BAD_LOGINS[field]})
    assert caught.value.field == field
    with pytest.raises(Rejected, match="must be at most 16384 characters"):
        login(MemoryStore(), "reg.example.com", password="x" * 16385)


# -------------------------------------------------------------------------------------- volumes


def mounting(*sources: str, kind: MountKind = MountKind.VOLUME) -> ServiceSpec:
    base = service_spec()
    mounts = tuple(
        Mount(kind=kind, source=source, target=f"/{n}") for n, source in enumerate(sources)
    )
    run = replace(base.task.run, image="app", mounts=mounts)
    return replace(base, task=replace(base.task, run=run, engine=DOCKER))


def test_volume_usage_matches_names_and_templates() -> None:
    assert uses(mounting("data"), "data")
    assert uses(mounting("other", "data-{{.Task.Slot}}"), "data-3")
    assert uses(mounting("{{.Service.Name}}-data"), "web-data")
    assert not uses(mounting("data"), "data-3")
    assert not uses(mounting("data-{{.Task.Slot}}"), "data-")
    assert not uses(mounting("a.ta{{.Task.Slot}}"), "data3")
    assert not uses(mounting("data", kind=MountKind.BIND), "data")
    assert not uses(mounting(""), "")


def test_volume_can_be_removed_only_if_unused() -> None:
    location = copy_on(node().id, "web", 1)
    store = MemoryStore(Volume(id=VolumeId("v1"), name="data", ledger=build_ledger(location)))
    store.create(mounting("data"))
    [view] = volume_views(store.tables, store.tables.all(Volume))
    assert (view.volume.ledger.copies, view.services) == ((location,), ("web",))
    with pytest.raises(
        CallError, match="volume 'data' is used by service web; remove or update that s"
    ) as e:
        store.remove(remove_volume, "data")
    assert e.value.code is Code.FAILED_PRECONDITION
    store.update(mounting(), accept_new_storage=True)
    # After a rollback, the tasks would need their data.
    with pytest.raises(
        CallError, match="volume 'data' is still needed by an earlier spec of service web"
    ):
        store.remove(remove_volume, "data")
    store.settle_update()
    assert store.remove(remove_volume, "data").id == "v1"
    assert not list(store.tables.all(Volume))


def test_all_nodes_with_files_of_removed_volume_delete_them() -> None:
    def at(name: str, engine: str = DOCKER) -> Copy:
        return copy_on(name, "web", 1, engine=engine)

    def running(name: str, engine_id: str) -> Node:
        attributes = pairs({ENGINE_ATTRIBUTE: engine_id, BOOT_ATTRIBUTE: "b"})
        return replace(
            node(name), description=replace(node(name).description, attributes=attributes)
        )

    locations = (at("n1"), at("n1", PROCESS), at("gone"))
    volume = Volume(
        id=VolumeId("v1"),
        name="data",
        ledger=build_ledger(*locations, replace(at("n2"), role=CopyRole.FORMER)),
    )
    store = MemoryStore(
        volume, running("n1", "e1"), running("n2", "e2"), running("n3", "e2"), running("n4", "e3")
    )

    def pending_deletions() -> dict[str, list[str]]:
        nodes = store.tables.all(Node)
        return {row.id: [each.engine for each in row.removed_volumes] for row in nodes}

    assert set(store.remove(remove_volume, "data").nodes) == {"n1", "n2", "n3"}
    # n2 and n3 share an engine, so the first one to come back deletes the files.
    assert pending_deletions() == {
        "n1": [DOCKER, PROCESS],
        "n2": [DOCKER],
        "n3": [DOCKER],
        "n4": [],
    }
    at_ns = max(
        item.requested_at_ns for row in store.tables.all(Node) for item in row.removed_volumes
    )
    deleted = VolumeDeleted(id=VolumeId("v1"), engine=DOCKER, requested_at_ns=at_ns)
    store.transact(
        lambda tx: record_volume_deletion(tx, NodeId("n1"), replace(deleted, problem="in use"))
    )
    row = store.tables.get(Node, "n1")
    assert row is not None
    assert [removed.problem for removed in row.removed_volumes] == ["in use", ""]
    store.transact(lambda tx: record_volume_deletion(tx, NodeId("n1"), deleted))
    store.transact(lambda tx: record_volume_deletion(tx, NodeId("n3"), deleted))
    assert pending_deletions() == {"n1": [PROCESS], "n2": [], "n3": [], "n4": []}


def test_pending_volume_deletions_are_limited_per_deployer() -> None:
    """Removed volumes count toward no quota, and a task that never exits can retain their files."""
    location = copy_on(node().id, "web", 1)
    pending = tuple(
        RemovedVolume(
            id=VolumeId(f"r{number}"),
            name=f"shop_{number}",
            owner="dora",
            principal=CLUSTER_PRINCIPAL,
        )
        for number in range(REMOVED_LIMIT - 1)
    )
    store = MemoryStore(
        replace(node(), removed_volumes=pending),
        *(
            Volume(id=VolumeId(name), name=name, owner=owner, ledger=build_ledger(location))
            for name, owner in (("a", "dora"), ("b", "dora"), ("c", "emil"), ("d", ""))
        ),
    )
    store.remove(remove_volume, "a")
    with pytest.raises(CallError, match="still has to delete 1000 removed volumes of d"):
        store.remove(remove_volume, "b")
    for ref in ("c", "d"):
        store.remove(remove_volume, ref)
    assert [row.name for row in store.tables.all(Volume)] == ["b"]


def test_volume_of_tasks_from_aborted_update_cannot_be_removed() -> None:
    store = MemoryStore(Volume(id=VolumeId("v1"), name="data"))
    store.create(mounting())
    store.abort_update(mounting("data"))
    with pytest.raises(CallError, match=r"volume 'data' is still needed by an earlier spec"):
        store.remove(remove_volume, "data")
    store.stop_tasks()
    store.remove(remove_volume, "data")


def test_mount_inherits_driver_of_existing_volume() -> None:
    store = MemoryStore()
    options = pairs({"type": "nfs", "device": ":/a", "o": "addr=10.0.0.9"})
    for name, driver, driver_options in (("media", "shared", ()), ("old", "local", options)):
        request = CreateVolumeRequest(
            request_id="r", name=name, driver=driver, driver_options=driver_options
        )
        for _ in range(2):
            view = store.transact(lambda tx, r=request: create_volume(tx, r, store.new_id))
            assert (view.volume.name, view.services) == (name, ())
    created = store.create(mounting("media", "old", "new"))
    drivers = [(mount.driver, mount.driver_options) for mount in created.spec.task.run.mounts]
    assert drivers == [("shared", ()), ("", options), ("", ())]
    # Updating with the same spec is a no-op.
    assert store.update(mounting("media", "old", "new")).revision == 1
    with pytest.raises(CallError, match="already exists with the driver 'shared'; choose"):
        store.transact(
            lambda tx: create_volume(
                tx, CreateVolumeRequest(request_id="r", name="media"), store.new_id
            )
        )


def test_shared_volume_is_created_on_first_use() -> None:
    location = copy_on(node().id, "web", 1)
    store = MemoryStore(Volume(id=VolumeId("v1"), name="local", ledger=build_ledger(location)))

    def sharing(source: str) -> ServiceSpec:
        spec = mounting(source)
        mounts = tuple(replace(mount, driver="shared") for mount in spec.task.run.mounts)
        return replace(spec, task=replace(spec.task, run=replace(spec.task.run, mounts=mounts)))

    store.deploy(sharing("data"), accept_new_storage=True)
    row = store.tables.named(Volume, "data")
    assert row is not None
    assert (row.driver, row.stack) == ("shared", "shop")
    with pytest.raises(
        CallError, match="'local' already exists with the driver 'local', and its data"
    ):
        store.update(sharing("local"))


def test_volumes_are_listed_by_name() -> None:
    async def body(setup: Setup) -> None:
        for number, name in enumerate(("b", "a")):
            row = Volume(id=VolumeId(f"v{number}"), name=name)
            await setup.store.update(lambda tx, row=row: tx.create(row))  # type: ignore[misc]
        listed = await setup.call("ListVolumes", ListVolumesRequest(), ListVolumesResponse)
        assert [view.volume.name for view in listed.volumes] == ["a", "b"]
        assert (await setup.call("GetVolume", GetRequest(ref="v1"), VolumeView)).volume.name == "a"
        removal = RemoveRequest(request_id="r", ref="a")
        assert (await setup.call("RemoveVolume", removal, RemoveResponse)).id == "v1"

    with_setup(body)


def test_a_client_must_ask_for_data_to_be_deleted() -> None:
    async def body(setup: Setup) -> None:
        row = Volume(id=VolumeId("v1"), name="data", ledger=build_ledger(copy_on("n9", "db")))
        await setup.store.update(lambda tx: tx.create(node("n9")))
        await setup.store.update(lambda tx: tx.create(row))
        removal = RemoveRequest(request_id="r", ref="data")
        with pytest.raises(CallError, match="upgrade the client"):
            await setup.call("RemoveVolume", removal, RemoveResponse)
        assert not any(other.removed_volumes for other in setup.store.tables.all(Node))
        removal = replace(removal, delete_data=True)
        assert (await setup.call("RemoveVolume", removal, RemoveResponse)).nodes == ("n9",)

    with_setup(body)
