"""Tests for choosing the engine of a service in a stack file."""

from __future__ import annotations

import json

import pytest

from skep.stackfile import ReadOptions, StackFileError, read, stack_values
from tests.unit.stackfile.files import load, texts

IMAGE_WITH_COMMAND = "services: {a: {image: busybox, command: id}, b: {command: id}}"


def test_image_implies_docker_unless_engine_is_set() -> None:
    stack = load(IMAGE_WITH_COMMAND)
    assert [spec.task.engine for spec in stack.spec.services] == ["docker", "process"]
    stack = load(f"x-engine: process\n{IMAGE_WITH_COMMAND}")
    assert [spec.task.engine for spec in stack.spec.services] == ["process", "process"]
    stack = load(IMAGE_WITH_COMMAND.replace("image", "x-engine: process, image"))
    assert [spec.task.engine for spec in stack.spec.services] == ["process", "process"]
    # The rendered stack parses back to the same spec.
    rendered = json.dumps(stack_values(stack.spec))
    assert load(rendered).spec == stack.spec


def test_images_produce_one_error_if_no_node_runs_containers() -> None:
    text = IMAGE_WITH_COMMAND.replace("b: {", "b: {image: busybox, ")
    with pytest.raises(StackFileError) as caught:
        read(texts(text), ReadOptions({}, name="shop", has_containers=False))
    assert str(caught.value).startswith("a.yml:1:23: this image requires a container engine")
    assert "set 'x-engine: process'" in str(caught.value)
    assert caught.value.additional_errors == ()
