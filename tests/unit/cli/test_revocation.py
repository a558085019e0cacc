"""What `skep user rm` and `skep user rotate` revoke, and what they list."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.backups import BackupDestination, BackupEndpoint
from skep.domain.rows.nodes import Node
from skep.domain.rows.notifications import Notification, NotificationChannel
from skep.domain.rows.objects import Service
from skep.domain.rows.users import User
from tests.support.inbox import URL, Inbox
from tests.support.inprocess.shell import Shell, succeed
from tests.unit.manager.build import node

STACK = "services:\n  app: {image: app, x-engine: docker, privileged: true}\n"


@pytest.fixture(autouse=True)
def _admins(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shell.directory)
    monkeypatch.setattr("skep.manager.controllers.notifications.adapters.sender.send", Inbox().send)
    for name in ("olga", "mallory"):
        succeed(shell, f"user create {name} --role admin")
    shell.cluster.act_as("olga")


def read_tokens(shell: Shell) -> set[str]:
    tokens = set()
    for role in ("worker", "manager"):
        succeed(shell, f"join-token {role} -q")
        assert shell.err == ""
        tokens.add(shell.out)
    return tokens


def list_commands(shell: Shell) -> list[str]:
    review = shell.err.partition("remains in effect:\n")[2].partition("anyone who")[0]
    return [line.partition(": skep ")[2] for line in review.splitlines()]


@pytest.mark.parametrize("command", ["rm", "rotate"])
def test_only_revoking_an_admin_replaces_the_join_tokens(shell: Shell, command: str) -> None:
    succeed(shell, "user create anna --role deployer --stack shop")
    tokens = read_tokens(shell)
    succeed(shell, f"user {command} anna")
    assert "secrets of the stacks shop" in shell.err
    assert read_tokens(shell) == tokens
    succeed(shell, f"user {command} mallory")
    assert "join tokens were replaced" in shell.err
    assert "skep ca --rotate" in shell.err
    assert read_tokens(shell).isdisjoint(tokens)


@pytest.mark.parametrize("command", ["rm", "rotate"])
def test_what_a_user_set_up_is_listed_and_remains(shell: Shell, command: str) -> None:
    cluster = shell.cluster
    succeed(shell, f"notify add --name ops {URL}")
    succeed(shell, "user create vera --role viewer")
    succeed(shell, "user create anna --role deployer")
    cluster.act_as("mallory")
    succeed(shell, "user create spare --role admin")
    succeed(shell, "user rotate anna")
    succeed(shell, f"notify add --name mine {URL}2")
    succeed(shell, "registry login example.org -u mallory -p secret")
    succeed(shell, f"stack deploy shop -d -c {shell.file(STACK)}")
    cluster.write(lambda tx: tx.create(node("w9")))
    cluster.act_as("olga")
    counts = [len(cluster.all(kind)) for kind in (Node, NotificationChannel, Service)]
    succeed(shell, f"user {command} mallory")
    assert "service shop_app (admin-only)" in shell.err
    commands = list_commands(shell)
    assert commands.pop(4).endswith("w9")
    assert commands == [
        "user rm spare",
        "registry logout example.org",
        "user rm anna",
        "notify rm mine",
        "service rm shop_app",
    ]
    assert [len(cluster.all(kind)) for kind in (Node, NotificationChannel, Service)] == counts
    for line in commands:
        succeed(shell, line)


@pytest.mark.parametrize("helper", ["eve", ""], ids=["removed admin", "root on a manager"])
def test_what_an_admin_may_have_set_up_as_someone_else_is_listed(shell: Shell, helper: str) -> None:
    shell.cluster.act_as("mallory")
    succeed(shell, "user create eve --role admin")
    shell.cluster.act_as("eve")
    succeed(shell, "user create spare --role admin")
    succeed(shell, f"stack deploy shop -d -c {shell.file(STACK)}")
    succeed(shell, f"stack deploy plain -d -c {shell.file(STACK.replace('true', 'false'))}")
    shell.cluster.act_as("mallory")
    succeed(shell, "user rm eve")
    if not helper:
        [spare] = (user for user in shell.cluster.all(User) if user.id == "spare")
        shell.cluster.write(lambda tx: tx.update(replace(spare, author=CLUSTER_PRINCIPAL)))
    shell.cluster.act_as("olga")
    succeed(shell, "user rm mallory")
    assert list_commands(shell) == ["user rm spare", "service rm shop_app"]
    assert f"admin spare (by {helper or 'root'}" in shell.err


def test_admins_who_issued_credentials_to_each_other_are_listed(shell: Shell) -> None:
    for author, line in (
        ("mallory", "create eve --role admin"),
        ("eve", "create spare --role admin"),
        ("spare", "rotate eve --file second"),
        ("olga", "create vera --role viewer"),
        ("olga", "rm mallory"),
    ):
        shell.cluster.act_as(author)
        succeed(shell, f"user {line}")
    assert list_commands(shell) == ["user rm eve", "user rm spare"]


def test_changes_of_an_earlier_admin_are_not_listed(shell: Shell) -> None:
    succeed(shell, "user create newest --role admin")
    shell.cluster.act_as("mallory")
    succeed(shell, f"stack deploy shop -d -c {shell.file(STACK)}")
    shell.cluster.act_as("olga")
    succeed(shell, "user rm newest")
    assert list_commands(shell) == []


def test_later_user_with_the_same_name_has_set_up_nothing(shell: Shell) -> None:
    shell.cluster.act_as("mallory")
    succeed(shell, "user create spare --role admin")
    succeed(shell, f"stack deploy shop -d -c {shell.file(STACK)}")
    shell.cluster.act_as("olga")
    succeed(shell, "user rm mallory")
    succeed(shell, "user create mallory --role admin --file second")
    succeed(shell, "user rm mallory")
    assert list_commands(shell) == []


def test_rows_from_before_an_upgrade_are_listed_for_any_admin(shell: Shell) -> None:
    endpoint = BackupEndpoint(url="s3:https://example.org/bucket")
    shell.cluster.write(lambda tx: tx.create(BackupDestination(id="s3", endpoint=endpoint)))
    succeed(shell, "user create vera --role viewer")
    [vera] = (user for user in shell.cluster.all(User) if user.id == "vera")
    shell.cluster.write(lambda tx: tx.update(replace(vera, author=None)))
    succeed(shell, "user rm mallory")
    assert list_commands(shell) == ["backup destination rm s3", "user rm vera"]
    assert shell.err.count("(author unknown)") == 2


def test_new_access_is_announced(shell: Shell) -> None:
    succeed(shell, f"notify add {URL}")
    succeed(shell, "user create spare --role admin")
    succeed(shell, "user rotate spare")
    succeed(shell, "user create anna --role deployer")
    succeed(shell, "user limit anna --ports-add 80")
    rows = sorted(shell.cluster.all(Notification), key=lambda row: row.created_at_ns)
    assert [row.title for row in rows] == [
        "Admin spare was created",
        "Admin spare has new credentials",
        "Deployer anna was created",
        "Deployer anna may now publish ports 80,1024-65535",
    ]
    assert all(row.is_notice and "By admin olga" in row.body for row in rows)


def test_wider_settings_are_announced_once(shell: Shell) -> None:
    succeed(shell, "cluster update --processes admins --public-listeners=false")
    succeed(shell, f"notify add {URL}")
    for _ in range(2):
        succeed(shell, "cluster update --processes deployers --public-listeners")
    assert sorted(row.title for row in shell.cluster.all(Notification)) == [
        "Deployers may now run processes on the nodes",
        "The web UI and the Docker API now listen on public addresses",
    ]
