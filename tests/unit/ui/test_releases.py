"""Tests for comparing canaries, updating images, following repositories and rotating secrets."""

from __future__ import annotations

import asyncio
from math import nan
from typing import Any

import pytest

from skep import client
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.history import GetHistoryResponse, Series
from skep.domain.rows.git import GitSource
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Secret
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import UserRole
from skep.manager.controllers.git.core.repositories import Head
from skep.ui.calls import BadRequest
from skep.ui.changes import plan_or_apply
from skep.ui.core import comparison
from tests.support.inprocess.cluster import ADDRESSES
from tests.support.inprocess.shell import Shell, set_planes
from tests.support.ui import list_offers, plan_and_apply, read_page
from tests.unit.manager.controllers.git.following import Following, compose

HOST_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOPrttGD4AuRUfuyp0Y8MeN3gNYrV1+CX0Nn4u6ZObMM"
# From ssh-keygen -l.
FINGERPRINT = "SHA256:5kOS3OegjeX8Hd0xGopCYOJgIPbL0SW0IxsyFOIYnzg"
STACK = """
services:
  web:
    image: app:1
    secrets: [key]
    pre_start: [{command: migrate}]
  api:
    image: app:1
    environment: {KEY: '{{secret "key"}}'}
  other: {image: app:1}
secrets: {key: %s}
"""
GROUP = """
services:
  vpn: {image: vpn:1}
  app: {image: app:1, network_mode: "service:vpn"}
  web: {image: web:1, depends_on: [app]}
"""
CANARY = """
services:
  web:
    image: app:%d
    x-http: {host: shop.example.org, port: 80}
    deploy: {update_config: {x-canary: {share: 10%%}}}
"""


def do(name: str, /, **params: object) -> dict[str, Any]:
    return asyncio.run(plan_and_apply(client.connect(ADDRESSES), name, **params))


def read(name: str, role: UserRole = UserRole.ADMIN, /, **params: object) -> Any:
    return asyncio.run(read_page(client.connect(ADDRESSES), name, role, **params))


def deploy(shell: Shell, text: str, name: str = "shop") -> None:
    assert shell.skep(f"stack deploy -c {shell.file(text)} {name}") == 0, shell.err


def read_secrets(shell: Shell, service: str) -> dict[str, bytes]:
    data = {str(row.id): row.spec.data for row in shell.cluster.all(Secret)}
    uses = shell.cluster.service(service).spec.task.run.secrets
    return {use.target or use.name: data[use.id] for use in uses}


@pytest.mark.slow
def test_rotation_is_one_release_that_a_rollback_undoes(shell: Shell) -> None:
    shell.file("old", "key")
    deploy(shell, STACK % "{file: key}")
    other = shell.cluster.service("shop_other").revision
    for ref, value in (("shop_key", "hunter2"), ("shop_key-2", "hunter3")):
        plan = do("rotate-secret", ref=ref, data=value)
        assert value not in str(plan)
        assert "will undo this" in plan["effects"][0]
        assert shell.skep("service wait -p shop") == 0, shell.err
        for name in ("shop_web", "shop_api", "shop_web-pre-start-1"):
            assert read_secrets(shell, name) == {"key": value.encode()}
    assert shell.cluster.service("shop_other").revision == other
    with pytest.raises(BadRequest, match="already has this value"):
        do("rotate-secret", ref="shop_key-3", data="hunter3")
    assert shell.skep("rollback -p shop") == 0, shell.err
    assert read_secrets(shell, "shop_web") == read_secrets(shell, "shop_api") == {"key": b"hunter2"}


@pytest.mark.slow
def test_rotation_of_an_external_secret_reaches_all_users(shell: Shell) -> None:
    assert shell.skep(f"secret create key {shell.file('old', 'key')}") == 0
    deploy(shell, STACK % "{external: true}")
    assert shell.skep("service create --name alone --engine docker --secret key app:1") == 0, (
        shell.err
    )
    assert list_offers(read("file", UserRole.VIEWER, ref="key", is_secret=1)) == []
    assert "refer to key-v2" in do("rotate-secret", ref="key", data="new")["effects"][0]
    for name in ("alone", "shop_api"):
        assert read_secrets(shell, name) == {"key": b"new"}
    # A wrong value can be corrected while the stack is still being updated.
    do("rotate-secret", ref="key-v2", data="newer")
    assert shell.skep("service wait -p shop") == 0, shell.err
    for name in ("alone", "shop_api", "shop_web", "shop_web-pre-start-1"):
        assert read_secrets(shell, name) == {"key": b"newer"}
    assert shell.skep("service rollback alone") == 0, shell.err
    assert read_secrets(shell, "alone") == {"key": b"old"}


def test_rotation_announces_a_canary_and_an_interruption(shell: Shell) -> None:
    shell.file("old", "key")
    users = "    secrets: [key]\n  db: {image: db:1, secrets: [key], volumes: ['data:/data']}\n"
    deploy(shell, CANARY % 1 + users + "secrets: {key: {file: key}}\nvolumes: {data: {}}\n")
    effects = str(do("rotate-secret", ref="shop_key", data="new")["effects"])
    assert "shop_web will keep its current tasks until the release is promoted" in effects
    assert "this will interrupt shop_db" in effects


def test_stop_and_start_name_the_members_of_a_group(shell: Shell) -> None:
    set_planes(shell, **{node.name: "kernel" for node in shell.cluster.all(Node)})
    deploy(shell, GROUP)
    for change, ref, effect in (
        ("stop", "shop_vpn", "shop_app, shop_vpn will be stopped"),
        ("start", "shop_vpn", "shop_app, shop_vpn will be started"),
        ("stop-stack", "shop", "shop_app, shop_vpn, shop_web will be stopped"),
        ("start", "shop_web", "shop_web will be started after shop_app, shop_vpn"),
    ):
        plan = do(change, ref=ref)
        shell.cluster.settle()
        assert plan["effects"][0].startswith(effect)
        assert not plan["result"]["notes"]


def test_follow_confirms_the_commit_that_was_shown(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Following(shell, monkeypatch)
    shop.git.push({"compose.yaml": compose()})
    url = "https://git.example.com/shop"
    params = {"name": "shop", "url": url, "access": "token", "password": "hunter2"}
    plan = asyncio.run(plan_or_apply(client.connect(ADDRESSES), "follow", params))
    shop.git.push({"compose.yaml": compose("v2")})
    confirmed = {**params, "is_confirmed": True, "digest": plan["digest"]}
    asyncio.run(plan_or_apply(client.connect(ADDRESSES), "follow", confirmed))
    assert not shell.cluster.all(GitSource)
    followed = do("follow", **params)
    assert "hunter2" not in str(followed)
    assert followed["result"]["text"]
    shop.wait_for("following")
    assert shell.skep("service update -d --env-add A=1 shop_web") == 0
    assert list_offers(read("following", ref="shop"))[0]["label"] == "Resume"
    assert not do("resume-following", name="shop")["result"]["text"]
    shop.wait_for("following")
    do("unfollow", name="shop")
    assert not shell.cluster.all(GitSource)


def test_new_host_key_needs_confirmation(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Following(shell, monkeypatch)
    head = Head(
        commit=shop.git.push({"compose.yaml": compose()}),
        reference="refs/heads/main",
        host_key=HOST_KEY,
    )
    monkeypatch.setattr(shop.git, "_find_head", lambda name: head)
    private = "-----BEGIN PRIVATE KEY-----"
    params = {"name": "shop", "url": "git@example.com:a/shop", "access": "key", "ssh_key": private}
    plan = do("follow", **params)
    assert FINGERPRINT in plan["effects"][0]
    assert (plan["confirmation"], shop.source.spec.host_key) == ("example.com", head.host_key)
    assert "PRIVATE" not in str(plan)
    assert not do("resume-following", name="shop")["confirmation"]


@pytest.mark.slow
def test_rotation_in_a_preview(shell: Shell) -> None:
    shell.file("old", "key")
    path = shell.file("name: shop" + STACK % "{file: key}")
    assert shell.skep(f"deploy -f {path} --preview pr") == 0, shell.err
    ((secret,), (before,)) = shell.cluster.all(Secret), shell.cluster.all(Stack)
    do("rotate-secret", ref=secret.name, data="new")
    assert shell.skep(f"service wait -p {before.name}") == 0, shell.err
    assert read_secrets(shell, f"{before.name}_api") == {"key": b"new"}
    after = shell.cluster.stack(before.name)
    assert (after.preview, after.expires_at_ns) == (before.preview, before.expires_at_ns)


def test_only_admins_are_offered_privileged_commits(shell: Shell) -> None:
    for role in (UserRole.ADMIN, UserRole.DEPLOYER):
        _, offer = list_offers(read("offers", role, page="stacks"))
        names = [field["name"] for field in offer["fields"]]
        assert ("privileged" in names) == (role is UserRole.ADMIN)


def test_too_little_data_is_not_a_rate(shell: Shell) -> None:
    deploy(shell, CANARY % 1)
    assert read("canary", ref="shop_web") == {}
    deploy(shell, CANARY % 2)
    page = read("canary", ref="shop_web")
    assert [side["error_ratio"] for side in page["sides"]] == [None, None]
    assert page["hints"] == ["to test it: canary.shop_web on its networks"]
    for data in (read("service", ref="shop_web"), read("stack", ref="shop")):
        assert data["alert"] is None
        assert [offer["label"] for offer in list_offers(data["rollout"])] == ["Promote", "Abort"]
        assert "Roll back" not in [offer["label"] for offer in list_offers(data)]
    service = shell.cluster.service("shop_web")
    assert service.update is not None
    points = {
        # The first point is from the stable revision's own release.
        (1, "requests"): (900, 20, 20, 20),
        (1, "errors"): (900, 0, 0, 0.4),
        (2, "requests"): (nan, nan, 1, 1),
        (2, "errors"): (nan, nan, 0, 0),
    }
    history = GetHistoryResponse(
        first_at_s=service.update.started_at_ns // SECOND_NS - 5,
        step_s=5,
        series=tuple(
            Series(name=f"shop_web revision {revision}", measure=measure, points=values)
            for (revision, measure), values in points.items()
        ),
    )
    new, stable = (comparison.build_side(service, number, history, history) for number in (2, 1))
    assert (new.share, new.requests, new.error_ratio) == (10, 10, None)
    assert (stable.share, stable.requests, stable.error_ratio) == (90, 200, 0.01)
    assert "Too little data" in comparison.describe_gap(service, new, stable, history)
    assert not comparison.describe_gap(service, replace(new, requests=300), stable, history)
    failing = replace(new, requests=40, errors=40, error_ratio=1.0)
    assert "100.0% of requests to revision 2" in comparison.describe_alarm(failing, stable)
    assert not comparison.describe_alarm(failing, failing)
    assert not comparison.describe_alarm(replace(failing, errors=1, error_ratio=0.025), stable)


def test_image_update_warns_of_storage(shell: Shell) -> None:
    deploy(shell, "services: {db: {image: 'db:1', volumes: ['data:/d']}}\nvolumes: {data: {}}")
    before = shell.cluster.service("shop_db").spec.task.run.image_digest
    with pytest.raises(BadRequest, match="no longer an update"):
        do("update-image", ref="shop_db", image="db:1")
    shell.cluster.agents.image_builds += 1
    do("check-images")
    (offer,) = list_offers(read("images")["services"])
    plan = do("update-image", **offer["params"])
    assert plan["is_dangerous"]
    assert "has storage" in plan["effects"][0]
    assert shell.cluster.service("shop_db").spec.task.run.image_digest != before
