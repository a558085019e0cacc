"""Tests that a rendered stack of containers parses back to the same stack."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given

from skep.domain.base import replace
from skep.domain.spec import service as spec
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.explain.yamltext import to_yaml
from skep.stackfile import ParsedStack, ReadOptions, StackText, read, stack_values
from tests.unit.stackfile.examples import FILES, TOP
from tests.unit.stackfile.files import REFERENCED_FILES, load, whole_files
from tests.unit.stackfile.files import container as a_container
from tests.unit.stackfile.strategies import FULL_TEXT, services


def reparse(values: Any) -> ParsedStack:
    options = ReadOptions({"KEY": "k"}, directory="/elsewhere", open=REFERENCED_FILES.__getitem__)
    return read([StackText("again.yml", to_yaml(values, allow_unicode=False))], options)


@pytest.mark.slow
@whole_files
@given(services())
def test_any_container_service_round_trips(service: ServiceSpec) -> None:
    used = bool(service.task.networks)
    networks = (spec.NetworkSpec(name="s_default"),) if used else ()
    stack = StackSpec(name="s", services=(service,), networks=networks)
    assert reparse(stack_values(stack)).spec == stack


@pytest.mark.slow
@given(FULL_TEXT)
def test_any_user_round_trips(user: str) -> None:
    run = spec.RunSpec(image="a", stop_signal="", user=user)
    task = spec.TaskSpec(run=run, engine="docker", networks=(spec.NetworkUse(network="n"),))
    service = ServiceSpec(name="s_a", task=replace(task, networks=_attachment("n", "a")))
    stack = StackSpec(name="s", services=(service,))
    assert reparse(stack_values(stack)).spec == stack


def _attachment(network: str, alias: str) -> tuple[spec.NetworkUse, ...]:
    return (spec.NetworkUse(network=network, aliases=(alias,)),)


def test_configs_and_secrets_are_rendered_with_their_source() -> None:
    lines = ("configs: [site, greet]", "secrets: [key, file, outer]")
    stack = load(a_container(*lines, top=FILES), WHO="$you", KEY="k").read
    values = stack_values(stack.spec, stack.origins)
    assert values["configs"] == {
        "site": {"file": "/srv/site.conf", "labels": {"a": "b"}},
        "greeting": {"content": "hello $$you\n", "name": "greeting"},
    }
    assert values["secrets"] == {
        "key": {"environment": "KEY"},
        "file": {"file": "/srv/site.conf"},
        "outer-key": {"external": True},
    }
    second = reparse(values)
    assert (second.configs, second.secrets, second.spec) == (
        stack.configs,
        stack.secrets,
        stack.spec,
    )


def test_volumes_are_rendered_under_their_keys() -> None:
    line = "volumes: ['data:/a', 'named:/b', 'out:/c', '/d']"
    stack = load(a_container(line, top=TOP)).read
    values = stack_values(stack.spec)
    assert values["volumes"] == {
        "data": None,
        "out": {"external": True},
        "shared": {
            "name": "shared",
            "driver": "nfs",
            "driver_opts": {"share": "a:/b"},
            "labels": {"x": "y"},
        },
    }
    assert values["x-engine"] == "docker"
    assert reparse(values).spec == stack.spec


def test_mixed_engines_are_rendered_per_service() -> None:
    stack = load(
        """\
        services:
          a: {image: nginx, x-engine: docker}
          b: {command: x}
        """
    ).spec
    values = stack_values(stack)
    assert [entry["x-engine"] for entry in values["services"].values()] == ["docker", "process"]
    assert reparse(values).spec == stack


def test_devices_are_rendered_in_docker_compatible_form() -> None:
    line = "devices: [/dev/a, '/dev/b:/dev/c', '/dev/d:r', nvidia.com/gpu=all]"
    devices = stack_values(load(a_container(line)).spec)["services"]["a"]["devices"]
    assert devices == ["/dev/a", "/dev/b:/dev/c:rwm", "/dev/d:/dev/d:r", "nvidia.com/gpu=all"]
