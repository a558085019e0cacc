"""Tests for the pages for hosts, notifications and users, and for the setup checklist."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from skep import client
from skep.client import Cluster
from skep.client.router_spec import Router, read_router, router_spec
from skep.domain import ingress
from skep.domain.rows.users import UserRole
from skep.domain.spec.service import DOCKER, PROCESS, HttpRoute, RouteTls
from skep.ui.calls import BadRequest
from skep.ui.changes import plan_or_apply
from tests.support.inprocess import ADDRESSES, InProcessCluster
from tests.support.ui import list_offers, plan_and_apply, read_page


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    async def go() -> None:
        await script(client.connect(ADDRESSES, env=cluster.env))

    asyncio.run(go())


@pytest.mark.parametrize("engine", [PROCESS, DOCKER])
def test_router_settings_are_read_back_from_the_spec(engine: str) -> None:
    labels = ((ingress.ACME_SERVER, "https://ca.example.org"),)
    router = Router(engine, "traefik", 81, 444, ("node.role==worker",), labels, (("a.b", "c=d"),))
    router = router._replace(trusted_proxies=("10.0.0.0/8", "2001:db8::/32"))
    assert read_router(router_spec(router, shares_machine=False)) == router


async def read_https_step(sdk: Cluster) -> Any:
    return next(row for row in (await read_page(sdk, "setup"))["steps"] if row["title"] == "HTTPS")


def test_enabling_https_keeps_the_other_settings_of_the_router(cluster: InProcessCluster) -> None:
    router = Router(PROCESS, "/opt/traefik", 81, 444, ("node.role==worker",), (), (("a", "b"),))
    router = router._replace(trusted_proxies=("10.0.0.0/8", "::1/128"))

    async def script(sdk: Cluster) -> None:
        await sdk.services.create(router_spec(router, shares_machine=False))
        step = await read_https_step(sdk)
        assert "does not request any" in step["message"]
        (offer,) = step["offers"]
        values = {field["name"]: field.get("value") for field in offer["fields"]}
        plan = await plan_and_apply(sdk, offer["change"], **values)
        assert plan["command"] == (
            "skep ingress enable --program /opt/traefik --http-port 81 --https-port 444 "
            "--certificates letsencrypt --constraint node.role==worker "
            "--trusted-proxy 10.0.0.0/8 --trusted-proxy ::1/128 --set a=b"
        )
        assert any("terms of service" in effect for effect in plan["effects"])
        changed = read_router((await sdk.services.get("ingress")).service.spec)
        assert changed._replace(labels=()) == router
        assert (await read_https_step(sdk))["result"] == "passed"

    run(cluster, script)


def test_routes_are_added_and_removed_by_host_and_path(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        file = "name: shop\nservices: {web: {command: a, x-http: shop.org/api}, b: {command: b}}"
        await plan_and_apply(sdk, "deploy", file=file)
        await sdk.stacks.wait("shop", timeout_s=60)
        plan = await plan_and_apply(
            sdk, "add-host", ref="shop_web", host="https://Shop.org/", port="81", https=True
        )
        assert plan["command"].endswith("shop_web --http-add host=shop.org,port=81,tls=auto")
        assert all(text in str(plan["effects"]) for text in ("next deploy", "ingress router"))
        assert list_offers(await read_page(sdk, "hosts", UserRole.VIEWER)) == []
        (row,) = (await read_page(sdk, "hosts"))["hosts"]
        assert row["status"][0] == "bad"
        await plan_and_apply(sdk, "remove-host", **row["offers"][0]["params"])
        routes = (await sdk.services.get("shop_web")).service.spec.routes
        assert routes == (HttpRoute(host="shop.org", port=81, tls=RouteTls.AUTO),)
        plan = await plan_or_apply(sdk, "add-host", {"ref": "shop_b", "host": "shop.org"})
        assert "shop_web already serves shop.org" in str(plan["effects"])
        with pytest.raises(BadRequest, match="not a valid host name"):
            await plan_or_apply(sdk, "add-host", {"ref": "shop_web", "host": "a b"})

    run(cluster, script)


def test_the_plan_for_a_channel_omits_its_url(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        url = "https://hooks.example.org/hunter2"
        plan = await plan_or_apply(sdk, "add-channel", {"url": url, "name": "ops"})
        assert plan["command"] == "skep notify add --name ops -"
        assert "hunter2" not in json.dumps(plan)
        with pytest.raises(BadRequest, match="must not be a URL"):
            await plan_or_apply(sdk, "add-channel", {"url": "ops", "name": url})

    run(cluster, script)
