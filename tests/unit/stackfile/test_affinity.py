"""Tests for `deploy.placement.x-affinity`."""

from __future__ import annotations

import json

import pytest

from skep.domain.checks.service import check_service
from skep.domain.options.docker import service_from_docker, service_to_swarm_view
from skep.domain.options.option import with_value
from skep.domain.partial_deploy import select_services
from skep.domain.releases import release_identity
from skep.domain.spec.service import StackSpec
from skep.errors import Rejected
from skep.explain.diff import changes, lines
from skep.stackfile.errors import StackFileError
from skep.stackfile.preview import read_preview
from skep.stackfile.stack import ReadOptions, StackText, read
from skep.stackfile.writer import stack_values
from tests.support.affinity import different, same

OPTIONS = ReadOptions({}, name="shop")


def rules(*items: str, deploy: str = "", more: str = "") -> str:
    """Return a service's keys, with rules such as "same db" or "different web false"."""
    parts = (item.split() for item in items)
    listed = [{"service": p[1], "node": p[0], "required": p[2:] != ["false"]} for p in parts]
    return f"deploy: {{placement: {{x-affinity: {json.dumps(listed)}}}, {deploy}}}, {more}"


def files(**services: str) -> list[StackText]:
    body = "".join(f"  {name}: {{image: app, {keys}}}\n" for name, keys in services.items())
    return [StackText("stack.yml", f"volumes: {{data: {{}}}}\nservices:\n{body}")]


def load(**services: str) -> StackSpec:
    return read(files(**services), OPTIONS).spec


SHOP = {"web": rules("same db", "different web false"), "db": ""}


def test_rules_name_services_of_the_stack_and_survive_an_export() -> None:
    stack = load(**SHOP)
    web = next(spec for spec in stack.services if spec.name == "shop_web")
    assert web.task.placement.affinity == (same("shop_db"), different("shop_web", required=False))
    exported = StackText("stack.yml", json.dumps(stack_values(stack)))
    assert read([exported], OPTIONS).spec.services == stack.services
    assert select_services(stack, ["web"]).omitted == ("shop_db",)


def test_a_preview_refers_to_its_own_services() -> None:
    specs = read_preview(files(**SHOP), OPTIONS, "pr-1").spec.services
    named = {rule.service for spec in specs for rule in spec.task.placement.affinity}
    assert named == {"shop-pr-1_db", "shop-pr-1_web"}


def test_a_change_shows_in_a_diff_replaces_no_task_and_survives_the_docker_api() -> None:
    web = next(spec for spec in load(**SHOP).services if spec.name == "shop_web")
    plain = with_value(web, "task.placement.affinity", ())
    assert list(lines(changes(plain, web))) == [
        "+ deploy.placement.x-affinity: same node as shop_db, different node than shop_web "
        "(preferred)"
    ]
    assert release_identity(plain) == release_identity(web)
    updated = service_from_docker(service_to_swarm_view(web), web)
    assert updated.task.placement == web.task.placement


GLOBAL, MOUNT = "mode: global", "volumes: ['data:/data']"


@pytest.mark.parametrize(
    ("services", "message"),
    [
        ({"web": rules("same dbb"), "db": ""}, "service 'dbb' is not defined; did you mean 'db'?"),
        ({"web": rules("near db"), "db": ""}, "same"),
        ({"web": "deploy: {placement: {x-affinity: [{service: web}]}}"}, "'node' is required"),
        ({"web": "x-affinity: []"}, "move it to deploy.placement"),
        ({"web": rules("same web")}, "a service cannot follow itself"),
        ({"web": rules("same db", "different db false"), "db": ""}, "already a rule"),
        (
            {"web": rules("same db"), "db": rules("different web")},
            "shop_db must run on a different node than shop_web, but shop_web must run on the same",
        ),
        ({"a": rules("same b", "different c"), "b": rules("same c"), "c": ""}, "remove one of"),
        ({"a": rules("same db", "different b"), "b": rules("same db"), "db": ""}, "remove one of"),
        ({"web": rules("different db", more="pid: 'service:db'"), "db": ""}, "share namespaces"),
        ({"web": rules("different db", more=MOUNT), "db": MOUNT}, "the local volume shop_data"),
        ({"web": rules("different db"), "db": f"deploy: {{{GLOBAL}}}"}, "runs on every node"),
        ({"web": rules("same db false", deploy=GLOBAL), "db": ""}, "a preference has no effect"),
        ({"web": rules("same db", deploy=GLOBAL), "db": "depends_on: [web]"}, "depends on it"),
        ({"web": rules("same db"), "db": "deploy: {mode: replicated-job}"}, "shop_db is a job"),
    ],
)
def test_an_impossible_rule_is_rejected(services: dict[str, str], message: str) -> None:
    with pytest.raises(StackFileError) as error:
        load(**services)
    assert message in str(error.value)


@pytest.mark.parametrize(
    "services",
    [
        {"web": rules("same db"), "db": rules("same web")},
        {"web": rules("same db"), "db": rules("different web false")},
        {"web": rules("same debug"), "debug": "profiles: [debug]"},
        {"web": rules("same db", more="pid: 'service:db'"), "db": ""},
        {"a": rules("same db", "different b"), "b": rules("same db"), "db": "scale: 2"},
    ],
)
def test_a_possible_rule_is_accepted(services: dict[str, str]) -> None:
    assert load(**services).services


def test_the_number_of_rules_is_limited() -> None:
    many = tuple(same(f"other{number}") for number in range(17))
    with pytest.raises(Rejected, match="too many rules: 17"):
        check_service(with_value(load(web="").services[0], "task.placement.affinity", many))
