"""No error or warning about a spec quotes any part of a confidential value."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from skep import stackfile
from skep.domain.checks.files import check_config
from skep.domain.checks.service import check_service
from skep.domain.options.docker import service_from_docker, service_to_docker
from skep.domain.options.option import with_value
from skep.domain.options.service import iter_admin_only_settings
from skep.domain.options.values import BadValue
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec, Mount, MountKind
from skep.errors import Rejected
from skep.stackfile import ReadOptions, StackFileError, StackText
from tests.support.canaries import list_confidential_paths, plant
from tests.unit.stackfile.files import append_text

CANARY = "zq7xk"
# Each is invalid, or causes a warning, in at least one place.
VALUES = tuple(
    pattern.replace("X", CANARY)
    for pattern in (
        *("X", "X$X", "X${X!}", "X{{X", "{{.X}}", "{{ X }}", "{{if .Task.ID}}X", "X'X", "X\0"),
        *("X://X", "X:X/X", "80/X X", "*X", "!X", "[X]", "{X: X}", "password=X,X", "X\nX X"),
    )
)
PATHS = tuple(list_confidential_paths(ServiceSpec))
VOLUME = Mount(kind=MountKind.VOLUME, source="shop_data", target="/data")
WEB = ServiceSpec(
    name="shop_web", task=TaskSpec(engine=DOCKER, run=RunSpec(image="web", mounts=(VOLUME,)))
)


def describe_spec(spec: ServiceSpec) -> Iterator[str]:
    try:
        check_service(spec)
    except Rejected as error:
        yield str(error)
    yield from (description for _, description in iter_admin_only_settings(spec))


def describe_file(text: str, engine: str = DOCKER) -> list[str]:
    messages: list[str] = []
    options = ReadOptions(
        name="shop", environ={}, warn=append_text(messages), default_engine=engine
    )
    try:
        stackfile.read([StackText("a.yml", text)], options)
    except StackFileError as error:
        messages += (str(error), *error.additional_errors)
    return messages


def misplace(tree: Any) -> Iterator[Any]:
    """Yield copies of a tree in which the canary, or a collection around it, has the wrong type."""
    if CANARY not in repr(tree):
        return
    yield [[CANARY]]
    children = tree.values() if isinstance(tree, dict) else tree
    if any(isinstance(child, str) and CANARY in child for child in children):
        yield CANARY
    if isinstance(tree, dict):
        for key, value in tree.items():
            yield from ({**tree, key: changed} for changed in misplace(value))
    elif isinstance(tree, list):
        for index, item in enumerate(tree):
            yield from ([*tree[:index], changed, *tree[index + 1 :]] for changed in misplace(item))


def assert_nothing_is_quoted(messages: list[str]) -> None:
    assert messages
    assert [message for message in messages if CANARY in message.lower()] == []


@pytest.mark.slow
@pytest.mark.parametrize("path", PATHS, ids=".".join)
def test_messages_about_a_field_do_not_quote_it(path: tuple[str, ...]) -> None:
    spec = plant(WEB, path, CANARY)
    messages = [text for value in VALUES for text in describe_spec(plant(WEB, path, value))]
    tree = stackfile.stack_values(StackSpec(name="shop", services=(spec,)))
    text = yaml.safe_dump(tree)
    assert CANARY in text
    for value in VALUES:
        messages += describe_file(text.replace(CANARY, value))
    for changed in misplace(tree):
        messages += describe_file(yaml.safe_dump(changed))
    for changed in misplace(service_to_docker(spec)):
        try:
            service_from_docker(changed)
        except BadValue as error:
            messages.append(str(error))
    assert_nothing_is_quoted(messages)


@pytest.mark.slow
def test_messages_about_probes_options_and_files_do_not_quote_them() -> None:
    messages: list[str] = []
    for value in VALUES:
        for kind in ("HTTP", "TCP"):
            check = plant(WEB, ("task", "run", "ready", "test"), value)
            messages += describe_spec(with_value(check, "task.run.ready.test", (kind, value)))
        for options in ((("o", value), ("type", "cifs")), (("device", value), ("o", "bind"))):
            mount = with_value(VOLUME, "driver_options", options)
            spec = with_value(WEB, "task.run.mounts", (mount,))
            messages += describe_spec(spec)
            tree = stackfile.stack_values(StackSpec(name="shop", services=(spec,)))
            messages += describe_file(yaml.safe_dump(tree))
        messages += describe_file(
            yaml.safe_dump({"services": {"a": {"command": value}}}), "process"
        )
        with contextlib.suppress(StackFileError):
            stackfile.read_dotenv(
                f"A={value}",
                file=".env",
                environ={},
                warn=append_text(messages),
                skip_invalid_lines=True,
            )
        try:
            check_config(ConfigSpec(name="a", data=value.encode(), is_template=True))
        except Rejected as error:
            messages.append(str(error))
    assert_nothing_is_quoted(messages)


def test_an_unset_variable_is_named_unless_it_may_be_part_of_a_password() -> None:
    text = "services: {a: {image: web:1$TAG, environment: {A: '${NAME}', B: pa$word}}}"
    assert describe_file(text) == [
        "a.yml:1:28: variable 'TAG' is not set; defaulting to an empty string",
        "a.yml:1:52: variable 'NAME' is not set; defaulting to an empty string",
        "a.yml:1:67: the variable after '$' is not set; defaulting to an empty string; use '$$' "
        "for a literal dollar sign",
    ]
