"""Repeatable options that change a list of a spec. Pure.

`--env` of `service create`, and `--env-add` and `--env-rm` of `service update` change the same
list. As in Docker, items are removed first, an added item replaces the one with the same key, and
removing a missing item isn't an error.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from skep.cli.errors import Exit, Failure
from skep.cli.parser.service_options import ServiceSpecOptions
from skep.domain.base import Pairs, pairs
from skep.domain.options.option import Option, Shape, read_parts, value_at, with_value
from skep.domain.options.ports import exposed_text, port_text
from skep.domain.options.service import SERVICE
from skep.domain.options.values import BadValue
from skep.domain.spec.service import ExposedPort, Port, ServiceSpec

# How many existing items are listed when the one to remove isn't there.
NAMED_LIMIT = 10

LISTS = tuple(option for option in SERVICE if option.flag and option.flag.removal)


def read(flag: str, text: str, parse: Callable[[str], Any]) -> Any:
    """Parse the value of an option. Raises Failure."""
    try:
        return parse(text)
    except BadValue as error:
        raise Failure(f"{flag}: {error}", Exit.USAGE) from None


def named_values(flag: str, texts: Iterable[str], *, least: str = "NAME=VALUE") -> Pairs:
    """Parse pairs such as "NAME=VALUE". Raises Failure."""
    found = {}
    for text in texts:
        name, sign, value = text.partition("=")
        if not name or not sign:
            lack = "value" if name else "name"
            raise Failure(f"{flag}: '{text}' has no {lack}; write {least}", Exit.USAGE)
        found[name] = value
    return pairs(found)


# --------------------------------------------------------------------------------- keys of items


def _squeezed(text: str) -> str:
    """A constraint; blanks make no difference between two of them."""
    return re.sub(r"\s*([=!]=)\s*", r"\1", text.strip())


def _outside(port: Port) -> Any:
    """The key of a port: only one port of a service can have it."""
    return port if port.published is None else (port.published, port.protocol)


# The key of an item is unique in its list. By default it is the item itself.
_KEYS: Mapping[str, Callable[[Any], Any]] = {
    "ports": _outside,
    "routes": lambda route: route.host + route.path,
    "task.networks": lambda use: use.network,
    "task.run.mounts": lambda mount: mount.target,
    "task.run.configs": lambda use: use.name,
    "task.run.secrets": lambda use: use.name,
    "task.run.container.ulimits": lambda limit: limit.name,
    "task.placement.constraints": _squeezed,
}


def _key(of: Option, item: Any) -> Any:
    if of.type.shape is Shape.MAP:
        return item[0]
    return _KEYS[of.field](item) if of.field in _KEYS else item


def _items(of: Option, flag: str, texts: Sequence[str]) -> tuple[Any, ...]:
    if of.type.shape is Shape.MAP:
        return named_values(flag, texts)
    found: list[Any] = []
    for text in texts:
        has_parts = any(each.flag for each in of.type.options)
        is_long = has_parts and ("=" in text or of.type.parse is str)
        parse = functools.partial(read_parts, of.type) if is_long else of.type.parse
        item = read(flag, text, parse)
        found += item if isinstance(item, list) else [item]
    return tuple(found)


def _removed(of: Option, flag: str, texts: Sequence[str]) -> tuple[Any, ...]:
    """Parse what to remove: ports, preferences and constraints as they are added, otherwise
    keys."""
    if of.field in ("ports", "exposed", "task.placement.preferences"):
        return _items(of, flag, texts)
    return tuple(map(_squeezed, texts) if of.field == "task.placement.constraints" else texts)


def _is_meant(of: Option, item: Any, removed: Any) -> bool:
    """Whether an item is to be removed."""
    if of.field == "ports":
        if item.protocol is not removed.protocol:
            return False
        if removed.published is None:
            return removed.target in (item.published, item.target)
        return (item.published, item.target) == (removed.published, removed.target)
    if of.field == "task.run.container.extra_hosts":
        # A name goes with all its addresses, or with the one that is named.
        return removed in (item, item.partition(":")[0])
    return bool(_key(of, item) == removed)


def _text(of: Option, item: Any) -> str:
    if isinstance(item, Port):
        return port_text(item)
    return exposed_text(item) if isinstance(item, ExposedPort) else str(_key(of, item))


# --------------------------------------------------------------------------------------- changes


class Change(NamedTuple):
    """The requested changes of one list."""

    of: Option
    added: tuple[Any, ...]
    removed: tuple[Any, ...]

    def apply(self, spec: ServiceSpec) -> ServiceSpec:
        """Apply the changes to a spec."""
        of = self.of
        found = {
            _key(of, item): item
            for item in value_at(spec, of.field)
            if not any(_is_meant(of, item, removed) for removed in self.removed)
        }
        for item in self.added:
            # A text says nothing beyond its key, and stays as it was written.
            if not (isinstance(item, str) and _key(of, item) in found):
                found[_key(of, item)] = item
        items = pairs(found.values()) if of.type.shape is Shape.MAP else tuple(found.values())
        return with_value(spec, of.field, items)

    def missing(self, spec: ServiceSpec) -> list[str]:
        """A line for each item to remove that doesn't exist, with the items that do."""
        of, items = self.of, value_at(spec, self.of.field)
        there = [_text(of, item) for item in items]
        shown = ", ".join(there[:NAMED_LIMIT]) or "none"
        if len(there) > NAMED_LIMIT:
            shown += f" and {len(there) - NAMED_LIMIT} more"
        assert of.flag is not None
        return [
            f"--{of.flag.name}-rm: there is no "
            f"'{removed if isinstance(removed, str) else _text(of, removed)}'; it has {shown}"
            for removed in self.removed
            if not any(_is_meant(of, item, removed) for item in items)
        ]


def changes(options: ServiceSpecOptions, *, is_new: bool) -> list[Change]:
    """The changes that the options of `service create` or `service update` make. Raises Failure."""
    found = []
    for of in LISTS:
        assert of.flag is not None
        add, remove = (
            (of.flag.name, "") if is_new else (f"{of.flag.name}-add", f"{of.flag.name}-rm")
        )
        added, removed = (
            getattr(options, name.replace("-", "_")) if name else () for name in (add, remove)
        )
        if added or removed:
            items = _items(of, f"--{add}", added), _removed(of, f"--{remove}", removed)
            found.append(Change(of, *items))
    return found
