"""A group in the stack "shop" that is deployed with a user's permissions."""

from __future__ import annotations

from typing import Any

from skep.domain.messages.control import DeployStackRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.users import User
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.manager.api.control.core import stacks
from tests.trace.support.stacks import service
from tests.trace.support.stage import Stage
from tests.trace.support.users import ROOT, call

ADMIN: dict[str, Any] = {"cap_add": ("NET_ADMIN",)}


def member(name: str, version: int = 1, owner: str = "", **changes: Any) -> ServiceSpec:
    """Return a container service that uses the network of `owner`, if there is one."""
    fields = {key: changes.pop(key) for key in ContainerSpec.__struct_fields__ if key in changes}
    container = ContainerSpec(**{"network_mode": owner and f"service:{owner}", **fields})
    return service(name, version, engine=DOCKER, image="app", container=container, **changes)


def vpn(version: int = 1, **changes: Any) -> ServiceSpec:
    return member("shop_vpn", version, **changes)


def app(version: int = 1, owner: str = "shop_vpn", **changes: Any) -> ServiceSpec:
    return member("shop_app", version, owner, **changes)


def deploy(stage: Stage, spec: StackSpec, user: User = ROOT, **options: Any) -> Any:
    request = DeployStackRequest(request_id="r", spec=spec, **options)
    return call(stage, stacks.deploy_stack, request, user)


def counts(stage: Stage) -> list[int]:
    return [row.spec.replicas for row in stage.store.tables.all(Service)]
