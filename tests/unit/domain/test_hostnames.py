"""Tests for container hostnames that a service sets."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.options.templates import task_hostname
from skep.domain.rows.objects import default_hostname
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import ServiceSpec
from tests.unit.manager.build import node, service_spec, task


def spec_with_hostname(hostname: str) -> ServiceSpec:
    spec = service_spec()
    run = replace(spec.task.run, container=ContainerSpec(hostname=hostname))
    return replace(spec, task=replace(spec.task, run=run))


@pytest.mark.parametrize(
    ("hostname", "expected"),
    [
        ("", ""),
        ("db", "db"),
        ("rabbit-{{.Task.Slot}}", "rabbit-3"),
        ("{{.Node.Hostname}}-{{.Stack.Name}}", "n1-shop"),
        ("{{.Task.Name}}", "web.3.t1"),
        ('{{vip "web"}}', ""),
    ],
)
def test_templates_expand_as_on_the_node(hostname: str, expected: str) -> None:
    placed = task(slot=3, node_id=NodeId("n1"))
    assert task_hostname(spec_with_hostname(hostname), placed, node(), "shop") == expected


def test_hostname_without_templates_needs_no_node() -> None:
    assert task_hostname(spec_with_hostname("db"), task(), None, "") == "db"
    assert task_hostname(spec_with_hostname("{{.Task.Slot}}"), task(), None, "") == ""


def test_default_hostname_has_same_length_as_in_docker() -> None:
    assert default_hostname(task("0123456789abcdefghijklmno").id) == "0123456789ab"
