"""Users, their calls with the checks that the API applies, and specs that reach their limits."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any
from unittest import mock

from skep.domain.messages.control import (
    DeployStackRequest,
    DeployStackResponse,
    StackServicesRequest,
)
from skep.domain.rows.users import AuditEntry, User, UserRole
from skep.domain.spec.service import DOCKER, HttpRoute, Placement, ServiceSpec, StackSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.api.control.core import stacks
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import permissions, writes
from skep.manager.workloads.resources.core import quotas
from skep.manager.workloads.resources.core.restarts import check_restarts
from skep.manager.workloads.stacks.core.releases import opening
from tests.trace.support.stacks import service
from tests.trace.support.stage import Stage

ANNA = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop*",))
ROOT = User(id="root", role=UserRole.ADMIN)
# A new service may keep crashing until its deadline for becoming healthy.
FAILED_S = 400


def app(name: str, version: int = 1, **changes: Any) -> ServiceSpec:
    return service(name, version, **{"engine": DOCKER, "image": "app", **changes})


def deploy(stage: Stage, user: User, spec: StackSpec, **options: Any) -> None:
    """Deploy a stack the same way as `Control`."""

    def write(tx: Transaction) -> None:
        if tx.get(User, user.id) is None:
            tx.create(user)
        step = Transaction(tx, tx.now_ns)
        limited = permissions.limited_user(tx, act_for(step, f"{user.role.value} {user.id}"))
        message = DeployStackRequest(request_id="r", spec=spec, **options)
        stack = stacks.deploy_stack(step, message, stage.env.ids.new_id).stack
        writes.check_writes(step, limited, quotas.count_usage(tx, user))
        quotas.set_owner(step, "" if limited is None else user.id)
        opening.hold_back(step, stack.id)
        tx.merge(step)

    stage.store.commit(write)


def audited(stage: Stage) -> list[tuple[str, str, bool]]:
    entries = stage.store.tables.all(AuditEntry)
    return [
        (row.caller, row.call.removeprefix("deferred/"), bool(row.denial_reason)) for row in entries
    ]


def call(stage: Stage, mutation: Callable[..., Any], request: Any, user: User = ROOT) -> Any:
    """Make a call with the same checks as `Control`."""
    has_ids = "new_id" in inspect.signature(mutation).parameters

    def write(tx: Transaction) -> Any:
        if tx.get(User, user.id) is None:
            tx.create(user)
        step = Transaction(tx, tx.now_ns)
        limited = permissions.limited_user(tx, act_for(step, f"{user.role.value} {user.id}"))
        response = mutation(step, request, *((stage.env.ids.new_id,) if has_ids else ()))
        writes.check_writes(step, limited, quotas.count_usage(tx, user))
        quotas.set_owner(step, "" if limited is None else user.id)
        if isinstance(response, DeployStackResponse):
            opening.hold_back(step, response.stack.id)
        tx.caller = step.caller
        tx.merge(step)
        return response

    return stage.store.commit(write)


def operate(stage: Stage, mutation: Callable[..., Any], *names: str, user: User = ROOT) -> set[str]:
    request = StackServicesRequest(request_id="r", ref="shop", services=names)
    return set(call(stage, mutation, request, user).changed)


def as_request(stage: Stage, action: Callable[[Stage], object]) -> None:
    """Take an action with the check that the API applies to every write."""
    commit = stage.store.commit

    def checked(write: Callable[[Transaction], object]) -> object:
        def write_and_check(tx: Transaction) -> object:
            result = write(tx)
            check_restarts(tx)
            return result

        return commit(write_and_check)

    with mock.patch.object(stage.store, "commit", checked):
        action(stage)


def constrain(count: int) -> Placement:
    return Placement(constraints=tuple(f"node.labels.a{n} != b" for n in range(count)))


def mount(*names: str) -> tuple[Mount, ...]:
    return tuple(
        Mount(kind=MountKind.VOLUME, source=f"shop_{name}", target=f"/{number}")
        for number, name in enumerate(names)
    )


def route(count: int, domain: str = "example.org") -> tuple[HttpRoute, ...]:
    return tuple(HttpRoute(host=f"h{n}.{domain}") for n in range(count))
