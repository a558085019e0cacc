"""Unattended changes have at most the permissions of the user who delegated them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import uvloop

from skep import client
from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import Delegation
from skep.domain.messages.control import RemoveRequest, ResolveImage
from skep.domain.principal import Principal
from skep.domain.rows.objects import Revision
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.users import (
    ListAuditEntriesRequest,
    ListAuditEntriesResponse,
    UserRole,
)
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import FileReference, Mount, MountKind, SecretSpec
from skep.manager.database.store.core.authors import act_for, author_of
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.permissions import limited_user
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.server.stage import USERS_SERVICE, Stage, running_manager

LIMITED = Delegation(action="Unattended", stack="shop")
PRIVILEGED = replace(LIMITED, is_privileged=True)
HOST_ROOT = (Mount(kind=MountKind.BIND, source="/etc", target="/host"),)


def run(directory: Path, script: Callable[[Stage], Awaitable[None]]) -> None:
    async def main() -> None:
        async with running_manager(directory) as stage:
            await script(stage)

    uvloop.run(main())


async def deploy(cluster: client.Cluster, stack: str = "shop", **run: object) -> None:
    service = replace(spec(f"{stack}_web", **run), replicas=0)
    await cluster.stacks.deploy(
        StackSpec(name=stack, services=(service,)), resolve_image=ResolveImage.NEVER
    )


def test_admin_delegates_only_a_deployers_permissions_by_default(tmp_path: Path) -> None:
    async def script(stage: Stage) -> None:
        connect = stage.node.connect_for
        with pytest.raises(client.PermissionDenied, match="only admins"):
            await deploy(connect("admin admin", LIMITED), mounts=HOST_ROOT)
        with pytest.raises(client.PermissionDenied, match="limited to the stacks shop"):
            await deploy(connect("admin admin", LIMITED), "bank")
        await deploy(connect("admin admin", PRIVILEGED), mounts=HOST_ROOT)

    run(tmp_path, script)


def test_root_on_a_manager_delegates_a_deployers_permissions(tmp_path: Path) -> None:
    async def script(stage: Stage) -> None:
        cluster = stage.node.connect_for("manager n1", LIMITED)
        await deploy(cluster)
        with pytest.raises(client.PermissionDenied, match="only admins"):
            await deploy(cluster, mounts=HOST_ROOT)
        with pytest.raises(client.PermissionDenied, match="limited to the stacks shop"):
            await deploy(cluster, "bank")

    run(tmp_path, script)


@pytest.mark.slow
def test_limit_outlives_the_call(tmp_path: Path) -> None:
    async def script(stage: Stage) -> None:
        connect, tables = stage.node.connect_for, stage.node.store.tables
        await stage.user("anna", UserRole.DEPLOYER, "shop", "bank")
        bank = connect("deployer anna", replace(LIMITED, stack="bank"))
        await deploy(bank, "bank")
        await bank.secrets.create(SecretSpec(name="bank_key", data=b"1"), stack="bank")
        await deploy(connect("deployer anna", LIMITED))

        (_, release), (_, revision) = tables.all(StackRevision), tables.all(Revision)
        later = Transaction(tables, 0)
        user = limited_user(later, act_for(later, release.author))
        assert user is not None
        assert (user.id, user.stacks, author_of(later)) == ("anna", ("shop",), release.author)
        assert revision.principal == Principal(user="anna", only_stack="shop")
        borrowed = (FileReference(name="bank_key"),)
        for author in (release.author, revision.principal):
            with pytest.raises(client.PermissionDenied, match="bank_key"):
                await deploy(connect(author, PRIVILEGED), secrets=borrowed)
        await deploy(connect("deployer anna", PRIVILEGED), secrets=borrowed)

    run(tmp_path, script)


@pytest.mark.slow
def test_changes_are_audited_and_end_with_the_user(tmp_path: Path) -> None:
    async def script(stage: Stage) -> None:
        await stage.user("anna", UserRole.DEPLOYER, "shop")
        cluster = stage.node.connect_for("deployer anna", LIMITED)
        await deploy(cluster)
        method = f"{USERS_SERVICE}/ListAuditEntries"
        data = await stage.call(stage.admin, method, ListAuditEntriesRequest())
        entry = codec.decode(ListAuditEntriesResponse, data).entries[-1]
        assert (entry.caller, entry.call) == ("deployer anna", "deferred/Unattended.DeployStack")

        removal = RemoveRequest(request_id="rm", ref="anna")
        await stage.call(stage.admin, f"{USERS_SERVICE}/RemoveUser", removal)
        with pytest.raises(client.PermissionDenied, match="has been removed"):
            await deploy(cluster, args=("2",))

    run(tmp_path, script)
