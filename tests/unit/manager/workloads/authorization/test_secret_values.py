"""Tests how managers resolve, authorize and validate the secrets of variables."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.files import CreateSecretRequest
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.options.docker import service_from_docker, service_to_swarm_view
from skep.domain.rows.objects import Service
from skep.domain.rows.users import User
from skep.domain.secret_variables import variable_secrets
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import FileReference, SecretSpec
from skep.errors import CallError, Code, Rejected
from skep.manager.api.control.core.services import update_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import writes
from skep.manager.workloads.resources.core import quotas
from skep.manager.workloads.resources.core.files import create_secret
from skep.manager.workloads.stacks.core.oneoffs import start_one_off
from tests.unit.manager.api.control.deployers import ANNA, World, deployment, spec, update_request
from tests.unit.manager.workloads.stacks.previews import request_for


def add_secret(world: World, name: str, data: bytes, *, is_template: bool = False) -> None:
    secret = SecretSpec(name=name, data=data, is_template=is_template)
    stack = name.partition("_")[0]
    write(world, create_secret, CreateSecretRequest(request_id="r", spec=secret, stack=stack))


def write(
    world: World, mutation: Callable[..., Any], request: Any, user: User | None = None
) -> Any:
    def run(tx: Transaction) -> Any:
        usage = None if user is None else quotas.count_usage(tx, user)
        result = world.call(mutation, tx, request)
        writes.check_writes(tx, user, usage)
        return result

    return world.transact(run)


def web(value: str, **run: Any) -> ServiceSpec:
    return spec("shop_web", env=(("A", value),), **run)


def list_used(service: Service) -> dict[str, str]:
    return {key: use.name for key, use in variable_secrets(service.spec.task.run).items() if use.id}


@pytest.mark.parametrize(
    ("data", "count", "problem"),
    [
        (b"hunter2\0", 1, "contains a NUL byte"),
        (b"hunter2\xff", 1, "is not valid UTF-8"),
        (b"hunter2" * 20_000, 1, "would make the environment larger than 128 KiB"),
        (b"hunter2" * 10_000, 2, "the environment is larger than 128 KiB"),
        (b"hunter2{{.Task.ID}}", 1, "is a template"),
    ],
    ids=["nul", "binary", "large", "repeated", "template"],
)
def test_a_value_that_cannot_be_a_variable_is_rejected(
    data: bytes, count: int, problem: str
) -> None:
    world = World()
    add_secret(world, "shop_key", data, is_template=b"{{" in data)
    service, before = web('{{secret "shop_key"}}' * count), world.content()
    for mutation, request in (
        (update_service, update_request(service)),
        (deploy_stack, deployment("shop", service)),
    ):
        with pytest.raises(Rejected, match=problem) as caught:
            write(world, mutation, request)
        assert "hunter2" not in str(caught.value)
    assert world.content() == before


@pytest.mark.parametrize("data", [b"hunter2", b"\0"])
def test_a_deployer_learns_nothing_about_another_stacks_secret(data: bytes) -> None:
    world = World()
    add_secret(world, "bank_key", data)
    hidden = FileReference(name="bank_key", target="a", is_mounted=False)
    for service in (web('{{secret "bank_key"}}'), web('{{secret "a"}}', secrets=(hidden,))):
        for mutation, request in (
            (update_service, update_request(service)),
            (deploy_stack, deployment("shop", service)),
        ):
            with pytest.raises(CallError) as caught:
                write(world, mutation, request, ANNA)
            assert caught.value.code is Code.PERMISSION_DENIED


def test_a_preview_gets_no_secret_of_production() -> None:
    world = World()
    add_secret(world, "shop_key", b"hunter2")
    text = """services: {web: {image: app, environment: {A: '{{secret "a"}}'}}}\n"""
    request = request_for(text + "secrets: {a: {external: true, name: shop_key}}", "pr-7")
    with pytest.raises(CallError, match="secret:shop_key"):
        write(world, deploy_stack, request)


def test_references_follow_the_variables_through_dockers_api() -> None:
    world = World()
    add_secret(world, "shop_key", b"hunter2")
    use = FileReference(name="shop_key", target="a", is_mounted=False)
    service = write(world, update_service, update_request(web('{{secret "a"}}', secrets=(use,))))
    shown = service_to_swarm_view(service.spec)
    assert not shown["TaskTemplate"]["ContainerSpec"].get("Secrets")
    shown["TaskTemplate"]["ContainerSpec"]["Secrets"] = [{"SecretName": "shop_key"}]
    service = write(world, update_service, update_request(service_from_docker(shown, service.spec)))
    assert list_used(service) == {"a": "shop_key"}
    task = replace(service.spec.task, run=replace(service.spec.task.run, env=()))
    service = write(world, update_service, update_request(replace(service.spec, task=task)))
    assert [use.is_mounted for use in service.spec.task.run.secrets] == [True]


def test_a_run_can_use_only_the_secrets_of_its_service() -> None:
    world = World()
    for name in ("shop_key", "bank_key"):
        add_secret(world, name, b"hunter2")
    mounted = spec("shop_web", secrets=(FileReference(name="shop_key", target="a"),))
    write(world, update_service, update_request(mounted))

    def run(key: str) -> Service:
        changes = OneOffSpec(command=("id",), env=(("A", f'{{{{secret "{key}"}}}}'),))
        request = StartOneOffRequest(request_id="r", ref="shop_web", spec=changes)
        service: Service = write(world, start_one_off, request, ANNA).service
        return service

    assert list_used(run("a")) == {"a": "shop_key"}
    with pytest.raises(Rejected, match="has no secret 'bank_key'"):
        run("bank_key")
