"""A followed stack is a principal, with a grant that is visible and ends with its user."""

from __future__ import annotations

import io
import sys

import pytest

from skep.domain.rows.git import StackKeys
from skep.domain.rows.notifications import Notification, NotificationChannel
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.users import AuditEntry, Quota, User, UserRole
from skep.manager.controllers.notifications.core.conditions import State
from skep.manager.controllers.notifications.core.git import observe_sources
from tests.support.inprocess.shell import Shell
from tests.unit.manager.controllers.git.following import Following, compose

pytestmark = pytest.mark.slow

FOLLOW = "stack follow shop https://git.example.com/shop -y"
PORT_80 = "ports: ['80:80']"


@pytest.fixture
def shop(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Following:
    following = Following(shell, monkeypatch)
    following.git.push({"compose.yaml": compose()})
    return following


def run(shop: Following, line: str, user: str = "admin") -> str:
    shop.cluster.act_as(user)
    assert shop.shell.skep(line) == 0, shop.shell.err
    return shop.shell.out + shop.shell.err


def add_anna(shop: Following, role: UserRole = UserRole.DEPLOYER, tasks: int = 2) -> None:
    shop.cluster.put(User(id="anna", role=role, serials=("1",), quota=Quota(tasks=tasks)))


def list_failing(shop: Following) -> list[str]:
    conditions = observe_sources(shop.cluster.tables, shop.cluster.wall_ns())
    return [item.title for item in conditions if item.state is State.FAILING]


def test_admins_grant_has_its_own_quota_and_is_visible(shop: Following) -> None:
    grant = "deployer permissions with the quota of stack:shop, granted by admin"
    run(shop, "user limit admin --tasks 0 --ports-add 80")
    assert f"commits have {grant}" in run(shop, FOLLOW)
    assert grant in run(shop, "stack ls --format json")
    assert "1/5000 tasks" in run(shop, "user ls").partition("stack:shop")[2]
    entries = {row.call: (row.caller, row.subject) for row in shop.cluster.all(AuditEntry)}
    assert entries["GrantStack"] == ("admin admin", f"shop: {grant}")
    assert entries["deferred/GitDeploy.DeployStack"] == ("deployer stack:shop", "shop")
    (revision,) = shop.cluster.all(StackRevision)
    assert revision.author == "deployer stack:shop (GitDeploy of shop)"

    shop.push(compose("v2", PORT_80))
    advice = shop.wait_for("rejected").partition("skep user limit ")[2]
    assert advice.startswith("stack:shop ")
    run(shop, f"user limit {advice}")
    run(shop, "stack follow shop -y")
    assert shop.version == "v2"


def test_privileged_grant_is_announced_once(shop: Following) -> None:
    shop.cluster.put(NotificationChannel(id="ops", kind="webhook"))
    run(shop, FOLLOW)
    for _ in range(2):
        run(shop, f"{FOLLOW} --privileged")
    titles = [row.title for row in shop.cluster.all(Notification) if row.is_notice]
    assert titles == ["Commits to stack shop now have admin permissions"]


def test_deployer_gains_no_quota_by_following(shop: Following) -> None:
    add_anna(shop)
    run(shop, FOLLOW, "anna")
    shop.git.push({"compose.yaml": compose(web="deploy: {replicas: 2}")}, "blog")
    assert shop.shell.skep(FOLLOW.replace("shop", "blog")) != 0
    assert "anna would have 3 tasks" in shop.shell.err
    shop.push(compose("v2", "deploy: {replicas: 3}"))
    assert "anna would have 3 tasks" in shop.wait_for("rejected")


def test_deployer_does_not_inherit_the_limits_of_the_stack(shop: Following) -> None:
    add_anna(shop)
    run(shop, "user limit stack:shop --ports-add 80")
    run(shop, FOLLOW)
    assert "commits get your quota and ports" in run(shop, FOLLOW, "anna")
    shop.push(compose("v2", PORT_80))
    assert "skep user limit anna" in shop.wait_for("rejected")
    run(shop, "stack unfollow shop", "anna")
    assert shop.cluster.tables.get(User, "stack:shop") is None


@pytest.mark.parametrize("role", [UserRole.DEPLOYER, UserRole.ADMIN])
def test_stack_continues_once_an_admin_has_confirmed_it(
    shop: Following, role: UserRole, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_anna(shop, role)
    monkeypatch.setattr(sys, "stdin", io.StringIO("token"))
    run(shop, f"{FOLLOW} --password-stdin", "anna")
    (keys,) = shop.cluster.all(StackKeys)
    run(shop, "user rm anna")
    add_anna(shop, role)
    shop.push(compose("v2"))
    assert "as an admin: skep stack follow shop" in shop.wait_for("paused")
    assert list_failing(shop) == ["Deploys from Git to stack shop need an admin's confirmation"]
    assert "grant of a removed user" in run(shop, "cluster status --format json")
    assert shop.version == "v1"

    output = run(shop, "stack follow shop -y")
    assert "the webhook secret, so it is replaced" in output
    assert f"credentials came from {role.value} anna, who has been removed" in output
    assert keys.webhook_secret not in output
    assert (shop.version, list_failing(shop)) == ("v2", [])
    assert shop.cluster.service("shop_web").owner == "stack:shop"


def test_stack_from_before_the_upgrade_keeps_its_limits(shop: Following) -> None:
    run(shop, "user limit admin --ports-add 80,443")
    shop.start(compose(web=PORT_80))
    assert "with the quota of admin, not its own" in run(shop, "cluster status --format json")
    run(shop, "stack follow shop -y")
    run(shop, "user limit admin --ports-rm 443")
    shop.push(compose("v2", "ports: ['443:443']"))
    shop.wait_for("following")
    assert shop.version == "v2"
    assert "not its own" not in run(shop, "cluster status --format json")


def test_checklist_names_a_stack_that_its_commits_can_no_longer_change(shop: Following) -> None:
    """0.4.0 let commits change the other services of a stack with an admin-only service."""
    shop.git.push({"compose.yaml": compose(web="cap_add: [SYS_ADMIN]")})
    run(shop, f"{FOLLOW} --privileged")
    shop.cluster.put(shop.source, is_privileged=False)
    status = run(shop, "cluster status --format json")
    assert "its commits are rejected, because service 'shop_web' has" in status
    assert "skep stack follow shop --privileged" in status
    run(shop, "stack follow shop --privileged -y")
    assert "its commits are rejected" not in run(shop, "cluster status --format json")
