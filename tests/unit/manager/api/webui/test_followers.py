"""The web UI's live state shows only what the API shows to the logged-in user."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import pytest

from skep.domain.base import replace
from skep.domain.messages.control import DeployStackRequest, RemoveRequest, ResolveImage
from skep.domain.rows.objects import Service
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import StackSpec
from skep.domain.tasktext import quote
from skep.identity.adapters.credentials import Credentials
from skep.manager.database.store.core.transaction import Transaction
from skep.ui.adapters.server import SUBPROTOCOL
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.api.webui.browser import Browser, visit
from tests.unit.manager.build import task
from tests.unit.manager.server.stage import DEADLINE_S, USERS_SERVICE

DIGEST = "1" * 64


async def deploy(browser: Browser, stack: str) -> None:
    service = replace(spec(f"{stack}_web"), replicas=0)
    if stack == "bank":
        run = replace(service.task.run, image=f"r.io/bank:1@sha256:{DIGEST}")
        service = replace(service, task=replace(service.task, run=run))
    request = DeployStackRequest(
        request_id=stack,
        spec=StackSpec(name=stack, services=(service,)),
        resolve_image=ResolveImage.NEVER,
    )
    await browser.stage.call(browser.stage.admin, "skep.v1.Control/DeployStack", request)


async def fail_task(browser: Browser, stack: str, error: str) -> None:
    def create(tx: Transaction) -> None:
        service = tx.named(Service, f"{stack}_web")
        assert service is not None
        row = task(node_id="n1")
        status = replace(row.status, state=TaskState.FAILED, error=quote(error, f"{stack}-summary"))
        names = {"service_id": service.id, "service_name": service.name}
        tx.create(
            replace(row, id=f"t{tx.now_ns}", status=status, finished_at_ns=tx.now_ns, **names)
        )

    await browser.stage.node.store.update(create)


async def open_page(browser: Browser, who: Credentials) -> aiohttp.ClientWebSocketResponse:
    await browser.log_in(await browser.link(who))
    return await browser.http.ws_connect(
        f"{browser.base}/live", protocols=(SUBPROTOCOL, browser.key), origin=browser.base
    )


async def read_until(page: aiohttp.ClientWebSocketResponse, expected: str) -> str:
    text = ""
    while expected not in text:
        text += await page.receive_str(timeout=DEADLINE_S)
    return text


def list_watch_tasks() -> list[asyncio.Task[object]]:
    return [running for running in asyncio.all_tasks() if running.get_name() == "ui/changes"]


@pytest.mark.slow
def test_limited_users_see_errors_and_digests_of_their_stacks_only(tmp_path: Path) -> None:
    async def script(browser: Browser) -> None:
        stage = browser.stage
        for stack in ("bank", "shop"):
            await deploy(browser, stack)
        await fail_task(browser, "bank", "CANARY-before")
        admin = await open_page(browser, stage.admin)
        unlimited = await open_page(browser, await stage.user("uma", UserRole.DEPLOYER))
        limited = await open_page(browser, await stage.user("dora", UserRole.DEPLOYER, "shop*"))
        viewer = await open_page(browser, await stage.user("vera", UserRole.VIEWER))
        pages = (admin, unlimited, limited, viewer)
        seen = {page: await read_until(page, "bank_web") for page in pages}
        await fail_task(browser, "bank", "CANARY-after")
        await fail_task(browser, "shop", "own-error")
        for page in seen:
            seen[page] += await read_until(page, "shop-summary" if page is viewer else "own-error")
        for hidden in ("CANARY-before", "CANARY-after"):
            assert [hidden in text for text in seen.values()] == [True, True, False, False], hidden
        assert [DIGEST in text for text in seen.values()] == [True, True, False, True]
        assert len(list_watch_tasks()) == 4

    visit(tmp_path, script)


@pytest.mark.slow
def test_watch_ends_with_its_user_while_other_users_keep_watching(tmp_path: Path) -> None:
    async def script(browser: Browser) -> None:
        stage = browser.stage
        await deploy(browser, "shop")
        vera = await stage.user("vera", UserRole.VIEWER, "shop*")
        for _ in range(2):
            await read_until(await open_page(browser, vera), "is_complete")
        [veras_watch] = list_watch_tasks()
        other = await open_page(browser, await stage.user("otto", UserRole.VIEWER, "shop*"))
        await read_until(other, "is_complete")
        removal = RemoveRequest(request_id="remove", ref="vera")
        await stage.call(stage.admin, f"{USERS_SERVICE}/RemoveUser", removal)
        await asyncio.wait([veras_watch], timeout=10)
        assert veras_watch.cancelled()
        await fail_task(browser, "shop", "own-error")
        await read_until(other, "shop-summary")

    visit(tmp_path, script)
