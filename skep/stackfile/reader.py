"""Typed access to YAML nodes, with errors that point to the offending value."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Any, TypeVar

from skep import portability
from skep.domain.base import Pairs, Record, pairs
from skep.domain.messages.control import LABEL_LIMIT
from skep.domain.options import values
from skep.domain.options.option import Option, Shape, Type, build_struct
from skep.domain.spec.service import DOCKER, PROCESS
from skep.domain.spec.storage import CONFIG_LIMIT_BYTES
from skep.patterns import Pattern
from skep.stackfile import extensions, keys, nodes, scalars
from skep.stackfile.errors import (
    ErrorCategory,
    Mark,
    NeedsContainerError,
    StackFileError,
    error_at,
    format_location,
)
from skep.stackfile.hidden import PLACEHOLDER, describe_misuse, show_names
from skep.stackfile.source import Source
from skep.stackfile.warnings import Impact, StackWarning, note_omitted

T = TypeVar("T")

USE_DOCKER_HINT = "set 'x-engine: docker'"

Readers = Mapping[str, "Callable[[Cursor], Any]"]
"""Custom readers, keyed by spec field."""
NO_READERS: Readers = MappingProxyType({})
# Characters that are invalid in process arguments: NUL, and non-UTF-8 bytes from the environment.
_UNUSABLE = Pattern("[\0\ud800-\udfff]")
_BOOLEANS = dict.fromkeys(("true", "yes", "y", "on"), True)
_BOOLEANS |= dict.fromkeys(("false", "no", "n", "off"), False)


class Cursor(Record, frozen=True):
    """A YAML node with its path, such as "services.web.ports[0]", and the applicable engine."""

    node: nodes.Node
    path: str
    source: Source
    engine: str = PROCESS

    # ------------------------------------------------------------------------------- errors

    def error(
        self, text: str, mark: Mark | None = None, category: ErrorCategory = ErrorCategory.INVALID
    ) -> StackFileError:
        """Return an error located at this node, or at `mark`."""
        return error_at(mark or self.node.mark, text, field=self.path, category=category)

    def deploy_error(self, text: str, mark: Mark | None = None) -> StackFileError:
        """Return an error that prevents deployment but still allows the stack to be displayed."""
        return error_at(mark or self.node.mark, text, field=self.path, is_deploy_only=True)

    def add_deploy_error(self, text: str, mark: Mark | None = None) -> None:
        """Record an error that prevents deployment, and continue parsing."""
        self.source.problems.add(self.deploy_error(text, mark))

    def warn(self, text: str, impact: Impact = Impact.CHANGED, mark: Mark | None = None) -> None:
        """Report a warning at this node, or at `mark`. Every plan and deploy prints it."""
        self.source.warn(StackWarning(show_names(text), self.location(mark), impact))

    def note(self, text: str, mark: Mark | None = None) -> None:
        """Report something that needs no action. Only `skep config` prints it."""
        self.warn(text, Impact.NONE, mark)

    def attempt(self, read: Callable[[Cursor], T], default: T) -> T:
        """Call `read` on this node. If it fails, record the error and return `default`."""
        return self.source.problems.attempt(lambda: read(self), default)

    def attempt_list(self, read: Callable[[Cursor], list[T]]) -> list[T]:
        """Call `read` on this node. If it fails, record the error and return an empty list."""
        empty: list[T] = []
        return self.attempt(read, empty)

    def location(self, mark: Mark | None = None) -> str:
        """Return the position of this node, or of `mark`, as file:line:column."""
        return format_location(mark or self.node.mark)

    def needs_container(
        self, feature: str, advice: str, mark: Mark | None = None
    ) -> StackFileError:
        """Return an error for a feature that requires a container engine."""
        mark = mark or self.node.mark
        return NeedsContainerError(
            f"engine '{self.engine}' does not support '{feature}' ({format_location(mark)}): it "
            f"requires a container engine; {advice}",
            mark=mark,
            field=self.path,
            category=ErrorCategory.UNSUPPORTED,
        )

    @property
    def name(self) -> str:
        """The key of this value or, for a list item, of its parent list."""
        return self.path.rpartition(".")[2].partition("[")[0] or "the file"

    def describe(self, problem: str) -> str:
        """Prefix a validation message with the name of this key."""
        return f"{self.name}{'' if problem.startswith('must ') else ':'} {problem}"

    def _type_error(self, expected: str) -> StackFileError:
        name = self.path.rpartition(".")[2] or "the file"
        # The value is not quoted, because it may be a password in the wrong place.
        scalar = "an empty value" if self.is_null else "a single value"
        actual = {nodes.Mapping: "a map", nodes.Sequence: "a list"}.get(type(self.node), scalar)
        return self.error(f"{name} must be {expected}, got {actual}")

    # ------------------------------------------------------------------------------- files

    @property
    def directory(self) -> str:
        """The absolute base directory for relative paths, or "" if there is none."""
        return self.source.directories_by_file.get(self.node.mark.file, self.source.directory)

    def read_file(self, path: str) -> bytes:
        """Read a file that this node refers to, reporting any error at this node."""
        try:
            data = self.source.open(path)
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            raise self.error(f"{path}: {reason}", category=ErrorCategory.MISSING) from None
        if len(data) > CONFIG_LIMIT_BYTES:
            # `open` stops at the limit, so the file's size is unknown.
            raise self.error(f"{path}: file exceeds the limit of {CONFIG_LIMIT_BYTES // 1024} KiB")
        return data

    # ------------------------------------------------------------------------------ shapes

    @property
    def is_null(self) -> bool:
        """Whether the value is null."""
        node = self.node
        return isinstance(node, nodes.Scalar) and node.is_null

    @property
    def is_scalar(self) -> bool:
        """Whether the value is a scalar rather than a list or a map."""
        return isinstance(self.node, nodes.Scalar)

    @property
    def is_list(self) -> bool:
        """Whether the value is a list."""
        return isinstance(self.node, nodes.Sequence)

    def items(self) -> list[Cursor]:
        """Return a cursor for each item of a list."""
        if not isinstance(self.node, nodes.Sequence):
            raise self._type_error("a list")
        return [
            Cursor(node, f"{self.path}[{number}]", self.source, self.engine)
            for number, node in enumerate(self.node.items)
        ]

    def entries(self) -> list[tuple[nodes.Scalar, Cursor]]:
        """Return the keys of a map, each with a cursor for its value."""
        if not isinstance(self.node, nodes.Mapping):
            raise self._type_error("a map")
        prefix = f"{self.path}." if self.path else ""
        return [
            (key, Cursor(value, f"{prefix}{key.text}", self.source, self.engine))
            for key, value in self.node.entries
        ]

    def fields(self, section: keys.Section, ignored: frozenset[str] = frozenset()) -> Fields:
        """Return the populated fields of a section.

        An error is recorded for each unsupported key that is not in `ignored`.
        """
        by_key = {}
        for key, value in self.entries():
            if self._is_read(key.text, section):
                is_unset = key.text in keys.UNSET_IF_EMPTY and nodes.is_empty(value.node)
                if not (value.is_null or is_unset):
                    by_key[key.text] = value
            elif key.text in section.ignored:
                if not value.is_null:
                    impact = Impact.NONE if key.text in keys.HARMLESS else Impact.CHANGED
                    text = f"'{key.text}' is ignored: {section.ignored[key.text]}"
                    self.warn(text, impact, key.mark)
            elif key.text in section.unsupported and nodes.is_default(value.node, key.text):
                continue
            elif key.text not in ignored and not value._is_ignored(key, section):
                self.source.problems.add(value._unsupported_key_error(key, section))
        return Fields(by_key)

    def _is_read(self, key: str, section: keys.Section) -> bool:
        return (
            key in section.supported
            or key in section.extensions
            or (self.engine == DOCKER and key in section.container)
        )

    def _is_ignored(self, key: nodes.Scalar, section: keys.Section) -> bool:
        if not key.text.startswith("x-") or key.text in section.unsupported:
            return False
        return not extensions.find_problem(key.text, self.node, section)

    def _unsupported_key_error(self, key: nodes.Scalar, section: keys.Section) -> StackFileError:
        word = key.text
        if word in section.container:
            return self.needs_container(word, f"remove the key, or {USE_DOCKER_HINT}", key.mark)
        if word in section.unsupported:
            advice = section.unsupported[word] or "remove the key"
            return self.error(
                f"'{word}' is not supported; {advice}", key.mark, ErrorCategory.UNSUPPORTED
            )
        if word.startswith("x-"):
            return self.error(extensions.find_problem(word, self.node, section), key.mark)
        hint = keys.did_you_mean(word, section.known_keys()) or "; remove it"
        return self.error(f"unknown key '{word[:60]}' in {section.name}{hint}", key.mark)

    # ----------------------------------------------------------------------------- scalars

    def text(self) -> str:
        """Read a string."""
        return self.check_text(self._scalar_text())

    def _scalar_text(self) -> str:
        if not isinstance(self.node, nodes.Scalar) or self.is_null:
            raise self._type_error("a string")
        if self.node.error:
            # Aliases share a scalar, and each of their paths has the error.
            raise self.node.error.at_path(self.path)
        return self.node.text

    def check_text(self, text: str, *, allow_hidden: bool = False) -> str:
        """Return a text for this node. Raise StackFileError if it cannot be used.

        With `allow_hidden`, it may have placeholders for encrypted variables.
        """
        match = _UNUSABLE.search(PLACEHOLDER.sub("", text) if allow_hidden else text)
        if match:
            if not allow_hidden and (problem := describe_misuse(text, self.path)):
                raise self.error(problem)
            description = "a NUL character" if match.group() == "\0" else "invalid UTF-8"
            raise self.error(
                f"the value contains {description}, which cannot be passed to a process; remove it"
            )
        return text

    def parse_with(self, parse: Callable[[str], T]) -> T:
        """Read a string and parse it with a function from `skep.domain.options.values`."""
        text = self.text().strip()
        is_plain = isinstance(self.node, nodes.Scalar) and self.node.is_plain
        is_mode = parse is values.file_mode
        try:
            return parse(scalars.to_octal_mode(text) if is_mode and is_plain else text)
        except values.BadValue as error:
            if not is_mode and (number := scalars.to_decimal(text)) != text:
                with contextlib.suppress(values.BadValue):
                    return parse(number)
            name = self.path.rpartition(".")[2]
            raise self.error(f"{name}: {error}") from None

    def boolean(self) -> bool:
        """Read a boolean."""
        return self.choice(_BOOLEANS, description="true or false")

    def choice(self, choices: Mapping[str, T], *, description: str = "") -> T:
        """Read one of the keys of `choices`, ignoring case, and return its value."""
        word = self.text().strip()
        if word.lower() not in choices:
            name = self.path.rpartition(".")[2]
            expected = description or _format_choices(tuple(choices))
            raise self.error(f"{name} must be {expected}, got '{word[:40]}'")
        return choices[word.lower()]

    def value(self, value_type: Type) -> Any:
        """Read a value of this type; None means "not set"."""
        match value_type.shape:
            case Shape.TRUTH:
                return self.boolean()
            case Shape.CHOICE:
                return self.choice(value_type.choices)
            case Shape.MAP:
                return self.labels()
            case Shape.ONE_OR_MORE if self.is_scalar:
                return (self.text(),)
            case Shape.LIST | Shape.ONE_OR_MORE | Shape.ITEMS:
                items: dict[Any, None] = {}
                for item in self.items():
                    items |= dict.fromkeys(item.attempt_list(lambda child: child.item(value_type)))
                return tuple(items)
        return self.text() if value_type.parse is str else self.parse_with(value_type.parse)

    def item(self, value_type: Type) -> list[Any]:
        """Read a list item. One item, such as a port range, can expand to several values."""
        if value_type.kind is not None and not (self.is_scalar and value_type.parse is not str):
            return [self.build_struct(value_type, self.read_struct_fields(value_type)[1])]
        value = self.text() if value_type.parse is str else self.parse_with(value_type.parse)
        items = value if isinstance(value, list) else [value]
        for problem in filter(None, map(value_type.problem, items)):
            self.add_deploy_error(self.describe(problem))
        return items

    def read_struct_fields(
        self, value_type: Type, readers: Readers = NO_READERS
    ) -> tuple[Fields, dict[str, Any]]:
        """Read an item in the long syntax. Return its YAML fields and its parsed struct values.

        `readers` overrides the default readers for specific fields.
        """
        error_count = self.source.problems.count
        fields = self.fields(keys.item_section(self.name, value_type))
        settings = fields.values(value_type.options, readers)
        for name in {
            option.key.partition(".")[0] for option in value_type.options if "." in option.key
        }:
            subsection = fields.section(name, keys.item_section(name, value_type, f"{name}."))
            settings |= subsection.values(value_type.options, path=f"{name}.")
        if error := self.source.problems.first_since(error_count):
            # Stop here, or the missing value would cause a second error for the same mistake.
            raise error
        return fields, settings

    def build_struct(self, value_type: Type, settings: Mapping[str, Any]) -> Any:
        """Build the struct for an item, reporting invalid values at this node."""
        try:
            return build_struct(value_type, settings)
        except values.BadValue as error:
            raise self.error(str(error)) from None

    # --------------------------------------------------------------------------- compounds

    def words(self) -> tuple[str, ...]:
        """Read a command, given as a list or as a string that is split into words."""
        if self.is_scalar:
            is_container = self.engine == DOCKER
            return self.parse_with(
                values.split_command if is_container else values.split_templated_command
            )
        return self.texts()

    def texts(self) -> tuple[str, ...]:
        """Read a list of strings."""
        return tuple(item.attempt(Cursor.text, "") for item in self.items())

    def variables(
        self, fallback: Mapping[str, str], *, allow_hidden: bool = False
    ) -> dict[str, str | None]:
        """Read a map or a list of "name=value" items.

        A name without a value takes its value from `fallback`, or None if it is not set there.
        For `allow_hidden`, see `check_text`.
        """
        variables: dict[str, str | None] = {}
        for name, value in self._named_values(allow_hidden):
            inherited = portability.find_variable(fallback, name)
            if value is None and inherited is not None:
                value = self.check_text(inherited, allow_hidden=allow_hidden)
            elif value is None:
                self.source.warn(note_omitted(name, self.location()))
            variables[name] = value
        return variables

    def labels(self) -> Pairs:
        """Read a map or a list of "name=value" items. A name without a value maps to ""."""
        labels = pairs({name: value or "" for name, value in self._named_values()})
        if len(labels) > LABEL_LIMIT:
            key = self.path.rpartition(".")[2]
            raise self.error(f"too many {key}: got {len(labels)}, but the limit is {LABEL_LIMIT}")
        return labels

    def _named_values(self, allow_hidden: bool = False) -> list[tuple[str, str | None]]:
        rows: list[tuple[str, str | None] | None] = []
        if self.is_list:
            rows += [
                item.attempt(lambda c: c._named_text(allow_hidden), None) for item in self.items()
            ]
        else:
            for key, cursor in self.entries():
                read = functools.partial(_named_entry, key.text, allow_hidden)
                rows.append(cursor.attempt(read, None))
        return [row for row in rows if row is not None]

    def _named_text(self, allow_hidden: bool) -> tuple[str, str | None]:
        text = self.check_text(self._scalar_text(), allow_hidden=allow_hidden)
        name, separator, value = text.partition("=")
        return self._checked_name(name), value if separator else None

    def _checked_name(self, name: str) -> str:
        if not name or "=" in name:
            raise self.error("invalid variable or label name; use NAME=value")
        return self.check_text(name)


def _named_entry(name: str, allow_hidden: bool, cursor: Cursor) -> tuple[str, str | None]:
    name = cursor._checked_name(name)
    if cursor.is_null:
        return name, None
    return name, cursor.check_text(cursor._scalar_text(), allow_hidden=allow_hidden)


def _format_choices(choices: tuple[str, ...]) -> str:
    return " or ".join(f"'{choice}'" for choice in choices)


class Fields(Record, frozen=True):
    """The populated fields of a section, by key."""

    by_key: Mapping[str, Cursor]

    def __contains__(self, key: str) -> bool:
        return key in self.by_key

    def __getitem__(self, key: str) -> Cursor:
        return self.by_key[key]

    def get(self, key: str) -> Cursor | None:
        """Return the cursor for a field, or None if it is not set."""
        return self.by_key.get(key)

    def read(self, key: str, read: Callable[[Cursor], T], default: T) -> T:
        """Read a field, or return `default` if it is absent or invalid.

        An invalid value is recorded as an error.
        """
        cursor = self.by_key.get(key)
        return default if cursor is None else cursor.attempt(read, default)

    def read_settings(self, key: str, read: Callable[[Cursor], dict[str, Any]]) -> dict[str, Any]:
        """Read a field that sets several spec fields. Return {} if it is absent or invalid."""
        empty: dict[str, Any] = {}
        return self.read(key, read, empty)

    def values(
        self, options: Iterable[Option], readers: Readers = NO_READERS, path: str = ""
    ) -> dict[str, Any]:
        """Read the given options and return their values by spec field.

        Args:
            options: The options to read.
            readers: Overrides for the default readers of specific fields.
            path: The prefix of this section in the options' keys, such as "deploy.".
        """
        settings = {}
        for option in options:
            is_below = option.key.startswith(path)
            cursor = self.by_key.get(option.key.removeprefix(path)) if is_below else None
            if cursor is None:
                continue
            read = readers.get(
                option.field, functools.partial(Cursor.value, value_type=option.type)
            )
            value = cursor.attempt(read, None)
            if value is None:
                continue
            settings[option.field] = value
            if option.field in readers:
                continue
            # List items are validated individually, or later with the complete spec.
            problem = "" if isinstance(value, tuple) else option.type.problem(value)
            if value != "" and problem:
                cursor.add_deploy_error(cursor.describe(problem))
        return settings

    def section(self, key: str, section: keys.Section) -> Fields:
        """Return the fields of a subsection, which are empty if it is absent."""
        return self.read(key, lambda cursor: cursor.fields(section), Fields({}))
