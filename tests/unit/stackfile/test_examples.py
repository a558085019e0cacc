"""Tests that the example stack files work, and that the documentation covers every key."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

from skep.domain.options.items import CONFIGS, MOUNTS
from skep.domain.options.ports import PORTS
from skep.domain.spec.service import DOCKER, ENGINES, PROCESS
from skep.stackfile import ReadOptions, StackText, keys, read
from tests.support.docs import PAGE_PATHS
from tests.unit.stackfile.files import append_text

ROOT = Path(__file__).parents[3]
EXAMPLES = [
    ("timecheck.yaml",),
    ("jobs.yaml",),
    ("rolling.yaml",),
    ("rolling.yaml", "rolling-prod.yaml"),
]


@pytest.mark.parametrize("names", EXAMPLES, ids="+".join)
def test_example_loads_without_warnings(names: tuple[str, ...]) -> None:
    warnings: list[str] = []
    files = [StackText(name, (ROOT / "examples" / name).read_text("utf-8")) for name in names]
    read(files, ReadOptions({}, directory="/examples", warn=append_text(warnings)))
    assert warnings == []


@pytest.mark.parametrize("engine", ENGINES)
def test_first_steps_process_stack_works_with_every_engine(engine: str) -> None:
    (text,) = re.findall(
        r"^    name: hello\n(?:    .*\n)+",
        (ROOT / "docs/getting-started/quick-start.md").read_text(),
        re.M,
    )
    options = ReadOptions({}, default_engine=engine, has_containers=engine == DOCKER)
    stack = read([StackText("hello.yaml", textwrap.dedent(text))], options)
    assert [service.task.engine for service in stack.spec.services] == [PROCESS]


def test_every_example_is_covered() -> None:
    covered = {name for names in EXAMPLES for name in names}
    assert covered == {path.name for path in (ROOT / "examples").glob("*.y*ml")}


def documentation() -> str:
    """Return the text of the stack file guide and the key reference."""
    names = ("stack-files.md", "stack-file-keys.md")
    return "".join(PAGE_PATHS[name].read_text("utf-8") for name in names)


def test_every_key_is_documented() -> None:
    text = documentation()
    mentioned = set(re.findall(r"[\w-]+", " ".join(re.findall(r"`([^`]+)`", text))))
    # The keys in these sections are not listed individually, because they work as in Compose.
    compose_sections = {
        "healthcheck",
        "resources",
        "limits",
        "reservations",
        "restart_policy",
        "logging",
    }
    sections = [value for value in vars(keys).values() if isinstance(value, keys.Section)]
    sections += keys.SECTIONS.values()
    sections += [
        keys.item_section(item_type.kind.__name__, item_type)
        for item_type in (PORTS, MOUNTS, CONFIGS)
        if item_type.kind
    ]
    for section in sections:
        if section.name not in compose_sections:
            assert section.supported <= mentioned, section.name


def test_every_container_key_is_documented() -> None:
    text = documentation()
    assert {key for key in keys.SERVICE.container if f"`{key}" not in text} == set()
