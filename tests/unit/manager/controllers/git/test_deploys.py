"""What becomes of each commit of a followed repository."""

from __future__ import annotations

import asyncio

import pytest

from skep import client
from skep.domain.base import SecretId, replace
from skep.domain.host_networks import ADDRESSES_ATTRIBUTE
from skep.domain.identity import Delegation
from skep.domain.messages.control import RemoveRequest, RemoveResponse, UpdateServiceRequest
from skep.domain.options.option import with_value
from skep.domain.rows.git import AttemptState, GitSource, GitState, StackKeys
from skep.domain.rows.objects import Secret, Service, Task
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import RevisionOutcome, UpdateState
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.storage import SecretSpec
from skep.domain.tasktext import reveal
from skep.manager.api.control.images import ImageResolver
from skep.manager.controllers.git.actor import GitController
from skep.manager.orchestration.services.revisions import REVISION_HISTORY_LIMIT
from skep.manager.workloads.images.core.digests import Resolution
from tests.support.inprocess.agents import Exit, Hold
from tests.support.inprocess.checklist import set_attributes
from tests.support.inprocess.cluster import ADDRESSES
from tests.support.inprocess.shell import Shell
from tests.support.ui import plan_and_apply
from tests.unit.manager.controllers.git.following import Following, compose

NOTE = "deploys from Git are paused for stack shop"
SECRET = "secrets: {key: {file: key}}"
VOLUME = "volumes: {data: {}}"
MANUAL_CANARY = "ports: ['8080:80'], deploy: {update_config: {x-strategy: blue-green}}"


@pytest.fixture
def shop(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Following:
    return Following(shell, monkeypatch)


@pytest.mark.slow
def test_each_change_of_the_branch_is_an_ordinary_deploy(shop: Following) -> None:
    first = shop.start()
    second = shop.push(compose("v2"))
    assert shop.version == "v2"
    shop.wait_for("following")
    shop.reset(first)
    shop.wait_for("following")
    history = sorted(shop.cluster.all(StackRevision), key=lambda row: row.number)
    assert [(row.git_commit, row.message) for row in history] == [
        (commit, "Change it") for commit in (first, second, first)
    ]
    assert (shop.status.commit, shop.status.revision) == (first, 3)


@pytest.mark.slow
def test_unrelated_commit_undoes_and_reruns_nothing(shop: Following) -> None:
    job = "  migrate: {image: base, command: [migrate], deploy: {mode: replicated-job}}\n"
    text = compose(web="deploy: {replicas: 1}, volumes: ['./html:/html:ro'], image: app", rest=job)
    shop.start(text, **{"html/index": "1"})
    assert shop.shell.skep("service scale shop_web=2") == 0
    assert shop.shell.skep("restart -p shop") == 0
    tasks = {task.id for task in shop.cluster.all(Task)}
    commit = shop.push(f"# A comment.\n{text}", README="Hello", **{"html/index": "1"})
    assert (shop.attempt.commit, shop.attempt.state) == (commit, AttemptState.UNCHANGED)
    assert shop.status.state is GitState.FOLLOWING
    assert {task.id for task in shop.cluster.all(Task)} == tasks
    shop.push(text, **{"html/index": "2"})
    assert shop.attempt.state is AttemptState.DEPLOYED


@pytest.mark.slow
def test_failed_release_runs_again_only_on_request(shop: Following) -> None:
    shop.start()
    shop.push(compose("bad"))
    assert "was rolled back" in shop.wait_for("failed")
    revision = shop.cluster.stack("shop").revision
    shop.push("services: [")
    assert shop.status.state is GitState.REJECTED
    commit = shop.push(compose("bad"), README="Hello")
    shop.cluster.advance(70)
    status = shop.status
    assert (status.state, status.commit) == (GitState.FAILED, commit)
    assert (status.outcome, shop.version) == (RevisionOutcome.ROLLED_BACK, "v1")
    assert shop.cluster.stack("shop").revision == revision
    shop.follow()
    assert shop.attempt.revision > revision
    shop.wait_for("failed")
    shop.push(compose())
    shop.wait_for("following")


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["paused", "stuck", "rolling back", "canary", "crash loop"])
def test_release_never_blocks_its_fix(shop: Following, obstacle: str) -> None:
    web = {
        "paused": "deploy: {update_config: {failure_action: pause}}",
        "rolling back": "deploy: {update_config: {order: stop-first}}",
        "crash loop": "deploy: {update_config: {failure_action: pause}}",
        "canary": MANUAL_CANARY,
    }.get(obstacle, "")
    cluster = shop.cluster
    shop.start(compose(web=web))
    if obstacle in ("stuck", "crash loop"):
        cluster.agents.script(None, Hold() if obstacle == "stuck" else Exit(1, 12), command="v2")
    shop.push(compose("bad" if obstacle in ("paused", "rolling back") else "v2", web))
    if obstacle == "rolling back":
        cluster.agents.script(None, Hold(), command="v1")
        state = UpdateState.ROLLBACK_STARTED
        cluster.wait_until(lambda: (row := cluster.stack("shop").update) and row.state is state)
    elif obstacle == "canary":
        cluster.wait_until(lambda: shop.status.outcome is RevisionOutcome.AWAITING_PROMOTION)
    elif obstacle != "stuck":
        shop.wait_for("failed", 300)
    assert shop.status.state is not GitState.FOLLOWING
    shop.push(compose("v3", web))
    assert (shop.attempt.state, shop.version) == (AttemptState.DEPLOYED, "v3")
    if obstacle == "canary":
        assert shop.shell.skep("service wait -p shop") == 0
        assert shop.shell.skep("service approve shop_web") == 0
    shop.wait_for("following")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("web", "version", "expected"),
    [
        ("", "v2", "was partially rolled back"),
        ("deploy: {update_config: {failure_action: pause}}", "bad", "failed; push a fix"),
        (MANUAL_CANARY, "v3", "is awaiting promotion"),
    ],
)
def test_commit_for_another_service_does_not_hide_an_earlier_release(
    shop: Following, web: str, version: str, expected: str
) -> None:
    worker = "  worker: {image: base, command: [work, '%d']}\n"
    shop.start(compose("v1", web, worker % 1))
    shop.cluster.agents.script(None, Exit(1, 25), command="v2")
    shop.push(compose(version, web, worker % 1))
    shop.cluster.advance(3)
    shop.push(compose(version, web, worker % 2))
    shop.cluster.advance(110)
    assert expected in str(shop.status.message)
    shop.push(compose("v1", web, worker % 3))
    shop.wait_for("following")


@pytest.mark.slow
def test_missing_image_is_retried_and_leaves_nothing_behind(shop: Following) -> None:
    shop.start(compose(web="image: 'app:1', secrets: [key]", rest=SECRET), key="1")
    shop.cluster.agents.registry_error = "manifest unknown"
    shop.push(compose("v2", "image: 'app:1', secrets: [key]", SECRET), key="1")
    shop.wait_for("following")
    shop.push(compose("v3", "image: 'app:2', secrets: [key]", SECRET), key="2")
    assert "manifest unknown" in shop.wait_for("retrying")
    reads = shop.git.reads
    shop.cluster.advance(45)
    assert (shop.version, shop.files, shop.git.reads - reads) == ("v2", ["shop_key"], 3)
    shop.cluster.agents.registry_error = ""
    shop.wait_for("following")
    assert shop.version == "v3"


def test_a_commit_that_needs_no_new_digest_works_without_the_registry(shop: Following) -> None:
    shop.start(compose(web="image: 'app:1'"))
    shop.cluster.agents.registry_error = "cannot reach registry"
    shop.cluster.agents.local_images = {"own:1"}
    shop.push(compose("v2", "image: 'app:1'", "  b: {image: 'app:1'}\n  c: {image: 'own:1'}"))
    shop.wait_for("following")
    assert (shop.version, reveal(shop.attempt.warnings)) == ("v2", "cannot reach registry")


def test_the_advice_for_a_moved_tag_keeps_the_stack_following(shop: Following) -> None:
    shop.start(compose(web="image: 'app:1'"))
    shop.cluster.agents.image_builds += 1
    shop.push(text := compose("v2", "image: 'app:1'"))
    shop.wait_for("following")
    before = shop.cluster.service("shop_web").spec
    assert "in a clone, and then 'skep stack follow shop'" in reveal(shop.attempt.warnings)
    assert shop.shell.skep("stack follow shop --yes") == 0, shop.shell.err
    assert "its images may be outdated" in shop.shell.out + shop.shell.err
    assert shop.shell.skep(f"pull -p shop -f {shop.shell.file(text)}") == 0, shop.shell.err
    assert shop.shell.skep("stack follow shop --yes") == 0, shop.shell.err
    shop.wait_for("following")
    assert shop.cluster.service("shop_web").spec != before


def test_missing_external_secret_is_retried(shop: Following) -> None:
    shop.start()
    shop.push(compose("v2", "secrets: [key]", "secrets: {key: {external: true, name: shop_key}}"))
    assert "service shop_web: " in shop.wait_for("retrying")
    spec = SecretSpec(name="shop_key", data=b"1")
    shop.cluster.put(Secret(id=SecretId("key"), name=spec.name, spec=spec, stack="shop"))
    shop.wait_for("following")


def test_missing_branch_file_or_services_remove_nothing(shop: Following) -> None:
    shop.start()
    for text in ("", "services: {}", compose(web="profiles: [debug]")):
        shop.push(text)
        assert shop.status.state is GitState.REJECTED
    shop.reset(shop.git.push({"README": "Hello"}))
    shop.push(compose(web="image: app, privileged: true"))
    assert "only admins" in shop.wait_for("rejected")
    assert "only admins" not in str(shop.status.message)
    reads = shop.git.reads
    del shop.git.heads["shop"]
    assert "not found" in shop.wait_for("poll_failed")
    assert (shop.cluster.stack("shop").revision, shop.git.reads) == (1, reads)


@pytest.mark.slow
@pytest.mark.parametrize("is_rewind", [True, False])
def test_downgrade_of_data_needs_a_confirmation(shop: Following, is_rewind: bool) -> None:
    def database(tag: int, version: str = "v1") -> str:
        return compose(version, f"image: 'db:{tag}', volumes: ['data:/data']", VOLUME)

    first = shop.start(database(1))
    shop.push(database(2, "v2"))
    shop.wait_for("following")
    if is_rewind:
        shop.reset(first)
    else:
        shop.push(database(1))
    assert "earlier version of shop_web" in shop.wait_for("rejected")
    shop.follow()
    assert shop.version == "v1"


@pytest.mark.slow
@pytest.mark.parametrize("target", ["before following", "unchanged", "skipped"])
def test_rewind_to_a_commit_without_a_revision(shop: Following, target: str) -> None:
    old, new = (compose(v, "image: db, volumes: ['data:/data']", VOLUME) for v in ("v1", "v2"))
    commits = {"before following": shop.git.push({"compose.yaml": old})}
    shop.start(old)
    commits["unchanged"] = shop.push(old, README="Hello")
    commits["skipped"] = shop.git.push({"compose.yaml": old})
    shop.push(new)
    shop.wait_for("following")
    shop.reset(commits[target])
    assert "earlier version of shop_web" in shop.wait_for("rejected")
    shop.push(old)
    assert shop.version == "v1"


@pytest.mark.slow
@pytest.mark.parametrize("mounts", ["[]", "['other:/data']", "['data:/moved']"])
def test_leaving_data_behind_needs_a_confirmation(shop: Following, mounts: str) -> None:
    volumes = "volumes: {data: {}, other: {}}"
    shop.start(compose("v1", "image: db, volumes: ['data:/data']", volumes))
    shop.push(compose("v2", f"image: db, volumes: {mounts}", volumes))
    assert "would start a service without its data" in shop.wait_for("rejected")
    shop.follow()
    assert "--accept-new-storage" in shop.wait_for("rejected")
    shop.follow(accept_new_storage=True)
    assert shop.version == "v2"


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"html/index": None}, {"a.conf": None}, {"key": ""}])
def test_deleting_used_files_is_not_retried(shop: Following, change: dict[str, str | None]) -> None:
    web = "image: app, secrets: [key], volumes: ['./html:/html:ro', './a.conf:/a.conf:ro']"
    text, files = compose(web=web, rest=SECRET), {"html/index": "1", "a.conf": "1", "key": "1"}
    shop.start(text, **files)
    shop.push(text, **{path: data for path, data in (files | change).items() if data is not None})
    assert shop.status.state is GitState.REJECTED
    assert shop.cluster.stack("shop").revision == 1


def test_new_public_database_port_needs_a_confirmation(shop: Following) -> None:
    set_attributes(shop.shell, "w1", {ADDRESSES_ATTRIBUTE: "203.0.113.10"})
    shop.start()
    shop.push(compose("v2", "image: db, ports: ['5432:5432']"))
    assert "open a database's port on a public address" in shop.wait_for("rejected")
    shop.follow()
    assert shop.version == "v2"
    shop.push(compose("v3", "image: db, ports: ['5432:5432', '0.0.0.0:6379:6379']"))
    assert shop.version == "v3"


def test_commit_waits_for_a_stopped_service(shop: Following) -> None:
    shop.start()
    assert shop.shell.skep("stop -p shop") == 0
    shop.push(compose("v2"))
    assert "skep start -p shop" in shop.wait_for("retrying")
    assert shop.shell.skep("start -p shop") == 0
    shop.wait_for("following")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "stack deploy -c {file} shop",
        "rollback -p shop",
        "service update --env-add A=1 shop_web",
        "service rollback shop_web",
        "service rm shop_web",
        "down -p shop --yes",
    ],
)
def test_manual_change_pauses_following(shop: Following, command: str) -> None:
    shop.start()
    shop.push(compose("v2"))
    shop.wait_for("following")
    shell = shop.shell
    assert shell.skep(command.format(file=shell.file(compose("manual")))) == 0, shell.err
    assert shell.err.count(NOTE) == 1
    assert "skep stack follow shop" in shell.err
    revision = shop.cluster.stack("shop").revision
    shop.push(compose("v2"), README="Hello")
    assert "by admin admin" in shop.wait_for("paused")
    assert shop.cluster.stack("shop").revision == revision
    shop.follow()
    assert shop.version == "v2"


def test_aborting_a_canary_pauses_following(shop: Following) -> None:
    shop.start(compose(web=MANUAL_CANARY))
    shop.push(compose("v2", MANUAL_CANARY))
    shop.cluster.wait_until(lambda: shop.status.outcome is RevisionOutcome.AWAITING_PROMOTION)
    assert shop.shell.skep("service rollback shop_web") == 0
    assert NOTE in shop.shell.err
    assert (shop.status.state, shop.status.outcome) == (GitState.PAUSED, RevisionOutcome.ABORTED)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["service update --env-add A=1 shop_web", "stack rm shop"])
def test_deploy_in_flight_yields_to_a_user(
    shop: Following, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    shop.start()
    monkeypatch.setattr(ImageResolver, "_resolve_with_deadline", _slow)
    shop.push(compose("v2", "image: app, secrets: [key]", SECRET), key="1")
    assert shop.files == ["shop_key"]
    # Without its next pass, the actor does not cancel the deploy.
    monkeypatch.setattr(GitController, "reconcile", _idle)
    assert shop.shell.skep(f"{command} --detach") == 0, shop.shell.err
    shop.cluster.advance(10)
    assert not shop.cluster.all(Secret)
    assert all(row.spec.task.run.image != "app" for row in shop.cluster.all(Service))
    if command == "stack rm shop":
        assert not any(shop.cluster.tables.count(kind) for kind in (Stack, GitSource, StackKeys))


async def _idle(*_: object) -> None:
    pass


async def _slow(*_: object) -> Resolution:
    await asyncio.sleep(3.0)
    return Resolution("sha256:" + "a" * 64)


def test_removed_or_demoted_owner_stops_deploys(shop: Following) -> None:
    anna = shop.cluster.put(User(id="anna", role=UserRole.DEPLOYER, stacks=("shop",)))
    shop.start(owner="deployer anna")
    reads = shop.git.reads
    for user in (replace(anna, role=UserRole.VIEWER), replace(anna, stacks=("bank",)), None):
        if user is None:
            shop.cluster.delete(anna)
        else:
            shop.cluster.put(user)
        shop.push(compose("v2"))
        assert "deployer anna has been removed" in shop.wait_for("paused")
    assert (shop.version, shop.git.reads) == ("v1", reads)


def test_limits_of_root_can_be_changed_as_the_error_says(shop: Following) -> None:
    shop.start(owner="manager m1")
    shop.push(compose("v2", "ports: ['80:80']"))
    advice = shop.wait_for("rejected").partition("skep user limit")[2]
    assert shop.shell.skep(f"user limit {advice}") == 0, shop.shell.err
    shop.follow()
    shop.wait_for("following")
    assert shop.shell.skep("user limit @root --tasks 1") == 0
    shop.push(compose("v3", "deploy: {replicas: 2}"))
    assert "skep user limit @root --tasks" in shop.wait_for("rejected")
    assert shop.shell.skep(f"user rotate @root --file {shop.shell.file('')}.new") != 0
    assert "cannot have a certificate" in shop.shell.err


@pytest.mark.slow
def test_other_unattended_deploys_neither_pause_nor_hide_a_failure(shop: Following) -> None:
    shop.start()
    shop.push(compose("bad"))
    shop.wait_for("failed")
    cluster = shop.cluster
    updater = cluster.leader.connect_for(
        shop.source.principal, Delegation(action="OtherUpdate", stack="shop")
    )
    for number in range(REVISION_HISTORY_LIMIT + 1):
        spec = replace(cluster.stack("shop").spec, watch_ns=number)
        cluster.run(updater.stacks.deploy(spec))
        cluster.settle()
    assert shop.status.revision not in {row.number for row in cluster.all(StackRevision)}
    assert (shop.status.state, shop.status.outcome) == (
        GitState.FAILED,
        RevisionOutcome.ROLLED_BACK,
    )


def test_docker_clients_pause_following_and_remove_the_source(shop: Following) -> None:
    shop.start()
    cluster, spec = shop.cluster, shop.cluster.service("shop_web").spec
    for path, value in (("replicas", 2), ("task.run.user", "app")):
        assert not shop.source.paused_by
        changed = with_value(spec, path, value)
        update = UpdateServiceRequest(request_id=path, ref=spec.name, spec=changed, stack="shop")
        notes = cluster.call("UpdateService", update, Service).notes
    assert NOTE in notes[-1]
    remove = RemoveRequest(request_id="remove", ref=spec.name, stack="shop")
    cluster.call("RemoveService", remove, RemoveResponse)
    assert not any(cluster.tables.count(kind) for kind in (Stack, GitSource, StackKeys))


def test_web_ui_reports_the_pause(shop: Following) -> None:
    shop.start()
    cluster = client.connect(ADDRESSES)
    result = asyncio.run(plan_and_apply(cluster, "remove", ref="shop_web"))["result"]
    assert "deploys from Git are paused after a service removal" in str(result)


@pytest.mark.parametrize("flags", ["", "--volumes"])
def test_removing_a_stack_before_its_first_deploy(shop: Following, flags: str) -> None:
    shop.cluster.agents.registry_error = "manifest unknown"
    shop.git.push(
        {"compose.yaml": compose(web="image: app, secrets: [key]", rest=SECRET), "key": "1"}
    )
    shop.follow()
    shop.wait_for("retrying")
    assert shop.shell.skep(f"stack rm shop {flags}") == 0, shop.shell.err
    assert "no longer follows" in shop.shell.err
    shop.cluster.agents.registry_error = ""
    shop.cluster.advance(30)
    assert not any(shop.cluster.tables.count(k) for k in (Stack, Secret, GitSource, StackKeys))
    assert shop.shell.skep(f"stack rm shop {flags}") != 0


def test_expired_preview_takes_its_keys_along(shop: Following) -> None:
    cluster = shop.cluster
    assert shop.shell.skep(f"stack deploy -c {shop.shell.file(compose())} shop") == 0
    cluster.put(StackKeys(id="shop"))
    expires_at_ns = cluster.wall_ns()
    cluster.write(lambda tx: tx.update(replace(cluster.stack("shop"), expires_at_ns=expires_at_ns)))
    cluster.wait_until(lambda: not cluster.tables.count(Stack))
    assert not cluster.tables.count(StackKeys)
