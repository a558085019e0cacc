"""Files that are only shown: what just a deployment refuses is listed, and stands in the answer."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import pytest

from skep.stackfile import ReadOptions, StackFileError, StackText, read, stack_values
from tests.unit.stackfile.files import BESIDE, container, refused, texts


class Shown(NamedTuple):
    """A stack as a file that means the same, and why it can't be deployed."""

    values: dict[str, Any]
    errors: tuple[str, ...]


def shown(*files: StackText) -> Shown:
    reading = ReadOptions(
        {}, name="shop", directory="/srv", open=BESIDE.__getitem__, for_deploy=False
    )
    found = read(files, reading)
    return Shown(stack_values(found.spec, found.origins, found.undefined), found.deploy_errors)


IMAGE = "image: nginx:1"
# Lines of the service, what stands at the top, the service as it is shown, and the error.
CASES: dict[str, tuple[list[str], str, dict[str, Any], str]] = {
    "no image": (["environment: {A: b}"], "", {"environment": {"A": "b"}}, "requires an image"),
    "image to build": (["build: ."], "", {}, "images are built locally by 'skep deploy'"),
    "empty image": (['image: ""'], "", {}, "an image is required"),
    "network": ([IMAGE, "networks: [back]"], "", {"networks": {"back": None}}, "network 'back'"),
    "aliases": (
        [IMAGE, "networks: {back: {aliases: [db]}}"],
        "",
        {"networks": {"back": {"aliases": ["db"]}}},
        "network 'back' is not defined in the top-level 'networks:'",
    ),
    "volume": (
        [IMAGE, "volumes: ['data:/data']"],
        "",
        {"volumes": [{"type": "volume", "source": "data", "target": "/data"}]},
        "volume 'data' is not defined in the top-level 'volumes:'",
    ),
    "secret": ([IMAGE, "secrets: [key]"], "", {"secrets": ["key"]}, "secret 'key' is not defined"),
    "config": (
        [IMAGE, "configs: [{source: site, target: /site}]"],
        "",
        {"configs": [{"source": "site", "target": "/site"}]},
        "config 'site' is not defined",
    ),
    "secret's file": (
        [IMAGE, "secrets: [key]"],
        "secrets: {key: {file: ./key}}",
        {"secrets": ["key"]},
        "/srv/key: No such file",
    ),
    "empty config": (
        [IMAGE, "configs: [site]"],
        "configs: {site: {file: ./empty}}",
        {"configs": ["site"]},
        "'site' is empty",
    ),
    "secret's variable": (
        [IMAGE, "secrets: [key]"],
        "secrets: {key: {environment: KEY}}",
        {"secrets": ["key"]},
        "variable 'KEY' is not set",
    ),
    "node": (
        [IMAGE, "deploy: {placement: {constraints: ['node.hostname == $HOST']}}"],
        "",
        {
            "deploy": {
                "mode": "replicated",
                "placement": {"constraints": ["node.hostname =="]},
            }
        },
        "'' is not a valid value",
    ),
    "host's address": (
        [IMAGE, "extra_hosts: ['db:$ADDRESS']"],
        "",
        {"extra_hosts": ["db:"]},
        "invalid extra host",
    ),
    "little memory": (
        [IMAGE, "deploy: {resources: {limits: {memory: 1K}}}"],
        "",
        {"deploy": {"mode": "replicated", "resources": {"limits": {"memory": "1K"}}}},
        "memory must be at least 4M",
    ),
    "replicas on each node": (
        [IMAGE, "deploy: {mode: global, replicas: 2}"],
        "",
        {"deploy": {"mode": "global", "replicas": 2}},
        "one task on each eligible node",
    ),
    "target twice": (
        [IMAGE, "tmpfs: [/a, /a]"],
        "",
        {"volumes": [{"type": "tmpfs", "target": "/a"}] * 2},
        "/a",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_what_a_deployment_refuses_can_be_shown(name: str) -> None:
    lines, top, service, error = CASES[name]
    text = container(*lines[1:], top=top).replace(IMAGE, lines[0])
    found = shown(*texts(text))
    assert found.values["services"]["a"] == {
        **({"image": "nginx:1"} if lines[0] == IMAGE else {}),
        "deploy": {"mode": "replicated"},
        **service,
    }
    (line,) = found.errors
    assert line.startswith("a.yml:")
    assert error in line
    # A deployment refuses the same thing in the same words, and what was shown as well.
    assert refused(text) == [line]
    again = shown(StackText("again.yml", json.dumps(found.values)))
    assert again.values == found.values
    assert len(again.errors) == 1


def test_ports_that_are_published_twice_are_shown() -> None:
    text = """
        x-engine: docker
        services:
          a: {image: a, ports: ["80:80", "80:81"]}
          b.c: {image: b, ports: ["80:82"]}
        """
    found = shown(*texts(text))
    services = found.values["services"]
    assert [port["target"] for port in services["a"]["ports"]] == [80, 81]
    assert [port["target"] for port in services["b.c"]["ports"]] == [82]
    assert [line.partition(": ")[0] for line in found.errors] == [
        "a.yml:4:34",
        "a.yml:5:3",
        "a.yml:5:27",
    ]
    assert refused(text) == list(found.errors)


def test_files_that_cant_be_read_are_not_shown() -> None:
    with pytest.raises(StackFileError) as caught:
        shown(*texts(container("prts: []", "networks: [back]")))
    assert "unknown key 'prts'" in str(caught.value)
    # What only a deployment would refuse is no error here.
    assert caught.value.additional_errors == ()
