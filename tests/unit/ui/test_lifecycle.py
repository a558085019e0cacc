"""Tests for stopping, starting and jobs, and for what all changes share."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from skep import client, explain
from skep.client import Cluster
from skep.domain.rows.users import UserRole
from skep.ui import changes, diagnosis
from skep.ui.calls import BadRequest, Change, Params, Plan, Result
from skep.ui.changes import CHANGES, plan_or_apply
from tests.support.inprocess import ADDRESSES, InProcessCluster
from tests.support.ui import list_offers, plan_and_apply, read_page

FILE = """
name: shop
services:
  db: {command: sleep 9}
  web: {command: sleep 9, depends_on: [db], scale: 2, environment: {A: "1"}}
jobs:
  report: {command: sleep 9, depends_on: [db], triggers: {schedule: ["0 3 * * *"]}}
"""


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    """Deploy the stack, and then run a script against the cluster."""

    async def go() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await deploy(sdk)
        await script(sdk)

    asyncio.run(go())


async def deploy(sdk: Cluster) -> None:
    await plan_and_apply(sdk, "deploy", file=FILE)
    await sdk.stacks.wait("shop", timeout_s=60)


async def list_labels(sdk: Cluster, page: str, ref: str) -> set[str]:
    return {offer["label"] for offer in (await read_page(sdk, page, ref=ref))["offers"]}


async def list_stopped(sdk: Cluster) -> set[str]:
    return {view.service.name for view in await sdk.services.list() if view.service.is_stopped}


def test_stack_is_stopped_and_started(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        plan: Any = await plan_or_apply(sdk, "stop", {"ref": "shop_db"})
        assert "shop_db is a dependency of shop_report, shop_web" in str(plan["effects"])
        plan = await plan_and_apply(sdk, "stop-stack", ref="shop")
        assert (plan["command"], plan["result"]["notes"]) == ("skep stop -p shop", [])
        assert await list_stopped(sdk) == {"shop_db", "shop_web", "shop_report"}
        assert await list_labels(sdk, "stack", "shop") == {"Edit", "Start", "Restart"}
        with pytest.raises(BadRequest, match="nothing to stop"):
            await plan_or_apply(sdk, "stop", {"ref": "shop_web"})
        with pytest.raises(BadRequest, match="start it instead"):
            await plan_or_apply(sdk, "scale", {"ref": "shop_web", "replicas": 2})
        plan = await plan_and_apply(sdk, "start", ref="shop_web")
        assert plan["effects"] == ("shop_web will be started after shop_db",)
        assert await list_stopped(sdk) == {"shop_report"}
        plan = await plan_and_apply(sdk, "restart-stack", ref="shop")
        assert plan["effects"][0] == "warning: stopped services will be started: shop_report"
        assert not await list_stopped(sdk)

    run(cluster, script)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "params"),
    [
        ("add-host", {"host": "shop.example.org"}),
        ("deploy", {"file": FILE}),
        ("edit", {"env": "A=3"}),
        ("restart-service", {}),
        ("rollback", {}),
        ("rollback-stack", {"ref": "shop"}),
        ("scale", {"replicas": 3}),
    ],
)
def test_plan_names_the_stopped_services_that_it_starts(
    cluster: InProcessCluster, change: str, params: Params
) -> None:
    async def script(sdk: Cluster) -> None:
        await plan_and_apply(sdk, "deploy", file=FILE.replace('"1"', '"2"'))
        await sdk.stacks.wait("shop", timeout_s=60)
        request = {"ref": "shop_web", **params}
        earlier = await plan_or_apply(sdk, change, request)
        await plan_and_apply(sdk, "stop-stack", ref="shop")
        stopped = await list_stopped(sdk)
        confirmed = {**request, "is_confirmed": True, "digest": earlier["digest"]}
        assert "is_applied" not in await plan_or_apply(sdk, change, confirmed)
        plan = await plan_and_apply(sdk, change, **request)
        await sdk.stacks.wait("shop", timeout_s=60)
        started = ", ".join(sorted(stopped - await list_stopped(sdk)))
        assert f"warning: stopped services will be started: {started}" in plan["effects"]

    run(cluster, script)


def test_a_confirmation_runs_a_job_only_once(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        plan = await plan_and_apply(sdk, "run-job", ref="shop_report")
        await plan_and_apply(sdk, "stop", ref="shop_report")
        await plan_and_apply(sdk, "start", ref="shop_report")
        confirmed = {"ref": "shop_report", "is_confirmed": True, "digest": plan["digest"]}
        assert "is_applied" not in await plan_or_apply(sdk, "run-job", confirmed)

    run(cluster, script)


def test_job_is_paused_resumed_and_run(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        await plan_and_apply(sdk, "pause-job", ref="shop_report")
        assert (await read_page(sdk, "service", ref="shop_report"))["job"]["next"] == "paused"
        assert {"Pause", "Resume"} & await list_labels(sdk, "service", "shop_report") == {"Resume"}
        await plan_and_apply(sdk, "resume-job", ref="shop_report")
        await plan_and_apply(sdk, "stop", ref="shop_db")
        plan = await plan_and_apply(sdk, "run-job", ref="shop_report")
        assert plan["effects"][-1] == "warning: stopped dependencies will not start: shop_db"
        job = (await read_page(sdk, "service", ref="shop_report"))["job"]
        assert (job["next"] % 86400, job["last"][:2]) == (3 * 3600, "1 ")
        assert not list_offers(await read_page(sdk, "stack", UserRole.VIEWER, ref="shop"))

    run(cluster, script)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "params", "is_undone"),
    [
        ("scale", {"ref": "shop_web", "replicas": 3}, True),
        ("scale", {"ref": "shop_web", "replicas": 2}, False),
        ("scale", {"ref": "shop_db", "replicas": 3}, False),
        ("edit", {"ref": "shop_web", "env": "A=2"}, True),
        ("remove", {"ref": "shop_web"}, True),
        ("restart-service", {"ref": "shop_web"}, False),
        ("pause-job", {"ref": "shop_report"}, False),
    ],
)
def test_warning_predicts_the_next_deploy(
    cluster: InProcessCluster, change: str, params: Params, *, is_undone: bool
) -> None:
    async def observe(sdk: Cluster) -> object:
        rows = (view.service for view in await sdk.services.list())
        return {row.name: (row.spec, row.job and row.job.is_paused) for row in rows}

    async def script(sdk: Cluster) -> None:
        plan = await plan_and_apply(sdk, change, **params)
        assert ("next deploy of stack shop will undo" in plan["effects"][0]) is is_undone
        changed = await observe(sdk)
        await deploy(sdk)
        assert (await observe(sdk) != changed) is is_undone

    run(cluster, script)


def test_return_to_the_stack_file_has_no_warning(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        await plan_and_apply(sdk, "edit", ref="shop_web", env="A=2")
        for change, params in (("rollback", {}), ("edit", {"env": "A=1"})):
            plan = await plan_or_apply(sdk, change, {"ref": "shop_web", **params})
            assert "next deploy" not in str(plan)

    run(cluster, script)


def test_only_the_plan_that_was_shown_is_applied(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        shown = await plan_or_apply(sdk, "remove-stack", {"ref": "shop"})
        await sdk.services.remove("shop_web")
        for digest in ({"digest": shown["digest"]}, {}):
            params = {"ref": "shop", "is_confirmed": True, **digest}
            new = await plan_or_apply(sdk, "remove-stack", params)
            assert "is_applied" not in new
            assert new["effects"] != shown["effects"]
        assert not (await sdk.stacks.get("shop")).is_removing

    run(cluster, script)


def test_confirmation_must_be_typed(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def apply() -> Result:
        return Result(text="key")

    async def plan(sdk: Cluster, params: Params) -> Plan:
        return Plan(effects=(), apply=apply, confirmation="data")

    monkeypatch.setattr(changes, "CHANGES", {"wipe": Change("wipe", "Control/RemoveVolume", plan)})
    sdk = client.connect(ADDRESSES, env=cluster.env)
    with pytest.raises(BadRequest, match="type 'data' to confirm"):
        asyncio.run(plan_or_apply(sdk, "wipe", {"is_confirmed": True, "confirmation": "date"}))
    assert asyncio.run(plan_and_apply(sdk, "wipe"))["result"]["text"] == "key"


def test_every_suggested_action_has_a_button() -> None:
    sources = "".join(path.read_text() for path in Path(explain.__file__).parent.glob("*.py"))
    suggested = set(re.findall(r'\bcommand\(\s*(?:f?"[^"]*"|line),\s*"([a-z-]+)"', sources))
    assert {"promote", "run-job"} <= suggested <= {*diagnosis.LABELS, *diagnosis.LINKS}
    assert diagnosis.LABELS.keys() <= CHANGES.keys()
