"""Automatic image updates in a stack that follows a repository."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, ClusterId
from skep.domain.rows.objects import Revision
from skep.domain.rows.users import User, UserRole
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.store.core.authors import is_granted
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.restore import build_restored_database
from tests.support.inprocess.agents import Exit
from tests.support.inprocess.shell import Shell
from tests.unit.manager.controllers.git.following import Following, compose

pytestmark = pytest.mark.slow


AUTO = "image: example.com/app:stable, x-auto-update: {schedule: '* * * * *', stable_for: 0s}"


@pytest.fixture
def shop(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Following:
    return Following(shell, monkeypatch)


def updated(version: str = "v1", web: str = "") -> str:
    return compose(version, f"{AUTO}, {web}", "x-release-watch: 0s")


def get_digest(shop: Following) -> str:
    return shop.cluster.service("shop_web").spec.task.run.image_digest


def move_tag(shop: Following) -> bool:
    """Move the tag, and return whether the service has followed it."""
    # Updates start at each full minute. One may still be due, and the next must not come too early.
    shop.cluster.advance(90 - shop.cluster.wall_ns() / SECOND_NS % 60)
    before = get_digest(shop)
    shop.cluster.agents.image_builds += 1
    assert shop.shell.skep("image outdated") == 8, shop.shell.out
    shop.cluster.advance(65)
    return get_digest(shop) != before


def act_as_new_anna(shop: Following) -> None:
    if old := shop.cluster.tables.get(User, "anna"):
        shop.cluster.delete(old)
    shop.cluster.put(User(id="anna", role=UserRole.DEPLOYER, serials=("1",)))
    shop.cluster.act_as("anna")


def test_update_does_not_pause_and_a_commit_does_not_undo_it(shop: Following) -> None:
    shop.start(updated())
    assert move_tag(shop)
    digest = get_digest(shop)
    shop.push(updated("v2"))
    assert (shop.version, get_digest(shop)) == ("v2", digest)


@pytest.mark.parametrize("policy", ["always", "daily"])
def test_commit_does_not_repeat_a_failed_image(shop: Following, policy: str) -> None:
    shop.start(updated(web=f"pull_policy: {policy}"))
    digest = get_digest(shop)
    shop.cluster.agents.script("shop_web", Exit(1), revision=2)
    assert not move_tag(shop)
    assert shop.cluster.stack("shop").failed_images
    shop.push(updated("v2", f"pull_policy: {policy}"))
    assert (shop.version, get_digest(shop)) == ("v2", digest)


def test_updates_continue_for_a_new_owner(shop: Following) -> None:
    shop.cluster.put(User(id="anna", role=UserRole.DEPLOYER, serials=("1",)))
    shop.start(updated(), "deployer anna")
    assert shop.shell.skep("user rm anna") == 0
    assert shop.shell.skep("stack follow shop") == 0, shop.shell.err
    assert move_tag(shop)


def test_updates_lose_a_revoked_grant(shop: Following) -> None:
    shop.git.push({"compose.yaml": updated(web="cap_add: [SYS_ADMIN]")})
    follow = "stack follow shop https://git.example.com/shop -y"
    assert shop.shell.skep(f"{follow} --privileged") == 0, shop.shell.err
    assert move_tag(shop)
    assert shop.shell.skep(follow) != 0
    assert "read-only" in shop.shell.err
    shop.cluster.put(shop.source, is_privileged=False)
    assert not move_tag(shop)
    status = shop.cluster.service("shop_web").auto_update
    assert status is not None
    assert "read-only" in status.error


def test_pause_does_not_bring_back_a_revoked_grant(shop: Following) -> None:
    shop.git.push({"compose.yaml": updated(web="cap_add: [SYS_ADMIN]")})
    follow = "stack follow shop https://git.example.com/shop -y"
    assert shop.shell.skep(f"{follow} --privileged") == 0, shop.shell.err
    shop.cluster.put(shop.source, is_privileged=False, paused_by="manual deploy by deployer anna")
    assert not move_tag(shop)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_deployers_change_does_not_get_the_grant(shop: Following, is_resumed: bool) -> None:
    shop.git.push({"compose.yaml": updated()})
    assert shop.shell.skep("stack follow shop https://git.example.com/shop -y --privileged") == 0
    act_as_new_anna(shop)
    assert shop.shell.skep(f"stack deploy -c {shop.shell.file(updated('v2'))} shop") == 0
    if is_resumed:
        shop.git.error = "connection refused"
        shop.follow()
    assert move_tag(shop)
    authors = (row.spec_author for row in shop.cluster.all(Revision) if row.number > 1)
    assert {author.user for author in authors} == {"anna"}


@pytest.mark.parametrize("is_following", [True, False])
def test_new_user_with_the_same_name_inherits_nothing(shop: Following, is_following: bool) -> None:
    shop.git.push({"compose.yaml": updated()})
    command = f"stack deploy -c {shop.shell.file(updated())} shop"
    command = "stack follow shop https://git.example.com/shop -y" if is_following else command
    act_as_new_anna(shop)
    assert shop.shell.skep(command) == 0, shop.shell.err
    assert move_tag(shop)

    act_as_new_anna(shop)
    assert shop.shell.skep("service scale shop_web=2") == 0, shop.shell.err
    assert not move_tag(shop)
    assert "has been removed" in str(shop.cluster.service("shop_web").auto_update)
    if is_following:
        shop.push(updated("v2"))
        assert "has been removed" in shop.wait_for("paused")
        assert shop.version == "v1"
        assert shop.shell.skep(command) != 0
        assert "ask an admin to confirm it" in shop.shell.err
        shop.cluster.act_as("admin")
    assert shop.shell.skep(command) == 0, shop.shell.err
    assert move_tag(shop)


def test_restore_keeps_the_first_admin(shop: Following) -> None:
    assert shop.shell.skep("user limit stack:shop --ports-add 80") == 0
    shop.git.push({"compose.yaml": updated()})
    assert shop.shell.skep("stack follow shop https://git.example.com/shop -y") == 0
    old = Database()
    for row in (*shop.cluster.all(User), shop.source):
        old.tables.put(row)
    tables = build_restored_database(old, ClusterId("new"), 0, shop.cluster.wall_ns()).tables
    assert is_granted(tables, shop.source)
    assert {user.id: user.ports for user in tables.all(User)}["stack:shop"] == "80,1024-65535"


def test_update_waits_until_a_revert_is_ruled_out(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_waiting = False
    monkeypatch.setattr(LeaderClient, "awaits_nodes", lambda _: is_waiting)
    shop = Following(shell, monkeypatch)
    shop.start(updated())
    digest, is_waiting = get_digest(shop), True
    assert not move_tag(shop)
    is_waiting = False
    shop.cluster.wait_until(lambda: get_digest(shop) != digest, 5)


@pytest.mark.parametrize("flags", ["", "--privileged"])
def test_unfollowing_ends_only_a_privileged_grant(shop: Following, flags: str) -> None:
    shop.git.push({"compose.yaml": updated()})
    assert shop.shell.skep(f"stack follow shop https://git.example.com/shop -y {flags}") == 0
    assert shop.shell.skep("stack unfollow shop") == 0
    assert move_tag(shop) == (not flags)
