"""Pages of the site that are made from the code: commands, keys of stack files, the Python client.

Each function returns a page in Markdown. The client's pages have the directives by which Sphinx
indexes Python.
"""

from __future__ import annotations

import argparse
import ast
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, cast

from skep import client
from skep.cli.parser import command_line
from skep.cli.parser.examples import examples
from skep.domain.base import Struct
from skep.domain.options.option import Option, Shape, value_at
from skep.domain.options.service import ONLY_CONTAINERS, PLAIN, SERVICE
from skep.stackfile import keys

if TYPE_CHECKING:
    from skep.client.calls import Caller


def table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """A table, or "" without rows."""
    lines = [" | ".join(each.replace("|", r"\|") for each in row) for row in rows]
    rule = " | ".join("---" for _ in head)
    return "\n".join(f"| {line} |" for line in (" | ".join(head), rule, *lines) if lines)


# --------------------------------------------------------------------------------------- commands


def commands() -> str:
    """All commands, with what they take."""
    parts = [
        "# Commands and options",
        "What `skep COMMAND --help` prints, for all commands. [Here](cli.md) are examples.",
        *_commands(command_line.build(), 2),
    ]
    return "\n\n".join(part for part in parts if part) + "\n"


def _commands(parser: argparse.ArgumentParser, level: int) -> Iterator[str]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                below = action.choices[choice.dest]
                yield f"{'#' * level} {below.prog}"
                others = [name for name, each in action.choices.items() if each is below][1:]
                yield f"Also called {', '.join(f'`{name}`' for name in others)}." if others else ""
                yield from _command(below)
                yield from _commands(below, level + 1)


def _command(parser: argparse.ArgumentParser) -> Iterator[str]:
    """The description of a command, its usage, arguments and options."""
    yield f"{parser.description}."
    formatter = parser._get_formatter()
    rows, words = [], []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction | argparse._HelpAction):
            continue
        if action.help == argparse.SUPPRESS:
            continue
        text = formatter._expand_help(action) if action.help else ""
        if action.option_strings:
            value = "" if action.nargs == 0 else formatter._format_args(action, action.dest.upper())
            name = f"{', '.join(action.option_strings)} {value}".strip()
            if action.required:
                words.append(f"{action.option_strings[-1]} {value}")
        else:
            name = formatter._format_args(action, action.dest)
            words.append(name)
        rows.append((f"`{name}`", text))
    if parser.get_default("run"):
        optional = ["[OPTION]..."] if any(each[0].startswith("`-") for each in rows) else []
        yield f"    {' '.join([parser.prog, *optional, *words])}"
    yield table(("option", "meaning"), rows)
    if found := examples(parser.prog):
        lines = textwrap.dedent(found.partition("examples:\n")[2])
        yield f"Examples:\n\n{textwrap.indent(lines, '    ')}".rstrip()


# ------------------------------------------------------------------------------------------- keys

_FORMS = {
    Shape.LIST: "a list",
    Shape.ONE_OR_MORE: "a text or a list",
    Shape.MAP: "names with values",
    Shape.ITEMS: "a list of maps",
}
# Those that Compose writes in another way than as a list of maps, and where their items' keys are.
_OWN_FORMS = {
    "blkio_config": ("a map", ""),
    "networks": ("names, or a map of them", ".NAME."),
    "platform": ("`os/arch`", ""),
    "ulimits": ("a map of names", ".NAME."),
}


def stack_keys() -> str:
    """All keys of stack files."""
    known = keys.SERVICE.supported | keys.SERVICE.container
    found = [row for option in SERVICE if _is_key(option) for row in _key(option, "", PLAIN)]
    covered = {re.split(r"[`.\[]", name)[1] for name, *_ in found}
    apart = ", ".join(f"`{key}`" for key in sorted(known - covered))
    sections = {
        each.name: each
        for each in (*vars(keys).values(), *keys.SECTIONS.values())
        if isinstance(each, keys.Section)
    }
    rows = [
        (name, ", ".join(f"`{key}`" for key in sorted(each.supported | each.container)))
        for name, each in sorted(sections.items())
        if each is not keys.SERVICE_WITH_VOLUMES
    ]
    return f"""\
# Keys of stack files

[Stack files](stack-files.md) explains them. Those for containers have no meaning for processes,
and those for admins are refused to [deployers](user-rights.md#options-for-admins). Defaults are in
parentheses.

## Of a service

{table(("key", "value", "meaning", "for"), found)}

Read in ways of their own: {apart}.

## By section

{table(("section", "keys"), rows)}
"""


def _is_key(option: Option) -> bool:
    """Whether stack files have the option."""
    path, _, name = option.key.rpartition(".")
    section = keys.SECTIONS.get(path)
    return bool(option.key) and (not section or name in section.supported | section.container)


def _key(option: Option, within: str, plain: Struct | None) -> Iterator[tuple[str, ...]]:
    """The rows of an option, and of those that its items have."""
    of, flag = option.type, option.flag
    value, below = _OWN_FORMS.get(option.key, (_FORMS.get(of.shape), "[]."))
    if of.shape is Shape.TRUTH:
        value = "`true`, `false`"
    if of.choices:
        value = ", ".join(f"`{each}`" for each in of.choices)
    # Of lists, the text is about the short form of one item, as the command reads it.
    text = flag.help.partition(";")[0] if flag and of.shape is Shape.ITEMS else flag and flag.help
    only = ["containers"] if option.field.startswith(ONLY_CONTAINERS) else []
    only += ["admins"] if option.reserved is None else []
    value = value or {"": "text", "N": "number"}.get(of.metavar, of.metavar.lower())
    default = _default(option, plain)
    # What has no flag is passed on as it is.
    passed = f"`{name}` in Docker's API" if (name := option.docker or option.engine) else ""
    yield (
        f"`{within}{option.key}`",
        f"{value} ({default})" if default else value,
        text or passed,
        ", ".join(only),
    )
    for each in of.options:
        if each.key and below and (below, each.key) != (".NAME.", "name"):
            yield from _key(each, f"{within}{option.key}{below}", None)


def _default(option: Option, plain: Struct | None) -> str:
    if option.flag and option.flag.default:
        return option.flag.default
    value = value_at(plain, option.field) if plain else None
    found = None if value in (None, "", ()) else option.type.write(value)
    return "" if found is None else f"`{str(found).lower() if found in (True, False) else found}`"


# ----------------------------------------------------------------------------------------- client


def python_client() -> str:
    """The classes of the Python client, with their docstrings."""
    cluster = client.Cluster(cast("Caller", None))
    parts = {name: type(part) for name, part in vars(cluster).items() if name[0] != "_"}
    errors = [getattr(client, name) for name in client.__all__]
    errors = [each for each in errors if inspect.isclass(each) and issubclass(each, Exception)]
    return "\n\n".join(
        [
            "# Classes of the Python client",
            "[The client](client.md) has examples. `skep.client.sync` has the same classes, whose "
            "methods block.",
            "## Connecting",
            _described("function", "skep.client.connect", client.connect),
            _class(client.Cluster, "skep.client.Cluster"),
            *(
                f"## cluster.{name}\n\n{_class(part, f'{part.__module__}.{part.__name__}')}"
                for name, part in parts.items()
            ),
            "## Errors",
            *(_class(each, f"skep.client.{each.__name__}") for each in errors),
            "",
        ]
    )


def _class(of: type, name: str) -> str:
    """A class with its own public methods and properties."""
    members = []
    for member, value in vars(of).items():
        if isinstance(value, property):
            members.append(_described("property", member, value.fget))
        elif inspect.isfunction(value) and member[0] != "_":
            members.append(_described("method", member, value))
    text = inspect.getdoc(of) or ""
    return _directive("class", name, "\n\n".join([text, *members]), fence="`````")


def _described(kind: str, name: str, function: object) -> str:
    """A function, method or property, with its signature as it is written."""
    [of] = ast.parse(textwrap.dedent(inspect.getsource(function))).body  # type: ignore[arg-type]
    assert isinstance(of, ast.FunctionDef | ast.AsyncFunctionDef)
    options = ":async:\n" if isinstance(of, ast.AsyncFunctionDef) else ""
    result = ast.unparse(of.returns) if of.returns else "None"
    if kind == "property":
        options = f":type: {result}\n"
    else:
        if kind == "method":
            of.args.args = of.args.args[1:]
        name = f"{name}({ast.unparse(of.args)}) -> {result}"
    return _directive(kind, name, f"{options}\n{ast.get_docstring(of) or ''}", fence="````")


def _directive(kind: str, name: str, content: str, fence: str) -> str:
    return f"{fence}{{py:{kind}}} {name}\n{content}\n{fence}"
