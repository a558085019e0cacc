"""A store with two stacks, and a deployer that can access one of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import DeployStackRequest, RemoveRequest, UpdateServiceRequest
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.errors import CallError, Code
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import permissions
from tests.unit.manager.api.control.memorystore import MemoryStore

ANNA = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop*",))
EVERYWHERE = replace(ANNA, stacks=())


def spec(name: str, **run: Any) -> ServiceSpec:
    return ServiceSpec(name=name, task=TaskSpec(engine=DOCKER, run=RunSpec(image="app", **run)))


class World(MemoryStore):
    """A store with Anna's stack "shop" and the stack "bank", which she cannot access."""

    def __init__(self) -> None:
        super().__init__()
        self.deploy(spec("shop_web"), name="shop")
        self.deploy(spec("bank_web"), name="bank")

    def as_user(self, mutation: Callable[..., Any], request: Any, user: User = ANNA) -> Any:
        def run(tx: Transaction) -> Any:
            result = self.call(mutation, tx, request)
            permissions.check_writes(tx, user)
            return result

        return self.transact(run)

    def expect_denied(self, mutation: Callable[..., Any], request: Any, user: User = ANNA) -> str:
        before = self.content()
        with pytest.raises(CallError) as caught:
            self.as_user(mutation, request, user)
        assert caught.value.code is Code.PERMISSION_DENIED
        assert self.content() == before
        return caught.value.message


def deployment(name: str, *services: ServiceSpec, **fields: Any) -> DeployStackRequest:
    return DeployStackRequest(
        request_id="r", spec=StackSpec(name=name, services=services), **fields
    )


def remove_request(ref: str) -> RemoveRequest:
    return RemoveRequest(request_id="r", ref=ref)


def update_request(service: ServiceSpec) -> UpdateServiceRequest:
    return UpdateServiceRequest(request_id="r", ref=service.name, spec=service)


def as_anna(world: World, mutation: Callable[..., Any], request: Any) -> None:
    def run(tx: Transaction) -> None:
        act_for(tx, "deployer anna")
        world.call(mutation, tx, request)
        permissions.check_writes(tx, ANNA)

    world.transact(run)
