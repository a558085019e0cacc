"""What the pages of a stack and a service show during and after a release."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from skep import client
from skep.domain.rows.nodes import Node
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import UserRole
from skep.ui.changes import plan_or_apply
from tests.support.inprocess.agents import Exit, Hold, Reject
from tests.support.inprocess.cluster import ADDRESSES
from tests.support.inprocess.shell import Shell
from tests.support.ui import list_offers, read_page

PAGES = [("stack", "shop"), ("service", "shop_web")]


def deploy(shell: Shell, release: int, *flags: str, db_image: str = "", **update: object) -> None:
    web = {
        "command": f"serve --token=secret{release}",
        "environment": {"PASSWORD": f"secret{release}"},
        "deploy": {"replicas": 3, "update_config": update},
    }
    services = {
        "web": web,
        "mail": {
            "command": f"send {release}",
            "depends_on": {"web": {"condition": "service_started", "restart": True}},
        },
        "db": {"image": db_image or "store:1", "volumes": ["data:/data"]},
    }
    file = shell.file(json.dumps({"services": services, "volumes": {"data": {}}}))
    shell.skep(f"stack deploy -c {file} shop", "-m", f"Change {release}", *flags)


def read(name: str, ref: str, role: UserRole = UserRole.ADMIN, **params: object) -> Any:
    return asyncio.run(read_page(client.connect(ADDRESSES), name, role, ref=ref, **params))


def list_labels(data: object) -> list[str]:
    return [offer["label"] for offer in list_offers(data)]


@pytest.mark.parametrize(("page", "ref"), PAGES)
def test_release_is_diagnosed_only_once_it_is_slow(shell: Shell, page: str, ref: str) -> None:
    deploy(shell, 1)
    assert (read(page, ref)["rollout"], read(page, ref)["alert"]) == (None, None)
    shell.cluster.agents.script("shop_web", Hold(), revision=2)
    deploy(shell, 2, "-d")
    shell.cluster.advance(30)
    data = read(page, ref)
    assert (data["rollout"]["revision"], data["alert"]) == (2, None)
    assert data["findings"], "the details are still available"
    assert list_labels(data["rollout"]) == ["Roll back"]
    assert not list_offers(read(page, ref, UserRole.VIEWER))
    shell.cluster.advance(40)
    data = read(page, ref)
    assert data["alert"]["message"].startswith("shop_web.1: ")
    assert list_labels(data).count("Roll back") == 1


def test_configured_delay_is_not_slow(shell: Shell) -> None:
    deploy(shell, 1)
    deploy(shell, 2, "-d", delay="10m")
    shell.cluster.advance(120)
    data = read("stack", "shop")
    assert data["alert"] is None
    assert data["rollout"]["services"] == {
        "shop_web": "",
        "shop_mail": "waiting for shop_web to start",
    }


@pytest.mark.parametrize(("page", "ref"), PAGES)
@pytest.mark.parametrize(
    ("action", "outcome", "labels"),
    [("rollback", "was rolled back", []), ("pause", "is paused", ["Resume update", "Roll back"])],
)
def test_failed_release_has_one_sentence_and_one_set_of_actions(
    shell: Shell, page: str, ref: str, action: str, outcome: str, labels: list[str]
) -> None:
    deploy(shell, 1)
    shell.cluster.agents.script("shop_web", Exit(3), revision=2)
    deploy(shell, 2, failure_action=action)
    data = read(page, ref)
    assert data["alert"]["message"].startswith(f"release #2 (Change 2) {outcome}: shop_web.1: ")
    assert "skep " not in data["alert"]["remedy"]
    assert [label for label in list_labels(data) if label.startswith(("Resume", "Roll"))] == labels
    if action == "rollback":
        names = [row["message"] for row in data["revisions"]]
        assert names == ["Automatic rollback to #1 (Change 1)", "Change 2", "Change 1"]


@pytest.mark.parametrize(("page", "ref"), [("stack", "shop"), ("service", "shop_db")])
def test_lost_node_is_named_as_the_cause(shell: Shell, page: str, ref: str) -> None:
    deploy(shell, 1)
    node_id = shell.cluster.task("shop_db.1").node_id
    (name,) = (node.name for node in shell.cluster.all(Node) if node.id == node_id)
    shell.cluster.kill_node(name)
    shell.cluster.advance(10)
    assert read(page, ref)["alert"]["message"] == (
        f"shop_db is not running, because node {name} is down"
    )


def test_masked_forms_have_no_confidential_value(shell: Shell) -> None:
    deploy(shell, 1)
    deploy(shell, 2)
    stack, service = read("stack", "shop"), read("service", "shop_web")
    diff = read("diff", "shop_web")
    plan: Any = asyncio.run(
        plan_or_apply(client.connect(ADDRESSES), "rollback-stack", {"ref": "shop"})
    )
    for whole in (stack.pop("file"), service.pop("settings"), diff.pop("lines")):
        assert "secret2" in str(whole)
    assert "+ environment.PASSWORD: secret1" in plan["details"].pop("lines")
    assert "+ environment.PASSWORD: [skep:redacted]" in diff["masked_lines"]
    # The form of "Edit" needs the environment.
    del service["offers"]
    for rest in (stack, service, diff, plan):
        assert "secret1" not in str(rest)
        assert "secret2" not in str(rest)


def list_undo_labels(data: object) -> list[str]:
    return [label for label in list_labels(data) if label.startswith(("Abort", "Roll back"))]


@pytest.mark.parametrize(("page", "ref"), PAGES)
def test_outage_comes_before_an_earlier_rollback(shell: Shell, page: str, ref: str) -> None:
    deploy(shell, 1)
    shell.cluster.agents.script("shop_web", Exit(3), revision=2)
    deploy(shell, 2, failure_action="rollback")
    assert read("stack", "shop")["current_release"] == 3
    shell.cluster.agents.script("shop_web", Exit(7))
    shell.cluster.advance(30)
    data = read(page, ref)
    assert "non-zero exit (7)" in data["alert"]["message"]
    assert not data["alert"]["is_about_release"]
    assert not list_undo_labels(data)


def test_button_on_a_stack_names_its_service(shell: Shell) -> None:
    deploy(shell, 1)
    shell.cluster.agents.script("shop_db", Reject("no such image"))
    shell.cluster.report(shell.cluster.task("shop_db.1"), TaskState.FAILED)
    shell.cluster.advance(30)
    assert list_labels(read("stack", "shop")["alert"]) == ["Restart shop_db"]
    assert list_labels(read("service", "shop_db")["alert"]) == ["Restart"]


@pytest.mark.parametrize(("page", "ref"), PAGES)
def test_failed_rollback_shows_its_own_cause(shell: Shell, page: str, ref: str) -> None:
    deploy(shell, 1)
    shell.cluster.agents.script("shop_web", Exit(7))
    shell.cluster.agents.script("shop_web", Exit(3), revision=2)
    deploy(shell, 2, failure_action="rollback", order="stop-first")
    data = read(page, ref)
    assert data["rollout"]["state"] == "rollback_paused"
    assert "non-zero exit (7)" in data["alert"]["message"]
    assert [link["name"] for link in data["alert"]["links"]] == ["logs"]
    assert read("stack", "shop")["current_release"] is None


def test_partial_rollback_says_what_has_stayed(shell: Shell) -> None:
    deploy(shell, 1)
    shell.cluster.agents.script("shop_web", Exit(3), revision=2)
    deploy(shell, 2, db_image="store:2", failure_action="rollback")
    data = read("stack", "shop")
    assert "was rolled back in part" in data["alert"]["message"]
    assert data["alert"]["remedy"].startswith("shop_db stays on its new version")
    assert data["revisions"][0]["message"] == "Partial rollback to #1 (Change 1)"
    shell.cluster.agents.script("shop_mail", Exit(7))
    shell.cluster.advance(30)
    assert read("stack", "shop")["alert"]["message"].startswith("shop_mail.1: ")


def test_failed_release_of_a_database_is_named_while_it_is_down(shell: Shell) -> None:
    deploy(shell, 1)
    shell.cluster.agents.script("shop_db", Exit(3), revision=2)
    for _ in range(2):
        deploy(shell, 2, db_image="store:2")
        shell.cluster.advance(60)
        assert "was rolled back in part: shop_db.1: " in read("stack", "shop")["alert"]["message"]
    shell.cluster.agents.reset()
    shell.skep("service update shop_db --env-add REPAIRED=1")
    shell.cluster.advance(600)
    shell.cluster.agents.script("shop_db", Exit(7))
    shell.cluster.advance(90)
    alert = read("stack", "shop")["alert"]
    assert "exit (7)" in alert["message"]
    assert "is down" not in alert["remedy"]


def test_each_canary_can_be_aborted(shell: Shell) -> None:
    for release, flags in ((1, ()), (2, ("-d",))):
        settings = {"replicas": 3, "update_config": {"x-strategy": "canary"}}
        services = {name: {"command": f"serve {release}", "deploy": settings} for name in "ab"}
        shell.skep(f"stack deploy -c {shell.file(json.dumps({'services': services}))} shop", *flags)
    shell.cluster.advance(30)
    labels = list_labels(read("stack", "shop")["rollout"])
    assert labels == ["Promote shop_a", "Abort shop_a", "Promote shop_b", "Abort shop_b"]


def test_manual_rollback_in_progress_offers_no_rollback(shell: Shell) -> None:
    deploy(shell, 1)
    deploy(shell, 2)
    shell.cluster.agents.script("shop_web", Hold())
    assert shell.skep("rollback -p shop -d") == 0
    shell.cluster.advance(5)
    data = read("stack", "shop")
    assert (data["rollout"]["revision"], data["current_release"]) == (3, None)
    assert not list_undo_labels(data)
    shell.cluster.agents.reset()
    shell.cluster.advance(120)
    assert read("stack", "shop")["current_release"] == 3


def test_rollback_of_one_of_several_releases_names_it(shell: Shell) -> None:
    deploy(shell, 1)
    for name in ("shop_web", "shop_mail"):
        shell.cluster.agents.script(name, Hold())
        assert shell.skep(f"service update {name} --env-add A=1 -d") == 0
    shell.cluster.advance(5)
    data = read("stack", "shop")
    assert (set(data["rollout"]["services"]), data["current_release"]) == (
        {"shop_web", "shop_mail"},
        1,
    )
    assert list_undo_labels(data) == ["Roll back shop_mail"]
    assert list_undo_labels(read("service", "shop_web")) == ["Roll back"]


def test_service_update_that_restarts_a_dependent_is_its_own_release(shell: Shell) -> None:
    deploy(shell, 1)
    shell.cluster.agents.script("shop_web", Hold(), revision=2)
    assert shell.skep("service update shop_web --env-add A=1 -d") == 0
    shell.cluster.advance(5)
    update = shell.cluster.stack("shop").update
    assert update is not None
    assert (update.state.is_active, update.revision) == (True, 1)
    data = read("stack", "shop")
    assert data["rollout"]["revision"] == 2
    assert list_undo_labels(data) == ["Roll back shop_web"]


def test_rollback_is_not_offered_right_after_an_automatic_one(shell: Shell) -> None:
    deploy(shell, 1)
    shell.cluster.agents.script("shop_db", Exit(3), revision=2)
    shell.skep("service update shop_db --env-add A=1 --update-failure-action rollback")
    assert not list_undo_labels(read("stack", "shop"))
    assert shell.skep("service update shop_db --env-add A=2") == 0
    assert list_undo_labels(read("stack", "shop")) == ["Roll back"]


@pytest.mark.parametrize(("page", "ref"), [("stack", "shop"), ("service", "shop_db")])
def test_stopped_service_is_no_problem(shell: Shell, page: str, ref: str) -> None:
    deploy(shell, 1)
    assert shell.skep("stop -p shop") == 0
    assert read(page, ref)["alert"] is None
    assert shell.skep("why -p shop") == 0


def test_empty_values_are_sent(shell: Shell) -> None:
    """The scripts would otherwise show "undefined"."""
    assert shell.skep("service create --name solo --engine process -- serve") == 0, shell.err
    data = read("service", "solo")
    assert data["revisions"][0]["message"] == data["revisions"][0]["author"] == ""
