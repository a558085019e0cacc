"""Tests for runs of a service as the project's files define it."""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.domain.base import pairs, replace
from skep.domain.rows.git import GitSource, GitSpec
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE, Node
from skep.domain.rows.objects import Cluster, Network, Service, Task, Volume
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RunSpec
from tests.support.inprocess import Exit, Run
from tests.support.inprocess.shell import Shell, fail, set_planes, succeed

STACK = """
name: shop
services:
  db: {image: postgres, command: db-1, volumes: ["data:/data"]}
  web:
    image: shop
    command: web-1
    environment: {VERSION: "1"}
    volumes: ["media:/media"]
    ports: ["8080:80"]
    depends_on: [db]
  tool: {image: shop, profiles: [tools], networks: [tools], ports: ["8081:80"]}
volumes: {data: , media: }
networks: {tools: }
"""
EDITED = STACK.replace("-1", "-2").replace('"1"', '"2"')


@pytest.fixture
def shop(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Shell:
    shell.cluster.agents.script(None, Run())
    monkeypatch.chdir(shell.directory)
    edit(shell, STACK)
    return shell


def edit(shell: Shell, text: str) -> None:
    (shell.directory / "compose.yaml").write_text(text)


def start(shell: Shell, line: str) -> tuple[Task, RunSpec]:
    assert shell.skep(f"run -d {line}") == 0, shell.err
    (run,) = (row for row in shell.cluster.all(Service) if row.name == shell.out.strip())
    (task,) = shell.cluster.tasks(run.name)
    return task, run.spec.task.run


def list_services(shell: Shell) -> dict[str, Service]:
    return {row.name: row for row in shell.cluster.all(Service) if row.one_off is None}


def test_run_uses_an_edit_and_changes_no_service(shop: Shell) -> None:
    assert shop.skep("up") == 0, shop.err
    before = {name: row.spec for name, row in list_services(shop).items()}
    edit(shop, EDITED)
    task, run = start(shop, "web migrate")
    assert dict(run.env) == {"VERSION": "2"}
    assert "the changes to db are left out" in shop.err
    assert task.node_id == shop.cluster.task("shop_web.1").node_id
    assert {name: row.spec for name, row in list_services(shop).items()} == before
    assert len(shop.cluster.all(StackRevision)) == 1
    assert shop.skep("run -d web") == 5
    assert "second writer" in shop.err
    for words in ("-p shop web", "shop_web"):
        assert dict(start(shop, f"{words} migrate")[1].env) == {"VERSION": "2"}
    assert dict(start(shop, "service/shop_web migrate")[1].env) == {"VERSION": "1"}
    (shop.directory / "compose.yaml").unlink()
    assert dict(start(shop, "-p shop web migrate")[1].env) == {"VERSION": "1"}
    assert "using the deployed definition" in shop.err
    assert shop.skep("run -d -p shop -v /a:/a web migrate") == 2


@pytest.mark.parametrize("before", [(), ("up", "down -y"), ("up", "stop")])
def test_run_starts_dependencies_and_up_finds_its_data(shop: Shell, before: tuple[str]) -> None:
    for line in before:
        assert shop.skep(line) == 0, shop.err
    edit(shop, EDITED)
    task, run = start(shop, "web migrate")
    assert dict(run.env) == {"VERSION": "2"}
    assert [name for name, row in list_services(shop).items() if not row.is_stopped] == ["shop_db"]
    assert any(task.status.is_up for task in shop.cluster.tasks("shop_db"))
    (media,) = (row for row in shop.cluster.all(Volume) if row.name == "shop_media")
    assert [(at.service_name, at.node_id) for at in media.ledger.bound] == [
        ("shop_web", task.node_id)
    ]
    assert shop.skep("up") == 0, shop.err
    assert shop.cluster.task("shop_web.1").node_id == task.node_id
    assert len(shop.rows("runs web")) == 1


def test_run_of_a_profile_deploys_nothing_and_down_removes_it(shop: Shell) -> None:
    start(shop, "tool sh")
    assert (list_services(shop), list(shop.cluster.all(StackRevision))) == ({}, [])
    for line in ("ps", "stack ls", "history", "why", "runs", "logs"):
        assert shop.skep(line) == 0, (line, shop.err)
    assert shop.skep("down -y") == 0, shop.err
    shop.cluster.advance(30.0)
    assert not shop.cluster.all(Service)
    assert not [row for row in shop.cluster.all(Network) if row.stack_id]
    assert shop.skep("up") == 0, shop.err
    assert [row.number for row in shop.cluster.all(StackRevision)] == [1]
    assert shop.skep("service create --name other -p 8081:80 --engine docker --image a") == 0, (
        shop.err
    )
    start(shop, "tool sh")


def test_service_waits_for_an_earlier_run_of_its_default_command(shop: Shell) -> None:
    task, _ = start(shop, "db")
    assert shop.skep("run -d db") == 5
    assert shop.skep("stack deploy --detach -c compose.yaml shop") == 0, shop.err
    shop.cluster.advance(20.0)
    assert not shop.cluster.task("shop_db.1").status.is_up
    shop.cluster.report(task, TaskState.COMPLETE, exit_code=0)
    shop.cluster.wait_until(lambda: shop.cluster.task("shop_db.1").status.is_up)


def test_failed_dependency_prevents_the_run_until_it_completes(shop: Shell) -> None:
    needs = "depends_on: {init: {condition: service_completed_successfully}}"
    edit(shop, f"name: shop\nservices: {{init: {{image: a}}, web: {{image: a, {needs}}}}}")
    shop.cluster.agents.script("shop_init", Exit(1))
    for _ in range(2):
        assert shop.skep("run -d web sh") != 0
    assert not [row for row in shop.cluster.all(Service) if row.one_off]
    shop.cluster.agents.script("shop_init", Exit(0))
    start(shop, "web sh")
    count = len(shop.cluster.tasks("shop_init"))
    start(shop, "web sh")
    assert len(shop.cluster.tasks("shop_init")) == count


def test_flags_change_only_the_run(shop: Shell) -> None:
    (shop.directory / "extra.env").write_text("A='a b'\nVERSION=file\n")
    flags = "--env-from-file extra.env -e VERSION=3 -l a=$b --cap-add NET_ADMIN --no-deps"
    _, run = start(shop, f"{flags} -v data:/db:ro -v other:/other web sh")
    assert dict(run.env) == {"A": "a b", "VERSION": "3"}
    mounts = [(mount.source, mount.is_read_only) for mount in run.mounts]
    assert mounts == [("shop_media", False), ("shop_data", True), ("other", False)]
    assert ("a", "$b") in run.container.labels
    assert [name.removeprefix("CAP_") for name in run.container.cap_add] == ["NET_ADMIN"]
    assert list_services(shop) == {}


def test_deployer_needs_the_permissions_of_a_deploy(shop: Shell) -> None:
    for name, stack in (("anna", "shop"), ("ben", "blog")):
        options = f"--role deployer --stack {stack} --file {shop.directory / name}"
        assert shop.skep(f"user create {name} {options}") == 0, shop.err
    edit(shop, "name: bank\nservices: {db: {image: a, volumes: ['d:/d']}}\nvolumes: {d: }")
    assert shop.skep("up") == 0, shop.err
    edit(shop, STACK)
    shop.cluster.act_as("ben")
    assert shop.skep("run -d tool sh") != 0
    shop.cluster.act_as("anna")
    for flags in ("-v /etc:/host", "--cap-add SYS_ADMIN", "-v bank_d:/d", "-v ./out:/out"):
        assert shop.skep(f"run -d {flags} tool sh") != 0, flags
        assert "admin" in shop.err or "bank" in shop.err, shop.err
    assert list(list_services(shop)) == ["bank_db"] == [r.name for r in shop.cluster.all(Service)]
    start(shop, "web migrate")
    succeed(shop, "up db")
    succeed(shop, "run -d web migrate")
    volumes = [row for row in shop.cluster.all(Volume) if row.name.startswith("shop_")]
    assert {(row.stack, row.owner) for row in volumes} == {("shop", "anna")}


def test_run_joins_its_owner_and_skips_its_hooks(shop: Shell) -> None:
    set_planes(shop, **{node.name: "kernel" for node in shop.cluster.all(Node)})
    hooks = "pre_start: [{command: migrate}], depends_on: [db]"
    services = f"vpn: {{image: a}}, db: {{image: a}}, web: {{image: a, {hooks}}}"
    app = "app: {image: a, network_mode: 'service:vpn'}"
    edit(shop, f"name: shop\nservices: {{{services}, {app}}}")
    start(shop, "web sh")
    assert list(list_services(shop)) == ["shop_db"]
    task, _ = start(shop, "app sh")
    assert sorted(list_services(shop)) == ["shop_db", "shop_vpn"]
    assert task.owner_task_ids == (shop.cluster.task("shop_vpn.1").id,)


@pytest.mark.parametrize("line", ["down -y -v", "down -y -v web", "stack rm --volumes -f shop"])
def test_run_does_not_keep_its_services_volume(shop: Shell, line: str) -> None:
    succeed(shop, "up")
    start(shop, "web sh")
    succeed(shop, line)
    assert "shop_media" not in [row["name"] for row in shop.rows("volume ls")]


@pytest.mark.parametrize("line", ["down -y -v", "stack rm --volumes --force shop"])
@pytest.mark.parametrize("network", ["", "network_mode: none,"])
def test_volume_that_only_a_run_has_used_is_deleted(shop: Shell, line: str, network: str) -> None:
    web = f"web: {{image: a, {network} volumes: ['media:/media']}}"
    edit(shop, f"name: shop\nservices: {{{web}}}\nvolumes: {{media: }}")
    start(shop, "--no-deps web sh")
    assert [row["name"] for row in shop.rows("volume ls")] == ["shop_media"]
    assert shop.skep("rollback") != 0
    assert shop.skep(line) == 0, shop.err
    assert shop.rows("volume ls") == []


def test_run_during_a_release_leaves_it_alone(shop: Shell) -> None:
    assert shop.skep("up") == 0, shop.err
    edit(shop, EDITED)
    assert shop.skep("stack deploy --detach -c compose.yaml shop") == 0, shop.err
    assert dict(start(shop, "--no-deps web migrate")[1].env) == {"VERSION": "2"}
    assert shop.skep("service wait -p shop") == 0, shop.err
    assert len(shop.cluster.all(StackRevision)) == 2


def test_stack_that_follows_git_runs_its_deployed_definition(shop: Shell) -> None:
    assert shop.skep("up") == 0, shop.err
    spec = GitSpec(url="https://example.com/shop.git")
    shop.cluster.put(GitSource(id="shop", spec=spec, owner="admin admin", paused_by="a test"))
    edit(shop, EDITED)
    assert dict(start(shop, "web migrate")[1].env) == {"VERSION": "1"}
    assert "follows a Git repository" in shop.err


@pytest.mark.parametrize("line", ["pg", "web migrate"])
def test_renamed_database_does_not_start_next_to_itself(shop: Shell, line: str) -> None:
    succeed(shop, "up")
    edit(shop, STACK.replace("db:", "pg:").replace("[db]", "[pg]"))
    assert shop.skep(f"run -d {line}") == 5
    assert "pg would be a second writer to the data of db" in shop.err
    assert len(shop.cluster.all(Service)) == 2
    start(shop, "pg psql")
    succeed(shop, "up --remove-orphans")
    start(shop, "web migrate")


def test_new_requests_are_not_sent_to_an_earlier_release(
    shop: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    succeed(shop, "up")
    for node in shop.cluster.all(Node):
        attributes = pairs({**dict(node.description.attributes), RELEASE_ATTRIBUTE: "0.4.0"})
        shop.cluster.put(node, description=replace(node.description, attributes=attributes))
    assert "must be upgraded to detach" in fail(shop, "exec -d web sleep 1")
    # Otherwise the leader raises the level again with its next report.
    monkeypatch.setattr("skep.manager.cluster.leader.status.mark_upgraded", lambda tx: None)
    shop.cluster.put(shop.cluster.all(Cluster)[0], feature_level=1)
    assert "all managers to run 0.5.0" in fail(shop, "exec -d web sleep 1")


@pytest.mark.parametrize(
    ("keys", "top"),
    [
        ("privileged: true", ""),
        ("network_mode: host", ""),
        ("pid: host", ""),
        ("volumes: ['d:/d']", "volumes: {d: {external: true, name: bank_d}}"),
        ("secrets: [t]", "secrets: {t: {external: true, name: bank_t}}"),
        ("networks: [n]", "networks: {n: {external: true, name: bank_default}}"),
    ],
)
def test_deployer_cannot_reach_further_with_a_run(shop: Shell, keys: str, top: str) -> None:
    succeed(shop, f"user create anna --role deployer --stack shop --file {shop.directory / 'a'}")
    db = "db: {image: a, volumes: ['d:/d'], secrets: [t]}"
    edit(shop, f"name: bank\nservices: {{{db}}}\nvolumes: {{d: }}\nsecrets: {{t: {{file: t}}}}")
    (shop.directory / "t").write_text("secret")
    succeed(shop, "up")
    shop.cluster.act_as("anna")
    edit(shop, f"name: shop\nservices: {{web: {{image: a, {keys}, scale: 0}}}}\n{top}")
    assert shop.skep("up") == (code := shop.skep("run -d web sh")) != 0, shop.err
    assert code != 2, shop.err
    assert [row.name for row in shop.cluster.all(Service)] == ["bank_db"]


@pytest.mark.parametrize("flags", ["", ":ro"])
@pytest.mark.parametrize("source", ["~/backups", "{other}/backups", "../{other.name}"])
def test_run_never_gets_the_directory_of_another_machine(
    shop: Shell, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, source: str, flags: str
) -> None:
    (project := tmp_path / "project").mkdir()
    (other := tmp_path / "other").mkdir()
    (project / "compose.yaml").write_text(STACK)
    monkeypatch.chdir(project)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    error = fail(shop, f"run -d -v {source.format(other=other)}:/backup{flags} tool sh")
    assert "only if an admin starts it on a node" in error


def test_run_finds_a_services_files_through_a_link_to_the_project(
    shop: Shell, tmp_path_factory: pytest.TempPathFactory
) -> None:
    (link := tmp_path_factory.mktemp("links") / "current").symlink_to(shop.directory)
    edit(shop, STACK.replace("media:/media", "./media:/media"))
    _, run = start(shop, f"-v {link}/media:/x web sh")
    own, added = run.mounts
    assert (added.kind, added.source) == (own.kind, own.source)


@pytest.mark.parametrize(
    "lines",
    [
        ("{run}",),
        ("up", "{run}", "down -y"),
        ("up", "{run}", "stack rm --volumes --force shop"),
    ],
)
def test_volume_of_a_flag_is_not_the_services_data(shop: Shell, lines: tuple[str, ...]) -> None:
    for line in lines:
        succeed(shop, line.format(run="run -d -v bk:/backup web sh"))
    shop.cluster.advance(30.0)
    succeed(shop, "up")
    assert "will start without" not in shop.err
    (volume,) = (row for row in shop.cluster.all(Volume) if row.name == "bk")
    (place,) = volume.ledger.bound
    assert (volume.stack, place.service_name) == ("shop", "")
    assert start(shop, "-v bk:/backup tool sh")[0].node_id == place.node_id


@pytest.mark.parametrize("target", ["/media", "/media/backup/"])
def test_volume_of_a_flag_may_hide_the_services_data(shop: Shell, target: str) -> None:
    succeed(shop, "up")
    start(shop, f"-v bk:{target} web sh")
    assert "will start without" not in shop.err
    edit(shop, STACK.replace("media:/", "other:/").replace("media: ", "other: "))
    assert "--accept-new-storage" in fail(shop, "run -d -v bk:/x web sh")


def test_service_finds_what_a_run_has_restored_into_its_volume(shop: Shell) -> None:
    start(shop, "tool sh")
    task, _ = start(shop, "-v data:/x tool sh")
    succeed(shop, "--profile tools up")
    assert "will start without" not in shop.err
    assert shop.cluster.task("shop_db.1").node_id == task.node_id


def test_run_warns_if_the_files_lack_services_of_the_stack(shop: Shell) -> None:
    succeed(shop, "up")
    start(shop, "-p shop web sh")
    assert "warning" not in shop.err
    web = "web: {image: blog, volumes: ['media:/media']}"
    edit(shop, f"name: blog\nservices: {{{web}}}\nvolumes: {{media: }}")
    start(shop, "-p shop web sh")
    assert "warning: the run uses compose.yaml, but project shop also has db" in shop.err


def test_run_prefers_the_nodes_that_have_an_image_without_a_digest(shop: Shell) -> None:
    shop.cluster.agents.registry_error = "cannot reach registry"
    shop.cluster.agents.local_images = {"own:1"}
    edit(shop, "name: shop\nservices: {web: {image: 'own:1'}}")
    succeed(shop, "up")
    home = shop.cluster.task("shop_web.1").node_id
    assert start(shop, "web sh")[0].node_id == home
    shop.cluster.agents.registry_error = ""
    succeed(shop, "pull")
    assert start(shop, "web sh")[0].node_id != home
