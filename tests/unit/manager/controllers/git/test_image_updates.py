"""Automatic image updates in a stack that follows a repository."""

from __future__ import annotations

import pytest

from skep.domain.rows.users import User, UserRole
from skep.manager.cluster.leader.client import LeaderClient
from tests.support.inprocess.agents import Exit
from tests.support.inprocess.shell import Shell
from tests.unit.manager.controllers.git.following import Following, compose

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
    before = get_digest(shop)
    shop.cluster.advance(6)
    shop.cluster.agents.image_builds += 1
    assert shop.shell.skep("image outdated") == 8, shop.shell.out
    shop.cluster.advance(65)
    return get_digest(shop) != before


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
    assert shop.shell.skep(follow) == 0, shop.shell.err
    assert not move_tag(shop)
    status = shop.cluster.service("shop_web").auto_update
    assert status is not None
    assert "only admins" in status.error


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
