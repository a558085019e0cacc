"""Which engine runs a service of a stack file."""

from __future__ import annotations

import json

import pytest

from skep.stackfile import ReadOptions, StackFileError, read, stack_values
from tests.unit.stackfile.files import load, texts

IMAGE_WITH_COMMAND = "services: {a: {image: busybox, command: id}, b: {command: id}}"


def test_an_image_means_a_container_unless_the_file_names_an_engine() -> None:
    found = load(IMAGE_WITH_COMMAND)
    assert [each.task.engine for each in found.spec.services] == ["docker", "process"]
    found = load(f"x-engine: process\n{IMAGE_WITH_COMMAND}")
    assert [each.task.engine for each in found.spec.services] == ["process", "process"]
    found = load(IMAGE_WITH_COMMAND.replace("image", "x-engine: process, image"))
    assert [each.task.engine for each in found.spec.services] == ["process", "process"]
    # What is written means the same when it is read again.
    again = json.dumps(stack_values(found.spec))
    assert load(again).spec == found.spec


def test_images_are_refused_once_where_no_node_runs_containers() -> None:
    text = IMAGE_WITH_COMMAND.replace("b: {", "b: {image: busybox, ")
    with pytest.raises(StackFileError) as caught:
        read(texts(text), ReadOptions({}, name="shop", has_containers=False))
    assert str(caught.value).startswith("a.yml:1:23: this image requires a container engine")
    assert "set 'x-engine: process'" in str(caught.value)
    assert caught.value.additional_errors == ()
