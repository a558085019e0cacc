"""The site has all pages, commands, options, keys and methods. `make site` checks its links."""

from __future__ import annotations

import importlib.util
import inspect
import re
from pathlib import Path
from types import ModuleType

import pytest

from skep import client
from skep.cli.parser import command_line
from skep.cli.parser.parser import Parser
from skep.domain.options.service import SERVICE
from skep.stackfile import keys

ROOT = Path(__file__).resolve().parents[3]
SITE = ROOT / "deploy/site"


def loaded(name: str) -> ModuleType:
    """A module of the site's, which is no package."""
    spec = importlib.util.spec_from_file_location(f"skep_{name}", SITE / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def references() -> ModuleType:
    return loaded("references")


def test_the_navigation_names_every_page_once() -> None:
    lists = re.findall(
        r"```{toctree}\n(?::[^\n]*\n)*\n(.*?)```", (SITE / "index.md").read_text(), re.S
    )
    named = " ".join(lists).split()
    pages = [page.stem for page in (ROOT / "docs").glob("*.md")]
    made = re.findall(r'"(reference-\w+)\.md"', (SITE / "build.py").read_text())
    assert made
    assert sorted(named) == sorted([*pages, *made])


def test_every_command_is_there_with_its_options(references: ModuleType) -> None:
    sections = {
        part.partition("\n")[0]: part for part in re.split(r"\n#+ ", references.commands())[1:]
    }
    commands = [
        f"{group} {name}".strip() for group, names in command_line.names().items() for name in names
    ]
    assert list(sections) != []
    assert sorted(sections) == sorted(f"skep {name}" for name in commands)
    assert "\n    skep deploy -c shop.yaml" in sections["skep deploy"]
    for name in commands:
        for option, action in parser_of(name)._option_string_actions.items():
            is_hidden = action.help == "==SUPPRESS==" or option in ("-h", "--help")
            assert is_hidden or re.search(rf"[` ]{option}[`, ]", sections[f"skep {name}"]), option


def parser_of(command: str) -> Parser:
    found = command_line.build()
    for word in command.split():
        [below] = [action for action in found._actions if isinstance(action.choices, dict)]
        assert isinstance(below.choices, dict)
        found = below.choices[word]
    return found


def test_every_key_is_there(references: ModuleType) -> None:
    text = references.stack_keys()
    named = set(re.findall(r"`([^`]+)`", text))
    sections = [each for each in vars(keys).values() if isinstance(each, keys.Section)]
    for section in (*sections, *keys.SECTIONS.values()):
        assert {key for key in section.supported | section.container if key not in text} == set()
    # Swarm has no limit for the number of processes that a service reserves.
    unread = {"", "deploy.resources.reservations.pids"}
    assert {option.key for option in SERVICE} - named == unread


def test_the_client_is_there_with_all_methods(references: ModuleType) -> None:
    text = references.python_client()
    for name in client.__all__:
        assert re.search(rf"}} skep\.client\.{name}\b", text), name
    for of in (client.Cluster, type(client.Cluster(None).services)):  # type: ignore[arg-type]
        methods = [name for name, _ in inspect.getmembers(of, inspect.isfunction) if name[0] != "_"]
        assert [name for name in methods if f"}} {name}(" not in text] == []
