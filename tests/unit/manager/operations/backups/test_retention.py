"""Only admins can shorten a retention, with smaller counts or with more backups."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import replace
from skep.domain.identity import Delegation
from skep.domain.messages.catalog import RunBackupRequest
from skep.domain.messages.control import RemoveRequest
from skep.domain.rows.backups import Backup, BackupTrigger
from skep.domain.rows.git import GIT_DEPLOY
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.backups import BackupPolicy, BackupSpec, Retention
from skep.errors import CallError
from skep.manager.database.store.core.authors import act_for
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups import api
from skep.manager.operations.backups.core.admission import check_services, set_policy
from tests.unit.manager.operations.backups.leader import MANUAL, Leader, database, with_leader

pytestmark = pytest.mark.slow

HOURLY = replace(MANUAL, schedule="0 * * * *", keep=Retention(last=3))
SHORT = replace(HOURLY, keep=Retention(last=1))
ANNA, OLGA = "deployer anna", "admin olga"


async def deploy(
    leader: Leader, backup: BackupSpec | None, author: str, delegation: Delegation | None = None
) -> str:
    """Deploy the database, and return the warnings."""
    rows = database(backup)

    def check(tx: Transaction) -> tuple[str, ...]:
        tx.caller = replace(act_for(tx, author), delegation=delegation)
        return check_services(tx, "shop", {"spec": rows[0].spec}, is_preview=False, is_deploy=True)

    warnings = await leader.store.update(check)
    await leader.put(*rows)
    return "\n".join(warnings)


async def fill(leader: Leader, policy: BackupPolicy | None = HOURLY) -> list[Backup]:
    await leader.put(User(id="anna", role=UserRole.DEPLOYER))
    await leader.put(*database(None if policy is None else BackupSpec(policy=policy)))
    for _ in range(3):
        await leader.pass_full_hour()
    assert len(leader.backups) == 3
    return leader.backups


async def request_as_deployer(leader: Leader, count: int) -> None:
    def write(tx: Transaction) -> None:
        act_for(tx, ANNA)
        api.run_backup(tx, RunBackupRequest(request_id="", ref="data"), leader.env.ids.new_id)

    for _ in range(count):
        await leader.store.update(write)
        await asyncio.sleep(20)


def list_ids(backups: list[Backup]) -> list[str]:
    return [backup.id for backup in backups]


@with_leader
async def test_shorter_keep_waits_for_an_admin(leader: Leader) -> None:
    await fill(leader)
    commit = Delegation(action=GIT_DEPLOY, stack="shop")
    for author, delegation in ((ANNA, None), (OLGA, commit)):
        warnings = await deploy(leader, BackupSpec(policy=SHORT), author, delegation)
        assert "stays at last=3 until an admin deploys the shorter last=1" in warnings
        await leader.pass_full_hour()
        assert len(leader.backups) == 3
    assert "from last=3 to last=1" in await deploy(leader, BackupSpec(policy=SHORT), OLGA)
    assert "retention" not in await deploy(leader, BackupSpec(policy=SHORT), ANNA)
    await leader.pass_full_hour()
    assert len(leader.backups) == 1
    # The approval does not cover a retention that has grown since.
    await deploy(leader, BackupSpec(policy=HOURLY), ANNA)
    await leader.pass_full_hour()
    await deploy(leader, BackupSpec(policy=SHORT), ANNA)
    await leader.pass_full_hour()
    assert len(leader.backups) == 3


@with_leader
async def test_rolled_back_deploy_of_an_admin_shortens_nothing(leader: Leader) -> None:
    await fill(leader)
    await deploy(leader, BackupSpec(policy=SHORT), OLGA)
    await leader.put(*database(BackupSpec(policy=HOURLY)))
    await leader.pass_full_hour()
    assert len(leader.backups) == 3
    await deploy(leader, BackupSpec(policy=SHORT), ANNA)
    await leader.pass_full_hour()
    assert len(leader.backups) == 3


@with_leader
async def test_requests_displace_nothing_whatever_the_service_sets(leader: Leader) -> None:
    scheduled = list_ids(await fill(leader))
    await leader.configure(policy=replace(SHORT, schedule="0 0 1 1 *"))
    for backup in (BackupSpec(policy=SHORT), None, BackupSpec(is_disabled=True)):
        await deploy(leader, backup, ANNA)
        await request_as_deployer(leader, 4)
        assert list_ids(leader.backups[:3]) == scheduled
        assert [row.trigger for row in leader.backups[3:]] == [BackupTrigger.DEPLOYER] * 3


@with_leader
async def test_backups_expire_at_the_pace_of_their_own_schedule(leader: Leader) -> None:
    scheduled = list_ids(await fill(leader))
    await deploy(leader, BackupSpec(policy=replace(HOURLY, schedule="*/15 * * * *")), ANNA)
    for hours in (1, 2, 3):
        await leader.pass_full_hour()
        assert [id_ for id_ in list_ids(leader.backups) if id_ in scheduled] == scheduled[hours:]


@with_leader
async def test_deployers_delete_only_what_deployers_requested(leader: Leader) -> None:
    await fill(leader)
    await leader.back_up()
    await request_as_deployer(leader, 1)
    *_, scheduled, of_admin, of_deployer = leader.backups

    async def remove(backup: Backup, author: str) -> None:
        def write(tx: Transaction) -> None:
            act_for(tx, author)
            api.remove_backup(tx, RemoveRequest(request_id="", ref=backup.id))

        await leader.store.update(write)

    await remove(of_deployer, ANNA)
    for backup in (scheduled, of_admin):
        with pytest.raises(CallError, match="only admins may delete"):
            await remove(backup, ANNA)
        await remove(backup, OLGA)


@with_leader
async def test_shorter_cluster_policy_takes_effect(leader: Leader) -> None:
    await leader.configure(policy=HOURLY)
    await fill(leader, None)
    await leader.store.update(lambda tx: set_policy(tx, SHORT, bytes(32)))
    await leader.pass_full_hour()
    await leader.pass_full_hour()
    assert len(leader.backups) == 1
