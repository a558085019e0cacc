"""Deployers get devices only through their quota, and never host paths with them."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.options.option import with_value
from skep.domain.rows.devices import DeviceInventory, NodeDevice
from skep.domain.rows.nodes import Node
from skep.domain.spec.container import ContainerSpec, Device, GenericResource
from skep.domain.spec.service import FailureAction, ServiceSpec, StackSpec, UpdateOrder
from skep.errors import CallError
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from tests.support.cdi import gpus, inventory_of, nvidia
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.workloads.quotas import (
    PREVIEW,
    QuotaApi,
    add_task,
    deploy,
    deploy_service,
    set_quota,
    with_api,
)

DISK = NodeDevice(kind="a.com/disk", id="x", is_admin_only=True)


def using(container: ContainerSpec, name: str = "shop_web") -> ServiceSpec:
    return with_value(spec(name), "task.run.container", container)


async def equip(api: QuotaApi, inventory: DeviceInventory) -> None:
    def write(tx: Transaction) -> None:
        node = tx.get(Node, NodeId("n1"))
        assert node is not None
        tx.update(with_value(node, "description.inventory", inventory))

    await api.store.update(write)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("container", "charged"),
    [
        (gpus(2), 4),
        (gpus(), 6),
        (gpus(0, "all"), 6),
        (gpus(0, "0,1"), 4),
        (gpus(0, "nvidia.com/gpu=all", driver="cdi"), 6),
        (gpus(0, "a.com/later=x"), 2),
        (ContainerSpec(generic_resources=(GenericResource(kind="gpu"),)), 6),
    ],
)
def test_every_request_counts_per_task(
    container: ContainerSpec, charged: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(api: QuotaApi) -> None:
        await equip(api, inventory_of(nvidia(3)))
        for limits in ({}, {"devices": charged - 1}):
            await set_quota(api, **limits)
            with pytest.raises(CallError, match=f"use {charged} devices.*dora --devices N"):
                await deploy_service(api, "dora", using(container), 2)
        await set_quota(api, devices=charged)
        await deploy_service(api, "dora", using(container), 2)
        with pytest.raises(CallError, match="--devices N"):
            await deploy_service(api, "dora", using(container), 3)

    with_api(monkeypatch, body)


def test_a_quota_grants_no_host_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api, devices=9)
        disk = using(gpus(0, DISK.name, driver="cdi"))
        await deploy_service(api, "dora", disk)
        # The scheduler protects a node that joins later.
        needs = RequirementsReader(api.store.tables).read(await add_task(api, "shop_web"))
        assert needs is not None
        assert needs.devices is not None
        assert not needs.devices.is_admin
        await equip(api, DeviceInventory(devices=(DISK,)))
        with pytest.raises(CallError, match=r"host paths through the device a\.com/disk"):
            await deploy_service(api, "dora", replace(disk, name="blog_web"))
        path = ContainerSpec(devices=(Device(source="/dev/nvidia0"),))
        with pytest.raises(CallError, match="the option 'devices'"):
            await deploy_service(api, "dora", using(path, "blog_web"))

    with_api(monkeypatch, body)


@pytest.mark.slow
def test_previews_and_overlapping_updates_use_the_same_quota(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api, devices=1)
        await deploy_service(api, "dora", using(gpus(1)))
        await add_task(api, "shop_web")
        updated = with_value(using(gpus(1)), "task.force_update", 1)
        overlapping = with_value(updated, "update.order", UpdateOrder.START_FIRST)
        with pytest.raises(CallError, match=r"use 2 devices.*stop-first"):
            await deploy_service(api, "dora", overlapping)
        await deploy_service(api, "dora", updated)
        allowed = ("option:deploy.resources.reservations.devices",)
        web = StackSpec(name="shop", services=(using(gpus(1)),), preview_allow=allowed)
        await deploy(api, "admin", web)
        preview = StackSpec(name="shop-pr1", services=(using(gpus(1), "shop-pr1_web"),))
        with pytest.raises(CallError, match="use 2 devices"):
            await deploy(api, "dora", preview, **PREVIEW)
        await set_quota(api, devices=2)
        await deploy(api, "dora", preview, **PREVIEW)

    with_api(monkeypatch, body)


def test_the_devices_of_an_automatic_rollback_stay_charged(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api, devices=1)
        await deploy_service(api, "dora", using(gpus(1)))
        without = with_value(spec("shop_web"), "update.failure_action", FailureAction.ROLLBACK)
        await deploy_service(api, "dora", without)
        with pytest.raises(CallError, match="use 2 devices"):
            await deploy_service(api, "dora", using(gpus(1), "blog_web"))

    with_api(monkeypatch, body)
