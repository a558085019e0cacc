"""What the CLI and the web UI display of stacks that follow a repository."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest

from skep import client
from skep.api import codec
from skep.domain.base import replace
from skep.domain.identity import Delegation
from skep.domain.messages.git import ListGitSourcesResponse
from skep.domain.principal import Principal
from skep.domain.rows.git import GitState, GitView
from skep.domain.rows.users import User, UserRole
from skep.explain.releases import format_author
from skep.manager.database.store.core.authors import delegate
from skep.manager.workloads.authorization.core.redaction import Redactor
from skep.manager.workloads.stacks.core.following.views import iterate_views
from skep.ui.changes import plan_or_apply
from skep.ui.core.following import build_git
from skep.ui.core.view_state import ViewState
from tests.support.inprocess.agents import Exit
from tests.support.inprocess.cluster import ADDRESSES
from tests.support.inprocess.shell import Shell, columns
from tests.unit.manager.controllers.git.following import Following, compose

INVALID = "services: {web: {canary-key: 1}}"


@pytest.fixture
def shop(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Following:
    return Following(shell, monkeypatch)


def run(shell: Shell, line: str) -> str:
    assert shell.skep(line) == 0, shell.err
    return shell.out + shell.err


def read_git(shell: Shell) -> Any:
    return next(row["git"] for row in shell.rows("stack ls") if row["name"] == "shop")


@pytest.mark.slow
def test_commands_show_the_commit_and_the_poll(shop: Following, shell: Shell) -> None:
    run(shell, f"stack deploy -c {shell.file(compose())} bank")
    assert columns(run(shell, "stack ls").splitlines()[0])[-1] == "EXPIRES"
    commit = shop.start()
    header, _, row = run(shell, "stack ls").splitlines()
    assert columns(header)[-5:] == ["REFERENCE", "COMMIT", "GRANT", "POLLED", "GIT"]
    assert re.search(rf"main +{commit[:7]} +deployer +.* ago +Following$", row)
    assert shell.rows("stack ls")[0]["git"] is None
    for line in ("history -p shop", "why -p shop", "ps -p shop", "stack ps shop"):
        assert f"deployed commit: {commit[:7]}; last successful poll: " in run(shell, line)
    assert "stack:shop via Git" in run(shell, "history -p shop")
    assert "shop" not in run(shell, "cluster status") + run(shell, "ps -p bank")
    unchanged = shop.push(compose(), README="text")
    assert read_git(shell)["deployed_commit"] == unchanged


def test_failed_commits_never_look_deployed(shop: Following, shell: Shell) -> None:
    good = shop.start()
    bad = shop.push(compose("bad"))
    assert read_git(shell)["deployed_commit"] == good
    shop.wait_for("failed")
    git = read_git(shell)
    assert (git["state"], git["deployed_commit"], git["latest_commit"]) == ("failed", good, bad)
    assert "-> push a fix, or retry it: skep stack follow shop" in run(shell, "why -p shop")
    shop.push(compose("bad"), README="text")
    assert read_git(shell)["deployed_commit"] == good
    rejected = shop.push(INVALID)
    shop.git.error = "server is down"
    shop.reset(rejected)
    for line in ("stack ls", "history -p shop", "why -p shop", "ps -p shop", "cluster status"):
        text = run(shell, line)
        assert "cannot poll the repository: server is down" in text
        assert f"commit {rejected[:12]} was rejected" in text


def test_rollback_that_keeps_later_changes_matches_no_commit(shop: Following, shell: Shell) -> None:
    worker = "  worker: {image: base, command: [work, '%d']}\n"
    first = shop.start(compose("v1", rest=worker % 1))
    shop.cluster.agents.script(None, Exit(1, 25), command="v2")
    shop.push(compose("v2", rest=worker % 1))
    shop.cluster.advance(3)
    shop.push(compose("v2", rest=worker % 2))
    shop.cluster.advance(110)
    assert "partially rolled back" in shop.wait_for("failed")
    assert f"{first[:7]}-dirty" in run(shell, "history -p shop"), shell.out
    assert read_git(shell)["deployed_commit"] is None


def test_warnings_of_a_deploy_are_shown(shop: Following, shell: Shell) -> None:
    shop.start()
    shop.cluster.write(
        lambda tx: tx.update(replace(shop.source, spec=replace(shop.source.spec, prune=False)))
    )
    shop.push(compose().replace("web", "site"))
    shop.wait_for("following")
    assert "kept web, which is no longer in the stack" in run(shell, "history -p shop")
    assert (read_git(shell)["error"], "kept" in run(shell, "cluster status")) == ("", False)


@pytest.mark.slow
def test_stack_is_listed_before_its_first_deploy(shop: Following, shell: Shell) -> None:
    shop.git.push({"compose.yaml": INVALID})
    shop.follow()
    assert re.search(r"shop +0 +Not deployed +main .*Commit rejected", run(shell, "stack ls"))
    for line in ("history -p shop", "why -p shop", "ps -p shop"):
        shell.skep(line)
        assert (shell.err.count("was rejected"), "skep up" in shell.err) == (1, False)
    shop.push(compose("bad"))
    shop.wait_for("failed")
    assert read_git(shell)["deployed_commit"] is None


@pytest.mark.slow
def test_pause_is_announced_and_shown(shop: Following, shell: Shell) -> None:
    first = shop.start()
    shop.push(compose("v2"))
    shop.wait_for("following")

    def count_warnings(action: str, ref: str, **params: object) -> int:
        cluster = client.connect(ADDRESSES)
        plan = asyncio.run(plan_or_apply(cluster, action, {"ref": ref, **params}))
        return str(plan).count("deploys from Git")

    assert count_warnings("rollback-stack", "shop") == 1
    assert count_warnings("rollback", "shop_web") == count_warnings("remove", "shop_web") == 1
    assert count_warnings("edit", "shop_web", image="base", env="A=1") == 1
    assert count_warnings("scale", "shop_web", replicas=2) == 0
    run(shell, "rollback -p shop")
    git = read_git(shell)
    assert (git["state"], git["deployed_commit"], git["error"]) == ("paused", first, "")
    for line in ("stack ls", "history -p shop", "why -p shop", "ps -p shop"):
        assert "deploys from Git are paused after a manual rollback" in run(shell, line)
    assert count_warnings("remove", "shop_web") == 0
    assert count_warnings("scale", "shop_web", replicas=2, is_confirmed=True) == 0
    assert count_warnings("edit", "shop_web", image="base", env="A=1", is_confirmed=True) == 1


@pytest.mark.slow
def test_errors_are_printable_and_redacted(shop: Following) -> None:
    shop.start()
    cluster, error = shop.cluster, "canary\x1b[2J\x9b\nend"
    cluster.write(lambda tx: tx.update(replace(shop.source, poll_error=error)))
    views = tuple(iterate_views(cluster.tables, ["shop"], cluster.wall_ns()))
    for user, expected in (
        (User(id="own", role=UserRole.DEPLOYER, stacks=("shop",)), "canary [2J ; end"),
        (User(id="other", role=UserRole.DEPLOYER, stacks=("bank",)), "[redacted]"),
        (User(id="viewer", role=UserRole.VIEWER), "[redacted]"),
    ):
        cluster.write(lambda tx, user=user: tx.create(user))  # type: ignore[misc]
        caller = delegate(Principal(user=user.id), Delegation(action="Read", stack="shop"))
        identity = replace(caller.identity, role=user.role.certificate_role)
        redactor = Redactor(cluster.tables, replace(caller, identity=identity, delegation=None))
        data = codec.encode(redactor.apply(ListGitSourcesResponse(views=views)))
        (view,) = codec.decode_revealed(ListGitSourcesResponse, data).views
        assert view.messages == (expected,)


def test_poll_changes_only_its_own_document() -> None:
    state, view = ViewState(), GitView(stack="a", url="", reference="", state=GitState.FOLLOWING)
    other = build_git(replace(view, stack="b"))
    state.set_git([build_git(view), other])
    state.flush(0)
    state.set_git([build_git(replace(view, polled_at_ns=10**9)), other])
    assert [document.id for document in state.flush(0).put] == ["git/a"]
    state.set_git([other])
    assert state.flush(0).gone == ("git/a",)


@pytest.mark.parametrize(
    ("author", "text"),
    [
        ("deployer anna (GitDeploy limited to shop)", "deployer anna via Git"),
        ("admin anna (ImageUpdate of shop)", "admin anna via image update"),
        ("deployer @root (GitDeploy limited to shop)", "deployer @root via Git"),
        ("deployer anna", "deployer anna"),
    ],
)
def test_unattended_authors(author: str, text: str) -> None:
    assert format_author(author) == text
