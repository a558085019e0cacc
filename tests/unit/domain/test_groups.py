"""Tests for the structure of groups that share namespaces."""

from __future__ import annotations

from skep.domain.groups import build_group, find_groups
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec


def service(name: str, network_mode: str = "", pid: str = "", ipc: str = "") -> ServiceSpec:
    container = ContainerSpec(network_mode=network_mode, pid=pid, ipc=ipc)
    return ServiceSpec(name=name, task=TaskSpec(run=RunSpec(image="app", container=container)))


def test_owners_precede_their_dependents() -> None:
    specs = [service("a", "service:b"), service("b", "service:c", ipc="service:c"), service("c")]
    (group,) = find_groups([*specs, service("d", "host")])
    assert list(group.owners.items()) == [("c", ""), ("b", "c"), ("a", "b")]
    assert (group.root, group.dependents_of("b")) == ("c", ("a",))


def test_unconnected_services_form_separate_groups() -> None:
    specs = [service("a"), service("b", "service:a"), service("c"), service("d", pid="service:c")]
    assert [group.members for group in find_groups(specs)] == [("a", "b"), ("c", "d")]


def test_a_cycle_still_has_one_root() -> None:
    group = build_group([service("a", "service:b"), service("b", "service:a")])
    assert group.owners == {"a": "", "b": "a"}
