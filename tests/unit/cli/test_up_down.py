"""Tests for `skep up` and `skep down`."""

from __future__ import annotations

import sys

import pytest

from skep.cli.cluster import session
from skep.cli.context import contextfile
from skep.cli.errors import Exit
from skep.discovery.contexts import Target
from skep.discovery.resolve import Access
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Secret, Service, Volume
from skep.domain.rows.stacks import Stack
from tests.support.inprocess import ADDRESSES
from tests.support.inprocess.shell import Shell, Terminal

FILE = """
name: shop
services:
  web: {image: "web:$RELEASE", depends_on: [db], networks: [back], volumes: ["media:/media"]}
  db: {image: db, secrets: [token], volumes: ["data:/data", "media:/media:ro"]}
  debug: {image: debug, profiles: [tools]}
networks: {back: {}}
volumes: {data: {}, media: {}}
secrets: {token: {environment: TOKEN}}
"""


@pytest.fixture
def project(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Shell:
    shell.file(FILE, "compose.yaml")
    monkeypatch.chdir(shell.directory)
    monkeypatch.setenv("RELEASE", "1")
    monkeypatch.setenv("TOKEN", "canary")
    assert shell.skep("up") == 0, shell.err
    return shell


def names(shell: Shell, kind: type[Service | Volume | Network]) -> list[str]:
    return sorted(row.name.removeprefix("shop_") for row in shell.cluster.all(kind))


def make_local(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contextfile, "target", lambda _: Target())
    monkeypatch.setattr(session, "resolve_access", lambda _: Access(tuple(ADDRESSES), ""))


@pytest.mark.parametrize("line", ["up -d", "up --detach --wait --build", "deploy -d"])
def test_up_waits_for_the_verdict(
    project: Shell, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    monkeypatch.setenv("RELEASE", "2")
    assert project.skep("stack deploy -d") == 0
    assert "is rolling out" in project.err
    monkeypatch.setenv("RELEASE", "3")
    assert project.skep(line) == 0
    assert "updated shop_web" in project.err
    assert "is rolling out" not in project.err


def test_services_of_inactive_profiles_are_not_orphans(project: Shell) -> None:
    assert project.skep("up debug") == 0
    project.file(FILE.replace("  web:", "  #"), "compose.yaml")
    assert project.skep("up --remove-orphans") == 0, project.err
    assert names(project, Service) == ["db", "debug"]
    assert "no longer in the stack" not in project.err
    assert project.skep("down -y") == 0, project.err
    assert "kept debug, whose profile is not active; to remove it: skep down debug" in project.err
    assert project.skep("down -y debug") == 0
    assert names(project, Service) == []


def test_down_leaves_the_services_and_volumes_of_other_files(project: Shell) -> None:
    project.file(FILE.replace("  db:", "  #").replace("depends_on: [db], ", ""), "web.yaml")
    assert project.skep("down -f web.yaml -v -y") == 0, project.err
    assert "kept db, which is not in the files; to remove it, add --remove-orphans" in project.err
    assert (names(project, Service), names(project, Volume)) == (["db"], ["data", "media"])
    assert project.skep("down -y") == project.skep("down -f web.yaml -v -y") == 0
    assert names(project, Volume) == ["data", "media"]
    assert project.skep("up") == project.skep("down -f web.yaml -y --remove-orphans") == 0
    assert names(project, Service) == []


def test_up_without_a_cluster_says_how_to_get_one(
    project: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SKEP_ADDRESS")
    assert project.skep("up") == Exit.USAGE
    assert all(f"'skep {hint}" in project.err for hint in ("local up", "init", "context import"))


def test_down_keeps_everything_that_the_next_up_needs(
    project: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_local(monkeypatch)
    secrets = project.cluster.all(Secret)
    assert "back" in names(project, Network)
    assert project.skep("down") == 0, project.err
    assert project.out.split() == ["shop_db", "shop_web"]
    assert (names(project, Service), names(project, Volume)) == ([], ["data", "media"])
    assert ("back" in names(project, Network), project.cluster.all(Secret)) == (False, secrets)
    assert [row["status"] for row in project.rows("stack ls")] == ["Down"]
    assert project.skep("down") == 0
    assert "nothing of project shop to remove on local cluster 'default'" in project.err
    assert project.skep("up") == 0, project.err
    assert [stack.revision for stack in project.cluster.all(Stack)] == [2]
    assert project.skep("down") == project.skep("stack rm shop") == 0
    assert not project.cluster.all(Stack)
    assert not project.cluster.all(Secret)


@pytest.mark.parametrize(
    ("line", "is_local", "words"),
    [
        ("down", False, f"On the cluster at {ADDRESSES[0]} (managers: "),
        ("down web", False, "remove shop_web?"),
        ("down -v", True, "On local cluster 'default', remove shop_db, shop_web, and delete all"),
    ],
)
def test_down_asks(
    project: Shell, monkeypatch: pytest.MonkeyPatch, line: str, is_local: bool, words: str
) -> None:
    if is_local:
        make_local(monkeypatch)
    assert project.skep(line) == Exit.USAGE
    assert words in project.err
    assert "without a terminal; use --yes" in project.err
    monkeypatch.setattr(sys, "stdin", Terminal("n\ny\n"))
    assert project.skep(line) == Exit.REFUSED
    assert names(project, Service) == ["db", "web"]
    assert project.skep(line) == 0, project.err
    assert "web" not in names(project, Service)


def test_volumes_of_a_service_that_is_down_are_not_deleted_with_another(project: Shell) -> None:
    assert project.skep("down -y db") == 0
    assert "shop_web depends on shop_db, and is not removed with it" in project.err
    assert project.skep("down -y web") == project.skep("down -y -v db") == 0, project.err
    assert "kept volume shop_media, which is also used by shop_web" in project.err
    assert names(project, Volume) == ["media"]
    assert project.skep("stack rm shop") == project.skep("down -y -v") == 0, project.err
    assert names(project, Volume) == []


def test_an_unused_volume_stays_with_the_service_that_used_it_last(project: Shell) -> None:
    text = FILE.replace("[tools]", '[tools], volumes: ["dumps:/dumps"]')
    text = text.replace("volumes: {", "volumes: {dumps: {}, old: {}, ")
    project.file(
        text.replace("  db:", '  old: {image: old, volumes: ["old:/old"]}\n  db:'), "a.yml"
    )
    project.file(text, "compose.yaml")
    assert project.skep("up -f a.yml --profile tools") == 0, project.err
    assert project.skep("down -y debug") == project.skep("up --remove-orphans") == 0, project.err
    assert project.skep("down -y -v") == 0, project.err
    assert "kept volume shop_dumps, which may have data of shop_debug" in project.err
    assert names(project, Volume) == ["dumps", "old"]
    assert project.skep("down -y -v --remove-orphans") == 0, project.err
    assert names(project, Volume) == ["dumps"]
    assert project.skep("down -y -v debug") == 0, project.err
    assert names(project, Volume) == []


def test_down_names_the_tasks_of_a_node_that_has_just_failed(project: Shell) -> None:
    (task,) = project.cluster.tasks("shop_db")
    name = next(node.name for node in project.cluster.all(Node) if node.id == task.node_id)
    project.cluster.kill_node(name, wait=False)
    assert project.skep("down -y") == 0, project.err
    assert f"node {name} is not responding; shop_db.1" in project.err


def test_down_warns_that_a_paused_schedule_will_start_again(project: Shell) -> None:
    job = 'jobs: {purge: {image: purge, triggers: {schedule: ["0 3 * * *"]}}}'
    project.file(FILE + job, "compose.yaml")
    assert project.skep("up") == project.skep("job pause purge") == project.skep("down -y") == 0
    assert "the schedule of shop_purge is paused, but will start again" in project.err


def test_other_commands_say_what_is_down(project: Shell) -> None:
    assert project.skep("down -y db") == 0
    assert "(managers: m1): remove shop_db\n" in project.err
    project.skep("why")
    assert "shop_db  it is not deployed" in project.out
    assert project.skep("down -y") == project.skep("stop") == 0, project.err
    assert project.skep("backup run shop") == Exit.REFUSED
    assert "has no services" in project.err
