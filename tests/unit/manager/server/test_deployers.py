"""A deployer that is limited to one stack tries every call on another stack and on the cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from skep.api.methods import METHODS
from skep.domain.base import replace
from skep.domain.identity import Role
from skep.domain.messages.control import (
    DeployStackRequest,
    GetRequest,
    ListRevisionsRequest,
    ListStackRevisionsRequest,
)
from skep.domain.messages.execution import ExecMessage, TaskAction, TaskJob
from skep.domain.messages.history import GetHistoryRequest, HistoryScope
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.messages.tables import GetTableRequest
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.users import UserRole
from skep.errors import CallError
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from tests.support.ledger import build_ledger, lost_with
from tests.unit.manager.server.bank import (
    BACKUP,
    BANK,
    CONTROL,
    CREATED,
    IMAGE,
    JOB,
    MARKER,
    OPERATION,
    RUN,
    SERIES,
    WEB,
    attempts,
    first_response,
    refs,
    with_request_id,
)
from tests.unit.manager.server.stage import running_manager

# Calls that affect only the caller, or that carry other calls.
EXEMPT = {f"{CONTROL}StreamCalls", "skep.v1.Users/CreateLoginLink", "skep.v1.Users/RenewUser"}


@pytest.mark.slow
def test_deployer_cannot_copy_files_even_of_own_task(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            for name, request in CREATED.items():
                await stage.call(stage.admin, f"{CONTROL}{name}", with_request_id(name, request))
            owner = await stage.user("owner", UserRole.DEPLOYER, "bank")
            tables = stage.node.store.tables
            service = next(row for row in tables.all(Service) if row.name == "bank_web")
            task = next(iter(tables.tasks_of_service(service.id)))
            for action in (TaskAction.READ, TaskAction.WRITE):
                message = ExecMessage(job=TaskJob(task=task.id, action=action, path="/"))
                with pytest.raises(CallError, match="only admins may use `docker cp`"):
                    await first_response(stage, owner, "skep.v1.Execution/Copy", message)

    asyncio.run(test())


@pytest.mark.slow
def test_no_call_changes_another_stack_or_reveals_its_secrets(tmp_path: Path) -> None:
    async def test() -> None:
        async with running_manager(tmp_path) as stage:
            for name, request in CREATED.items():
                await stage.call(stage.admin, f"{CONTROL}{name}", with_request_id(name, request))
            newer = replace(WEB, task=replace(WEB.task, run=replace(RUN, env=(("A", "b"),))))
            again = DeployStackRequest(request_id="2", spec=replace(BANK, services=(newer, JOB)))
            await stage.call(stage.admin, f"{CONTROL}DeployStack", again)
            dora = await stage.user("dora", UserRole.DEPLOYER, "dora*")
            tables = stage.node.store.tables
            lost = lost_with("w1", "bank_web", 1)
            (volume,) = tables.all(Volume)
            await stage.node.store.update(
                lambda tx: tx.update(replace(volume, ledger=build_ledger(lost)))
            )
            await stage.node.store.update(lambda tx: tx.create(IMAGE))
            await stage.node.store.update(lambda tx: tx.create(BACKUP))
            await stage.node.store.update(lambda tx: tx.create(SERIES))
            await stage.node.store.update(lambda tx: tx.create(OPERATION))
            service = next(row for row in tables.all(Service) if row.name == "bank_web")
            task = next(iter(tables.tasks_of_service(service.id)))
            requests = attempts(task.id, service.version)
            start_run = f"{CONTROL}StartOneOff"
            await stage.call(stage.admin, start_run, with_request_id("run", requests[start_run]))
            run = next(row for row in tables.all(Service) if row.one_off is not None)
            outcomes = {}
            for name, request in requests.items():
                try:
                    await first_response(
                        stage, dora, name, with_request_id(f"dora {name}", request)
                    )
                    outcomes[name] = "done"
                except CallError as error:
                    outcomes[name] = f"{error.code.name}: {error.message}"
            assert {
                name: text
                for name, text in outcomes.items()
                if not text.startswith("PERMISSION_DENIED: ")
            } == {}
            # All other calls are reads, and must not reveal a secret.
            reads = {
                name
                for name, roles in PERMISSIONS.items()
                if Role.DEPLOYER in roles
                and name in METHODS
                and name not in requests.keys() | EXEMPT
            }
            failed = set()
            for name in reads:
                kind = METHODS[name].request
                ref = (refs(task.id) | {"OneOff": run.name}).get(
                    name.removeprefix(f"{CONTROL}Get"), ""
                )
                fields: dict[str, Any] = {"ref": ref} if kind is GetRequest else {}
                if kind is ListRevisionsRequest:
                    fields = {"service": "bank_web"}
                if kind is GetTableRequest:
                    fields = {"command": "service.inspect", "refs": ("bank_web",)}
                if kind is ListStackRevisionsRequest:
                    fields = {"stack": "bank"}
                if kind is GetHistoryRequest:
                    fields = {"scope": HistoryScope.SERVICES}
                if kind is PlanStackRequest:
                    fields = {"deploy": CREATED["DeployStack"]}
                request = kind(**fields)
                try:
                    assert MARKER not in await first_response(stage, dora, name, request), name
                except CallError:
                    failed.add(name.rpartition("/")[2])
            assert failed == {"GetHistory", "GetNode", "GetStorage", "PlanStack"}

    asyncio.run(test())
