"""Fuzz tests: any input produces either a StackSpec or a StackFileError with a location."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, TypeVar

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.errors import Rejected
from skep.stackfile import (
    ReadOptions,
    StackFileError,
    StackText,
    decode,
    keys,
    raw_values,
    read,
    stack_values,
)
from skep.stackfile.interpolate import InterpolationError, interpolate
from tests.unit.stackfile.files import append_text, load_errors, whole_files

pytestmark = pytest.mark.slow


SECTIONS = [value for value in vars(keys).values() if isinstance(value, keys.Section)]
KNOWN_KEYS = sorted({key for section in SECTIONS for key in section.known_keys()})
WORDS = [
    *KNOWN_KEYS, "8080:80", "1m30s", "100M", "0.5", "any", "tcp", "CMD", "NONE", "true", "null", "",
    "${A}", "${B:-x}", "$", "{{.Task.Slot}}", "a == b", "A=1", "65536", "-1", "1-9:1-9", "<<",
    "start-first", "rollback", "host", "node.labels.zone", "linux/amd64", "default", "$B",
    "overlay", "10.1.2.0/24", "10.1.2.1", "udp", "dnsrr", "v2", "a:/b:ro", "/a:/b", "./a:/b", "/a",
    "nginx:1", "bind", "tmpfs", "always", "x=1", "a:1.2.3.4", "CHOWN", "0440", "all", "gpu",
]  # fmt: skip

scalars = st.sampled_from(WORDS) | st.text(max_size=8) | st.integers() | st.none() | st.booleans()
words = st.sampled_from(KNOWN_KEYS) | st.text(max_size=6)
trees = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(words, inner, max_size=6),
    max_leaves=30,
)
services = st.dictionaries(
    st.sampled_from(sorted(keys.SERVICE.supported | keys.SERVICE.container)), trees, max_size=6
)
names = st.sampled_from(["a", "b"]) | words
networks = st.dictionaries(
    names,
    st.dictionaries(st.sampled_from(sorted(keys.NETWORK.supported)), trees, max_size=6),
    max_size=3,
)


def objects(section: keys.Section) -> st.SearchStrategy[dict[str, Any]]:
    """Generate the contents of a top-level section such as `volumes`."""
    fields = st.dictionaries(st.sampled_from(sorted(section.supported)), trees, max_size=4)
    return st.dictionaries(names, fields, max_size=3)


stacks = st.fixed_dictionaries(
    {"services": st.dictionaries(names, services, max_size=3)},
    optional={
        "networks": networks,
        "x-engine": st.just("docker"),
        "volumes": objects(keys.VOLUME),
        "configs": objects(keys.CONFIG),
        "secrets": objects(keys.SECRET),
    },
)
yaml_text = st.text(alphabet="abc:-[]{}&*!|>'\"%#@`?, \n\t$\0\x85\ud800é0", max_size=80)
TAGGED = ["!reset", "!override", "!!str", "&x", "!reset &x"]

T = TypeVar("T")


def outcome(attempt: Callable[[], T]) -> T | StackFileError:
    try:
        return attempt()
    except StackFileError as error:
        return error


def check(*files: str) -> None:
    texts = [StackText(f"f{number}", text) for number, text in enumerate(files)]
    warnings: list[str] = []
    options = ReadOptions({"A": "1"}, name="s", warn=append_text(warnings))
    for result in (
        outcome(lambda: read(texts, options)),
        outcome(lambda: raw_values(texts, options)),
    ):
        if isinstance(result, StackFileError):
            assert min(result.line, result.column) >= 1
            assert f"{result.file}:{result.line}:{result.column}" in str(result)
            assert result.file in [text.file for text in texts]
            assert len(result.additional_errors) <= 100
        elif not isinstance(result, dict):
            hash(result.spec)
    check_rendered(texts)
    assert all(line.startswith("f") for line in warnings)
    assert len({line.partition(" ")[2] for line in warnings if "is not set" in line}) == len(
        [line for line in warnings if "is not set" in line]
    )


def check_rendered(texts: list[StackText]) -> None:
    """Check that a stack that can be rendered also parses after rendering."""
    options = ReadOptions({"A": "1"}, name="s", for_deploy=False)
    stack = outcome(lambda: read(texts, options))
    if not isinstance(stack, StackFileError):
        values = stack_values(stack.spec, stack.origins, stack.undefined)
        reparsed = read([StackText("again", json.dumps(values, ensure_ascii=False))], options)
        assert bool(reparsed.deploy_errors) == bool(stack.deploy_errors)


@given(yaml_text | st.text())
def test_any_text(text: str) -> None:
    check(text)


@whole_files
@given(stacks | trees)
def test_any_tree(tree: Any) -> None:
    check(json.dumps(tree, ensure_ascii=False))


@given(st.binary())
def test_any_bytes(data: bytes) -> None:
    text = outcome(lambda: decode(data, file="f"))
    if isinstance(text, str):
        check(text)


@whole_files
@given(stacks, stacks | trees, st.lists(st.tuples(st.integers(0, 40), st.sampled_from(TAGGED))))
def test_any_merged_trees(first: Any, second: Any, tags: list[tuple[int, str]]) -> None:
    parts = json.dumps(second, ensure_ascii=False).split(": ")
    for index, tag in tags:
        parts[index % len(parts)] = f"{tag} {parts[index % len(parts)]}"
    check(json.dumps(first, ensure_ascii=False), ": ".join(parts))


@given(st.text(alphabet="$${}:-?+AB x", max_size=60) | st.text())
def test_any_variables(text: str) -> None:
    position = None
    try:
        result = interpolate(text, {"A": "1", "E": ""})
    except InterpolationError as error:
        position = error.position
    else:
        assert all(text[index] == "$" for index in result.unset.values())
        if "$" not in text:
            assert result.text == text
    if position is not None:
        assert text[position] == "$"


# ------------------------------------------------------------------------------- bounds

DEEP = "{a: " * 10_000
BOMB = "\n".join(
    ["x0: &x0 {" + ", ".join(f"k{n}: a" for n in range(10)) + "}"]
    + [
        f"x{n}: &x{n} {{" + ", ".join(f"k{k}: *x{n - 1}" for k in range(10)) + "}"
        for n in range(1, 10)
    ]
)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ((DEEP,), "nested more than 32 levels deep"),
        # PyYAML's own depth limit is reached first.
        (("[" * 100_000,), "exceeded maximum nesting depth"),
        ((BOMB,), "aliases expand this"),
        (("services: {a: {command: x}}", BOMB), "aliases expand this"),
        (
            ("services: {a: {command: '" + "${A:-" * 20_000 + "'}}",),
            "nested more than 16 levels deep",
        ),
        (
            ("services: {a: {command: '" + "$" * 1_000_001 + "{'}}",),
            "use '$$' for a literal dollar sign",
        ),
        (
            ("services: {a: {command: [" + "$A, " * 20_000 + "]}}",),
            "must name an executable, but it is empty",
        ),
        (("a: 1\nb: 2\na: 3",), "f0:3:1: duplicate key 'a' (first defined at f0:1:1)"),
        (("x: 1", "a: 1\na: 3"), "f1:2:1: duplicate key 'a' (first defined at f1:1:1)"),
    ],
)
def test_pathological_input_is_rejected_quickly(files: tuple[str, ...], expected: str) -> None:
    texts = [StackText(f"f{number}", text) for number, text in enumerate(files)]
    with pytest.raises(Rejected) as caught:
        read(texts, ReadOptions({"A": ""}, name="s"))
    assert expected in str(caught.value)


def test_additional_errors_are_limited() -> None:
    text = "services:\n" + "".join(f"  a{n}: {{command: x, frob{n}: 1}}\n" for n in range(200))
    assert len(load_errors(text)) == 101
