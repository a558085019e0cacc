"""Tests for `x-members` and its defaults."""

from __future__ import annotations

import json

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.members import budget_of
from skep.domain.spec.service import DisruptionBudget, ServiceSpec, UpdateOrder
from skep.stackfile import stack_values
from tests.unit.stackfile.files import container, load, load_errors, service

MEMBERS = "x-members: true"
DATA = 'volumes: ["data:/data"]'
OVERRIDES = (
    MEMBERS,
    'hostname: ""',
    "deploy: {placement: {max_replicas_per_node: 0}, update_config: {order: start-first}}",
)


def list_sources(spec: ServiceSpec) -> list[str]:
    return [mount.source for mount in spec.task.run.mounts]


def test_defaults() -> None:
    stack = load(container(MEMBERS, DATA, top="volumes: {data: }"))
    spec = stack.only
    assert spec.has_members
    assert spec.task.run.container.hostname == "a-{{.Task.Slot}}"
    assert list_sources(spec) == ["shop_data-{{.Task.Slot}}"]
    assert spec.task.placement.max_replicas_per_node == 1
    assert spec.update.order is spec.rollback.order is UpdateOrder.STOP_FIRST
    assert budget_of(spec) == DisruptionBudget(max_unavailable=1)
    assert not spec.may_complete
    assert (stack.warnings, stack.read.undefined) == ((), frozenset())


def test_false_changes_nothing() -> None:
    assert load(container("x-members: false")).spec == load(container()).spec


def test_file_overrides_defaults() -> None:
    spec = load(container(*OVERRIDES)).only
    assert spec.task.run.container.hostname == ""
    assert spec.task.placement.max_replicas_per_node is None
    assert spec.update.order is UpdateOrder.START_FIRST


def test_map_sets_leader_check_and_budget() -> None:
    lines = "x-members: {leader: is-primary}", "x-disruption-budget: {max_unavailable: 2}"
    spec = load(container(*lines)).only
    assert spec.task.run.leader is not None
    assert spec.task.run.leader.test == ("CMD-SHELL", "is-primary")
    assert (spec.task.run.leader.interval_ns, spec.task.run.leader.retries) == (SECOND_NS, 1)
    assert budget_of(spec) == DisruptionBudget(max_unavailable=2)


def test_safe_to_stop_check_has_no_retries() -> None:
    spec = load(container("x-safe-to-stop: {http: 9200/green, interval: 5s}")).only
    check = spec.task.run.safe_to_stop
    assert check is not None
    assert (check.is_builtin, check.interval_ns, budget_of(spec)) == (True, 5 * SECOND_NS, None)
    assert "retries" in str(load_errors(container("x-safe-to-stop: {tcp: 80, retries: 2}")))


@pytest.mark.parametrize(("name", "stem"), [("My_db.x", "my-db-x"), ("d" * 58, "d" * 57)])
def test_hostname_is_a_dns_label(name: str, stem: str) -> None:
    spec = load(service(MEMBERS, name=name, command="image: db")).only
    assert spec.task.run.container.hostname == stem + "-{{.Task.Slot}}"


@pytest.mark.parametrize(
    ("mount", "volume", "source"),
    [
        ("data:/data", "{driver: shared}", "shop_data-{{.Task.Slot}}"),
        ("data:/data:ro", "{}", "shop_data"),
        ("data:/data", "{name: shop_data}", "shop_data"),
        ("data:/data", "{external: true}", "data"),
        ("data:/data", "{driver_opts: {type: none, o: bind, device: /srv/db}}", "shop_data"),
        ("/var/db:/data", "{}", "/var/db"),
    ],
)
def test_only_writable_volumes_with_default_names_are_split(
    mount: str, volume: str, source: str
) -> None:
    text = container(MEMBERS, f'volumes: ["{mount}"]', top=f"volumes: {{data: {volume}}}")
    assert list_sources(load(text).only) == [source]


@pytest.mark.parametrize(
    ("lines", "top", "error"),
    [
        (("deploy: {mode: global}",), "", "x-members: not supported in mode 'global'"),
        (("deploy: {mode: replicated-job}",), "", "not supported in mode 'replicated-job'"),
        (("volumes: [/data]",), "", "would lose the anonymous volume /data"),
        (("volumes: [./data:/data]",), "", "cannot write to the relative mount ./data"),
        (
            (DATA, "deploy: {rollback_config: {order: start-first}}"),
            "volumes: {data: }",
            "two tasks of a member would write to /data",
        ),
        (
            (DATA,),
            "  b: {image: b, volumes: ['data:/data:ro']}\nvolumes: {data: }",
            "also mounted by service 'b'",
        ),
        (
            (DATA,),
            "  b: {image: b, volumes_from: [a]}\nvolumes: {data: }",
            "also mounted by service 'b'",
        ),
        (
            (DATA,),
            "volumes: {data: {driver_opts: {type: nfs, device: ':/db'}}}",
            "is on external storage",
        ),
        ((DATA,), "volumes: {data: , data-2: }", "the same volume as 'data-2'"),
    ],
)
def test_rejects_settings_that_do_not_suit_members(
    lines: tuple[str, ...], top: str, error: str
) -> None:
    (message,) = load_errors(container(MEMBERS, *lines, top=top))
    assert error in message


@pytest.mark.parametrize("value", ["3", "[a]", "{leeder: a}"])
def test_rejects_invalid_values(value: str) -> None:
    (message,) = load_errors(container(f"x-members: {value}"))
    assert message.startswith("a.yml:5:")


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (container(MEMBERS, "network_mode: host"), "do not get the hostnames a-N"),
        (container(MEMBERS, "hostname: db"), "all members have this hostname"),
    ],
)
def test_warns_if_members_have_no_separate_hostnames(text: str, warning: str) -> None:
    (message,) = load(text).warnings
    assert warning in message


def test_process_members_only_get_a_note_about_hostnames() -> None:
    (note,) = load(service(MEMBERS)).notes
    assert "members can reach each other as shop_a.N" in note


@pytest.mark.parametrize(
    "text",
    [
        container(MEMBERS, DATA, top="volumes: {data: }"),
        container(MEMBERS, DATA, top="volumes: {data: {name: shop_data}}"),
        container("x-members: {leader: {http: '8008/primary', interval: 3s}}"),
        container(*OVERRIDES),
        service(MEMBERS, DATA) + "\nvolumes: {data: }",
    ],
)
def test_written_file_parses_to_the_same_spec(text: str) -> None:
    spec = load(text).spec
    assert load(json.dumps(stack_values(spec))).spec == spec


def test_boolean_and_map_can_be_merged() -> None:
    with_leader, plain = container("x-members: {leader: a}"), container(MEMBERS)
    assert load(plain, with_leader).spec == load(with_leader, plain).spec == load(with_leader).spec
    assert not load(with_leader, container("x-members: false")).only.has_members
