"""Tests for `skep up` and `skep down`."""

from __future__ import annotations

import io
import re
import sys

import pytest

from skep.cli.cluster import session
from skep.cli.context import contextfile
from skep.cli.errors import Exit
from skep.discovery.contexts import Target
from skep.discovery.resolve import Access
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import AnonymousMount, Network, Secret, Service, Volume
from skep.domain.rows.stacks import Stack
from tests.support.inprocess import ADDRESSES
from tests.support.inprocess import Exit as TaskExit
from tests.support.inprocess.shell import Shell, Terminal
from tests.support.ledger import build_ledger, lost_with

pytestmark = pytest.mark.slow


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
    assert "updated web" in project.err
    assert "is rolling out" not in project.err


@pytest.mark.parametrize("policy", ["", "restart: 'no'", "deploy: {mode: replicated-job}"])
def test_up_prints_the_output_of_a_named_service_that_completes(shell: Shell, policy: str) -> None:
    path = shell.file(f"{{name: shop, services: {{keys: {{image: keys, {policy}}}}}}}")
    for flags, output in (("", "first"), ("", "second"), ("-d", "third")):
        shell.cluster.agents.script("shop_keys", TaskExit(output=[output]))
        assert shell.skep(f"up -f {path} {flags} keys") == 0, shell.err
        assert shell.out == ("" if flags else f"{output}\n")


@pytest.mark.parametrize(
    "line", ["up", "stack deploy", "service update --force --mount-rm /data shop_db"]
)
def test_new_storage_needs_its_own_flag(project: Shell, line: str) -> None:
    project.file(FILE.replace("data:", "typo:"), "compose.yaml")
    assert project.skep("plan") == Exit.CHANGES
    assert "--accept-new-storage" in project.err
    before = [row.spec for row in project.cluster.all(Service)]
    assert project.skep(line) == Exit.USAGE
    assert re.search("stays in volume shop_data.*use --accept-new-storage", project.err, re.S)
    assert [row.spec for row in project.cluster.all(Service)] == before
    assert project.skep(f"{line} --accept-new-storage") == 0, project.err


@pytest.mark.parametrize(
    "line", ["rollback --force", "rollback db", "service update --rollback shop_db"]
)
def test_new_storage_is_confirmed_at_a_prompt(
    project: Shell, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    deploy(project, FILE.replace("data:", "typo:"), "--accept-new-storage")
    terminal = io.StringIO("n\ny\n")
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    assert [project.skep(line) for _ in range(2)] == [Exit.REFUSED, 0], project.err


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


def test_hints_select_the_same_project(project: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "staging")
    assert project.skep("--profile tools up") == project.skep("stop db") == 0, project.err
    assert project.skep("exec db true") == Exit.REFUSED
    assert "skep start -p staging db" in project.err
    assert project.skep("down -y -f compose.yaml") == 0, project.err
    assert "to remove it: skep down -p staging --file compose.yaml debug" in project.err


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
    assert project.out.split() == ["db", "web"]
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
        ("down", False, "On cluster 'default', remove "),
        ("down web", False, "remove web?"),
        ("down -v", True, "On local cluster 'default', remove db, web, and delete all"),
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
    assert "web depends on db, and is not removed with it" in project.err
    assert project.skep("down -y web") == project.skep("down -y -v db") == 0, project.err
    assert "kept volume shop_media, which is used by web" in project.err
    assert names(project, Volume) == ["media"]
    assert project.skep("stack rm shop") == project.skep("down -y -v") == 0, project.err
    assert names(project, Volume) == []


def deploy(shell: Shell, text: str, flags: str = "") -> None:
    shell.file(text, "compose.yaml")
    assert shell.skep(f"up {flags}") == 0, shell.err


def delete_kept_volumes(shell: Shell) -> None:
    for command in re.findall("to delete it: skep (.*)", shell.err):
        assert shell.skep(f"{command} --force") == 0, shell.err
    assert names(shell, Volume) == []


@pytest.mark.parametrize("line", ["down", "down db web", "down -p shop", "stack rm shop"])
def test_project_directory_is_kept(project: Shell, line: str) -> None:
    deploy(project, FILE.replace('"data:/data"', '"data:/data", "./uploads:/uploads"'))
    flag = f"--managers-address {ADDRESSES[0]}"
    assert project.skep(f"{line} -v -y {flag}") == 0, project.err
    (volume,) = project.cluster.all(Volume)
    assert volume.project_path == "uploads"
    assert f"relative mount; to delete it: skep volume rm shop:./uploads {flag}\n" in project.err
    delete_kept_volumes(project)


def test_project_directory_of_a_preview_is_deleted_with_it(project: Shell) -> None:
    deploy(project, "name: shop\nservices: {web: {image: web, volumes: [./a:/a]}}", "--preview pr")
    assert project.skep("down -p shop-pr -v -y") == 0, project.err
    assert ":./a, which is a relative mount" in project.err
    assert project.skep("stack rm shop-pr -v -y") == 0, project.err
    assert names(project, Volume) == ["data", "media"]


@pytest.mark.parametrize(
    "text",
    [
        FILE.replace('"data:/data", ', "").replace("data: {}, ", ""),
        FILE.replace('"data:/data", ', ""),
        FILE.replace("data: {}", "data: {external: true, name: shop_data}"),
        FILE.replace("data: {}", "data: {name: shop_new}"),
        FILE.replace("  db:", "  #").replace("depends_on: [db], ", ""),
    ],
    ids=["undeclared", "unmounted", "external", "renamed", "orphaned"],
)
def test_volume_that_has_left_the_file_is_kept(project: Shell, text: str) -> None:
    project.file(text, "compose.yaml")
    for _ in range(2):
        assert project.skep("down -y -v --remove-orphans") == 0, project.err
        assert names(project, Volume) == ["data"]
    delete_kept_volumes(project)


def test_volume_of_a_pruned_service_is_kept_even_if_its_copy_is_missing(project: Shell) -> None:
    deploy(project, "name: shop\nservices: {web: {image: web}}", "--prune --accept-new-storage")
    volume = next(row for row in project.cluster.all(Volume) if row.name == "shop_data")
    lost = lost_with("w1", "shop_db", 1)
    project.cluster.put(volume, ledger=build_ledger(lost))
    for flags in ("", "-p shop"):
        assert project.skep(f"down -y -v {flags}") == 0, project.err
        assert names(project, Volume) == ["data", "media"]
    assert project.skep("stack rm shop -v -y") == 0, project.err
    assert names(project, Volume) == []


@pytest.mark.parametrize(("service", "is_kept"), [("db", False), ("other", True)])
def test_anonymous_volume_is_kept_if_its_service_is_an_orphan(
    project: Shell, service: str, is_kept: bool
) -> None:
    volume = next(row for row in project.cluster.all(Volume) if row.name == "shop_data")
    mount = AnonymousMount(target="/data", services=("shop_db",), slot=1)
    project.cluster.put(volume, anonymous=mount)
    project.cluster.report(project.cluster.task("shop_db.1"), volumes=(("/data", volume.name),))
    project.file(f"name: shop\nservices: {{{service}: {{image: db}}}}", "compose.yaml")
    assert project.skep("down -y -v --remove-orphans") == 0, project.err
    assert ("data" in names(project, Volume)) is is_kept


def test_volume_of_an_inactive_profile_is_kept(project: Shell) -> None:
    text = FILE.replace("[tools]", '[tools], volumes: ["dumps:/dumps"]')
    deploy(project, text.replace("volumes: {", "volumes: {dumps: {}, "), "--profile tools")
    assert project.skep("down -y debug") == project.skep("up --remove-orphans") == 0, project.err
    assert project.skep("down -y -v --remove-orphans") == 0, project.err
    assert names(project, Volume) == ["dumps"]
    assert project.skep("down -y -v debug") == 0, project.err
    assert names(project, Volume) == []


def test_volumes_of_members_are_deleted_but_not_similar_names(project: Shell) -> None:
    text = """
name: shop
services: {kv: {image: kv, x-members: true, scale: 2, volumes: [kv:/a, kv-old:/b]}}
volumes: {kv: {}, kv-old: {}}
"""
    deploy(project, text)
    project.file(text.replace(", kv-old:/b", ""), "compose.yaml")
    assert project.skep("down -y -v") == 0, project.err
    assert names(project, Volume) == ["data", "kv-old-1", "kv-old-2", "media"]


def test_only_the_volumes_in_the_file_must_be_valid(
    project: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    project.file(FILE.replace("data: {}", "data: {externl: true}"), "typo.yaml")
    assert project.skep("down -f typo.yaml -y -v") == Exit.USAGE
    assert (names(project, Service), names(project, Volume)) == (["db", "web"], ["data", "media"])
    monkeypatch.delenv("RELEASE")
    monkeypatch.delenv("TOKEN")
    assert project.skep("down -y -v") == 0, project.err
    assert names(project, Volume) == []


def test_down_names_the_tasks_of_a_node_that_has_just_failed(project: Shell) -> None:
    (task,) = project.cluster.tasks("shop_db")
    name = next(node.name for node in project.cluster.all(Node) if node.id == task.node_id)
    project.cluster.kill_node(name, wait=False)
    assert project.skep("down -y") == 0, project.err
    assert f"node {name} is not responding; db.1" in project.err


def test_down_warns_that_a_paused_schedule_will_start_again(project: Shell) -> None:
    job = 'jobs: {purge: {image: purge, triggers: {schedule: ["0 3 * * *"]}}}'
    project.file(FILE + job, "compose.yaml")
    assert project.skep("up") == project.skep("job pause purge") == project.skep("down -y") == 0
    assert "the schedule of purge is paused, but will start again" in project.err


def test_other_commands_say_what_is_down(project: Shell) -> None:
    assert project.skep("down -y db") == 0
    assert "on cluster 'default': remove db\n" in project.err
    project.skep("why")
    assert "db  it is not deployed" in project.out
    assert project.skep("down -y") == project.skep("stop") == 0, project.err
    assert project.skep("backup run shop") == Exit.REFUSED
    assert "has no services" in project.err
