"""Parses YAML into a tree of nodes that record their positions.

Scalars are kept as strings. YAML 1.1 would turn `22:22` into 1342, `no` into false and `1.10` into
1.1, and the correct type is only known when a value is read. Anchors, aliases and merge keys (`<<`)
are supported. Duplicate keys are an error.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

import yaml

from skep.domain.messages.control import STACK_FILE_LIMIT_BYTES
from skep.stackfile.errors import Mark, StackFileError, error_at, format_location

# Real stack files have at most 8 levels, and Python's recursion limit is far higher.
DEPTH_LIMIT = 32

# Aliases can make a small file expand without bound ("billion laughs"). 1 MiB of plain YAML has
# fewer nodes than this, so only alias expansion can hit the limit.
NODE_LIMIT = 600_000

# Positions of dollar signs are not tracked in scalars that have more than this many.
DOLLAR_LIMIT = 1000

RESET = "reset"
OVERRIDE = "override"

_LINE_BREAK = re.compile("\r\n|[\n\r\x85\u2028\u2029]")  # YAML 1.1, 5.4
_NULLS = frozenset({"", "~", "null", "Null", "NULL"})
_UNPRINTABLE = re.compile(
    "[^\t\n\r\x20-\x7e\x85\xa0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]"  # YAML 1.1, 5.1
)
_PLAIN_TAGS = frozenset(
    f"tag:yaml.org,2002:{kind}" for kind in ("str", "int", "float", "bool", "null", "map", "seq")
) | {"!"}
_MERGE_TAGS = {"!reset": RESET, "!override": OVERRIDE}
_BOMS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


@dataclass(frozen=True, slots=True)
class Scalar:
    """A scalar, kept as a string.

    `is_plain` distinguishes `null` from `"null"`. `dollars` holds the positions of its dollar
    signs, if all of them could be located.
    """

    mark: Mark
    text: str
    is_plain: bool = True
    size: int = 1
    tag: str = ""
    dollars: tuple[Mark, ...] = ()
    # The interpolation error, if any, to raise when the value is read.
    error: StackFileError | None = None
    # Whether the text started with $PWD, which Compose files use for the project directory.
    is_pwd_relative: bool = False

    @property
    def is_null(self) -> bool:
        """Whether the value is null."""
        return self.is_plain and self.text in _NULLS


@dataclass(frozen=True, slots=True)
class Sequence:
    """A YAML list. `tag` is RESET, OVERRIDE or "", and controls how files are merged."""

    mark: Mark
    items: tuple[Node, ...]
    size: int
    tag: str = ""


@dataclass(frozen=True, slots=True)
class Mapping:
    """A YAML map, with entries in file order followed by those from merge keys.

    `size` is the number of nodes in the subtree, with aliases expanded.
    """

    mark: Mark
    entries: tuple[tuple[Scalar, Node], ...]
    size: int
    tag: str = ""


Node = Scalar | Sequence | Mapping


def is_empty(node: Node) -> bool:
    """Return whether a node is an empty string."""
    return isinstance(node, Scalar) and not node.text and node.error is None


def decode(data: bytes, *, file: str) -> str:
    """Decode a file as UTF-8, or as UTF-16 if it has a BOM (as written by PowerShell's `>`)."""
    encoding = next((name for mark, name in _BOMS if data.startswith(mark)), "utf-8")
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        column = error.start - data.rfind(b"\n", 0, error.start)
        raise error_at(
            Mark(line, column, file), f"the file is not valid {encoding}; save it as UTF-8"
        ) from None


def compose(text: str, file: str) -> Node:
    """Parse a single YAML document. Raise StackFileError if it is invalid."""
    size_bytes = len(text.encode("utf-8", "surrogatepass"))
    if size_bytes > STACK_FILE_LIMIT_BYTES:
        raise error_at(
            Mark(1, 1, file),
            f"the file is {size_bytes} bytes, but a stack file is limited to "
            f"{STACK_FILE_LIMIT_BYTES} bytes; split it into several stacks",
        )
    match = _UNPRINTABLE.search(text)
    if match:
        before = text[: match.start()]
        mark = Mark(before.count("\n") + 1, match.start() - before.rfind("\n"), file)
        raise error_at(mark, f"character {match.group()!r} is not allowed in YAML; remove it")
    try:
        return _Composer(file, text).document()
    except yaml.MarkedYAMLError as error:
        position = error.problem_mark or error.context_mark
        mark = Mark(position.line + 1, position.column + 1, file) if position else Mark(1, 1, file)
        mark = min(mark, _end(text, file))
        description = ", ".join(part for part in (error.context, error.problem) if part)
        raise error_at(
            mark, f"invalid YAML: {description}{_syntax_hint(text, mark, description)}"
        ) from None
    except yaml.YAMLError as error:
        raise error_at(Mark(1, 1, file), f"invalid YAML: {error}") from None


def _syntax_hint(text: str, mark: Mark, description: str) -> str:
    """Return a hint about the likely cause of a syntax error, or ""."""
    line = text.split("\n")[mark.line - 1]
    indent = line[: len(line) - len(line.lstrip())]
    if "\t" in indent:
        return "; indent with spaces, not tabs"
    if "did not find expected key" in description and mark.column == len(indent) + 1:
        return "; check the indentation: sibling keys must start in the same column"
    return ""


def _end(text: str, file: str) -> Mark:
    """Return the position after the last visible character, where end-of-file errors point."""
    lines = text.rstrip().split("\n")
    return Mark(len(lines), len(lines[-1]) + 1, file)


class _Composer:
    """Builds nodes from the parser's events."""

    def __init__(self, file: str, text: str) -> None:
        self._file = file
        self._text = text
        self._events: Iterator[yaml.Event] = yaml.parse(text, Loader=_LOADER)
        self._anchors: dict[str, Node] = {}
        self._open_anchors: set[str] = set()

    def document(self) -> Node:
        """Parse the file's single document."""
        next(self._events)  # StreamStart
        if isinstance(next(self._events), yaml.StreamEndEvent):
            raise error_at(Mark(1, 1, self._file), "the file is empty; add a 'services:' section")
        node = self._node(next(self._events), 0)
        next(self._events)  # DocumentEnd
        after = next(self._events)
        if not isinstance(after, yaml.StreamEndEvent):
            raise error_at(
                self._mark(after),
                "multiple YAML documents are not supported; a stack file must contain exactly one",
            )
        return node

    def _node(self, event: yaml.Event, depth: int) -> Node:
        mark = self._mark(event)
        if isinstance(event, yaml.AliasEvent):
            return self._alias(event.anchor, mark)
        assert isinstance(event, yaml.NodeEvent), event
        if depth > DEPTH_LIMIT:
            raise error_at(
                mark, f"YAML is nested more than {DEPTH_LIMIT} levels deep; reduce the nesting"
            )
        tag = getattr(event, "tag", None)
        if tag is not None and tag not in _PLAIN_TAGS and tag not in _MERGE_TAGS:
            raise error_at(mark, "this tag is not supported; remove it, or quote the value")
        merge_tag = _MERGE_TAGS.get(tag or "", "")
        anchor = event.anchor
        if anchor is not None:
            self._open_anchors.add(anchor)
        node: Node
        if isinstance(event, yaml.ScalarEvent):
            is_plain = not event.style and (
                bool(merge_tag) or tag in (None, "tag:yaml.org,2002:null")
            )
            dollars = self._dollars(event)
            node = Scalar(mark, event.value, is_plain, tag=merge_tag, dollars=dollars)
        elif isinstance(event, yaml.SequenceStartEvent):
            node = self._sequence(mark, depth)
        else:
            node = self._mapping(mark, depth)
        if merge_tag and not isinstance(node, Scalar):
            node = replace(node, tag=merge_tag)
        if anchor is not None:
            self._open_anchors.discard(anchor)
            self._anchors[anchor] = node
        return node

    def _alias(self, name: str | None, mark: Mark) -> Node:
        assert name is not None
        if name in self._open_anchors:
            raise error_at(
                mark, f"alias '*{name}' is recursive: it appears inside its own anchor '&{name}'"
            )
        if name not in self._anchors:
            raise error_at(
                mark, "undefined alias; define its anchor before using it, or quote the value"
            )
        return self._anchors[name]

    def _sequence(self, mark: Mark, depth: int) -> Sequence:
        items = []
        size = 1
        while not isinstance(event := next(self._events), yaml.SequenceEndEvent):
            item = self._node(event, depth + 1)
            size = self._add_size(size, item, mark)
            items.append(item)
        return Sequence(mark, tuple(items), size)

    def _mapping(self, mark: Mark, depth: int) -> Mapping:
        entries: dict[str, tuple[Scalar, Node]] = {}
        merge: tuple[Scalar, Node] | None = None
        size = 1
        while not isinstance(event := next(self._events), yaml.MappingEndEvent):
            key = self._node(event, depth + 1)
            if not isinstance(key, Scalar) or not key.text:
                raise error_at(key.mark, "a key must be a non-empty string, not a list or a map")
            value = self._node(next(self._events), depth + 1)
            size = self._add_size(size + 1, value, mark)
            is_merge = key.text == "<<" and key.is_plain
            existing = merge if is_merge else entries.get(key.text)
            if existing:
                first = format_location(existing[0].mark)
                raise error_at(
                    key.mark,
                    f"duplicate key '{key.text}' (first defined at {first}); remove one",
                )
            if is_merge:
                merge = (key, value)
            else:
                entries[key.text] = (key, value)
        if merge:
            for base in self._merge_sources(merge[1]):
                for key, value in base.entries:
                    if key.text not in entries:
                        entries[key.text] = (key, value)
                        size = self._add_size(size + 1, value, mark)
        return Mapping(mark, tuple(entries.values()), size)

    def _merge_sources(self, node: Node) -> list[Mapping]:
        """Return the maps that a merge key refers to. For duplicate keys, the first map wins."""
        candidates = node.items if isinstance(node, Sequence) else (node,)
        mappings = []
        for candidate in candidates:
            if not isinstance(candidate, Mapping):
                raise error_at(node.mark, "the value of '<<' must be a map or a list of maps")
            mappings.append(candidate)
        return mappings

    def _add_size(self, size: int, child: Node, mark: Mark) -> int:
        size += child.size
        if size > NODE_LIMIT:
            raise error_at(mark, f"aliases expand this value to more than {NODE_LIMIT} YAML nodes")
        return size

    def _mark(self, event: yaml.Event) -> Mark:
        position = event.start_mark
        assert position is not None, event
        return Mark(position.line + 1, position.column + 1, self._file)

    def _dollars(self, event: yaml.ScalarEvent) -> tuple[Mark, ...]:
        """Return the position of each dollar sign in a scalar, or () if the positions are
        ambiguous.

        Folding and escapes shift offsets, so the positions are taken from the source text.
        """
        count = event.value.count("$")
        if not 0 < count <= DOLLAR_LIMIT or event.start_mark is None or event.end_mark is None:
            return ()
        start = event.start_mark
        raw = self._text[start.index : event.end_mark.index]
        if raw.count("$") != count:
            return ()
        marks = []
        for number, line in enumerate(_LINE_BREAK.split(raw)):
            shift = start.column if number == 0 else 0
            marks += [
                Mark(start.line + 1 + number, shift + column + 1, self._file)
                for column, char in enumerate(line)
                if char == "$"
            ]
        return tuple(marks)
