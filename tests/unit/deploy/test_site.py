"""Tests that the site covers all pages, commands, options, keys and client methods.

`make site` checks its links.
"""

from __future__ import annotations

import importlib.util
import inspect
import re
from pathlib import Path
from types import ModuleType

import pytest

from skep import client
from skep.api.descriptors import api_types
from skep.api.internal import is_internal
from skep.api.methods import SERVICES
from skep.cli.parser import command_line
from skep.cli.parser.parser import Parser
from skep.domain.options.service import SERVICE
from skep.stackfile import keys

ROOT = Path(__file__).resolve().parents[3]
SITE = ROOT / "deploy/site"


def load_module(name: str) -> ModuleType:
    """Import a module from the site directory, which is not a package."""
    spec = importlib.util.spec_from_file_location(f"skep_{name}", SITE / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def references() -> ModuleType:
    return load_module("references")


def test_navigation_lists_every_page_once() -> None:
    toctrees = re.findall(
        r"```{toctree}\n(?::[^\n]*\n)*\n(.*?)```", (SITE / "index.md").read_text(), re.S
    )
    listed = " ".join(toctrees).split()
    pages = [f"{page.parent.name}/{page.stem}" for page in (ROOT / "docs").rglob("*.md")]
    generated = re.findall(r'"(reference/[\w-]+)\.md"', (SITE / "build.py").read_text())
    assert generated
    assert sorted(listed) == sorted([*pages, *generated])


@pytest.mark.slow
def test_every_command_and_option_is_documented(references: ModuleType) -> None:
    sections = {
        part.partition("\n")[0]: part for part in re.split(r"\n#+ ", references.commands())[1:]
    }
    commands = [
        f"{group} {name}".strip() for group, names in command_line.names().items() for name in names
    ]
    assert list(sections) != []
    assert sorted(sections) == sorted(f"skep {name}" for name in commands)
    assert "\n    skep up -f shop.yaml" in sections["skep up"]
    for name in commands:
        for option, action in parser_of(name)._option_string_actions.items():
            is_hidden = action.help == "==SUPPRESS==" or option in ("-h", "--help")
            assert is_hidden or re.search(rf"[` ]{option}[`, ]", sections[f"skep {name}"]), option


def parser_of(command: str) -> Parser:
    parser = command_line.build()
    for word in command.split():
        [subparsers] = [action for action in parser._actions if isinstance(action.choices, dict)]
        assert isinstance(subparsers.choices, dict)
        parser = subparsers.choices[word]
    return parser


def test_every_stack_file_key_is_documented(references: ModuleType) -> None:
    text = references.stack_keys()
    documented = set(re.findall(r"`([^`]+)`", text))
    sections = [value for value in vars(keys).values() if isinstance(value, keys.Section)]
    for section in (*sections, *keys.SECTIONS.values()):
        assert {key for key in section.supported | section.container if key not in text} == set()
    # Swarm does not support reserving a number of processes.
    ignored = {"", "deploy.resources.reservations.pids"}
    assert {option.key for option in SERVICE} - documented == ignored


@pytest.mark.slow
def test_every_client_method_is_documented(references: ModuleType) -> None:
    text = references.python_client()
    for name in client.__all__:
        assert re.search(rf"}} skep\.client\.{name}\b", text), name
    for client_class in (client.Cluster, type(client.Cluster(None).services)):  # type: ignore[arg-type]
        methods = [
            name
            for name, _ in inspect.getmembers(client_class, inspect.isfunction)
            if name[0] != "_"
        ]
        assert [name for name in methods if f"}} {name}(" not in text] == []


@pytest.mark.slow
def test_references_omit_exactly_the_internal_names(references: ModuleType) -> None:
    text = references.grpc_api()
    documented = {
        (owner, method or field)
        for owner, body in re.findall(r"(?ms)^(?:service|message) (\w+) (.*?)```", text)
        for method, field in re.findall(r"(?m)^  (?:rpc (\w+)|\w.* (\w+) = )", body)
    }
    fields = {kind.__name__: getattr(kind, "__struct_fields__", ()) for kind in api_types()}
    members = {(owner, name) for owner, names in {**fields, **SERVICES}.items() for name in names}
    assert documented == {member for member in members if not is_internal(*member)}
    signatures = " ".join(re.findall(r"{py:method}.*", references.python_client()))
    assert set(filter(is_internal, fields)) & set(re.findall(r"\w+", signatures)) == set()
