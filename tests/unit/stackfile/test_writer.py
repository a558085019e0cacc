"""Tests that a rendered stack parses back to the same stack."""

from __future__ import annotations

import json
from typing import Any

import pytest
import yaml
from hypothesis import given

from skep.domain.spec.service import StackSpec
from skep.explain.yamltext import to_yaml
from skep.stackfile import ReadOptions, StackText, raw_values, read, stack_values
from skep.stackfile.nodes import compose
from skep.stackfile.writer import tree_values
from tests.unit.stackfile.examples import FULL
from tests.unit.stackfile.files import load, service, texts, whole_files
from tests.unit.stackfile.strategies import stacks


def reparse(text: str) -> StackSpec:
    return read([StackText("again.yml", text)], ReadOptions({}, directory="/elsewhere")).spec


def serialize(values: Any) -> list[str]:
    return [
        to_yaml(values, allow_unicode=False),
        to_yaml(values, allow_unicode=True),
        json.dumps(values, ensure_ascii=False).replace("\x7f", "\\u007f"),
    ]


def test_unicode_line_separators_round_trip() -> None:
    text = "a\x85b\u2028\u2029ü"
    for allow_unicode in (False, True):
        assert yaml.safe_load(to_yaml([text], allow_unicode=allow_unicode)) == [text]


@pytest.mark.slow
@whole_files
@given(stacks())
def test_any_stack_round_trips(stack: StackSpec) -> None:
    yaml_text, unicode_text, _ = serialize(stack_values(stack))
    assert reparse(yaml_text) == stack
    assert reparse(unicode_text) == stack


def test_file_with_every_key_round_trips() -> None:
    stack = load(FULL, TZ="UTC").spec
    for text in serialize(stack_values(stack)):
        assert reparse(text) == stack


def test_output_is_canonical_and_omits_defaults() -> None:
    stack = load(
        service(
            "environment: [B=$$2, A=1]",
            "healthcheck: {test: probe, interval: 90s}",
            "deploy: {resources: {limits: {cpus: '0.50', memory: 102400k}}}",
            "ports: ['81:80']",
        )
    )
    assert stack_values(stack.spec) == {
        "name": "shop",
        "services": {
            "a": {
                "command": ["x"],
                "environment": {"A": "1", "B": "$$2"},
                "healthcheck": {"test": "probe", "interval": "1m30s"},
                "ports": [{"target": 80, "published": 81, "protocol": "tcp", "mode": "ingress"}],
                "deploy": {
                    "mode": "replicated",
                    "resources": {"limits": {"cpus": "0.5", "memory": "100M"}},
                },
            }
        },
    }


def test_networks_are_rendered_under_unique_keys() -> None:
    stack = load(
        """\
        networks:
          front: {internal: true}
          named: {name: backbone}
          out: {external: true, name: front}
          default: {external: true, name: shop_default}
        services:
          a: {command: x, networks: [front, named, out]}
          b: {command: x, networks: {front: {aliases: [bee, b]}}}
          c: {command: x}
        """
    ).spec
    values = stack_values(stack)
    assert values["networks"] == {
        "front": {"internal": True},
        "backbone": {"name": "backbone"},
        "front_": {"external": True, "name": "front"},
        "shop_default": {"external": True},
    }
    services = values["services"]
    assert services["a"]["networks"] == {"front": None, "backbone": None, "front_": None}
    assert services["b"]["networks"] == {"front": {"aliases": ["bee"]}}
    assert services["c"]["networks"] == {"shop_default": None}
    for text in serialize(values):
        assert read([StackText("again.yml", text)], ReadOptions({})).spec == stack


def test_default_network_is_rendered_only_if_customized() -> None:
    assert "networks" not in stack_values(load(service()).spec)
    values = stack_values(load("networks: {default: {attachable: true}}\n" + service()).spec)
    assert values["networks"] == {"default": {"attachable": True}}
    assert "networks" not in values["services"]["a"]


def test_uninterpolated_output_is_equivalent() -> None:
    files = (
        FULL,
        service("user: ${U:-me}", "ports: ['82:82']", command="command: x $$y ${A}", name="web"),
    )
    options = ReadOptions({"A": "a"}, name="shop", directory="/srv")
    values = raw_values(texts(*files), options)
    assert values["services"]["web"]["user"] == "${U:-me}"
    for text in serialize(values):
        stack = read([StackText("again.yml", text)], options).spec
        assert stack == read(texts(*files), options).spec


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "[1, -1, 0, 010, -0, 1_0, 0x1, 1.5, '1']",
            [1, -1, 0, "010", "-0", "1_0", "0x1", "1.5", "1"],
        ),
        ("[true, True, no, null, ~, '', 'null']", [True, "True", "no", None, None, "", "null"]),
    ],
)
def test_plain_scalars_round_trip(text: str, expected: list[object]) -> None:
    assert [tree_values(tree) for tree in compose(text, "f", print)] == [expected]
