"""Tests for creating, using, listing and garbage-collecting configs and secrets."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import pairs
from skep.domain.messages.control import (
    DeployStackRequest,
    DeployStackResponse,
    RollbackServiceRequest,
)
from skep.domain.messages.files import (
    ConfigView,
    CreateConfigRequest,
    CreateSecretRequest,
    SecretView,
)
from skep.domain.rows.objects import Config, Revision, Secret, Service
from skep.domain.rows.stacks import StackRevision
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec, FileReference, SecretSpec
from skep.errors import CallError, Code, Rejected
from skep.manager.api.control.core.services import remove_service, rollback_service
from skep.manager.api.control.core.stacks import deploy_stack, remove_stack
from skep.manager.orchestration.services.revisions import missing_file, roll_back
from skep.manager.workloads.resources.core.files import (
    config_view,
    create_config,
    create_secret,
    list_files,
    remove_config,
    remove_secret,
    secret_view,
)
from tests.unit.manager.api.control.memorystore import MemoryStore

# Request fields for a versioned config or secret of the stack "shop".
SHOP: dict[str, Any] = {"stack": "shop", "versioned": True}


def config(
    store: MemoryStore, name: str = "conf", data: bytes = b"1", labels: Any = (), **fields: Any
) -> ConfigView:
    spec = ConfigSpec(name=name, data=data, labels=labels)
    request = CreateConfigRequest(request_id="r", spec=spec, **fields)
    return store.transact(lambda tx: create_config(tx, request, store.new_id))


def secret(store: MemoryStore, name: str = "key", data: bytes = b"1", **fields: Any) -> SecretView:
    request = CreateSecretRequest(request_id="r", spec=SecretSpec(name=name, data=data), **fields)
    return store.transact(lambda tx: create_secret(tx, request, store.new_id))


def using(
    name: str = "web", configs: tuple[str, ...] = (), secrets: tuple[str, ...] = (), **changes: Any
) -> ServiceSpec:
    run = RunSpec(
        image="app",
        command=("serve",),
        configs=tuple(
            FileReference(name=file_name, target=f"/etc/{file_name}") for file_name in configs
        ),
        secrets=tuple(FileReference(name=file_name, target=file_name) for file_name in secrets),
    )
    return ServiceSpec(name=name, task=TaskSpec(run=run, engine=DOCKER), **changes)


def deploy(store: MemoryStore, *services: ServiceSpec) -> DeployStackResponse:
    request = DeployStackRequest(request_id="r", spec=StackSpec(name="shop", services=services))
    return store.transact(lambda tx: deploy_stack(tx, request, store.new_id))


def prune_revisions(store: MemoryStore, name: str = "web") -> None:
    """Remove all service and stack revisions before the current one."""
    service = store.service(name)
    for row in tuple(store.tables.revisions_of(service.id)):
        if row.number < service.revision:
            store.transact(lambda tx, row=row: tx.remove(Revision, row.id))
    for old in tuple(store.tables.all(StackRevision))[:-1]:
        store.transact(lambda tx, old=old: tx.remove(StackRevision, old.id))


def config_names(store: MemoryStore) -> list[str]:
    return sorted(row.name for row in store.tables.all(Config))


def ids(service: Service) -> list[str]:
    return [use.id for use in service.spec.task.run.configs]


# ---------------------------------------------------------------------------------- creating


def test_config_name_must_be_unique() -> None:
    store = MemoryStore()
    created = config(store, data=b"some", labels=pairs({"tier": "web"})).config
    assert (created.id, created.name, created.spec.labels) == ("id1", "conf", (("tier", "web"),))
    [row] = store.tables.all(Config)
    assert (row.spec.data, row.stack, row.family) == (b"some", "", "")
    with pytest.raises(CallError, match="a config named 'conf' already exists and cannot be"):
        config(store)
    secret(store, "conf")


def test_config_data_is_returned_only_on_request() -> None:
    store = MemoryStore()
    assert config(store, data=b"some").config.spec.data == b""
    [row] = store.tables.all(Config)
    assert config_view(store.tables, row).config.spec.data == b""
    assert config_view(store.tables, row, include_data=True).config.spec.data == b"some"


VALID_NAMES = ["a" * 64, "a", "A1", "my-app_conf.v2", "0"]
INVALID_NAMES = {
    "": "a name is required",
    "a" * 65: "is longer than 64 characters",
    "-a": "invalid config name '-a': must consist of letters",
    "a.": "invalid config name",
    "a/b": "invalid config name",
    "a b": "invalid config name",
    "a\n": "invalid config name",
    "ä": "invalid config name",
}


@pytest.mark.parametrize("name", VALID_NAMES)
def test_names_that_swarm_allows_are_accepted(name: str) -> None:
    store = MemoryStore()
    assert config(store, name).config.name == name
    assert secret(store, name).name == name


@pytest.mark.parametrize("name", INVALID_NAMES)
def test_invalid_names_are_rejected(name: str) -> None:
    with pytest.raises(Rejected, match=INVALID_NAMES[name]) as caught:
        config(MemoryStore(), name)
    assert caught.value.field == "spec.name"


def test_size_errors_state_the_limit() -> None:
    store = MemoryStore()
    config(store, "big", b"x" * 1000 * 1024)
    secret(store, "big", b"x" * 500 * 1024)
    with pytest.raises(
        Rejected, match=r"spec\.data: config 'c' is too large: 1024001 bytes, the limit is "
    ):
        config(store, "c", b"x" * (1000 * 1024 + 1))
    with pytest.raises(Rejected, match=r"the limit is 512000 \(500 KiB\)"):
        secret(store, "c", b"x" * (500 * 1024 + 1))
    with pytest.raises(Rejected, match="config 'c' is empty"):
        config(store, "c", b"")


# --------------------------------------------------------------------------- from stack files


def test_same_content_reuses_config() -> None:
    store = MemoryStore()
    first = config(store, "shop_conf", b"1", **SHOP).config
    assert (first.name, first.stack, first.family) == ("shop_conf", "shop", "shop_conf")
    assert config(store, "shop_conf", b"1", **SHOP).config.id == first.id
    second = config(store, "shop_conf", b"2", **SHOP).config
    third = config(store, "shop_conf", b"3", **SHOP).config
    assert (second.name, third.name) == ("shop_conf-2", "shop_conf-3")
    assert second.spec.name == "shop_conf-2"
    assert config(store, "shop_conf", b"2", **SHOP).config.id == second.id
    assert config(store, "shop_conf", b"1", **SHOP).config.id == first.id
    assert len(config_names(store)) == 3


def test_labels_are_updated_in_place_if_content_is_unchanged() -> None:
    store = MemoryStore()
    first = config(store, "shop_conf", **SHOP).config
    version = store.database.version
    relabeled = config(store, "shop_conf", labels=pairs({"a": "b"}), **SHOP).config
    assert (relabeled.id, relabeled.spec.labels) == (first.id, (("a", "b"),))
    assert store.database.version == version + 1
    [row] = store.tables.all(Config)
    assert row.spec.data == b"1"


def test_versions_skip_names_of_unrelated_objects() -> None:
    store = MemoryStore()
    config(store, "shop_conf", b"1")
    config(store, "shop_conf-2", b"1", stack="else", versioned=True)
    assert config(store, "shop_conf", b"1", **SHOP).config.name == "shop_conf-3"
    long = "n" * 64
    assert secret(store, long, b"1", **SHOP).name == long
    assert secret(store, long, b"2", **SHOP).name == f"{'n' * 62}-2"
    assert secret(store, long, b"1", **SHOP).name == long


def test_versioned_object_requires_valid_stack() -> None:
    with pytest.raises(Rejected, match="stack: '' is not a valid stack name"):
        config(MemoryStore(), versioned=True)
    with pytest.raises(Rejected, match="stack: 'no stack' is not a valid"):
        secret(MemoryStore(), stack="no stack")


def test_configs_of_stack_are_listed_before_first_deploy() -> None:
    store = MemoryStore()
    config(store, "b", **SHOP)
    config(store, "a", **SHOP)
    config(store, "other")
    rows = list_files(store.tables, Config, "shop")
    assert [row.name for row in rows] == ["a", "b"]
    assert len(list_files(store.tables, Config, None)) == 3
    with pytest.raises(CallError, match="stack 'nosuch' not found"):
        list_files(store.tables, Config, "nosuch")
    deploy(store, using("shop_web", ("a", "b")))
    assert list_files(store.tables, Secret, "shop") == []


# ------------------------------------------------------------------------------------- using


def test_references_are_resolved_to_ids() -> None:
    store = MemoryStore()
    conf, key = config(store).config, secret(store)
    run = store.create(using(configs=("conf",), secrets=("key",))).spec.task.run
    assert run.configs == (FileReference(name="conf", id=conf.id, target="/etc/conf"),)
    assert run.secrets == (FileReference(name="key", id=key.id, target="key"),)


def test_missing_reference_is_rejected_with_field_path() -> None:
    store = MemoryStore()
    config(store, "a")
    with pytest.raises(Rejected) as caught:
        deploy(store, using("shop_web", configs=("a", "x")))
    assert caught.value.field == "spec.services[0].task.run.configs[1].name"
    assert str(caught.value) == (
        "spec.services[0].task.run.configs[1].name: config 'x' not found; create it with `skep "
        "config create x FILE`"
    )
    with pytest.raises(
        Rejected, match=r"^spec\.task\.run\.secrets\[0\]\.name: secret '.*' not found"
    ):
        store.create(using(secrets=("a",)))
    store.create(using())
    with pytest.raises(Rejected, match="secret 'a' not found"):
        store.update(using(secrets=("a",)))


def test_identical_or_reordered_references_do_not_restart_tasks() -> None:
    store = MemoryStore()
    config(store)
    before = store.create(using(configs=("conf",)))
    assert store.update(using(configs=("conf",))) == store.service()
    assert store.update(before.spec).revision == 1
    config(store, "other")
    store.update(using(configs=("conf", "other")))
    reordered = store.update(using(configs=("other", "conf")))
    assert (reordered.revision, reordered.task_revision) == (3, 2)


def test_recreated_config_with_same_name_is_a_change() -> None:
    store = MemoryStore()
    first = config(store).config
    spec = store.create(using(configs=("conf",))).spec
    store.update(using())
    store.settle_update()
    store.remove(remove_config, "conf")
    second = config(store).config
    with pytest.raises(Rejected, match=r"configs\[0\]\.id: config 'conf' with ID "):
        store.update(spec)
    again = store.update(using(configs=("conf",)))
    assert ids(again) == [second.id] != [first.id]
    assert again.task_revision == again.revision == 3


# ---------------------------------------------------------------------------------- removing


def test_config_or_secret_in_use_cannot_be_removed() -> None:
    store = MemoryStore()
    config(store)
    secret(store)
    store.create(using("web", ("conf",), ("key",)))
    store.create(using("api", ("conf",)))
    with pytest.raises(
        CallError, match="config 'conf' is used by services api, web; remove or update those"
    ) as e:
        store.remove(remove_config, "conf")
    assert e.value.code is Code.FAILED_PRECONDITION
    with pytest.raises(CallError, match="secret 'key' is used by service web;"):
        store.remove(remove_secret, "key")
    [row] = store.tables.all(Config)
    assert config_view(store.tables, row).services == ("api", "web")
    store.remove(remove_service, "web")
    store.remove(remove_service, "api")
    assert store.remove(remove_config, "conf").name == "conf"
    assert store.remove(remove_secret, "key").name == "key"
    assert not config_names(store)


def test_config_needed_for_rollback_cannot_be_removed() -> None:
    store = MemoryStore()
    config(store)
    store.create(using(configs=("conf",)))
    store.update(using())
    with pytest.raises(
        CallError, match="config 'conf' is still needed by an earlier spec of service web"
    ):
        store.remove(remove_config, "conf")
    store.settle_update()
    store.remove(remove_config, "conf")
    config(store)
    request = RollbackServiceRequest(request_id="r", ref="web")
    with pytest.raises(
        CallError, match=r"^revision: config 'conf' of that revision was removed; "
    ) as e:
        store.transact(lambda tx: rollback_service(tx, request))
    assert e.value.code is Code.FAILED_PRECONDITION
    [base] = [row for row in store.tables.all(Revision) if row.number == 1]
    assert missing_file(store.tables, base.spec) == "config 'conf' of that revision was removed"


@pytest.mark.parametrize("kind", ["config", "secret"])
def test_files_of_tasks_from_aborted_update_cannot_be_removed(kind: str) -> None:
    """If such a task is lost before the rollback reaches it, its replacement has the same spec."""
    store = MemoryStore()
    (config if kind == "config" else secret)(store, "it")
    remove = remove_config if kind == "config" else remove_secret
    store.create(using())
    uses: dict[str, Any] = {f"{kind}s": ("it",)}
    store.abort_update(using(**uses))
    with pytest.raises(CallError, match=rf"{kind} 'it' is still needed by an earlier spec"):
        store.remove(remove, "it")
    store.stop_tasks()
    store.remove(remove, "it")


def test_rollback_restores_original_references() -> None:
    store = MemoryStore()
    first = config(store, "conf").config
    config(store, "new")
    store.create(using(configs=("conf",)))
    store.update(using(configs=("new",)))
    [base] = [row for row in store.tables.all(Revision) if row.number == 1]
    rolled_back = store.transact(
        lambda tx: roll_back(tx, store.service(), base, "it failed", automatic=True)
    )
    assert (ids(rolled_back), rolled_back.task_revision) == ([first.id], 1)


def test_removing_missing_config_fails() -> None:
    store = MemoryStore()
    secret(store)
    with pytest.raises(CallError, match="config 'key' not found"):
        store.remove(remove_config, "key")
    assert store.remove(remove_secret, "id1").name == "key"


# ---------------------------------------------------------------------------- with their stack


def test_files_uploaded_for_the_next_deploy_survive_the_previous_update() -> None:
    store = MemoryStore()
    config(store, "shop_conf", b"1", **SHOP)
    deploy(store, using("web", ("shop_conf",)))
    config(store, "shop_conf", b"2", **SHOP)
    secret(store, "shop_key", b"1", **SHOP)
    store.complete()
    assert config_names(store) == ["shop_conf", "shop_conf-2"]
    # The next deploy uses only the config, so its completion collects the secret.
    deploy(store, using("web", ("shop_conf-2",)))
    assert [row.name for row in store.tables.all(Secret)] == ["shop_key"]
    store.complete()
    assert not list(store.tables.all(Secret))


def test_deploy_collects_unreferenced_files() -> None:
    store = MemoryStore()
    config(store, "by_hand")
    config(store, "shop_hand", stack="shop")
    config(store, "shop_conf", b"1", **SHOP)
    secret(store, "shop_key", b"1", **SHOP)
    config(store, "else", b"1", stack="else", versioned=True)
    deploy(store, using("web", ("shop_conf",), ("shop_key",)))
    config(store, "shop_conf", b"2", **SHOP)
    deploy(store, using("web", ("shop_conf-2",), ("shop_key",)))
    assert "shop_conf" in config_names(store), "a retained revision uses it"
    store.settle_update()
    prune_revisions(store)
    deploy(store, using("web", ("shop_conf-2",)))
    store.complete()
    assert config_names(store) == ["by_hand", "else", "shop_conf-2", "shop_hand"]
    assert [row.name for row in store.tables.all(Secret)] == ["shop_key"]
    store.settle_update()
    prune_revisions(store)
    deploy(store, using("web", ("shop_conf-2",)), using("worker"))
    store.complete()
    assert not list(store.tables.all(Secret))


def test_removing_stack_removes_its_configs_and_secrets() -> None:
    store = MemoryStore()
    config(store, "by_hand")
    config(store, "shop_conf", **SHOP)
    secret(store, "shop_key", **SHOP)
    deploy(store, using("shop_web", ("shop_conf", "by_hand"), ("shop_key",)))
    store.create(using("other", ("shop_conf",)))
    with pytest.raises(CallError, match="stack 'shop': config 'shop_conf' is used by service oth"):
        store.remove(remove_stack, "shop")
    assert not store.service("shop_web").is_removing
    store.remove(remove_service, "other")
    store.remove(remove_stack, "shop")
    assert config_names(store) == ["by_hand"]
    assert not list(store.tables.all(Secret))


# ----------------------------------------------------------------------------------- secrecy


def test_secret_data_is_hidden_from_repr_and_str() -> None:
    store = MemoryStore()
    view = secret(store, data=b"swordfish")
    [row] = store.tables.all(Secret)
    request = CreateSecretRequest(request_id="r", spec=row.spec)
    for value in (view, row, row.spec, request, secret_view(store.tables, row)):
        assert "swordfish" not in repr(value)
        assert "swordfish" not in str(value)
    assert repr(row.spec) == "SecretSpec(name='key', data=..., labels=(), is_template=False)"
