"""Unattended changes have the current permissions of their user, or of their stack's grant."""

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
from skep.domain.rows.git import GitSource, GitSpec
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

UNATTENDED = Delegation(action="Unattended", stack="shop")
STACK = Principal(user="stack:shop")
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


async def grant(stage: Stage, owner: str, *, is_privileged: bool = False) -> None:
    source = GitSource(id="shop", spec=GitSpec(url=""), owner=owner, paused_by="test")
    source = replace(source, is_privileged=is_privileged)
    await stage.node.store.update(
        lambda tx: tx.update(source) if tx.get(GitSource, "shop") else tx.create(source)
    )


@pytest.mark.parametrize("owner", ["admin admin", "manager n1"])
def test_stack_has_only_its_grant(tmp_path: Path, owner: str) -> None:
    async def script(stage: Stage) -> None:
        limited = stage.node.connect_for(STACK, UNATTENDED)
        privileged = stage.node.connect_for(replace(STACK, is_admin=True), UNATTENDED)
        with pytest.raises(client.PermissionDenied, match="grant of stack shop"):
            await deploy(limited)
        await grant(stage, owner)
        await deploy(limited)
        with pytest.raises(client.PermissionDenied, match="only admins"):
            await deploy(limited, mounts=HOST_ROOT)
        with pytest.raises(client.PermissionDenied, match="limited to the stacks shop"):
            await deploy(limited, "bank")
        with pytest.raises(client.PermissionDenied, match="grant of stack shop"):
            await deploy(privileged, mounts=HOST_ROOT)
        await grant(stage, owner, is_privileged=True)
        await deploy(privileged, mounts=HOST_ROOT)

    run(tmp_path, script)


@pytest.mark.slow
def test_limit_outlives_the_call(tmp_path: Path) -> None:
    async def script(stage: Stage) -> None:
        connect, tables = stage.node.connect_for, stage.node.store.tables
        await stage.user("anna", UserRole.DEPLOYER, "shop", "bank")
        anna = connect(Principal(user="anna"), UNATTENDED)
        await deploy(anna, "bank")
        await anna.secrets.create(SecretSpec(name="bank_key", data=b"1"), stack="bank")
        await grant(stage, "deployer anna")
        await deploy(connect(STACK, UNATTENDED))

        (_, release), (_, revision) = tables.all(StackRevision), tables.all(Revision)
        assert revision.principal == STACK
        # The second form of each record is that of 0.4.0.
        for author in (release.author, "deployer anna (Unattended limited to shop)"):
            later = Transaction(tables, 0)
            user = limited_user(later, act_for(later, author))
            assert user is not None
            assert (user.id, user.stacks, author_of(later)) == ("anna", ("shop",), release.author)
        borrowed = (FileReference(name="bank_key"),)
        for principal in (STACK, Principal(user="anna", only_stack="shop")):
            with pytest.raises(client.PermissionDenied, match="bank_key"):
                await deploy(connect(principal, UNATTENDED), secrets=borrowed)
        await deploy(anna, secrets=borrowed)

    run(tmp_path, script)


@pytest.mark.slow
def test_changes_are_audited_and_end_with_the_user(tmp_path: Path) -> None:
    async def script(stage: Stage) -> None:
        await stage.user("anna", UserRole.DEPLOYER, "shop")
        cluster = stage.node.connect_for(Principal(user="anna"), UNATTENDED)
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
