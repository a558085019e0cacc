"""Traces of previews, which expire automatically."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import NetworkSpec, NetworkUse, StackSpec
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.domain.volumes import STORAGE_ATTRIBUTE
from skep.errors import CallError
from tests.trace.support.stage import SHARED_DELETED, Stage, spec

DAY_S = 86400
LIFETIME_NS = 3 * DAY_S * SECOND_NS


@pytest.fixture
def stage() -> Stage:
    """Return a cluster with two empty nodes that support shared volumes."""
    stage = Stage()
    for name in ("n1", "n2"):
        stage.register(name, attributes=((f"{STORAGE_ATTRIBUTE}{SHARED}", "ready"),))
    return stage


def mount(source: str, **fields: Any) -> Mount:
    return Mount(kind=MountKind.VOLUME, source=source, target=f"/{source}", **fields)


def shop(name: str = "shop-pr1", **fields: Any) -> StackSpec:
    """Return a stack with a site and a database, which mounts a stack volume and an external
    one.
    """
    mounts = (mount(f"{name}_data"), mount("media"))
    db = spec(f"{name}_db", mounts=mounts)
    web = spec(f"{name}_web", mounts=(mount(f"{name}_shared", driver=SHARED),))
    return StackSpec(name=name, services=(db, web), **fields)


def volumes(stage: Stage) -> set[str]:
    return {volume.name for volume in stage.store.tables.all(Volume)}


def remaining(stage: Stage) -> list[str]:
    tables = stage.store.tables
    return [row.name for kind in (Stack, Service, Task) for row in tables.all(kind)]


def test_preview_expires_with_its_volumes_unless_redeployed(stage: Stage) -> None:
    SHARED_DELETED.clear()
    stage.deploy(shop(), lifetime_ns=LIFETIME_NS)
    stage.run()
    assert volumes(stage) == {"shop-pr1_data", "media", "shop-pr1_shared"}
    stage.advance(2 * DAY_S)
    stage.deploy(shop(), lifetime_ns=LIFETIME_NS)
    # A deploy without a lifetime does not change the expiration time.
    stage.deploy(shop())
    stage.advance(2 * DAY_S)
    stage.run()
    assert stage.stack("shop-pr1").revision == 1
    assert len(stage.tasks("shop-pr1_db")) == 1
    stage.advance(DAY_S)
    # The preview's tasks have not stopped yet.
    assert "shop-pr1_data" in volumes(stage)
    assert SHARED_DELETED == []
    stage.run()
    stage.advance(10)
    assert remaining(stage) == []
    assert volumes(stage) == {"media"}
    assert SHARED_DELETED == ["shop-pr1_shared"]
    nodes = stage.store.tables.all(Node)
    assert {volume.name for node in nodes for volume in node.removed_volumes} == {"shop-pr1_data"}


def test_new_leader_continues_expiration(stage: Stage) -> None:
    stage.deploy(shop(), lifetime_ns=LIFETIME_NS)
    stage.run()
    stage.lead()
    stage.advance(3 * DAY_S)
    stage.lead()
    stage.run()
    stage.lead()
    stage.advance(10)
    assert remaining(stage) == []
    assert volumes(stage) == {"media"}


def test_services_stop_in_reverse_dependency_order(stage: Stage) -> None:
    needs = Dependency(service="shop-pr1_web", on="shop-pr1_db", condition=Condition.STARTED)
    stage.deploy(shop(dependencies=(needs,)), lifetime_ns=LIFETIME_NS)
    stage.run()
    stage.advance(3 * DAY_S)
    assert [task.is_wanted for task in stage.tasks("shop-pr1_db")] == [True]
    assert [task.is_wanted for task in stage.tasks("shop-pr1_web")] == [False]
    for _ in range(3):
        stage.run()
        stage.advance(10)
    assert remaining(stage) == []
    assert volumes(stage) == {"media"}


def test_reused_volume_is_kept(stage: Stage) -> None:
    stage.deploy(shop(), lifetime_ns=LIFETIME_NS)
    stage.create(spec("reader", mounts=(mount("shop-pr1_data", is_read_only=True),)))
    stage.run()
    stage.advance(3 * DAY_S)
    for name in ("shop-pr1_db", "shop-pr1_web"):
        assert [task.is_wanted for task in stage.tasks(name)] == [False]
    # The reader delays the removal of the volume, which the new stack then owns.
    stage.work()
    stage.settle()
    stage.deploy(shop())
    stage.run()
    stage.advance(10)
    assert stage.stack("shop-pr1").expires_at_ns is None
    stage.remove("reader")
    stage.remove_stack("shop-pr1")
    stage.run()
    stage.advance(60)
    assert "shop-pr1_data" in volumes(stage)


def test_expiry_waits_while_another_stack_uses_the_previews_network(stage: Stage) -> None:
    stage.deploy(shop(networks=(NetworkSpec(name="shop-pr1_net"),)), lifetime_ns=LIFETIME_NS)
    stage.create(spec("probe", networks=(NetworkUse(network="shop-pr1_net"),)))
    stage.run()
    stage.advance(3 * DAY_S)
    assert "shop-pr1" in remaining(stage)
    stage.remove("probe")
    stage.advance(60)
    stage.run()
    assert remaining(stage) == []


def test_regular_stack_cannot_become_preview(stage: Stage) -> None:
    stage.deploy(shop())
    with pytest.raises(CallError, match="'shop-pr1' already exists and is not a preview"):
        stage.deploy(shop(), lifetime_ns=LIFETIME_NS)
