"""When the leader polls, and what it reports if that fails."""

from __future__ import annotations

from functools import partial

import pytest

from skep.domain.base import SECOND_NS, ClusterId, replace
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.git import GitSource, GitState, StackKeys
from skep.domain.rows.positions import NewerState, StatePosition
from skep.manager.controllers.git.core.repositories import CommitStack
from skep.manager.controllers.git.core.schedule import Due, Schedule
from skep.manager.controllers.notifications.adapters import sender
from skep.manager.controllers.notifications.core import git as conditions
from skep.manager.database.store.core.restore import build_restored_database
from skep.manager.orchestration.pause import is_cluster_paused
from skep.manager.workloads.stacks.core.following.status import evaluate_source
from tests.support.fake_repositories import request_poll
from tests.support.inbox import URL, Inbox
from tests.support.inprocess.shell import Shell
from tests.unit.manager.controllers.git.following import Following, compose

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Following:
    return Following(shell, monkeypatch)


def test_idle_sources_share_their_polls_and_writes(shop: Following) -> None:
    cluster, names = shop.cluster, [f"s{number}" for number in range(100)]
    for name in names:
        shop.git.push(CommitStack(errors=("invalid",)), name)
        cluster.write(partial(shop.git.follow, name=name))
    cluster.advance(10)
    shop.git.polls.clear()
    version = cluster.version
    cluster.advance(120)
    assert (shop.git.polls, shop.git.reads) == ([100, 100], 100)
    assert cluster.version - version <= 14
    assert all(
        cluster.wall_ns() - (row.polled_at_ns or 0) < 80 * SECOND_NS
        for row in cluster.all(GitSource)
    )


def test_hanging_repository_delays_no_other(shop: Following) -> None:
    shop.git.hanging.add("bank")
    shop.cluster.write(lambda tx: shop.git.follow(tx, "bank"))
    shop.start()
    shop.push(compose("v2"))
    assert shop.version == "v2"
    shop.cluster.advance(100)
    shop.git.polls.clear()
    shop.git.push({"compose.yaml": compose("v3")})
    shop.cluster.wait_until(lambda: shop.version == "v3", 62)
    assert set(shop.git.polls) == {1}


def test_webhooks_are_coalesced_and_not_lost(shop: Following) -> None:
    shop.start()
    reads, shop.git.delay_s = shop.git.reads, 2.0
    for version in range(2, 8):
        shop.git.push({"compose.yaml": compose(f"v{version}")})
        shop.cluster.write(request_poll)
        shop.cluster.advance(0.2)
    shop.cluster.advance(4)
    assert (shop.version, shop.git.reads - reads) == ("v7", 2)


def test_bug_in_the_reader_is_visible_and_retried(
    shop: Following, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.start()
    with monkeypatch.context() as patch:
        patch.setattr(shop.git, "poll", lambda _: 1 / 0)
        assert "internal error" in shop.wait_for("poll_failed")
    shop.wait_for("following")
    later_ns = shop.cluster.wall_ns() + 400 * SECOND_NS
    assert (
        evaluate_source(shop.cluster.tables, shop.source, later_ns).state is GitState.POLL_OVERDUE
    )


def test_restored_cluster_waits_until_it_is_resumed(shop: Following) -> None:
    shop.start()
    database = shop.cluster.leader.store._database
    restored = build_restored_database(database, ClusterId("new"), 32, 1).tables
    assert is_cluster_paused(restored)
    for kind in (GitSource, StackKeys):
        assert list(restored.all(kind)) == shop.cluster.all(kind) != []
    shop.cluster.put(replace(BackupSettings(id=SETTINGS_ID), is_paused=True))
    shop.push(compose("v2"))
    assert "skep cluster resume" in shop.wait_for("awaiting_resume")
    assert shop.version == "v1"
    assert shop.shell.skep("cluster resume") == 0
    shop.cluster.wait_until(lambda: shop.version == "v2", 3)


def expect_overdue_only_later(shop: Following) -> None:
    """Check that a leader whose polls do not finish is reported, but not at once."""
    shop.shell.skep("stack ls --no-trunc")
    assert "shop" in shop.shell.out
    assert "Poll overdue" not in shop.shell.out
    shop.cluster.advance(310.0)
    shop.shell.skep("stack ls --no-trunc")
    assert "Poll overdue" in shop.shell.out


def stop_polling(shop: Following, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Schedule, "select", lambda *_: Due([], []))
    shop.cluster.advance(330.0)


@pytest.mark.parametrize("is_reverted", [False, True], ids=["restored", "reverted"])
def test_polls_are_not_overdue_directly_after_a_resume(
    shop: Following, monkeypatch: pytest.MonkeyPatch, is_reverted: bool
) -> None:
    shop.start()
    if not is_reverted:
        shop.cluster.put(replace(BackupSettings(id=SETTINGS_ID), is_paused=True))
    stop_polling(shop, monkeypatch)
    if is_reverted:
        shop.cluster.freeze()
        shop.cluster.put(shop.cluster.node("w3"), newer_state=NewerState(position=StatePosition()))
    assert shop.status.state is GitState.AWAITING_RESUME
    assert shop.shell.skep("cluster resume --force") == 0
    expect_overdue_only_later(shop)


def test_polls_are_not_overdue_directly_after_a_leader_change(
    shop: Following, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.cluster.start(managers=3)
    shop.start()
    stop_polling(shop, monkeypatch)
    shop.cluster.kill_node("m1")
    expect_overdue_only_later(shop)


def test_notifications(shop: Following, monkeypatch: pytest.MonkeyPatch) -> None:
    def expect(seconds: float, *titles: str) -> str:
        shop.cluster.advance(seconds)
        text = "".join(message.body for message in inbox.messages["webhook"])
        assert inbox.titles() == list(titles)
        inbox.messages.clear()
        return text

    inbox = Inbox()
    monkeypatch.setattr(sender, "send", inbox.send)
    monkeypatch.setattr(conditions, "RETRY_DELAY_S", 30.0)
    assert shop.shell.skep(f"notify add {URL}") == 0
    shop.start()
    inbox.messages.clear()
    commit = shop.push(compose(web="restart: canary"))
    assert "canary" not in expect(20, f"Stack shop has rejected commit {commit[:12]}")
    shop.cluster.agents.registry_error = "manifest unknown"
    commit = shop.push(compose(web="image: app"))
    assert "manifest unknown" in expect(40, "Stack shop keeps failing to deploy its latest commit")
    commit = shop.push(compose())
    expect(30, f"Stack shop has accepted commit {commit[:12]}")
    shop.git.error = "authentication failed"
    expect(200)
    assert "authentication failed" in expect(
        160, "Polling the repository of stack shop keeps failing"
    )
    shop.git.error = ""
    shop.reset(commit)
    expect(30, "Polling the repository of stack shop has recovered")
