"""What is shown to users works, and is all that there is."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

from skep.domain.options.items import CONFIGS, MOUNTS
from skep.domain.options.ports import PORTS
from skep.domain.spec.service import DOCKER, ENGINES, PROCESS
from skep.stackfile import ReadOptions, StackText, keys, read

ROOT = Path(__file__).parents[3]
EXAMPLES = [
    ("timecheck.yaml",),
    ("rolling.yaml",),
    ("rolling.yaml", "rolling-prod.yaml"),
]


@pytest.mark.parametrize("names", EXAMPLES, ids="+".join)
def test_an_example_is_read_without_a_warning(names: tuple[str, ...]) -> None:
    warnings: list[str] = []
    files = [StackText(name, (ROOT / "examples" / name).read_text("utf-8")) for name in names]
    read(files, ReadOptions({}, directory="/examples", warn=warnings.append))
    assert warnings == []


@pytest.mark.parametrize("engine", ENGINES)
def test_the_first_steps_have_a_stack_for_every_cluster(engine: str) -> None:
    (text,) = re.findall(
        r"^    name: shop\n(?:    .*\n)+", (ROOT / "docs/first-steps.md").read_text(), re.M
    )
    reading = ReadOptions({}, default_engine=engine, has_containers=engine == DOCKER)
    found = read([StackText("shop.yaml", textwrap.dedent(text))], reading)
    assert [service.task.engine for service in found.spec.services] == [PROCESS]


def test_every_example_is_tried() -> None:
    tried = {name for names in EXAMPLES for name in names}
    assert tried == {path.name for path in (ROOT / "examples").glob("*.y*ml")}


def documented() -> str:
    """The pages about stack files: examples, and all keys."""
    names = ("stack-files.md", "stack-file-keys.md")
    return "".join((ROOT / "docs" / name).read_text("utf-8") for name in names)


def test_every_key_is_in_the_documentation() -> None:
    text = documented()
    named = set(re.findall(r"[\w-]+", " ".join(re.findall(r"`([^`]+)`", text))))
    # Those within a section that has a line of its own nowhere: what they mean is Compose's.
    inner = {"healthcheck", "resources", "limits", "reservations", "restart_policy", "logging"}
    sections = [each for each in vars(keys).values() if isinstance(each, keys.Section)]
    sections += keys.SECTIONS.values()
    sections += [
        keys.item_section(of.kind.__name__, of) for of in (PORTS, MOUNTS, CONFIGS) if of.kind
    ]
    for section in sections:
        if section.name not in inner:
            assert section.supported <= named, section.name


def test_every_key_of_containers_is_documented() -> None:
    text = documented()
    assert {key for key in keys.SERVICE.container if f"`{key}" not in text} == set()
