"""The preview reaper deletes only volumes that are still expired."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.domain.volumes import STORAGE_ATTRIBUTE
from tests.trace.support.stage import SHARED_DELETED, Stage, spec

LIFETIME_S = 3600


def test_redeploy_keeps_an_expired_volume_that_it_does_not_mount() -> None:
    SHARED_DELETED.clear()
    stage = Stage()
    stage.register("n1", attributes=((f"{STORAGE_ATTRIBUTE}{SHARED}", "ready"),))
    mount = Mount(kind=MountKind.VOLUME, source="shop-pr_data", target="/data", driver=SHARED)
    with_volume = StackSpec(name="shop-pr", services=(spec("shop-pr_db", mounts=(mount,)),))
    stage.deploy(with_volume, lifetime_ns=LIFETIME_S * SECOND_NS)
    stage.run()
    stage.advance(LIFETIME_S + 1)
    # The task has not exited yet, so the reaper has scheduled another check.
    assert [volume.is_expired for volume in stage.store.tables.all(Volume)] == [True]

    without_volume = StackSpec(name="shop-pr", services=(spec("shop-pr_web"),))
    stage.deploy(without_volume, lifetime_ns=LIFETIME_S * SECOND_NS)
    stage.run()
    stage.advance(60)
    assert [volume.is_expired for volume in stage.store.tables.all(Volume)] == [False]
    assert SHARED_DELETED == []
